"""Small saves cost one sync, every reader sees them, and no loss of the journal goes unnoticed."""

import os
import shutil
from contextlib import closing, suppress
from unittest.mock import patch

import msgspec
import pytest

from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.journaled import START_AFTER, JournaledEnvironment
from bitnexus.storage.chain.salvage import DurableStateLostError, Salvage
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import (
    DamagedStoreError,
    NoSpaceError,
    StorageFailedError,
    StoreReplacedError,
)
from bitnexus.storage.lmdb.environment import Environment
from bitnexus.storage.lmdb.journal import FIRST_PAIR, PAIRS, Journal
from bitnexus.storage.lmdb.pages import PageFile
from tests.storage.builders import Author, start_python
from tests.storage.chain_folder import MIB, append, open_store

PAGE_BYTES = 4096
PAIR_BYTES = 2 * PAGE_BYTES
WRITER = """
import sys
from pathlib import Path
from tests.storage.builders import Author
from tests.storage.chain_folder import append, open_store

author = Author()
store = open_store(Path(sys.argv[1]), genesis=author.genesis)
for line in sys.stdin:
    for block in author.blocks(int(line)):
        append(store, block)
        print(block.index, block.hash.hex(), flush=True)
"""


@pytest.fixture
def path(memory):
    return memory / "chain"


@pytest.fixture
def store(path, author):
    """An open store whose journal has three records. The first block of a term is a commit."""
    with closing(open_store(path, genesis=author.genesis)) as store:
        append_singly(store, author, 1 + START_AFTER + 3)
        yield store


@pytest.fixture
def writer(path):
    """A function that makes another process save blocks, and yields each acknowledgement."""

    def save(count):
        process.stdin.write(f"{count}\n")
        process.stdin.flush()
        for _ in range(count):
            index, block_hash = process.stdout.readline().split()
            yield int(index), bytes.fromhex(block_hash)

    with start_python(WRITER, str(path)) as process:
        yield save
        process.kill()


def append_singly(store, author, count):
    for block in author.blocks(count):
        append(store, block)


def crash(store):
    store._environment.close_unchanged()


def last_commit(path):
    return PageFile(path).newest_meta().transaction


def read_journal(store):
    offset = store._environment.place.offset
    return offset, (store.path / "data.mdb").read_bytes()[offset : offset + PAIRS * PAIR_BYTES]


def overwrite(path, offset, data):
    with (path / "data.mdb").open("r+b") as file:
        file.seek(offset)
        file.write(data)


def test_a_small_save_costs_two_writes_and_one_sync(store, path, author, monkeypatch):
    calls = []
    for name in ("pwrite", "fdatasync"):
        call = getattr(os, name)
        monkeypatch.setattr(os, name, lambda *given, call=call: calls.append(call) or call(*given))
    commit = last_commit(path)
    append_singly(store, author, 100)
    assert [call.__name__ for call in calls] == ["pwrite", "pwrite", "fdatasync"] * 100
    assert store.last_save_syncs == 1
    assert last_commit(path) == commit


def test_a_large_save_commits_the_journal_with_it(store, path, author):
    commit = last_commit(path)
    append(store, *author.blocks(1, memo="m" * 50_000))
    assert last_commit(path) == commit + 1


