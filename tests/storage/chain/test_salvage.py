"""Damaged LMDB pages are detected before the file is mapped, and salvage keeps all valid data."""

import os
import shutil
import time
from contextlib import closing
from pathlib import Path

import lmdb
import msgspec
import pytest

import bitnexus.storage.chain.salvage
import bitnexus.storage.chain.store
from bitnexus.consensus.membership.changes import Change, ChangeKind, change_transaction
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.membership.members import genesis_of
from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.last_write import check_pages
from bitnexus.storage.chain.salvage import (
    DurableStateLostError,
    Salvage,
    _Places,
    finish_rebuild,
)
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.chain.write_marker import WRITE_MARKER_KEY, put_write_marker
from bitnexus.storage.errors import DamagedStoreError, NoSpaceError
from bitnexus.storage.lmdb import progress
from bitnexus.storage.lmdb.environment import Environment
from bitnexus.storage.lmdb.pages import BRANCH, LEAF, META_PAGE, OVERFLOW, Item, PageFile
from tests.storage.builders import RESERVE_BYTES, make_transaction
from tests.storage.chain_folder import MIB, damage_page, open_store

STATE = HardState(3, b"v" * 32, 150)
SAMPLE = 4
"""Pages to try of each kind. Each needs a rebuild of the chain with its fsyncs."""


@pytest.fixture
def blocks(path, author):
    """A closed chain with every kind of page, from many saves of large and small blocks."""
    made = [author.genesis]
    store = open_store(path, genesis=author.genesis)
    for number in range(40):
        batch = author.blocks(
            4, term=1 + number // 15, memo="m" * (9_000 if number % 9 == 0 else 9)
        )
        made += batch
        state = STATE if number == 39 else None
        store.save(hard_state=state, truncate_from=None, blocks=batch)
    store.close()
    return made


def pages_of(path, kind):
    """Return the pages of one kind, including free pages."""
    pages = PageFile(path)
    return [number for number in range(pages.count) if pages.flags(number) == kind]


def repair(path, blocks):
    """Salvage with a peer that has every block. Return the store and the number of fetches."""
    salvage = Salvage(path, blocks[0])
    fetched = 0
    while (missing := salvage.missing()) is not None:
        index, wanted = missing
        assert blocks[index].hash == wanted
        salvage.take(blocks[index])
        fetched += 1
    salvage.rebuild(map_bytes=MIB, reserve_bytes=RESERVE_BYTES)
    check_pages(path, everything=True)
    return open_store(path, genesis=blocks[0]), fetched


def expect_whole(store, blocks):
    """Assert that the durable state was kept, and that missing blocks can be repaired."""
    assert STATE == store.hard_state
    assert blocks[-1].hash == store.tip(store.last_index).hash
    for block in blocks:
        assert block.hash == store.expected_hash(block.index)
        assert store.repair(block)
    assert blocks == store.blocks(0, max_blocks=999, max_bytes=1 << 30)
    assert [] == store.derived.faults(None, blocks)
    store.close()


def test_intact_file_passes(path, blocks):
    check_pages(path, everything=True)
    assert {BRANCH, LEAF, OVERFLOW, META_PAGE} == {
        kind for kind in (BRANCH, LEAF, OVERFLOW, META_PAGE) if pages_of(path, kind)
    }
    assert blocks


