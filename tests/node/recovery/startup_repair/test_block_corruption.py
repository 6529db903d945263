"""Bit rot in the files of running nodes is never served, and is repaired."""

import asyncio
from contextlib import closing
from functools import partial
from random import Random

import pytest

from bitnexus.consensus.block import Sealer, transaction_id
from bitnexus.consensus.ready import HardState
from bitnexus.node.keys.identity import load_identity
from bitnexus.node.protocol.outcomes import RefusedError, TransactionState
from bitnexus.node.runtime.node import Node
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedBlockError
from tests.node.real_nodes import started_nodes
from tests.node.recovery.startup_repair.stage import DEADLINE_S, damage, quick, rows_of, written
from tests.storage.chain_folder import edit, flip, open_store
from tests.support.waiting import until


@pytest.mark.asyncio
async def test_one_read_leads_to_the_repair_of_neighbours_whose_headers_are_damaged(tmp_path):
    """Each block's hash is in the next header, so the last block must be fetched first."""
    configs, indexes = written(tmp_path, 3, 12)
    bad = [indexes[3] + number for number in range(3)]
    damage(configs[0], "headers", bad)
    async with started_nodes(configs) as nodes:
        with pytest.raises(DamagedBlockError):
            await nodes[0].block(bad[0])
        assert nodes[0].metrics["blocks_damaged"] > 0
        await until(lambda: nodes[0].metrics["blocks_repaired_total"] == len(bad))
        for index in bad:
            assert await nodes[1].block(index) == await nodes[0].block(index)
        assert (0, ()) == (nodes[0].metrics["blocks_damaged"], nodes[0].alarms)


@pytest.mark.asyncio
async def test_scrubber_repairs_blocks_that_are_never_read(tmp_path):
    """Blocks and derived rows are damaged on all members but one."""
    configs, indexes = written(tmp_path, 3, 12)
    sound = rows_of(configs[2])
    for config in configs[:2]:
        damage(config, "bodies", indexes[1:4])
        damage(config, "headers", indexes[6:7])
        edit(config.chain_dir, "history", b"\x02" + bytes(8), flip(3))
    async with started_nodes([quick(config) for config in configs]) as nodes:
        await until(
            lambda: all(node.metrics["blocks_repaired_total"] >= 4 for node in nodes[:2]),
        )
        await until(lambda: all(n.metrics["derived_rows_repaired_total"] for n in nodes[:2]))
        await until(lambda: nodes[0].alarms + nodes[1].alarms == ())
        await until(lambda: nodes[0].metrics["scrub_passes_total"] > 0)
    for config in configs[:2]:
        repaired = rows_of(config)
        for name, rows in sound.items():
            assert dict(rows).items() <= dict(repaired[name]).items(), name


@pytest.mark.asyncio
async def test_block_that_is_readable_again_is_no_longer_missing(tmp_path, monkeypatch):
    """The only member has no peer to ask, and its disk error was transient."""
    (config,), indexes = written(tmp_path, 1, 3)
    bad, tried = indexes[1], asyncio.Event()
    read = ChainStore.stored_block

    def fail(chain, index, *, body_sum=None):
        if index == bad and chain.path == config.chain_dir:
            loop.call_soon_threadsafe(tried.set)
            raise DamagedBlockError(index, "the disk does badly")
        return read(chain, index, body_sum=body_sum)

    loop = asyncio.get_running_loop()
    async with started_nodes([config]) as (node,):
        monkeypatch.setattr(ChainStore, "stored_block", fail)
        node._parts.stores.repairs.fault(DamagedBlockError(bad, "the disk does badly"))
        await asyncio.wait_for(tried.wait(), DEADLINE_S)
        with pytest.raises(DamagedBlockError):
            await node.block(bad)
        await until(lambda: any("no intact copy" in alarm for alarm in node.alarms))
        monkeypatch.setattr(ChainStore, "stored_block", read)
        await until(lambda: node.metrics["blocks_repaired_total"] == 1)
        assert (await node.block(bad)).index == bad
        assert node.alarms == ()


@pytest.mark.asyncio
async def test_block_damaged_on_all_nodes_is_reported_and_kept(tmp_path):
    """The alarm names the block and the members, and the cluster keeps running."""
    configs, indexes = written(tmp_path, 3, 6)
    bad = indexes[2]
    for config in configs:
        damage(config, "bodies", [bad])
    async with started_nodes([quick(config) for config in configs]) as nodes:
        await until(
            lambda: all(
                any(f"no intact copy of block {bad}" in alarm for alarm in node.alarms)
                for node in nodes
            ),
        )
        (alarm,) = nodes[0].alarms
        assert "node2, node3" in alarm
        with pytest.raises(DamagedBlockError):
            await nodes[1].block(bad)
        receipt = await nodes[2].record_transaction(user_id="bob", kind="note", payload=1)
        assert receipt.index > indexes[-1]
        status = await nodes[2].receipt_status(receipt.id)
        assert TransactionState.COMMITTED is status.state


def is_stopped(node):
    """Return whether the node has stopped participating."""
    return node.obstacle is not None


@pytest.mark.asyncio
async def test_chain_with_a_duplicate_id_is_read_only(tmp_path):
    """No peer has a better copy, so an operator must investigate."""
    (config,), indexes = written(tmp_path, 1, 3)
    author_key = load_identity(config.identity_file).signing_key
    with closing(open_store(config.chain_dir)) as chain:
        sealer = Sealer(author_key, chain.cluster_id, Random(1))
        doubled = chain.block(indexes[0]).transactions
        tip = chain.tip(chain.last_index)
        block = sealer.seal(tip, term=tip.term, transactions=doubled, wall_us=0)
        state = HardState(tip.term, chain.hard_state.vote, block.index)
        chain.save(hard_state=state, truncate_from=None, blocks=[block])
    for _ in range(2):  # a restart does not help
        async with Node(config) as node:
            await until(partial(is_stopped, node))
            assert "CORRUPT: transaction" in str(node.obstacle)
            with pytest.raises(RefusedError, match="CORRUPT"):
                await node.record_transaction(user_id="ada", kind="note", payload=1)
            rows = await node.history("ada", after=None, limit=9, newest_first=False)
            assert [*indexes, block.index] == [row.place.index for row in rows]
            status = await node.receipt_status(transaction_id(doubled[0]))
            assert status.state is TransactionState.COMMITTED