@pytest.mark.parametrize("count", [1, 200])
def test_a_repeated_commit_rewrites_the_pages_of_its_first_attempt(store, path, author, count):
    """A cut during the repetition then cannot destroy a commit whose meta page was lost."""
    append_singly(store, author, 50)
    metas = (path / "data.mdb").read_bytes()[:PAIR_BYTES]
    append(store, *author.blocks(count, memo="m" * (40_000 // count)))
    crash(store)
    meta = PageFile(path).newest_meta()
    overwrite(path, 0, metas)
    with patch.object(JournaledEnvironment, "replay"):
        crash(open_store(path))
    assert PageFile(path).newest_meta() == meta


def test_a_few_saves_create_no_journal(path, author):
    with closing(open_store(path, genesis=author.genesis)) as store:
        append_singly(store, author, START_AFTER)
    assert (path / "data.mdb").stat().st_size < MIB // 4


def test_later_runs_reuse_the_journal(store, path, author):
    offset, _ = read_journal(store)
    store.close()
    with closing(open_store(path)) as reopened:
        append_singly(reopened, author, START_AFTER)
        assert reopened._environment.place.offset == offset


def test_another_process_sees_each_acknowledged_block(path, writer):
    """The writer continues while this process reads, and fills the journal several times."""
    list(writer(1))
    with closing(open_store(path, readonly=True)) as reader:
        for index, block_hash in writer(4 * PAIRS):
            assert reader.header(index).hash == block_hash
            assert reader.block(index).hash == block_hash
            assert reader.tip(index).hash == block_hash


@pytest.mark.parametrize("unread", [0, 2])
def test_a_reader_loses_no_block_if_the_writer_overwrites_its_records(
    path, writer, monkeypatch, unread
):
    list(writer(START_AFTER + 3))

    def read_late(journal):
        list(writer(PAIRS))
        return journal.read()

    with closing(open_store(path, readonly=True)) as reader:
        list(writer(unread))
        monkeypatch.setattr(reader._environment, "_next_rows", read_late)
        assert reader.last_index >= START_AFTER + 3 + unread
        assert reader.last_index == START_AFTER + 3 + unread + PAIRS


def test_no_read_writes_to_the_file(store, path):
    content = (path / "data.mdb").read_bytes()
    last = store.last_index
    assert store.stored_block(last).hash == store.tip(last).hash
    assert len(store.unverified_frames(1, last, MIB)) == last
    assert store.history_inclusion(last, last + 1)
    assert (path / "data.mdb").read_bytes() == content


@pytest.mark.parametrize("is_clean", [True, False])
def test_older_releases_read_only_a_store_that_was_closed(store, path, is_clean):
    """They rebuild a store with an unknown version, unless they cannot decode its marker either."""
    store.close() if is_clean else crash(store)
    pages = PageFile(path)
    root = pages.newest_meta().root
    fields = msgspec.msgpack.decode(pages.find(root, (b"marker",))[32:])
    assert pages.find(root, (b"meta", b"format")) == (b"chain/1" if is_clean else b"chain/1001")
    assert len(fields) == (7 if is_clean else 8)


def missing(store, _author):
    offset, content = read_journal(store)
    return offset, bytes(len(content))


def older(store, author):
    saved = read_journal(store)
    append_singly(store, author, PAIRS)
    return saved


def foreign(store, _author):
    author = Author()
    with closing(open_store(store.path.with_name("other"), genesis=author.genesis)) as other:
        append_singly(other, author, START_AFTER + 1)
        return read_journal(store)[0], read_journal(other)[1]


def without_a_record(store, _author):
    offset, content = read_journal(store)
    damaged = bytearray(content)
    for page in (FIRST_PAIR + 1, PAIRS + FIRST_PAIR + 1):
        damaged[page * PAGE_BYTES : (page + 1) * PAGE_BYTES] = bytes(PAGE_BYTES)
    return offset, damaged


@pytest.mark.parametrize("damage", [missing, older, foreign, without_a_record])
@pytest.mark.parametrize("is_planted", [False, True])
def test_a_lost_journal_is_noticed(store, path, author, monkeypatch, damage, is_planted):
    offset, data = damage(store, author)
    crash(store)
    overwrite(path, offset, data)
    if is_planted:
        monkeypatch.setattr(Journal, "check_token", lambda _journal: None)
        monkeypatch.setattr(Journal, "read_all", Journal.read)
        with closing(open_store(path)) as forgetful:
            assert forgetful.last_index < author.tip.index
        return
    for readonly in (True, False):
        with pytest.raises(DamagedStoreError, match="its journal"):
            open_store(path, readonly=readonly)
    with pytest.raises(DurableStateLostError, match="its journal"):
        Salvage(path, author.genesis)


@pytest.mark.parametrize("action", ["save", "check"])
def test_an_open_store_notices_an_older_copy_of_the_same_commit(store, path, author, action):
    older_copy = (path / "data.mdb").read_bytes()
    append_singly(store, author, 1)
    overwrite(path, 0, older_copy)
    with pytest.raises(StoreReplacedError, match="overwritten with an older copy"):
        append_singly(store, author, 1) if action == "save" else store.check_file()


def test_a_deleted_file_is_rescued_with_its_journal(store, path, author):
    shutil.rmtree(path)
    path.mkdir()
    shutil.copy(f"/proc/self/fd/{store._environment._file}", path / "data.mdb")
    store.close()
    with closing(open_store(path)) as rescued:
        assert rescued.tip(rescued.last_index) == author.tip


@pytest.mark.parametrize("half", [0, PAIRS])
def test_the_journal_overwrites_no_page_of_lmdb(store, path, author, half):
    offset = read_journal(store)[0] + (half + FIRST_PAIR + 3) * PAGE_BYTES
    overwrite(path, offset, (offset // PAGE_BYTES).to_bytes(8, "little"))
    with pytest.raises(DamagedStoreError, match="overlaps other data"):
        append_singly(store, author, 1)


def test_a_failed_sync_is_never_retried(store, path, author, monkeypatch):
    def fail(_file):
        raise OSError("Input/output error")

    commit, (block,) = last_commit(path), author.blocks(1)
    with monkeypatch.context() as failing:
        failing.setattr(os, "fdatasync", fail)
        with pytest.raises(StorageFailedError):
            append(store, block)
    with pytest.raises(StorageFailedError):
        append(store, block)
    store.close()
    assert last_commit(path) == commit


def test_a_start_on_a_full_disk_writes_a_record_whose_sync_has_failed(
    store, path, author, monkeypatch
):
    """Linux keeps such pages readable, but marks them clean, so a later sync skips them."""
    disk = bytearray((path / "data.mdb").read_bytes())
    dirty = []
    pwrite = os.pwrite

    def write(file, data, offset):
        dirty.append((slice(offset, offset + len(data)), data))
        return pwrite(file, data, offset)

    def sync(_file):
        for span, data in dirty:
            disk[span] = data

    def fail(_file):
        dirty.clear()
        raise OSError("No space left on device")

    monkeypatch.setattr(os, "pwrite", write)
    monkeypatch.setattr(os, "fdatasync", fail)
    with pytest.raises(StorageFailedError):
        append(store, *author.blocks(1, memo="m" * 3 * PAGE_BYTES))
    store.close()
    monkeypatch.setattr(os, "fdatasync", sync)
    with closing(ChainStore.open(path, max_map_bytes=1)) as started:
        assert started.last_index == author.tip.index
    overwrite(path, 0, disk)
    with closing(open_store(path, readonly=True)) as after_the_cut:
        assert after_the_cut.last_index == author.tip.index


@pytest.mark.parametrize("is_planted", [False, True])
def test_a_full_disk_has_space_for_the_rows_of_the_journal(
    store, path, author, monkeypatch, is_planted
):
    if is_planted:
        monkeypatch.setattr(JournaledEnvironment, "free_bytes", Environment.free_bytes)
    limit_bytes = (path / "data.mdb").stat().st_size + 300_000
    store.set_limit(limit_bytes)
    with suppress(NoSpaceError):
        for block in author.blocks(100, memo="m" * 25_000):
            append(store, block)
    last_index = store.last_index
    store.close()
    assert ((path / "data.mdb").stat().st_size > limit_bytes) == is_planted
    with closing(open_store(path)) as reopened:
        assert reopened.last_index == last_index


def test_a_vote_on_a_full_disk_commits_the_journal(store, author):
    store._environment.reserve_bytes = MIB
    store.set_limit((store.path / "data.mdb").stat().st_size + MIB + 400_000)
    with pytest.raises(NoSpaceError):
        append_singly(store, author, PAIRS)
    store.save(hard_state=HardState(2, b"v" * 32, 0), truncate_from=None, blocks=())
    assert store.last_save_syncs == 2