@pytest.mark.parametrize("kind", [BRANCH, LEAF, META_PAGE])
@pytest.mark.parametrize("offsets", [range(4096), range(8, 16), range(16, 40)])
def test_any_page_can_be_lost(path, blocks, kind, offsets):
    """Damage is harmless, is repaired completely, or is reported as a loss of durable state."""
    sound = (path / "data.mdb").read_bytes()
    lost = repaired = harmless = 0
    pages = pages_of(path, kind)
    for page in pages[:: max(1, len(pages) // SAMPLE)] + pages[-1:]:
        damage_page(path, page, offsets)
        try:
            check_pages(path, everything=True)
        except DamagedStoreError:
            try:
                store, _ = repair(path, blocks)
            except DurableStateLostError:
                lost += 1
            else:
                expect_whole(store, blocks)
                repaired += 1
        else:
            store = open_store(path, genesis=blocks[0])
            expect_whole(store, blocks)
            harmless += 1
        (path / "data.mdb").write_bytes(sound)
        (path / "lock.mdb").unlink(missing_ok=True)
    assert repaired > 0
    assert lost <= 1, "only the page with the last marker"
    assert lost == 0 or kind == LEAF


def test_the_rows_of_a_long_chain_are_not_all_in_memory(path, blocks, monkeypatch):
    """Rows beyond the limit, including stale rows, spill to a temporary directory."""
    monkeypatch.setattr(bitnexus.storage.chain.salvage, "PLACES_IN_MEMORY", 15)
    in_memory = []
    note = _Places.note

    def watch(places, key, place):
        note(places, key, place)
        in_memory.append(sum(map(len, places._latest.values())))

    monkeypatch.setattr(_Places, "note", watch)
    damage_page(path, pages_of(path, LEAF)[9], range(4096))
    store, _ = repair(path, blocks)
    expect_whole(store, blocks)
    assert len(in_memory) > 2 * len(blocks)
    assert max(in_memory) < 15


@pytest.mark.parametrize("page", [0, 1])
@pytest.mark.parametrize("bit", range(16))
def test_corrupt_transaction_id_hides_no_write(path, blocks, page, bit):
    """A flipped bit in a meta page's transaction id would make LMDB silently lose a commit."""
    file = path / "data.mdb"
    raw = bytearray(file.read_bytes())
    raw[page * 4096 + 144 + bit // 8] ^= 1 << bit % 8
    file.write_bytes(raw)
    with pytest.raises(DamagedStoreError):
        check_pages(path, everything=False)
    store, fetched = repair(path, blocks)
    assert fetched == 0
    expect_whole(store, blocks)


def test_an_old_vote_is_never_taken_for_the_last(path, blocks):
    """Pages of earlier writes remain in the file, with valid write markers of their own."""
    pages = PageFile(path)
    newest = max(meta.transaction for meta in (pages.meta(0), pages.meta(1)) if meta)
    salvage = Salvage(path, blocks[0])
    assert newest == salvage.marker.transaction
    assert STATE == salvage.marker.hard_state


def changes(author, count):
    """Return `count` blocks that each change the membership."""
    change = Change(ChangeKind.RECOVER, genesis_of(author.genesis).members[0])
    latest = Roster(author.genesis).latest
    return [
        author.seal([change_transaction(change, latest, change_id=author.random.randbytes(16))])
        for _ in range(count)
    ]


@pytest.mark.parametrize("first", [300, 900])
def test_a_long_list_of_changes_hides_no_durable_state(path, author, first):
    """A write marker with hundreds of changes is stored in overflow pages, and found there."""
    with closing(open_store(path, genesis=author.genesis)) as store:
        for count in (first, 900 - first):
            made = changes(author, count)
            state = HardState(1, None if count == first else b"v" * 32, 0)
            store.save(hard_state=state, truncate_from=None, blocks=made)
    check_pages(path, everything=True)
    marker = Salvage(path, author.genesis).marker
    assert HardState(1, b"v" * 32, 0) == marker.hard_state
    assert tuple(range(1, 901)) == marker.changes


def test_a_damaged_size_takes_no_memory(path, blocks):
    """A value is not read if its size exceeds any row or its offset is beyond the file."""
    pages = PageFile(path)
    for page, size_bytes in ((2, (1 << 32) - 1), ((1 << 64) - 1, 4096)):
        item = Item(WRITE_MARKER_KEY, page.to_bytes(8, "little"), size_bytes, flags=1)
        assert b"" == pages.value(item)
    assert blocks


def test_interrupted_vote_never_replaces_a_sent_vote(path, author):
    """After a crash LMDB reuses the transaction id, so the file may contain both markers."""
    file = path / "data.mdb"
    with closing(open_store(path, genesis=author.genesis)) as store:
        store.save(hard_state=None, truncate_from=None, blocks=author.blocks(9))
        metas = file.read_bytes()[: 2 * 4096]
        state = HardState(2, b"a" * 32, 0)
        store.save(hard_state=state, truncate_from=None, blocks=author.blocks(1, memo="m" * 9_000))
    # The power was cut before the meta page and the block's body were written.
    file.write_bytes(metas + file.read_bytes()[len(metas) :].replace(b"m" * 99, bytes(99)))
    with closing(open_store(path)) as store:
        assert HardState() == store.hard_state
        store.save(hard_state=HardState(2, b"b" * 32, 0), truncate_from=None, blocks=[])
    assert b"b" * 32 == Salvage(path, author.genesis).marker.hard_state.vote
    file.write_bytes(file.read_bytes().replace(b"b" * 32, b"c" * 32))
    with pytest.raises(DurableStateLostError):
        Salvage(path, author.genesis)


def test_live_write_marker_wins_over_a_stale_one_with_the_same_id(path, blocks):
    """The other marker belongs to an interrupted write, whose blocks may be missing."""
    salvage = Salvage(path, blocks[0])
    cut_short = msgspec.structs.replace(salvage.marker, last_hash=b"x" * 32)
    assert salvage.marker == salvage._last([cut_short, salvage.marker])


def test_a_save_that_was_refused_halfway_leaves_no_write_marker(path, author, monkeypatch):
    """The map is full and cannot grow, and the next write must store a correct marker."""
    store = open_store(path, genesis=author.genesis)
    store.save(hard_state=HardState(1, None, 0), truncate_from=None, blocks=author.blocks(1))

    def fill_map(*_):
        raise lmdb.MapFullError("full")

    def refuse(_self, _needed_bytes):
        raise NoSpaceError(path, free_bytes=0, needed_bytes=1)

    monkeypatch.setattr(bitnexus.storage.chain.store, "put_write_marker", fill_map)
    monkeypatch.setattr(Environment, "_double", refuse)
    with pytest.raises(NoSpaceError):
        store.save(
            hard_state=HardState(2, b"v" * 32, 1), truncate_from=None, blocks=author.blocks(1)
        )
    monkeypatch.undo()
    store.derived.repair([])
    tip = store.tip(1)
    store.close()
    marker = Salvage(path, author.genesis).marker
    assert HardState(1, None, 0) == marker.hard_state
    assert (tip.index, tip.hash) == (marker.last_index, marker.last_hash)


def fail_second_write(monkeypatch, error):
    """Make every write after the first, to any store, raise `error`."""
    write = Environment.write
    writes = iter([True])

    def write_once(self, *args, **options):
        if next(writes, None) is None:
            raise error
        return write(self, *args, **options)

    monkeypatch.setattr(Environment, "write", write_once)


def test_half_rebuilt_store_has_no_owner(path, blocks, monkeypatch):
    """Without its durable state the node could vote twice, even after the damaged store is gone."""
    salvage = Salvage(path, blocks[0])
    fail_second_write(monkeypatch, KeyboardInterrupt())
    with pytest.raises(KeyboardInterrupt):
        salvage.rebuild(map_bytes=MIB, reserve_bytes=RESERVE_BYTES)
    monkeypatch.undo()
    shutil.rmtree(path)
    finish_rebuild(path)
    with closing(open_store(path)) as half:
        assert len(blocks) == half.last_index + 1
        assert half.is_restored
    shutil.rmtree(path)


def test_rebuild_that_runs_out_of_space_leaves_nothing_behind(path, blocks, monkeypatch):
    """Other programs may need the space, and the next start would fill the disk again."""
    salvage = Salvage(path, blocks[0])
    fail_second_write(monkeypatch, NoSpaceError(path, free_bytes=0, needed_bytes=1))
    with pytest.raises(NoSpaceError):
        salvage.rebuild(map_bytes=MIB, reserve_bytes=RESERVE_BYTES)
    assert [path] == list(path.parent.iterdir())
    monkeypatch.undo()
    store, _ = repair(path, blocks)
    expect_whole(store, blocks)


def test_rebuild_does_not_start_without_enough_space(path, blocks, monkeypatch):
    """The reserve stays free for votes, and an earlier damaged store is deleted first."""
    path.with_name("chain.damaged").mkdir()
    salvage = Salvage(path, blocks[0])
    assert salvage.missing() is None
    monkeypatch.delattr(bitnexus.storage.chain.salvage, "create_chain")
    with pytest.raises(NoSpaceError):
        salvage.rebuild(map_bytes=MIB, reserve_bytes=1 << 62)
    assert [path] == list(path.parent.iterdir())


def test_large_blocks_are_rebuilt_in_several_writes(path, author, monkeypatch):
    """A write keeps all its pages in memory."""
    large = [make_transaction(author.random, memo="m" * 60_000) for _ in range(17)]
    made = [author.seal(large) for _ in range(20)]
    with closing(open_store(path, genesis=author.genesis)) as store:
        store.save(hard_state=None, truncate_from=None, blocks=made)
    salvage = Salvage(path, author.genesis)
    write = Environment.write
    needed = []

    def watch(self, *args, needed_bytes, **options):
        needed.append(needed_bytes)
        return write(self, *args, needed_bytes=needed_bytes, **options)

    monkeypatch.setattr(Environment, "write", watch)
    assert salvage.missing() is None
    assert 0 == salvage.rebuild(map_bytes=MIB, reserve_bytes=RESERVE_BYTES)
    assert len(needed) > 2, "the last one is for the durable state"
    assert max(needed) < 10 << 20


def test_rebuilt_store_is_not_marked_as_restored(path, blocks):
    store, _ = repair(path, blocks)
    assert not store.is_restored
    store.close()


def test_rename_of_a_rebuilt_store_is_durable(path, blocks, monkeypatch):
    """If a power cut brought back the damaged store, the state saved since would be lost."""
    calls = []
    rename, fsync = Path.rename, os.fsync

    def watch_rename(source, target):
        calls.append((source.name, target.name))
        return rename(source, target)

    def watch_fsync(descriptor):
        calls.append(os.fstat(descriptor).st_ino)
        fsync(descriptor)

    monkeypatch.setattr(Path, "rename", watch_rename)
    monkeypatch.setattr(os, "fsync", watch_fsync)
    repair(path, blocks)[0].close()
    parent = path.parent.stat().st_ino
    assert [("chain", "chain.damaged"), ("chain.rebuilt", "chain"), parent] == calls[-3:]
    # The process may have been killed before the sync.
    calls.clear()
    finish_rebuild(path)
    assert [parent] == calls


def test_crash_between_the_renames_leaves_a_complete_store(path, blocks, monkeypatch):
    """The next start finds no store under the name, and adopts the rebuilt store."""
    salvage = Salvage(path, blocks[0])
    assert salvage.missing() is None
    rename = Path.rename

    def rename_aside(source, target):
        if target == path:
            raise KeyboardInterrupt
        return rename(source, target)

    monkeypatch.setattr(Path, "rename", rename_aside)
    with pytest.raises(KeyboardInterrupt):
        salvage.rebuild(map_bytes=MIB, reserve_bytes=RESERVE_BYTES)
    monkeypatch.undo()
    assert not path.exists()
    finish_rebuild(path)
    expect_whole(open_store(path), blocks)


def test_a_restored_store_stays_so_when_it_is_rebuilt(path, author):
    """No node owns the store yet, so it has no record of votes."""
    store = ChainStore.open(
        path, genesis=author.genesis, reserve_bytes=RESERVE_BYTES, restored=True
    )
    made = author.blocks(3, term=2)
    store.save(hard_state=HardState(2, None, 3), truncate_from=None, blocks=made)
    store.close()
    store, _ = repair(path, [author.genesis, *made])
    assert store.is_restored
    store.set_owner(b"o" * 32)
    store.close()
    store, _ = repair(path, [author.genesis, *made])
    assert (False, b"o" * 32) == (store.is_restored, store.owner)
    store.close()


@pytest.mark.parametrize("phase", ["check", "scan", "headers"])
def test_long_read_shows_progress_to_node_wait(path, blocks, monkeypatch, phase):
    owner, name, work = {
        "check": (lmdb.verify._Verifier, "verify", lambda: check_pages(path, everything=True)),
        "scan": (Salvage, "_scan", lambda: Salvage(path, blocks[0])),
        "headers": (Salvage, "_walk_headers", Salvage(path, blocks[0]).missing),
    }[phase]
    read, file = getattr(owner, name), path / "data.mdb"

    def long_read(self):
        deadline_s = time.monotonic() + 10
        while not file.stat().st_mtime and time.monotonic() < deadline_s:
            pass
        return read(self)

    monkeypatch.setattr(progress, "INTERVAL_S", 0.001)
    monkeypatch.setattr(owner, name, long_read)
    os.utime(file, (0, 0))
    work()
    assert file.stat().st_mtime


def test_a_stale_copy_of_the_marker_does_not_replace_a_lost_vote(path, blocks, monkeypatch):
    """After a downgrade, 0.12.0 has saved one vote, and its only marker is damaged."""
    monkeypatch.setattr(bitnexus.storage.chain.store, "put_write_marker", put_old_marker)
    with closing(open_store(path)) as store:
        store.save(hard_state=HardState(4, b"w" * 32, 150), truncate_from=None, blocks=[])
    pages = PageFile(path)
    row = pages.find(pages.newest_meta().root, (b"meta", WRITE_MARKER_KEY))
    file = path / "data.mdb"
    file.write_bytes(file.read_bytes().replace(row, bytes(len(row))))
    with pytest.raises(DurableStateLostError):
        Salvage(path, blocks[0])


def put_old_marker(txn, databases, marker):
    stale = txn.get(WRITE_MARKER_KEY)
    put_write_marker(txn, databases, marker)
    txn.put(WRITE_MARKER_KEY, stale)
