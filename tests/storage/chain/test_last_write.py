"""A store opens with its last write, also if that write lacks its meta page."""

import shutil
from contextlib import closing

import pytest

from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.last_write import check_pages
from bitnexus.storage.chain.salvage import Salvage
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedStoreError, StoreReplacedError
from bitnexus.storage.lmdb import environment
from tests.storage.builders import start_python
from tests.storage.chain_folder import MIB, append, open_store

META_BYTES = 2 * 4096
MAP_SIZE_AT = 32
VOTE = HardState(3, b"v" * 32, 5)
READER = """
import pathlib, sys
from bitnexus.storage.chain.store import ChainStore
chain = ChainStore.open(pathlib.Path(sys.argv[1]), readonly=True)
print(flush=True)
sys.stdin.read()
"""
TRUNCATER = """
import pathlib, sys
from bitnexus.storage.chain.store import ChainStore
chain = ChainStore.open(pathlib.Path(sys.argv[1]))
chain.save(hard_state=None, truncate_from=7, blocks=[])
"""
PROBER = """
import pathlib, sys
from bitnexus.storage.chain.store import ChainStore
chain = ChainStore.open(pathlib.Path(sys.argv[1]), reserve_bytes=0)
file = chain.path / "data.mdb"
older = file.read_bytes()
for _ in range(2):
    chain.save(hard_state=None, truncate_from=None, blocks=[])
with file.open("wb") as copy:
    chain.probe_space(0)
    copy.write(older)
chain.probe_space(0)
"""


def write_at(path, offset, data):
    with (path / "data.mdb").open("r+b") as file:
        file.seek(offset)
        file.write(data)


def without_meta_page(path, write):
    """Run `write` on the open store, and undo its write of a meta page."""
    with closing(open_store(path)) as store:
        append(store)
        metas = (path / "data.mdb").read_bytes()[:META_BYTES]
        write(store)
    write_at(path, 0, metas)


def vote(store):
    store.save(hard_state=VOTE, truncate_from=None, blocks=[])


def test_a_write_is_repeated_on_a_full_disk(stored, path, author, monkeypatch):
    blocks = author.blocks(3, term=2, memo="m" * 50_000)
    without_meta_page(path, lambda store: append(store, *blocks))
    size_bytes = (path / "data.mdb").stat().st_size
    monkeypatch.setattr(environment, "free_bytes_at", lambda _path: 0)
    with closing(ChainStore.open(path)) as store:
        assert store.blocks(len(stored), max_blocks=9, max_bytes=MIB) == blocks
    assert (path / "data.mdb").stat().st_size == size_bytes


def test_a_new_owner_is_repeated(stored, path, opened):
    without_meta_page(path, lambda store: store.set_owner(b"o" * 32))
    assert opened(path).owner == b"o" * 32


def everything_in(store):
    size = store.last_index + 1
    return {
        "hard state": store.hard_state,
        "owner": (store.owner, store.is_restored),
        "blocks": store.blocks(0, max_blocks=99, max_bytes=MIB),
        "terms": store.term_starts(),
        "tips": [store.tip(index) for index in range(size)],
        "proofs": [store.history_inclusion(index, size) for index in range(size)],
    }


@pytest.mark.parametrize("kind", ["vote", "append", "replace", "truncate", "claim"])
def test_a_reader_sees_the_write_that_the_next_open_repeats(stored, path, author, kind):
    saved = {}

    def write(store):
        if kind == "claim":
            store.set_owner(b"o" * 32)
        else:
            truncate_from = 6 if kind in {"replace", "truncate"} else None
            author.back_to(store.tip(5 if truncate_from else 7))
            blocks = author.blocks(4, term=3) if kind in {"append", "replace"} else []
            store.save(hard_state=VOTE, truncate_from=truncate_from, blocks=blocks)
        saved.update(everything_in(store))

    without_meta_page(path, write)
    content = (path / "data.mdb").read_bytes()
    with closing(open_store(path, readonly=True)) as store:
        assert everything_in(store) == saved
    assert (path / "data.mdb").read_bytes() == content
    with closing(open_store(path)) as store:
        assert everything_in(store) == saved


def test_a_reader_of_an_unfinished_write_follows_the_next_writer(stored, path, author):
    without_meta_page(path, lambda store: append(store, *author.blocks(2, term=2)))
    with closing(open_store(path, readonly=True)) as store:
        assert store.last_index == 9
        with start_python(TRUNCATER, path) as writer:
            assert writer.wait() == 0
        assert store.blocks(0, max_blocks=99, max_bytes=MIB) == stored[:7]


