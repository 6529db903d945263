"""A damaged index never serves a wrong row, and a restart rebuilds it from the chain."""

import asyncio
from contextlib import closing, nullcontext
from functools import partial
from itertools import count

import lmdb
import msgspec
import pytest

import bitnexus.storage.lmdb.environment
from bitnexus.cluster.errors import CommandError
from bitnexus.consensus.block import transaction_id
from bitnexus.node.api.http.credentials import Credentials
from bitnexus.node.index import process as index_process
from bitnexus.node.index.process_handle import (
    IndexDiskFailedError,
    IndexerFailedError,
    IndexerKilledError,
)
from bitnexus.node.process import run as cli_run
from bitnexus.node.process.run import MOST_REPAIRS, REPAIRS_WITHIN_S, _serve_once
from bitnexus.node.protocol.outcomes import NodeFailedError, RefusalReason, TransactionState
from bitnexus.node.recovery.startup_repair.at_start import SUSPECT_FILE, prepare_restart
from bitnexus.node.runtime.node import Node
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import (
    DamagedStoreError,
    IndexMismatchError,
    NoSpaceError,
    StorageFailedError,
    StoreMissingError,
)
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.store import IndexStore, remove_index, user_key
from tests.node.real_nodes import cluster_folders
from tests.node.recovery.startup_repair.stage import quick, quiet, write_chains
from tests.storage.builders import Author
from tests.storage.chain_folder import append, damage_page, edit, flip, key_of, open_store, rows_of
from tests.storage.index_rows import move_row
from tests.support.waiting import until

USERS = ("ada", "bob")


def recorded(tmp_path):
    """Return a stopped single node with one transaction for each user, and its blocks."""
    config = quiet(cluster_folders(tmp_path, 1)[0])
    return config, write_chains([config], [(user, 1) for user in USERS])


def point_elsewhere(config, blocks):
    """Point ada's id and history at bob's transaction, or at no transaction."""
    ada, bob = (transaction_id(block.transactions[0]) for block in blocks)
    move_row(config.index_dir, "ids", ada, Place(blocks[1].index, 0))
    move_row(config.index_dir, "ids", bob, Place(9_999, 0))
    move_row(config.index_dir, "users", user_key("ada"), Place(blocks[0].index, 700))


def hide(config, _):
    """Remove all ids from the filter, and all users from the history rows."""
    for table in ("ids-filters", "users"):
        for key, _ in rows_of(config.index_dir)[table.encode()]:
            edit(config.index_dir, table, key, lambda value: bytes(len(value)))


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("spoil", "read"),
    [
        (point_elsewhere, "receipt"),
        (point_elsewhere, "no block"),
        (point_elsewhere, "history"),
        (point_elsewhere, "retry"),
        (hide, "receipt"),
        (hide, "history"),
        (hide, "retry"),
    ],
)
async def test_wrong_row_is_not_served(tmp_path, spoil, read):
    """The node stops on any read path, and the next start repairs the index.

    Otherwise a hidden id would be recorded twice, and a hidden row would be omitted.
    """
    config, blocks = recorded(tmp_path)
    ada, bob = (block.transactions[0] for block in blocks)
    spoil(config, blocks)
    async with Node(config) as node:
        if read == "retry":
            (answer,) = await node.submit([ada], timeout_s=5)
            assert answer.reason is RefusalReason.UNKNOWN
        else:
            wanted = transaction_id(bob if read == "no block" else ada)
            asked = (
                node.history("ada", after=None, limit=9, newest_first=True)
                if read == "history"
                else node.receipt_status(wanted)
            )
            with pytest.raises(IndexMismatchError):
                await asked
        with pytest.raises(NodeFailedError, match="damaged"):
            await node.wait_ended()
        assert node.failed is not None
    assert prepare_restart(config, node.failed)
    async with Node(config) as node:
        (answer,) = await node.submit([ada], timeout_s=5)
        assert blocks[0].index == answer.index
        for block, user in zip(blocks, USERS, strict=True):
            status = await node.receipt_status(transaction_id(block.transactions[0]))
            assert status.state is TransactionState.COMMITTED
            assert block.index == status.receipt.index
            rows = await node.history(user, after=None, limit=9, newest_first=True)
            assert [block.index] == [row.place.index for row in rows]


