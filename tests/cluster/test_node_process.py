"""A test that fails with a `NodeProcess` shows the node's log, and leaves no process."""

import json
import sys
from contextlib import suppress

import pytest

from tests.cluster.up_stage import wait_for_ends
from tests.support.subprocesses import run_pytest
from tools.termination import open_process

FAILING_TEST = """
import signal
from pathlib import Path
from tests.support.secured_cluster import SecuredCluster

def test_it(tmp_path):
    with SecuredCluster.new(tmp_path / "shop", size=1) as cluster:
        cluster.start("node1")
        node = cluster.nodes["node1"]
        node.wait_logged("leader_elected")
        node.signal(signal.SIGSTOP)  # a frozen child cannot notice that its parent has exited
        Path(__file__).with_name("pids").write_text(str([node.process.pid, *node.children()]))
        raise RuntimeError("deliberate")
"""


@pytest.mark.skipif(sys.platform != "linux", reason="finds the child processes in /proc")
def test_a_failure_shows_the_log_and_leaves_no_process(tmp_path):
    code, output = run_pytest(tmp_path, "--disable-plugin-autoload", code=FAILING_TEST)
    assert (1, True) == (code, "RuntimeError: deliberate" in output), output
    assert "event=leader_elected" in output
    pids = json.loads((tmp_path / "pids").read_text())
    assert len(pids) > 1
    for pid in pids:
        with suppress(ProcessLookupError):
            wait_for_ends([open_process(pid)])