def test_a_reader_that_keeps_the_lock_file_hides_no_write(stored, path):
    """LMDB then selects the stale meta page, which is two writes old."""
    with start_python(READER, path) as reader:
        reader.stdout.readline()
        without_meta_page(path, vote)
        with pytest.raises(DamagedStoreError, match="id of the last write"):
            open_store(path)
    assert Salvage(path, stored[0]).marker.hard_state == VOTE


def test_a_write_that_is_neither_a_save_nor_a_claim_needs_a_rebuild(path, author):
    """The rebuild of 0.12.0 ends with a single write of the owner and the hard state."""

    def finish_rebuild(store):
        store.owner = b"o" * 32
        vote(store)

    with closing(open_store(path, genesis=author.genesis)) as store:
        append(store, *author.blocks(5))
    without_meta_page(path, finish_rebuild)
    with pytest.raises(DamagedStoreError, match="last write of its rebuild"):
        open_store(path)
    assert Salvage(path, author.genesis).marker.hard_state == VOTE


def test_a_damaged_map_size_in_both_meta_pages_is_harmless(stored, path, opened):
    """A running node copies a flipped size into the other meta page."""
    for start in (0, META_BYTES // 2):
        write_at(path, start + MAP_SIZE_AT + 7, b"\x10")
    assert opened(path).block(7) == stored[7]


def test_a_damaged_version_under_both_meta_pages_is_not_a_newer_release(stored, path):
    file = path / "data.mdb"
    file.write_bytes(file.read_bytes().replace(b"chain/1", b"chain/9"))
    with pytest.raises(DamagedStoreError, match="format version does not match"):
        check_pages(path, everything=False)


def test_a_lost_meta_page_of_an_open_store_is_damage(stored, path, opened):
    store = opened(path)
    append(store)
    metas = (path / "data.mdb").read_bytes()[:META_BYTES]
    vote(store)
    write_at(path, 0, metas)
    store.check_file()
    with pytest.raises(DamagedStoreError, match="meta page has changed"):
        append(store)
    assert Salvage(path, stored[0]).marker.hard_state == VOTE


@pytest.mark.parametrize(("saves", "copied_bytes"), [(1, None), (2, None), (5, META_BYTES)])
def test_an_older_copy_over_an_open_store_is_a_rollback(
    stored, path, author, opened, saves, copied_bytes
):
    """The last case is a copy that is still in progress."""
    store = opened(path)
    for _ in range(4):  # the next saves then reuse pages
        append(store)
    older = (path / "data.mdb").read_bytes()
    for block in author.blocks(saves, term=2):
        append(store, block)
    write_at(path, 0, older[:copied_bytes])
    for use in (store.check_file, lambda: append(store)):
        with pytest.raises(StoreReplacedError, match="overwritten with an older copy"):
            use()


def test_a_longer_copy_over_an_open_store_is_a_replacement(stored, path, author, opened):
    other = shutil.copytree(path, path.with_name("other"))
    with closing(open_store(other)) as store:
        append(store, *author.blocks(1, term=2))
    store = opened(path)
    write_at(path, 0, (other / "data.mdb").read_bytes())
    with pytest.raises(StoreReplacedError):
        vote(store)


@pytest.mark.parametrize("saves", [0, 3])
def test_an_older_copy_during_a_commit_is_a_rollback(stored, path, author, opened, saves):
    """The copy arrives while the writer waits for the sync of its meta page."""
    store = opened(path)
    for _ in range(4):  # the next saves then reuse pages
        append(store)
    older = (path / "data.mdb").read_bytes()
    for block in author.blocks(saves, term=2):
        append(store, block)
    note_commit = store._environment._note_commit

    def copy_then_note(**options):
        write_at(path, 0, older)
        note_commit(**options)

    store._environment._note_commit = copy_then_note
    for use in (lambda: vote(store), store.check_file, lambda: append(store)):
        with pytest.raises(StoreReplacedError, match="overwritten with an older copy"):
            use()


def test_an_idle_store_survives_until_a_copy_is_complete(stored, path):
    """`cp` truncates the file first. After a SIGBUS, the node would restart with the older copy."""
    with start_python(PROBER, path) as prober:
        assert "overwritten with an older copy" in prober.communicate()[1]