@pytest.mark.asyncio
async def test_running_process_repairs_its_index_automatically(tmp_path):
    """The scrubber finds a missing row, which no read can detect."""
    config, blocks = recorded(tmp_path)
    move_row(config.index_dir, "ids", transaction_id(blocks[0].transactions[0]), None)
    try:
        cause = await _serve_once(quick(config), Credentials(config), asyncio.Event())
    except NodeFailedError as error:  # it was found during the start
        cause = error.__cause__
    except (IndexerFailedError, StoreMissingError) as error:
        cause = error
    assert cause is not None
    assert prepare_restart(config, cause)
    async with Node(quick(config)) as node:
        await until(lambda: node.metrics["scrub_passes_total"] > 1)
        assert node.failed is None
        status = await node.receipt_status(transaction_id(blocks[0].transactions[0]))
        assert status.state is TransactionState.COMMITTED


@pytest.mark.asyncio
async def test_damaged_index_behind_a_symbolic_link_is_rebuilt(tmp_path):
    config, blocks = recorded(tmp_path)
    target = config.index_dir.rename(tmp_path / "another volume")
    config.index_dir.symlink_to(target)
    (target / "data.mdb").write_bytes(b"damaged" * 4096)
    (target / "unrelated").touch()
    await expect_committed(config, blocks)
    assert (target / "unrelated").exists()


async def expect_committed(config, blocks):
    """Start a node and check that it finds each block's transaction by id."""
    async with Node(config) as node:
        await node.read_barrier(timeout_s=5)
        for block in blocks:
            status = await node.receipt_status(transaction_id(block.transactions[0]))
            assert status.state is TransactionState.COMMITTED


@pytest.mark.asyncio
async def test_damaged_pages_of_an_index_are_found_before_they_are_mapped(tmp_path):
    """For any damaged page, the index is rebuilt and gives the same results."""
    config, blocks = recorded(tmp_path)
    with lmdb.open(str(config.index_dir), max_dbs=8, readonly=True) as environment:
        last = environment.info()["last_pgno"]
    for page in range(last + 1):
        damage_page(config.index_dir, page, range(0, 4096, 5))
    await expect_committed(config, blocks)


@pytest.mark.asyncio
async def test_index_without_its_data_file_is_rebuilt(tmp_path):
    """A deletion may have been interrupted, which must not fail the page check at startup."""
    config, blocks = recorded(tmp_path)
    (config.index_dir / "data.mdb").unlink()
    assert ["lock.mdb"] == [file.name for file in config.index_dir.iterdir()]
    (config.data_dir / SUSPECT_FILE).touch()
    await expect_committed(config, blocks)


@pytest.mark.asyncio
async def test_index_rebuild_fetches_a_damaged_block(tmp_path):
    """The block comes from the peers before the node participates."""
    configs = [quiet(config) for config in cluster_folders(tmp_path, 3)]
    async with Node(configs[0]) as one, Node(configs[1]) as two, Node(configs[2]):
        receipt = await one.record_transaction(user_id="ada", kind="note", payload=1)
        await one.record_transaction(user_id="bob", kind="note", payload=1)
        await one.stop()
        await two.read_barrier(timeout_s=5)
        edit(configs[0].chain_dir, "bodies", receipt.index.to_bytes(8, "big"), lambda _: b"\x90")
        assert prepare_restart(configs[0], IndexMismatchError("test"))
        async with Node(configs[0]) as again:
            await again.read_barrier(timeout_s=5)
            rows = await again.history("ada", after=None, limit=9, newest_first=True)
            assert [receipt.index] == [row.place.index for row in rows]


