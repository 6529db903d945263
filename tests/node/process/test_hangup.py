"""SIGHUP stops a node cleanly, unless the node was started with `nohup`."""

import asyncio
import signal

import pytest

from bitnexus.node.system.aio.hangup import on_hangup
from tests.node.real_nodes import cluster_folders
from tests.support.node_process import NodeProcess, configure


def test_a_node_shuts_down_cleanly_although_the_signal_is_repeated(tmp_path):
    (config,) = cluster_folders(tmp_path, 1)
    configure(config.data_dir, http_port=0)
    with NodeProcess(config.data_dir) as node:
        node.wait_logged("leader_elected")
        node.process.send_signal(signal.SIGHUP)
        node.wait_logged("node_stopped")
        node.process.send_signal(signal.SIGHUP)
        assert 0 == node.process.wait(120)


@pytest.mark.asyncio
async def test_an_ignored_signal_stays_ignored():
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        on_hangup(asyncio.Event().set)
        assert signal.SIG_IGN is signal.getsignal(signal.SIGHUP)
    finally:
        signal.signal(signal.SIGHUP, before)
