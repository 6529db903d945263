"""Reads of old blocks return only the user's own rows, and never damaged rows."""

import asyncio
import threading
from contextlib import closing, contextmanager
from types import SimpleNamespace

import lmdb
import msgspec
import pytest

from bitnexus.consensus.block import encode_transaction, transaction_id
from bitnexus.node.books import queries as reading
from bitnexus.node.books.disk_waits import FAST_S, DiskWaits
from bitnexus.node.books.queries import QueryService, rows_of
from bitnexus.node.protocol.outcomes import (
    HistoryRow,
    NodeReceipt,
    ReceiptStatus,
    Selection,
    TransactionState,
)
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedBlockError, IndexMismatchError
from bitnexus.storage.index import row_offsets
from bitnexus.storage.index import store as index_store
from bitnexus.storage.index.recent import Lookup, Place, RecentIndex
from bitnexus.storage.index.row_offsets import StoredRow
from bitnexus.storage.index.store import IndexStore
from bitnexus.storage.index.subjects import kind_tag
from bitnexus.storage.lmdb.environment import Environment
from tests.storage.builders import RESERVE_BYTES, Author
from tests.storage.chain_folder import append, edit, flip, key_of, open_store
from tests.storage.chain_folder import rows_of as rows_of_index
from tests.storage.index_rows import move_row

PLACES = [Place(1, 2), Place(1, 1), Place(1, 0)]
LARGE = 300
"""The number of transactions in a block from which single rows are read."""
TURN = 15
"""One in this many transactions is ada's, and the others are bob's."""
PAGE_BYTES = 4096
PAGE_FLAGS_AT = 10
"""The offset of the flags in an LMDB page header."""


def rows_at(places):
    """Return the rows at these positions of a block with transactions of two users."""
    block = Author().seal_for("alice", "bob", "alice")
    rows = [StoredRow(raw, block.hash, block.timestamp_us) for raw in block.transactions]
    return {place: rows[place.position] if place.position < 3 else None for place in places}


def test_rows_of_another_user_with_the_same_key_are_left_out(monkeypatch):
    """Two users whose digests collide must not see each other's history."""
    rows = rows_at(PLACES)
    monkeypatch.setattr(reading, "user_key", lambda _: b"one key")
    expected = [
        HistoryRow(place, row.transaction, row.timestamp_us)
        for place, row in rows.items()
        if row is not None and place.position != 1
    ]
    assert expected == rows_of("alice", rows)


@pytest.mark.parametrize("place", [Place(1, 1), Place(1, 3)])
def test_row_that_points_elsewhere_means_a_damaged_index(place):
    """The row points to another user's transaction, or beyond the block."""
    with pytest.raises(IndexMismatchError, match="a user who has no transaction there"):
        rows_of("alice", rows_at([place]))