@pytest.mark.asyncio
async def test_a_start_repairs_blocks_whose_neighbours_headers_are_damaged_too(tmp_path):
    """Each block's hash is in the next header, and one page holds many headers."""
    configs = [quiet(config) for config in cluster_folders(tmp_path, 3)]
    async with Node(configs[0]) as one, Node(configs[1]) as two, Node(configs[2]):
        receipts = [
            await one.record_transaction(user_id="ada", kind="note", payload=number)
            for number in range(6)
        ]
        await one.stop()
        await two.read_barrier(timeout_s=5)
        for receipt in receipts[1:4]:
            edit(configs[0].chain_dir, "headers", receipt.index.to_bytes(8, "big"), flip(20))
        assert prepare_restart(configs[0], IndexMismatchError("test"))
        async with Node(configs[0]) as again:
            await again.read_barrier(timeout_s=5)
            rows = await again.history("ada", after=None, limit=9, newest_first=False)
            assert [one.index for one in receipts] == [row.place.index for row in rows]


@pytest.mark.parametrize(("pause_s", "lives"), [(1.0, MOST_REPAIRS + 1), (REPAIRS_WITHIN_S, 40)])
def test_only_immediately_recurring_damage_ends_the_process(tmp_path, monkeypatch, pause_s, lives):
    """Occasional damage is repaired any number of times."""
    config = cluster_folders(tmp_path, 1)[0]
    ends = count(1)
    times = count(0.0, pause_s)

    async def live(*_, **__):
        return None if next(ends) == 40 else IndexMismatchError("for a test")

    monkeypatch.setattr(cli_run, "_serve_once", live)
    with pytest.raises(cli_run.UnrepairedError) if lives < 40 else nullcontext():
        asyncio.run(cli_run._serve(config, Credentials(config), now_s=lambda: next(times)))
    assert lives + 1 == next(ends)


def test_error_that_a_restart_cannot_repair_ends_the_process(tmp_path):
    """Examples are a full disk, a failed disk and a bug."""
    config = cluster_folders(tmp_path, 1)[0]
    for error in (
        NoSpaceError(tmp_path, free_bytes=0, needed_bytes=1),
        StoreMissingError(config.chain_dir),
        StorageFailedError(tmp_path, OSError(5, "Input/output error")),
        IndexDiskFailedError("storage failed: Input/output error"),
        AssertionError(),
        CommandError("no", 1),
    ):
        assert not prepare_restart(config, error)
    suspect = config.data_dir / SUSPECT_FILE
    assert prepare_restart(config, IndexerKilledError("the index process was killed by signal 9"))
    assert not suspect.exists()
    for repairs in (
        DamagedStoreError(config.chain_dir, "rot"),
        StorageFailedError(config.chain_dir, lmdb.CorruptedError("rot", -30796)),
        IndexerFailedError("the index process ended with -11"),
    ):
        suspect.unlink(missing_ok=True)
        assert prepare_restart(config, repairs)
        assert suspect.exists()


def test_an_index_that_is_removed_while_it_is_opened_is_missing(tmp_path, monkeypatch):
    """The index process removed it as damaged, so startup rebuilds it instead of failing."""
    config, _ = recorded(tmp_path)
    look = bitnexus.storage.lmdb.environment._check_file

    def look_and_lose(path):
        look(path)
        remove_index(path)

    monkeypatch.setattr(bitnexus.storage.lmdb.environment, "_check_file", look_and_lose)
    with pytest.raises(StoreMissingError) as caught:
        IndexStore.open(config.index_dir, cluster_id=bytes(32), readonly=True)
    assert prepare_restart(config, caught.value)
    assert prepare_restart(config, DamagedStoreError(config.index_dir, "data.mdb is missing"))


def check(folder, chain, blocks):
    """Compare the index in a directory with these blocks."""
    with closing(IndexStore.open(folder, cluster_id=chain.cluster_id, readonly=True)) as index:
        index.check(blocks)


