"""Reading a single transaction without its block returns the right bytes or nothing."""

from contextlib import closing
from itertools import pairwise
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bitnexus.consensus.block import (
    MAX_BLOCK_TRANSACTIONS,
    MAX_TRANSACTION_BYTES,
    encode_transaction,
)
from bitnexus.consensus.payload import ENCODER
from bitnexus.storage.index import row_offsets
from bitnexus.storage.index.keyed_sums import KEY_BYTES
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.row_offsets import (
    PIECE_BYTES,
    StoredRow,
    _table_of,
    row_offsets_of,
    starts_of,
)
from bitnexus.storage.index.store import IndexStore
from bitnexus.storage.lmdb.environment import Environment
from tests.storage.builders import RESERVE_BYTES, Author, make_transaction
from tests.storage.chain_folder import append, edit, flip, key_of, open_store

LARGE = 300
"""Enough transactions for a block with several pieces."""


def table_of(block):
    table = row_offsets_of(block)
    assert table is not None
    return table


def rows_by_table(chain, block, table):
    """Return the row that is read at each position of a block."""
    return [
        chain.stored_row(Place(block.index, position), table)
        for position in range(len(block.transactions))
    ]


def expected_rows(block):
    return [StoredRow(raw, block.hash, block.timestamp_us) for raw in block.transactions]


@pytest.fixture
def two(tmp_path):
    """A chain of two large blocks whose transactions have the same sizes."""
    author = Author()
    raws = [make_transaction(author.random) for _ in range(LARGE)]
    blocks = author.seal(raws), author.seal(raws[::-1])
    with closing(open_store(tmp_path / "chain", genesis=author.genesis)) as chain:
        append(chain, *blocks)
        yield chain, *blocks


def test_a_small_block_has_a_table_and_an_empty_one_has_none(tmp_path):
    author = Author()
    empty, small = author.seal(), author.seal_for(*["ada"] * 40)
    assert row_offsets_of(empty) is None
    assert len(small.body) < PIECE_BYTES
    with closing(open_store(tmp_path / "chain", genesis=author.genesis)) as chain:
        append(chain, empty, small)
        assert expected_rows(small) == rows_by_table(chain, small, table_of(small))


def test_rows_of_a_large_block_bypass_lmdb_unless_the_direct_read_is_wrong(tmp_path, monkeypatch):
    author = Author()
    block = author.seal([make_transaction(author.random, memo="m" * 3_000) for _ in range(60)])
    with closing(open_store(tmp_path / "chain", genesis=author.genesis)) as chain:
        append(chain, block)
        with monkeypatch.context() as patch:
            patch.setattr(Environment, "read_buffers", None)
            assert rows_by_table(chain, block, table_of(block)) == expected_rows(block)
        monkeypatch.setattr(Environment, "read_slice", lambda *_: bytes(PIECE_BYTES))
        assert rows_by_table(chain, block, table_of(block)) == expected_rows(block)


@settings(max_examples=25, deadline=None)
@given(
    memos=st.lists(st.sampled_from((0, 1, 150, 200, 300, 5_000, 65_000)), min_size=1, max_size=40),
    copies=st.integers(1, 3),
)
def test_every_transaction_is_found(tmp_path_factory, memos, copies):
    """Any size is found at any position, and nothing is found after the last position."""
    author = Author()
    raws = [make_transaction(author.random, memo="m" * size) for size in memos * copies]
    while sum(map(len, raws)) > 1_000_000:
        raws.pop()
    block = author.seal([make_transaction(author.random, memo="m" * PIECE_BYTES), *raws])
    folder = tmp_path_factory.mktemp("chain") / "chain"
    with closing(open_store(folder, genesis=author.genesis)) as chain:
        append(chain, block)
        table = table_of(block)
        assert expected_rows(block) == rows_by_table(chain, block, table)
        assert chain.stored_row(Place(1, len(block.transactions)), table) is None


def test_the_largest_transactions_and_the_most_of_them(tmp_path):
    """The test covers each msgpack length prefix and the maximum number of entries."""
    author = Author()
    empty = len(encode_transaction(transaction_id=bytes(16), user_id="a", kind="k", payload=""))
    room = MAX_TRANSACTION_BYTES - empty - 2  # a long text has a longer prefix
    largest = encode_transaction(
        transaction_id=bytes(16), user_id="a", kind="k", payload="x" * room
    )
    assert len(largest) == MAX_TRANSACTION_BYTES
    blocks = [
        author.seal([largest, make_transaction(author.random)]),
        author.seal([make_transaction(author.random) for _ in range(MAX_BLOCK_TRANSACTIONS)]),
    ]
    with closing(open_store(tmp_path / "chain", genesis=author.genesis)) as chain:
        append(chain, *blocks)
        for block in blocks:
            assert expected_rows(block) == rows_by_table(chain, block, table_of(block))


