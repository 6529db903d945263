"""Creates witnesses and runs them as real processes."""

import json
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from tests.node.cli_stage import run


def new_witness(directory, *options, name="auditor.example/witness"):
    """Run `witness init` with `--genesis` or `--log-key` options, and return the vkey."""
    result = run("witness", "init", directory, "--name", name, *options)
    assert (0, "") == (result.code, result.stderr)
    return result.stdout.strip()


@contextmanager
def witness_process(directory, address="127.0.0.1:0"):
    """Run `witness run`, and yield its URL and its process."""
    command = [Path(sys.executable).with_name("bitnexus"), "witness", "run", str(directory)]
    with subprocess.Popen([*command, "--listen", address, "--json"], stdout=subprocess.PIPE) as one:
        try:
            yield json.loads(one.stdout.readline())["url"], one
        finally:
            one.kill()
