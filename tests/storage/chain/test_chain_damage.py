"""Damage to the chain in LMDB is detected in every byte, and an untrusted store is not opened."""

from contextlib import closing

import lmdb
import pytest

from bitnexus.consensus.ready import HardState
from bitnexus.storage.errors import (
    BlockNotFoundError,
    DamagedBlockError,
    DamagedStoreError,
)
from tests.storage.chain_folder import MIB, append, drop, edit, flip, key_of, open_store


def test_a_truncated_file_is_an_error_not_a_signal(stored, path):
    """A file truncated at any page is refused before it is mapped."""
    data = (path / "data.mdb").read_bytes()
    for size in (*range(0, len(data), 4096), 100, len(data) - 1):
        (path / "data.mdb").write_bytes(data[:size])
        with pytest.raises(DamagedStoreError):
            open_store(path, genesis=stored[0])


def test_a_cut_within_the_last_large_value_is_an_error_not_a_signal(stored, path, author):
    """Only the first page of such a value has a header, so a walk of all pages misses the cut."""
    with closing(open_store(path)) as store:
        for _ in range(5):
            append(store)  # free some pages, so that only the body extends the file
        append(store, *author.blocks(1, term=2, memo="m" * 60_000))
    data = (path / "data.mdb").read_bytes()
    assert b"m" * 99 in data[-4096:]
    (path / "data.mdb").write_bytes(data[:-4096])
    with pytest.raises(DamagedStoreError, match="in use is beyond EOF"):
        open_store(path)


def test_a_file_may_end_before_its_last_free_pages(path, author):
    """LMDB need not write trailing free pages, so such a file is valid and can grow again."""
    store = open_store(path, genesis=author.genesis)
    start = author.tip
    append(store, *author.blocks(5, memo="m" * 50_000))
    store.save(hard_state=None, truncate_from=1, blocks=())
    for term in (1, 2, 3):
        store.save(hard_state=HardState(term), truncate_from=None, blocks=())
    store.close()
    data = (path / "data.mdb").read_bytes()

    (path / "data.mdb").write_bytes(data[:-4096])
    store = open_store(path)
    author.back_to(start)
    block = author.seal_for("alice")
    append(store, block)
    assert block == store.block(1)
    store.close()

    (path / "data.mdb").write_bytes(data[: -20 * 4096])
    with pytest.raises(DamagedStoreError, match=r"has \d+ of \d+ bytes: "):
        open_store(path)


@pytest.mark.parametrize("content", [b"", b"garbage", b"g" * 65_536, bytes(65_536)])
def test_garbage_data_file_is_reported_and_left_unchanged(path, author, content):
    path.mkdir()
    (path / "data.mdb").write_bytes(content)
    with pytest.raises(DamagedStoreError):
        open_store(path, genesis=author.genesis)
    assert content == (path / "data.mdb").read_bytes()


def test_directory_without_its_data_file_is_damaged(stored, path):
    """A deleted chain is not silently recreated."""
    (path / "data.mdb").unlink()
    with pytest.raises(DamagedStoreError, match=r"data\.mdb is missing"):
        open_store(path, genesis=stored[0])


def test_file_in_place_of_the_directory_is_damaged(path, author):
    path.write_text("not a folder")
    with pytest.raises(DamagedStoreError):
        open_store(path, genesis=author.genesis)


def test_foreign_lmdb_store_is_refused(path, author):
    lmdb.open(str(path)).close()
    with pytest.raises(DamagedStoreError):
        open_store(path, genesis=author.genesis)


def test_every_byte_of_a_block_is_guarded(stored, path, opened):
    """A flipped bit in a body, header or signature is detected, and other blocks are served."""
    record_bytes = len(stored[3].header_bytes) + 64 + 32 + 7
    rows = [("bodies", offset) for offset in range(0, len(stored[3].body), 11)]
    rows += [("headers", offset) for offset in range(0, record_bytes, 9)]
    for name, offset in rows:
        edit(path, name, key_of(3), flip(offset))
        store = opened(path)
        with pytest.raises(DamagedBlockError) as caught:
            store.block(3)
        assert caught.value.index == 3
        with pytest.raises(DamagedBlockError):
            store.blocks(2, max_blocks=3, max_bytes=MIB)
        assert stored[4:] == store.blocks(4, max_blocks=10, max_bytes=MIB)
        store.close()
        edit(path, name, key_of(3), flip(offset))


def test_a_block_under_a_wrong_key_is_damage(stored, path, opened):
    """A valid block stored under another block's index is damage."""
    environment = lmdb.open(str(path), max_dbs=8, map_size=0)
    with environment.begin(write=True) as transaction:
        for name in (b"headers", b"bodies"):
            database = environment.open_db(name, txn=transaction)
            other = transaction.get(key_of(2), db=database)
            transaction.put(key_of(3), other, db=database)
    environment.close()
    with pytest.raises(DamagedBlockError, match="block 2 is stored there"):
        opened(path).block(3)
    assert stored


