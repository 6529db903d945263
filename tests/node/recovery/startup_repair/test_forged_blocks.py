"""A node never serves a block that an attacker without a key has forged in its files."""

import asyncio
from contextlib import AsyncExitStack, closing

import pytest

from bitnexus.cluster.offline.backup import head_at, make_backup, open_to_read
from bitnexus.cluster.offline.export import StoredSource, What, export
from bitnexus.consensus.membership.members import genesis_block, load_genesis
from bitnexus.consensus.ready import HardState
from bitnexus.node.member.block_repair import BlockRepair
from bitnexus.node.member.catchup import serve
from bitnexus.node.member.effects import ServeRequest
from bitnexus.storage.chain.salvage import Salvage
from bitnexus.storage.errors import DamagedBlockError, StorageError
from tests.node.real_nodes import start_all, started_nodes
from tests.node.recovery.startup_repair.stage import DEADLINE_S, quick, rows_of, written
from tests.storage.builders import Author
from tests.storage.chain_folder import MIB, open_store
from tests.storage.forger import FORGED_AMOUNT, forge_last_write, forge_signature, put_forged
from tests.support.waiting import until

FORGED = 20


@pytest.fixture
def folder(tmp_path):
    """The data directory of a stopped node, in which block 20 of 40 is forged."""
    author = Author()
    with closing(open_store(tmp_path / "chain", genesis=author.genesis)) as store:
        state = HardState(1, None, 40)
        store.save(hard_state=state, truncate_from=None, blocks=author.blocks(40))
    put_forged(tmp_path / "chain", [FORGED])
    return tmp_path


@pytest.mark.parametrize("what", list(What))
def test_export_ends_with_an_error_at_a_forged_block(folder, what):
    file = folder / "out.jsonl"
    with closing(open_to_read(folder)) as chain:
        source = StoredSource(chain, chain.last_index)
        with pytest.raises(DamagedBlockError) as caught:
            export(source, file, what=what, may_resume=False, on_block=lambda _index: None)
    assert FORGED == caught.value.index
    assert str(FORGED_AMOUNT) not in file.read_text()


def test_export_and_backup_find_a_forged_signature(folder):
    forge_signature(folder / "chain", 5)
    with closing(open_to_read(folder)) as chain:
        with pytest.raises(DamagedBlockError, match="block 5 is damaged on disk: it is not signed"):
            export(
                StoredSource(chain, 10),
                folder / "out.jsonl",
                what=What.BLOCKS,
                may_resume=False,
                on_block=lambda _index: None,
            )
        with pytest.raises(Exception, match="block 5: signature"):
            make_backup(
                chain, head_at(chain, 10), folder / "copy", created="", on_block=lambda _index: None
            )


def test_backup_is_not_made_of_a_forged_block(folder):
    with closing(open_to_read(folder)) as chain, pytest.raises(StorageError) as caught:
        make_backup(
            chain, head_at(chain, 40), folder / "copy", created="", on_block=lambda _index: None
        )
    assert FORGED == caught.value.index
    assert not (folder / "copy").exists()


def test_members_are_served_the_blocks_before_a_forged_one(folder):
    damaged = []
    with closing(open_store(folder / "chain")) as chain:
        reply = serve(
            chain,
            ServeRequest(target=b"", first=10, count=30, hash=None, term=1, commit_index=40),
            on_damage=lambda error: damaged.append(error.index),
        )
        assert list(range(10, FORGED)) == [
            block.index for block in chain.blocks(10, max_blocks=len(reply.blocks), max_bytes=MIB)
        ]
    assert [FORGED] == damaged


