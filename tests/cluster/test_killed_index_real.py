"""A node process survives the kill of its index process."""

import os
import signal
import sys

import pytest

from bitnexus import Ledger
from tests.node.real_nodes import cluster_folders, free_ports
from tests.support.node_process import NodeProcess, configure

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="finds the child process in /proc"),
]


def test_killed_index_process_is_restarted_without_a_traceback(tmp_path):
    (config,), (port,) = cluster_folders(tmp_path, 1), free_ports(1)
    configure(config.data_dir, http_port=port)
    with (
        NodeProcess(config.data_dir) as node,
        Ledger([f"http://127.0.0.1:{port}"], timeout_s=60) as ledger,
    ):
        first = ledger.record_transaction(user_id="ada", kind="note", payload=1)
        (child,) = node.children()
        os.kill(child, signal.SIGKILL)
        node.wait_logged("event=node_starts_again_to_heal")
        second = ledger.record_transaction(user_id="ada", kind="note", payload=2)
        assert [second.id, first.id] == [row.id for row in ledger.transactions("ada")]

    log = node.log.read_text()
    assert 0 == node.process.returncode
    assert 'event=index_process_ended error="the index process was killed by signal 9' in log
    assert "Traceback" not in log