@pytest.fixture
def disk(tmp_path):
    """A chain and its index in `tmp_path`, with genesis and blocks that are mostly bob's."""
    author = Author()
    users = ["ada", *["bob"] * (TURN - 1)] * (LARGE // TURN)
    blocks = [author.seal_for(*users) for _ in range(3)]
    with (
        closing(open_store(tmp_path / "chain", genesis=author.genesis)) as chain,
        closing(open_index(tmp_path, chain, readonly=False)) as index,
    ):
        append(chain, *blocks)
        index.apply([author.genesis, *blocks])
    return blocks


def open_index(folder, chain, *, readonly=True):
    return IndexStore.open(
        folder / "index",
        cluster_id=chain.cluster_id,
        reserve_bytes=RESERVE_BYTES,
        readonly=readonly,
    )


@contextmanager
def read_disk(folder, faults, recent=lambda _: None):
    """Return the reader of a newly started node, with the blocks `recent` in memory."""
    with (
        closing(open_store(folder / "chain")) as chain,
        closing(open_index(folder, chain)) as index,
    ):
        yield QueryService(
            Lookup(index, RecentIndex()),
            index,
            chain,
            recent=recent,
            on_fault=faults.append,
        )


def ask_all(reading, blocks):
    """Return all of ada's rows, and the receipt of the first."""
    wanted = transaction_id(blocks[0].transactions[0])

    async def ask():
        rows = await reading.history("ada", after=None, limit=999, newest_first=False)
        return rows, await reading.receipt(wanted)

    return asyncio.run(ask())


def expected_answers(blocks):
    """Return the expected result of `ask_all`."""
    rows = [
        HistoryRow(Place(block.index, position), block.transactions[position], block.timestamp_us)
        for block in blocks
        for position in range(0, LARGE, TURN)
    ]
    first = blocks[0]
    receipt = NodeReceipt(
        transaction_id(first.transactions[0]), 1, 0, first.hash, first.timestamp_us
    )
    return rows, ReceiptStatus(TransactionState.COMMITTED, receipt)


def test_rows_of_large_blocks_are_read_without_the_blocks(tmp_path, disk, monkeypatch):
    """The cost of a page must not depend on the block size."""
    with read_disk(tmp_path, []) as reads:
        monkeypatch.setattr(ChainStore, "block", None)
        assert expected_answers(disk) == ask_all(reads, disk)


def test_no_look_up_waits_for_a_whole_page(tmp_path, disk, monkeypatch):
    """The index is released between two blocks' tables, so that the loop can look up ids."""
    read = Environment.read
    looked_up = []

    def read_counted(environment, work):
        if (
            environment.path.name != "index"
            or threading.current_thread() is threading.main_thread()
        ):
            return read(environment, work)
        tables = read(environment, work)
        looked_up.append(len(tables))
        return tables

    monkeypatch.setattr(Environment, "read", read_counted)
    monkeypatch.setattr(DiskWaits, "is_cold", True)
    with read_disk(tmp_path, []) as reads:
        assert expected_answers(disk) == ask_all(reads, disk)
    assert {1} == set(looked_up)


@pytest.mark.parametrize("cold", ["table", "row", "damaged row"])
def test_rows_leave_the_event_loop_after_the_first_page_fault(tmp_path, disk, monkeypatch, cold):
    """Every read from the third on has a page fault. The loop must not begin a fourth."""
    module, name = (index_store, "_block_key") if cold == "table" else (row_offsets, "read_row")
    read, on_loop = getattr(module, name), []

    def observed(*arguments):
        on_loop.append(threading.current_thread() is threading.main_thread())
        return None if cold == "damaged row" and len(on_loop) == 3 else read(*arguments)

    def usage(_):
        return SimpleNamespace(ru_majflt=len(on_loop) // 3, ru_inblock=0, ru_nvcsw=0)

    monkeypatch.setattr("resource.getrusage", usage)
    monkeypatch.setattr(
        "bitnexus.node.books.disk_waits.monotonic", lambda: len(on_loop) * 2 * FAST_S
    )
    with read_disk(tmp_path, []) as reads:
        monkeypatch.setattr(module, name, observed)
        assert expected_answers(disk) == ask_all(reads, disk)
    assert 3 == on_loop.count(True)


def test_rows_of_a_quarantined_block_are_not_read_on_the_event_loop(tmp_path, disk):
    with read_disk(tmp_path, []) as reads:
        reads._chain.quarantine(2)
        with pytest.raises(DamagedBlockError):
            ask_all(reads, disk)


def test_many_rows_of_one_block_are_read_with_the_whole_block(tmp_path, disk, monkeypatch):
    """The first page of one user's batch reads the block, and the next page reads nothing."""
    with read_disk(tmp_path, []) as reads:
        monkeypatch.setattr(ChainStore, "stored_row", None)
        monkeypatch.setattr(ChainStore, "stored_rows", None)
        rows = asyncio.run(reads.history("bob", after=None, limit=100, newest_first=False))
    positions = [position for position in range(LARGE) if position % TURN][:100]
    assert [disk[0].transactions[position] for position in positions] == [
        row.transaction for row in rows
    ]


@pytest.mark.parametrize("change", [flip(3), flip(-1), lambda _: None])
def test_damaged_table_falls_back_to_the_whole_block(tmp_path, disk, change):
    edit(tmp_path / "index", "stretches", key_of(1), change)
    faults = []
    with read_disk(tmp_path, faults) as reads:
        assert expected_answers(disk) == ask_all(reads, disk)
    assert faults == []


def test_damaged_row_is_reported_and_not_served(tmp_path, disk):
    """The read starts the repair, and rows in other pieces stay readable."""
    edit(tmp_path / "chain", "bodies", key_of(1), flip(100))
    faults = []
    with read_disk(tmp_path, faults) as reads:
        with pytest.raises(DamagedBlockError) as caught:
            ask_all(reads, disk)
        assert faults == [caught.value]
        after = Place(1, LARGE // 2)
        rows = asyncio.run(reads.history("ada", after=after, limit=9, newest_first=False))
    assert [row for row in expected_answers(disk)[0] if row.place > after][:9] == rows


def test_a_damaged_page_of_tables_is_a_damaged_index(tmp_path, disk):
    """LMDB fails in the reader thread, and the index is rebuilt as for any other page."""
    file = tmp_path / "index" / "data.mdb"
    with lmdb.open(str(file.parent), max_dbs=16, lib_version=0) as opened:
        table = opened.open_db(b"stretches", create=False)
        with opened.begin(db=table) as txn:
            start = file.read_bytes().index(txn.get(key_of(1), b"")) & -PAGE_BYTES
    with file.open("r+b") as pages:
        pages.seek(start + PAGE_FLAGS_AT)
        pages.write(b"\0\0")
    faults = []
    with read_disk(tmp_path, faults) as reads, pytest.raises(IndexMismatchError) as caught:
        ask_all(reads, disk)
    assert faults == [caught.value]


def test_immediate_receipts_come_only_from_blocks_in_memory(tmp_path, disk):
    """Receipts that are on disk, unknown or damaged need a separate read."""
    ids = [transaction_id(block.transactions[0]) for block in disk[:2]]
    faults = []
    with read_disk(tmp_path, faults, {1: disk[0]}.get) as reads:
        expected = [asyncio.run(reads.receipt(ids[0])), None, None]
        assert expected == reads.receipts_at_hand([*ids, bytes(16)])
        assert expected[0] is not None
    for table in ("ids", "ids-filters"):
        for key, _ in rows_of_index(tmp_path / "index")[table.encode()]:
            edit(tmp_path / "index", table, key, lambda value: bytes(len(value)))
        with read_disk(tmp_path, faults, {1: disk[0]}.get) as reads:
            assert [None, None] == reads.receipts_at_hand(ids)
    assert faults == []


def test_immediate_receipt_must_match_the_requested_id(tmp_path, disk):
    """A wrong index row yields no receipt here, and the separate read reports the damage."""
    wanted = transaction_id(disk[0].transactions[0])
    move_row(tmp_path / "index", "ids", wanted, Place(1, 1))
    faults = []
    with read_disk(tmp_path, faults, {1: disk[0]}.get) as reads:
        assert ([None], []) == (reads.receipts_at_hand([wanted]), faults)
        with pytest.raises(IndexMismatchError):
            asyncio.run(reads.receipt(wanted))


def test_kinds_with_the_same_tag_are_distinguished(tmp_path):
    """The index stores one byte per kind, so the transaction itself must be checked."""
    alike = next(f"k{n}" for n in range(10_000) if kind_tag(f"k{n}") == kind_tag("refund"))
    author = Author()
    kinds = ["refund", alike, "payment"] * 5
    raws = [
        encode_transaction(
            transaction_id=author.random.randbytes(16), user_id="ada", kind=kind, payload=None
        )
        for kind in kinds
    ]
    blocks = [author.seal([raw]) for raw in raws]
    with closing(open_store(tmp_path / "chain", genesis=author.genesis)) as chain:
        append(chain, *blocks)
        with closing(open_index(tmp_path, chain, readonly=False)) as index:
            index.apply([author.genesis, *blocks])

    async def ask(reading, wanted):
        found = []
        while True:
            part = await reading.select(wanted, limit=2)
            found += [row.place.index for row in part.rows]
            if part.after is None:
                return found
            wanted = msgspec.structs.replace(wanted, after=part.after)

    with read_disk(tmp_path, []) as reads:
        wanted = Selection("ada", newest_first=True, kind="refund", until=Place(1, 0))
        assert [13, 10, 7, 4] == asyncio.run(ask(reads, wanted))
        wanted = Selection("ada", newest_first=False, until=Place(4, 0))
        assert [1, 2, 3] == asyncio.run(ask(reads, wanted))