@pytest.mark.asyncio
async def test_forged_block_is_never_served_raises_the_alarm_and_is_repaired(tmp_path, monkeypatch):
    """Each read path meets another forged block, and the last two paths read the next block."""
    configs, indexes = written(tmp_path, 3, 12)
    bad = {"block": indexes[2], "proof": indexes[4], "events": indexes[8], "history": indexes[6]}
    before = rows_of(configs[0])
    forged = put_forged(configs[0].chain_dir, sorted(bad.values()))
    alarms, finish = [], BlockRepair.written

    def note_alarms(repair, index, **outcome):  # a repair can end the alarm before a read returns
        alarms.extend(nodes[0].alarms)
        finish(repair, index, **outcome)

    monkeypatch.setattr(BlockRepair, "written", note_alarms)
    async with started_nodes(configs) as nodes:
        for number, (way, index) in enumerate(bad.items(), start=1):
            right = await nodes[1].block(index)
            assert right.hash not in {each.hash for each in forged}
            read = await reader(way, right, *nodes)
            with pytest.raises(DamagedBlockError) as caught:
                await read()
            assert index == caught.value.index
            await until(lambda count=number: nodes[0].metrics["blocks_repaired_total"] == count)
            assert any(f"cannot read block {index}." in alarm for alarm in alarms)
            assert right == await nodes[0].block(index)
            await read()
            assert () == nodes[0].alarms
    assert before[b"headers"] == rows_of(configs[0])[b"headers"][: len(before[b"headers"])]


async def reader(way, block, node, other, _):
    """Return a function that reads a block by one path, with parameters from another node."""
    (raw,) = block.transactions
    status = await other.receipt_status(raw[3:19])
    assert status.receipt is not None
    return {
        "block": lambda: node.block(block.index),
        "history": lambda: node.history("ada", after=None, limit=99, newest_first=False),
        "events": lambda: node.applied_blocks.committed_blocks(block.index, MIB),
        "proof": lambda: node.proving.transaction(status.receipt, node.applied_index),
    }[way]


async def start_late(configs, stack):
    """The damaged first node starts while the others run."""
    others = await start_all(stack, configs[1:])
    async with asyncio.timeout(DEADLINE_S):
        return [*await start_all(stack, configs[:1]), *others]


@pytest.mark.asyncio
@pytest.mark.parametrize("with_tree", [False, True])
async def test_adjacent_forged_blocks_are_repaired_automatically(tmp_path, *, with_tree):
    """They are repaired in sequence, because each block holds the hash of its predecessor."""
    configs, indexes = written(tmp_path, 3, 12)
    run = [indexes[3] + number for number in range(3)]
    put_forged(configs[0].chain_dir, run, with_tree=with_tree)
    async with AsyncExitStack() as stack:
        nodes = await start_late([quick(config) for config in configs], stack)
        for index in run:
            right = await nodes[1].block(index)
            while (found := await served_block(nodes[0], index)) is None:
                await until(lambda: nodes[0].metrics["blocks_damaged"] == 0)
            assert right == found


async def served_block(node, index):
    """Return a block as the node serves it, or None while the node reports it as unavailable."""
    try:
        return await node.block(index)
    except DamagedBlockError:
        return None


@pytest.mark.asyncio
@pytest.mark.parametrize("count", [1, 2])
async def test_forged_newest_blocks_are_not_loaded_at_startup(tmp_path, count):
    configs, _ = written(tmp_path, 3, 12)
    with closing(open_store(configs[0].chain_dir)) as chain:
        last = chain.last_index
        right = chain.blocks(last - count + 1, max_blocks=count, max_bytes=MIB)
    put_forged(configs[0].chain_dir, range(last - count + 1, last + 1))
    async with AsyncExitStack() as stack:
        nodes = await start_late(configs, stack)
        for block in right:
            assert block == await nodes[0].block(block.index)


@pytest.mark.asyncio
async def test_newest_block_without_its_signature_is_fetched_at_a_start(tmp_path):
    configs, _ = written(tmp_path, 3, 12)
    with closing(open_store(configs[0].chain_dir)) as chain:
        right = chain.block(chain.last_index)
    forge_signature(configs[0].chain_dir, right.index)
    async with AsyncExitStack() as stack:
        nodes = await start_late(configs, stack)
        assert right == await nodes[0].block(right.index)


@pytest.mark.asyncio
async def test_unsigned_newest_block_counts_as_missing_whatever_the_last_write_records(tmp_path):
    (config,), _ = written(tmp_path, 1, 3)
    forged = forge_last_write(config.chain_dir)
    salvage = Salvage(
        config.chain_dir, genesis_block(load_genesis(config.genesis_file.read_text()))
    )
    assert (forged.index, forged.hash) == salvage.missing()