def test_damaged_table_never_yields_a_wrong_row(two):
    """A changed byte hides rows but never yields wrong rows, and truncation hides all rows."""
    chain, block, _ = two
    table = table_of(block)
    expected = expected_rows(block)
    for offset in range(len(table)):
        found = rows_by_table(chain, block, flip(offset)(table))
        assert None in found
        assert all(row in {None, true} for row, true in zip(found, expected, strict=True))
    for size in range(KEY_BYTES, len(table), 3):
        assert chain.stored_row(Place(1, 5), table[:size]) is None


def test_the_mac_covers_the_key_and_every_byte_of_a_piece():
    author = Author()
    block = author.seal([make_transaction(author.random, memo="m" * size) for size in (1, 5)])
    table = row_offsets_of(block, author.random.randbytes(KEY_BYTES))
    piece = block.body[1:]

    def rows(table, piece):
        environment = SimpleNamespace(read_buffers=lambda _: piece)
        return [row_offsets.read_row(environment, Place(1, at), table) for at in range(2)]

    assert expected_rows(block) == rows(table, piece)
    for offset in range(KEY_BYTES):
        assert [None, None] == rows(flip(offset)(table), piece)
    for offset in range(len(piece)):
        assert [None, None] == rows(table, flip(offset)(piece))
        assert [None, None] == rows(table, piece[:offset])


def test_table_of_another_block_yields_no_rows(two):
    """The other block's pieces have the same offsets, but its rows differ."""
    chain, block, other = two
    assert {None} == set(rows_by_table(chain, block, table_of(other)))


@pytest.mark.parametrize("database", ["headers", "bodies"])
def test_damaged_bytes_are_never_returned(tmp_path, database):
    """A damaged body hides the rows of that piece. Header fields come from the table."""
    author = Author()
    block = author.seal_for(*["ada"] * LARGE)
    path = tmp_path / "chain"
    with closing(open_store(path, genesis=author.genesis)) as chain:
        append(chain, block, author.seal())
    edit(path, database, key_of(1), flip(100))
    with closing(open_store(path, readonly=True)) as chain:
        found = rows_by_table(chain, block, table_of(block))
    hidden = found.count(None)
    assert found[hidden:] == expected_rows(block)[hidden:]
    assert hidden == 0 if database == "headers" else 0 < hidden < LARGE // 2


def test_quarantined_block_yields_no_rows(two):
    """Some rows may be intact, but every reader must learn of the damage."""
    chain, block, _ = two
    chain.quarantine(1)
    assert {None} == set(rows_by_table(chain, block, table_of(block)))


def test_the_index_has_the_tables_of_blocks_with_transactions(tmp_path):
    author = Author()
    some = author.seal_for("ada"), author.seal(), author.seal_for(*["ada"] * LARGE)
    blocks = [author.genesis, *some]
    path = tmp_path / "index"
    with closing(
        IndexStore.open(path, cluster_id=author.genesis.hash, reserve_bytes=RESERVE_BYTES)
    ) as index:
        index.apply(blocks)
        tables = {one: table_of(blocks[one]) for one in (0, 1, 3)}
        assert tables == index.row_offsets([0, 1, 2, 3, 4])


def test_a_whole_block_is_read_only_with_its_own_complete_table(two):
    chain, block, other = two
    table = table_of(block)
    assert chain.stored_transactions(1, table) == block.transactions
    for wrong in (table_of(other), table[:-1], flip(KEY_BYTES + 40)(table)):
        assert chain.stored_transactions(1, wrong) is None
    chain.quarantine(1)
    assert chain.stored_transactions(1, table) is None


@pytest.mark.parametrize("database", ["headers", "bodies"])
@pytest.mark.parametrize("offset", [0, 2, 4, 100])
def test_a_damaged_block_is_not_read_through_its_table(tmp_path, database, offset):
    author = Author()
    block = author.seal_for(*["ada"] * LARGE)
    path = tmp_path / "chain"
    with closing(open_store(path, genesis=author.genesis)) as chain:
        append(chain, block, author.seal())
    edit(path, database, key_of(1), flip(offset))
    with closing(open_store(path, readonly=True)) as chain:
        assert chain.stored_transactions(1, table_of(block)) is None


@pytest.mark.parametrize("memo_bytes", [0, 300, 2 * PIECE_BYTES])
def test_the_table_of_a_single_transaction_has_the_general_format(memo_bytes):
    (block,) = Author().blocks(1, memo="m" * memo_bytes)
    key = bytes(range(KEY_BYTES))
    assert _table_of(block, starts_of(block.transactions), key) == row_offsets_of(block, key)


@given(st.lists(st.sampled_from([0, 1, 90, 255, 256, 65_535, 65_536]), max_size=20))
def test_the_offsets_are_those_of_the_encoded_body(sizes):
    transactions = list(map(bytes, sizes))
    body = ENCODER.encode(transactions)
    pieces = [body[start:end] for start, end in pairwise(starts_of(transactions))]
    assert list(map(ENCODER.encode, transactions)) == pieces