@pytest.mark.parametrize(
    ("table", "place", "said"),
    [
        ("ids", Place(0, 0), "a transaction id in block {0} is missing or wrong"),
        ("ids", None, "a transaction id in block {0} is missing or wrong"),
        ("users", Place(1, 1), "user 'ada' in block {0} is missing or wrong"),
        ("users", None, "user 'ada' in block {0} is missing or wrong"),
    ],
)
def test_every_row_of_the_index_is_checked(tmp_path, table, place, said):
    """Missing and wrong id and user rows are found, and rows of unapplied blocks are skipped."""
    config, (ada, _) = recorded(tmp_path)
    with closing(ChainStore.open(config.chain_dir, readonly=True)) as chain:
        blocks = chain.blocks(0, max_blocks=99, max_bytes=1 << 20)
        check(config.index_dir, chain, blocks)
        key = user_key("ada") if table == "users" else transaction_id(ada.transactions[0])
        move_row(config.index_dir, table, key, place)
        with pytest.raises(IndexMismatchError, match=said.format(ada.index)):
            check(config.index_dir, chain, blocks)
        check(config.index_dir, chain, blocks[: ada.index])


@pytest.mark.parametrize("change", [flip(9), lambda _: None])
def test_the_tables_of_pieces_are_checked(tmp_path, change):
    """A damaged or missing table slows every read, so the scrubber must find it."""
    author = Author()
    block = author.seal_for(*["ada"] * 200)
    opened = partial(
        IndexStore.open, tmp_path / "index", cluster_id=author.genesis.hash, reserve_bytes=0
    )
    with closing(opened()) as index:
        index.apply([author.genesis, block])
        index.check([author.genesis, block])
    edit(tmp_path / "index", "stretches", key_of(1), change)
    with (
        closing(opened()) as index,
        pytest.raises(IndexMismatchError, match="offset table of block 1"),
    ):
        index.check([author.genesis, block])


@pytest.mark.parametrize("damaged", [4, 5])
def test_an_index_opens_though_a_header_at_its_end_is_damaged(tmp_path, damaged):
    """The next header identifies the last indexed block, and its absence is not an error either."""
    author = Author()
    blocks = author.blocks(7)
    with closing(open_store(tmp_path / "chain", genesis=author.genesis)) as chain:
        append(chain, *blocks)
    cluster_id, index_dir = author.genesis.hash, tmp_path / "index"
    with closing(IndexStore.open(index_dir, cluster_id=cluster_id, reserve_bytes=0)) as index:
        index.apply([author.genesis, *blocks[:4]])
    edit(tmp_path / "chain", "headers", key_of(damaged), flip(40))
    with (
        closing(open_store(tmp_path / "chain", readonly=True)) as chain,
        closing(index_process._open_index(index_dir, chain, 0)) as index,
    ):
        assert 4 == index.applied_index


def test_filter_budget_without_its_unit_is_rejected(tmp_path):
    (config,) = cluster_folders(tmp_path, 1)
    with pytest.raises(ValueError, match="index_filter_bytes: must be at least 1048576"):
        msgspec.structs.replace(config, index_filter_bytes=512)


@pytest.mark.asyncio
async def test_node_loads_its_filters_before_it_serves(tmp_path):
    config, _ = recorded(tmp_path)
    async with Node(msgspec.structs.replace(config, index_filter_bytes=3 << 20)) as node:
        ids = node._parts.stores.index._ids
        assert (3 << 20, [1]) == (ids._filter_bytes, [one.parts for one in ids._loaded.values()])


def test_negative_scrub_rate_or_pause_is_rejected(tmp_path):
    config = cluster_folders(tmp_path, 1)[0]
    for key in ("scrub_mb_per_s", "scrub_pause_s"):
        with pytest.raises(ValueError, match=key):
            msgspec.structs.replace(config, **{key: -1})
