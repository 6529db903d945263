"""SIGHUP stops a node cleanly, unless the node was started with `nohup`."""

import asyncio
import signal
import subprocess
import sys

import pytest

from bitnexus.node.system.aio.hangup import on_hangup
from tests.node.real_nodes import cluster_folders


def test_a_node_shuts_down_cleanly_although_the_signal_is_repeated(tmp_path):
    (config,) = cluster_folders(tmp_path, 1)
    (config.data_dir / "node.toml").write_text(f'name = "{config.name}"\nhttp_port = 0\n')
    command = [sys.executable, "-m", "bitnexus.node", "--data-dir", config.data_dir]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as node:
        try:
            assert any("leader_elected" in line for line in node.stderr)
            node.send_signal(signal.SIGHUP)
            assert any("node_stopped" in line for line in node.stderr)
            node.send_signal(signal.SIGHUP)
            assert 0 == node.wait(120)
        finally:
            node.kill()


@pytest.mark.asyncio
async def test_an_ignored_signal_stays_ignored():
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        on_hangup(asyncio.Event().set)
        assert signal.SIG_IGN is signal.getsignal(signal.SIGHUP)
    finally:
        signal.signal(signal.SIGHUP, before)
