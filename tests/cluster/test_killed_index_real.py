"""A node process survives the kill of its index process."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from bitnexus import Ledger
from bitnexus.node.config import NODE_FILE, dump_toml
from tests.node.real_nodes import cluster_folders, free_ports

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="finds the child process in /proc"),
]


def read_until(log, event):
    text = ""
    while f"event={event}" not in text:
        line = log.readline()
        assert line, text
        text += line
    return text


def test_killed_index_process_is_restarted_without_a_traceback(tmp_path):
    (config,), (port,) = cluster_folders(tmp_path, 1), free_ports(1)
    (config.data_dir / NODE_FILE).write_text(dump_toml({"name": config.name, "http_port": port}))
    command = [sys.executable, "-m", "bitnexus.node", "--data-dir", str(config.data_dir)]
    with (
        subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as node,
        Ledger([f"http://127.0.0.1:{port}"], timeout_s=60) as ledger,
    ):
        try:
            first = ledger.record_transaction(user_id="ada", kind="note", payload=1)
            child = Path(f"/proc/{node.pid}/task/{node.pid}/children").read_text(encoding="ascii")
            os.kill(int(child), signal.SIGKILL)
            log = read_until(node.stderr, "node_starts_again_to_heal")
            second = ledger.record_transaction(user_id="ada", kind="note", payload=2)
            assert [second.id, first.id] == [row.id for row in ledger.transactions("ada")]
        finally:
            node.terminate()
        log += node.stderr.read()

    assert 0 == node.returncode
    assert 'event=index_process_ended error="the index process was killed by signal 9' in log
    assert "Traceback" not in log