@pytest.mark.parametrize("name", ["headers", "bodies"])
def test_a_missing_row_is_damage_not_the_end(stored, path, opened, name):
    """Only a block beyond the end of the chain is reported as not found."""
    edit(path, name, key_of(3), drop)
    store = opened(path)
    with pytest.raises(DamagedBlockError, match="is missing"):
        store.block(3)
    with pytest.raises(BlockNotFoundError):
        store.block(len(stored))


@pytest.mark.parametrize(
    ("name", "key", "change", "read"),
    [
        ("terms", key_of(2), flip(7), lambda store: store.term_starts()),
        ("terms", key_of(2), flip(3), lambda store: store.term_starts()),
        ("terms", key_of(2), drop, lambda store: store.term_starts()),
        ("terms", key_of(0), drop, lambda store: store.term_starts()),
    ],
)
def test_damage_to_derived_data_is_detected(stored, path, opened, name, key, change, read):
    """Derived data is checked against the blocks on every read."""
    edit(path, name, key, change)
    store = opened(path)
    with pytest.raises(DamagedStoreError):
        read(store)
    assert stored == store.blocks(0, max_blocks=100, max_bytes=MIB)


def tree_reads(store):
    return [
        (store.tip(index), store.history_inclusion(index, 8), store.history_consistency(index, 8))
        for index in range(8)
    ]


@pytest.mark.parametrize("change", [flip(0), drop, lambda node: node[1:]])
@pytest.mark.parametrize(("level", "position"), [(1, 0), (1, 1), (1, 2), (2, 0), (2, 1)])
def test_one_damaged_tree_node_fails_no_read(stored, path, opened, level, position, change):
    with closing(open_store(path)) as store:
        right = tree_reads(store)
    edit(path, "history", bytes([level]) + key_of(position), change)
    assert tree_reads(opened(path)) == right


def test_a_damaged_node_with_a_damaged_child_is_reported(stored, path, author, opened):
    with closing(open_store(path)) as store:
        append(store, *author.blocks(2, term=2))
    edit(path, "history", b"\x02" + key_of(0), flip(0))
    edit(path, "history", b"\x01" + key_of(0), flip(0))
    store, reports = opened(path), []
    store.on_damage = reports.append
    with pytest.raises(DamagedStoreError, match="history tree"):
        store.tip(4)
    assert [damage.block for damage in reports] == [None]


@pytest.mark.parametrize(
    "read",
    [
        lambda store: store.header(3),
        lambda store: store.block(3),
        lambda store: store.blocks_for_members(2, max_blocks=3, max_bytes=MIB),
        lambda store: store.tip(3),
        lambda store: store.history_inclusion(3, 8),
        lambda store: store.history_consistency(3, 8),
    ],
)
def test_every_read_reports_a_damaged_block(stored, path, opened, read):
    """The repair starts even if the caller swallows the error."""
    edit(path, "headers", key_of(3), flip(40))
    store, reports = opened(path), []
    store.on_damage = reports.append
    with pytest.raises(DamagedBlockError):
        read(store)
    assert {damage.block for damage in reports} == {3}


def test_a_missing_list_of_changes_is_damage(path, author):
    with closing(open_store(path, genesis=author.genesis)) as store:
        append(store, author.seal(version=2))
    edit(path, "meta", b"changes", drop)
    for readonly in (True, False):
        with pytest.raises(DamagedStoreError, match="do not match its last write"):
            open_store(path, readonly=readonly)


@pytest.mark.parametrize(
    ("name", "key", "change"),
    [
        ("meta", b"hard-state", flip(33)),
        ("meta", b"hard-state", drop),
        ("meta", b"cluster", flip(0)),
        ("meta", b"cluster", drop),
        ("headers", key_of(0), flip(40)),
        ("headers", key_of(7), flip(40)),
        ("headers", key_of(7), drop),
        ("bodies", key_of(8), lambda _: b"stray"),
    ],
)
def test_a_store_that_cannot_be_trusted_is_not_opened(stored, path, name, key, change):
    """A damaged hard state, genesis block or last block prevents opening the store."""
    edit(path, name, key, change)
    with pytest.raises((DamagedStoreError, DamagedBlockError)):
        open_store(path)
    assert stored


@pytest.mark.parametrize("key", [b"\x05" + bytes(8), b"\xff" * 511, b"\x05"])
def test_a_last_key_of_another_size_is_reported_as_damage(stored, path, key):
    """A power cut leaves such a key if the disk ignores syncs."""
    edit(path, "headers", key, lambda _: b"garbage")
    with pytest.raises(DamagedStoreError, match="its last block has an invalid key"):
        open_store(path)


def test_a_term_that_starts_at_an_impossible_index_is_reported_as_damage(stored, path):
    edit(path, "terms", b"\xff" * 8, lambda _: b"\xff" * 9)
    with closing(open_store(path)) as store, pytest.raises(DamagedStoreError, match="of terms"):
        store.term_starts()
