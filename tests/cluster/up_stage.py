"""Starts supervisor processes, reads their output, and checks that their children exit."""

import json
import os
import select
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from bitnexus.cluster.bench.processes import with_children
from tests.support.waiting import block_until
from tools.termination import open_process

ROOT = Path(__file__).parents[2]
DEADLINE_S = 30.0
UP = ("-m", "bitnexus.cluster.cli.app", "up")
ONE_NODE = ("--nodes", "1", "--http-port", "0", "--postgres", "none")


class Up:
    """A supervisor process and its output."""

    def __init__(self, process, data_dir):
        self.process = process
        self._data_dir = data_dir

    def next_line(self):
        """Return the next JSON line, or fail the test with the process's output."""
        ready, _, _ = select.select([self.process.stdout], [], [], DEADLINE_S)
        line = self.process.stdout.readline() if ready else ""
        if not line:
            self.process.kill()
            pytest.fail(f"it said nothing: {self.process.communicate()}")
        return json.loads(line)

    def node_pids(self):
        """The process ids of its nodes, once each of them listens."""
        files = [self._data_dir / f"node{number}" / "pid" for number in (1, 2, 3)]
        return [int(wait_for_file(file)) for file in files]


def wait_for_file(file):
    """Wait for another process to create a file, and return its content."""
    block_until(file.exists, every_s=0.01)
    return file.read_text()


@contextmanager
def running(data_dir, *command):
    """Run a Python program with the output format of `up --json`, and kill it at the end."""
    with subprocess.Popen(
        [sys.executable, *(str(part) for part in command)],
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield Up(process, data_dir)
        finally:
            process.kill()


def descendants_of(supervisor):
    """Return pidfds for all descendants of a supervisor."""
    descriptors = []
    for pid in with_children([supervisor])[1:]:
        with suppress(ProcessLookupError):  # a PostgreSQL backend exits with its connection
            descriptors.append(open_process(pid))
    return descriptors


def wait_for_ends(descriptors):
    """Wait until the processes behind these pidfds have ended."""
    for descriptor in descriptors:
        ended, _, _ = select.select([descriptor], [], [], DEADLINE_S)
        os.close(descriptor)
        assert ended, "a process outlived its supervisor"


def up(data_dir, *arguments):
    """Start `bitnexus up` with real nodes."""
    return running(data_dir, *UP, "--data-dir", data_dir, "--json", *arguments)
