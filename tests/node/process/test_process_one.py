"""As process 1 of a container, each program ends after a signal that arrives during its imports."""

import signal
import subprocess
import sys

import pytest

from tests.cluster.hosts import may_mount

pytestmark = pytest.mark.skipif(not may_mount(), reason="needs root and namespaces")

SIGNAL_AT_FIRST_SLOW_IMPORT = """
import os, runpy, sys

def send_signal(event, arguments):
    if event == "import" and arguments[0] in ("asyncio", "msgspec", "typer"):
        os.kill(1, {number})

assert os.getpid() == 1
sys.addaudithook(send_signal)
{program}
"""
COMMAND = "from bitnexus.cluster.cli.main import main; main()"


@pytest.mark.parametrize(
    ("program", "number"),
    [
        (COMMAND, signal.SIGTERM),
        (COMMAND, signal.SIGINT),
        ("runpy.run_module('bitnexus.node', run_name='__main__')", signal.SIGTERM),
        ("runpy.run_module('bitnexus.cluster.kubernetes', run_name='__main__')", signal.SIGTERM),
    ],
)
def test_a_signal_during_the_imports_ends_the_process(program, number):
    script = SIGNAL_AT_FIRST_SLOW_IMPORT.format(program=program, number=int(number))
    command = ["unshare", "--pid", "--fork", sys.executable, "-c", script, "--help"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert 128 + number == ended.returncode
    assert "" == ended.stdout + ended.stderr
