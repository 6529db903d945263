"""A data directory written by version 0.1.0 (commit 652f510) opens unchanged.

`vectors/data-folder-0.1` comes from two runs of one node, with six transactions of two users. Its
key is used only by this test, so that new versions can run on the directory.
"""

import asyncio
import shutil
from pathlib import Path

import msgspec
import pytest

from bitnexus import Node, NodeConfig
from bitnexus.consensus.block import decode_transaction
from tests.node.cli_stage import run
from tests.node.real_nodes import free_ports

WRITTEN = Path(__file__).parents[1] / "vectors" / "data-folder-0.1"
AMOUNTS = {"alice": [0, 2, 100, 102], "bob": [1, 101]}
LAST_INDEX = 8


@pytest.fixture
def folder(tmp_path):
    """Return a copy of the directory, because a node writes to it."""
    copied = Path(shutil.copytree(WRITTEN, tmp_path / "node1"))
    (copied / "identity.key").chmod(0o600)
    return copied


async def read_and_write(folder):
    """Run a node on the directory, record a transaction, and check what the node serves."""
    (port,) = free_ports(1)
    config = NodeConfig(data_dir=folder, name="node1", http_port=0, peer_bind=f"127.0.0.1:{port}")
    async with Node(config) as node:
        receipt = await node.record_transaction(user_id="carol", kind="deposit", payload=7)
        assert receipt.index > LAST_INDEX
        for user_id, amounts in AMOUNTS.items():
            rows = await node.history(user_id, after=None, limit=10, newest_first=False)
            payloads = [decode_transaction(row.transaction).payload for row in rows]
            assert [msgspec.msgpack.decode(one)["amount"] for one in payloads] == amounts


@pytest.mark.parametrize("is_index_there", [True, False])
def test_data_of_the_last_version_is_verified_read_and_written(folder, *, is_index_there):
    if not is_index_there:
        shutil.rmtree(folder / "index")
    assert run("verify", "--data-dir", folder).code == 0
    asyncio.run(read_and_write(folder))
    assert run("verify", "--data-dir", folder).code == 0
