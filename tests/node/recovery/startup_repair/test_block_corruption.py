"""Bit rot in the files of running nodes is never served, and is repaired."""

import asyncio
from contextlib import AsyncExitStack, closing
from functools import partial
from random import Random

import lmdb
import msgspec
import pytest

from bitnexus.consensus.block import Sealer, encode_transaction, tip_after, transaction_id
from bitnexus.consensus.membership.members import genesis_block, load_genesis
from bitnexus.consensus.ready import HardState
from bitnexus.node.keys.identity import load_identity
from bitnexus.node.protocol.input.uuid7 import uuid7
from bitnexus.node.protocol.outcomes import RefusedError, TransactionState
from bitnexus.node.runtime.node import Node
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedBlockError
from bitnexus.storage.index.store import IndexStore
from tests.node.real_nodes import cluster_folders, start_all
from tests.storage.chain_folder import edit, flip, key_of, open_store
from tests.support.waiting import until

PAYLOAD = "m" * 300
DEADLINE_S = 60.0
"""Allows for three nodes in one process on a busy machine."""


def quick(config):
    """Return the configuration with a scrubber that never pauses."""
    return msgspec.structs.replace(config, scrub_mb_per_s=1_000, scrub_pause_s=0)


def quiet(config):
    """Return the configuration without a scrubber."""
    return msgspec.structs.replace(config, scrub_mb_per_s=0)


async def record(node, count):
    """Record transactions of one user in separate blocks, and return those blocks."""
    receipts = [
        await node.record_transaction(user_id="ada", kind="note", payload=[number, PAYLOAD])
        for number in range(count)
    ]
    return [receipt.index for receipt in receipts]


def damage(config, name, indexes):
    """Flip a bit in a row of each of these blocks, while no node has the file open."""
    for index in indexes:
        edit(config.chain_dir, name, key_of(index), flip(40))


def rows_of(config):
    """Return the stored bytes of every block."""
    with lmdb.open(str(config.chain_dir), max_dbs=8, readonly=True) as environment:
        found = {}
        for name in (b"headers", b"bodies", b"terms", b"history"):
            database = environment.open_db(name, create=False)
            with environment.begin() as transaction, transaction.cursor(database) as cursor:
                found[name] = list(cursor)
        return found


def written(tmp_path, size, count):
    """Return the directories and blocks of a stopped cluster that has recorded transactions."""
    configs = [quiet(config) for config in cluster_folders(tmp_path, size)]
    blocks = write(configs, [("ada", [number, PAYLOAD]) for number in range(count)])
    return configs, [block.index for block in blocks]


def write(configs, notes):
    """Write a cluster's files with one block for each note, and return those blocks."""
    identities = [load_identity(config.identity_file) for config in configs]
    genesis = genesis_block(load_genesis(configs[0].genesis_file.read_text()))
    sealer = Sealer(identities[0].signing_key, genesis.hash, Random(1))
    transactions = [
        encode_transaction(transaction_id=uuid7().bytes, user_id=user, kind="note", payload=payload)
        for user, payload in notes
    ]
    blocks = [genesis]
    tip = tip_after(None, genesis)
    for content in [(), *((one,) for one in transactions)]:  # a leader's first block is empty
        blocks.append(sealer.seal(tip, term=1, transactions=content, wall_us=0))
        tip = tip_after(tip, blocks[-1])
    for config, identity in zip(configs, identities, strict=True):
        with closing(open_store(config.chain_dir, genesis=genesis)) as chain:
            for block in blocks[1:]:
                state = HardState(1, identities[0].public_key, block.index)
                chain.save(hard_state=state, truncate_from=None, blocks=[block])
        secret = identity.index_secret
        index = IndexStore.open(config.index_dir, cluster_id=genesis.hash, secret=secret)
        with closing(index):
            index.apply(blocks)
    return blocks[2:]


@pytest.mark.asyncio
async def test_one_read_leads_to_the_repair_of_neighbours_whose_headers_are_damaged(tmp_path):
    """Each block's hash is in the next header, so the last block must be fetched first."""
    configs, indexes = written(tmp_path, 3, 12)
    bad = [indexes[3] + number for number in range(3)]
    damage(configs[0], "headers", bad)
    async with AsyncExitStack() as stack:
        nodes = await start_all(stack, configs)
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
    async with AsyncExitStack() as stack:
        nodes = await start_all(stack, [quick(config) for config in configs])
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
    async with AsyncExitStack() as stack:
        (node,) = await start_all(stack, [config])
        monkeypatch.setattr(ChainStore, "stored_block", fail)
        node._parts.repairs.fault(DamagedBlockError(bad, "the disk does badly"))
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
    async with AsyncExitStack() as stack:
        nodes = await start_all(stack, [quick(config) for config in configs])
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
