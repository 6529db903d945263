"""A terminated test run leaves no process behind, and starts no further suite."""

import os
import signal
import subprocess
import sys

import pytest

from tools import check

SUITE = """
import signal, subprocess, sys

DEAF = "import signal; signal.signal(signal.SIGINT, signal.SIG_IGN); print(flush=True); input()"
signal.signal(signal.SIGINT, signal.default_int_handler)
server = subprocess.Popen(
    [sys.executable, "-c", DEAF], stdout=subprocess.PIPE, stderr=open(sys.argv[1], "w"),
    start_new_session=True,
)
server.stdout.readline()
with open(sys.argv[1], "w", buffering=1) as events:
    try:
        print("started", file=events)
        server.wait()
    finally:
        print("torn down", file=events)
"""
RUN = """
import sys
from tools import check, termination

termination.GRACE_S = float(sys.argv.pop())
check.FOREGROUND = (("suite", sys.argv.pop()),)
check.BACKGROUND = check.FOREGROUND * 2
check.main()
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP], ids=["SIGTERM", "SIGHUP"])
def test_a_terminated_run_ends_its_suites_and_their_servers(tmp_path, number):
    """Every process holds the pipe open, so the pipe ends only when all of them have exited."""
    (tmp_path / "suite.py").write_text(SUITE)
    os.mkfifo(pipe := tmp_path / "events")
    command = [sys.executable, "-c", RUN, "tests", "--all", str(pipe), "5"]
    variables = os.environ | {"PYTHONPATH": str(tmp_path), "TMPDIR": str(tmp_path)}
    variables["COVERAGE_FILE"] = str(tmp_path / "coverage")  # the run erases this file
    with (
        subprocess.Popen(command, cwd=check.ROOT, env=variables, stdin=subprocess.PIPE) as run,
        pipe.open() as events,
    ):
        assert ["started\n"] * 2 == [events.readline() for _ in range(2)]
        run.send_signal(number)
        assert "torn down\n" * 2 == events.read()
        assert 128 + number == run.wait()
