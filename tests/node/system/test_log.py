"""The log output of a node process."""

import os
import subprocess
import sys

import pytest

from bitnexus.node.system.log import LogQueue
from tests.node.system.pipes import fill

PROGRAM = """
import structlog
from bitnexus.node.system.log import configure_log
configure_log()
structlog.get_logger("test").warning("refused", name="\\x1b[31mshop\\r\\nevent=forged")
"""


def test_terminal_codes_and_line_breaks_in_others_text_stay_text():
    run = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, check=True)
    (line,) = (run.stdout + run.stderr).splitlines()
    assert b"\x1b" not in line
    assert rb"\x1b[31mshop" in line


@pytest.mark.parametrize("is_blocking", [True, False])
def test_full_pipe_drops_the_oldest_lines_and_reports_their_number(is_blocking):
    reading, writing = os.pipe()
    fill(writing)
    os.set_blocking(writing, is_blocking)
    queue = LogQueue(writing, max_characters=100)
    for number in range(1_000):
        print(f"line {number:04}", file=queue)
    assert not queue.drain(timeout_s=0)

    lines = []
    with os.fdopen(reading, encoding="utf-8") as pipe:
        while "line 0999" not in lines:
            lines += filter(None, [pipe.readline().strip()])
    assert queue.drain(timeout_s=60)
    os.close(writing)

    kept = [line for line in lines if line.startswith("line ")]
    counts = [int(line.split("event=log_lines_dropped count=")[1]) for line in {*lines} - {*kept}]
    assert [f"line {number:04}" for number in range(990, 1_000)] == kept[-10:]
    assert 1_000 - len(kept) == queue.dropped == sum(counts) >= 980  # one write, one full queue
    assert queue.progress is None


def test_failed_write_counts_as_dropped():
    reading, writing = os.pipe()
    os.close(reading)
    queue = LogQueue(writing)
    queue.write("one\ntwo\n")
    assert queue.drain(timeout_s=60)
    os.close(writing)
    assert 2 == queue.dropped


FLOOD = """
import sys, structlog
from bitnexus.node.system import log
log.LogQueue.drain.__defaults__ = (float(sys.argv[1]),)
log.configure_log()
for _ in range(1000):
    structlog.get_logger("test").info("noise", text="x" * 10_000)
print("flooded", flush=True)
raise RuntimeError("fatal")
"""


def flood(exit_timeout_s):
    command = [sys.executable, "-c", FLOOD, str(exit_timeout_s)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)


def test_last_lines_are_written_at_exit_after_an_overflow():
    with flood(exit_timeout_s=60) as process:
        assert b"flooded\n" == process.stdout.readline()
        log = process.stderr.read()
    assert b"event=log_lines_dropped" in log
    assert log.endswith(b"RuntimeError: fatal\n")


def test_process_exits_although_its_log_is_never_read():
    with flood(exit_timeout_s=0.1) as process:
        assert 1 == process.wait(timeout=60)
