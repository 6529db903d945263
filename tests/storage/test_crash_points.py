"""SIGKILL at any boundary of saves, commits, index batches and restarts loses no durable state.

A thorough run tries every boundary, and a default run one in 17. `crash_workload.py` defines the
boundaries.
"""

import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager
from itertools import count

import pytest

from bitnexus.storage.errors import StorageError
from tests.storage.builders import ROOT
from tests.storage.crash_model import Durability, check
from tests.storage.crash_workload import STATES

LEAST_BOUNDARIES = 250
"""A lower count would mean that the instrumentation misses some boundaries."""


SECOND_BOUNDARIES = 37
"""More boundaries than startup has, so the second kill also hits the first steps after it."""


STEPS = [17, pytest.param(1, marks=pytest.mark.thorough)]
SECOND_STEPS = [71, pytest.param(8, marks=pytest.mark.thorough)]
"""The stride between the first boundaries that are followed by a second kill."""


class WorkloadRunner:
    """A handle to the program that forks a child for each boundary."""

    def __init__(self):
        self._program = subprocess.Popen(
            [sys.executable, "-m", "tests.storage.crash_workload"],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def run(self, folder, kill_at, durable):
        """Run the workload to `kill_at`, record what is durable, and return the wait status."""
        self._program.stdin.write(f"{kill_at} {folder}\n")
        self._program.stdin.flush()
        while not (line := self._program.stdout.readline()).startswith("end "):
            assert line, "the program has ended"
            durable.take(line)
        return int(line.split()[1])

    def close(self):
        self._program.communicate(timeout=20)


@pytest.fixture
def runner():
    program = WorkloadRunner()
    yield program
    program.close()


@pytest.mark.parametrize("step", STEPS)
def test_a_kill_at_every_boundary_loses_nothing_durable(memory, runner, step):
    """Durable state survives, other writes are atomic, and the stores remain usable."""
    boundary, status, durable = -step, int(signal.SIGKILL), Durability()
    while status == signal.SIGKILL:
        boundary += step
        folder, durable = memory / str(boundary), Durability()
        folder.mkdir()
        status = runner.run(folder, boundary, durable)
        with naming_boundary(boundary):
            check(folder, durable)
        shutil.rmtree(folder)
    assert (0, len(STATES) - 1) == (status, durable.step)
    assert boundary >= LEAST_BOUNDARIES


@pytest.mark.parametrize("step", SECOND_STEPS)
def test_a_second_kill_in_recovery_loses_nothing_either(memory, runner, step):
    """The workload resumes after the first kill, and is killed again."""
    for boundary in count(step=step):
        folder, durable = memory / str(boundary), Durability()
        folder.mkdir()
        first = runner.run(folder, boundary, durable)
        runner.run(folder, boundary % SECOND_BOUNDARIES, durable)
        with naming_boundary(boundary):
            check(folder, durable)
        shutil.rmtree(folder)
        if first != signal.SIGKILL:
            break


@contextmanager
def naming_boundary(boundary):
    """Add the boundary's number to the error of a failed check."""
    try:
        yield
    except (AssertionError, StorageError) as error:
        raise AssertionError(f"killed at boundary {boundary}: {error}") from error
