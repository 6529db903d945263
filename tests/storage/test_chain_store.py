"""The chain in LMDB: durability, a map that grows, a disk that fills, many readers."""

import shutil
import threading
from contextlib import nullcontext
from functools import partial
from itertools import pairwise

import pytest

from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.chain.write_marker import WRITE_MARKER_KEY
from bitnexus.storage.errors import (
    FormatVersionError,
    NoSpaceError,
    StorageError,
    StorageFailedError,
    StoreMissingError,
    WrongClusterError,
)
from tests.storage.builders import Author, make_genesis, start_python
from tests.storage.chain_folder import MIB, append, edit, open_store, rows_of

SMALLEST_MAP_BYTES = 16 * 4096

# Opening


def test_saved_state_survives_reopening(stored, path, opened):
    """Blocks, hard state, terms and history outlive the process."""
    store = opened(path)

    assert stored == store.blocks(0, max_blocks=100, max_bytes=MIB)
    assert HardState(2, None, 5) == store.hard_state
    assert [(0, 0), (1, 1), (5, 2)] == store.term_starts()
    assert store.tip(7).history.size == 8


def test_a_restored_chain_says_so_until_it_is_taken_up(path, author, opened):
    """Durably, whatever is saved meanwhile; other chains never were restored."""
    store = ChainStore.open(path, genesis=author.genesis, reserve_bytes=0, restored=True)
    append(store, author.seal())
    store.close()
    store = opened(path)
    assert store.is_restored
    store.set_owner(b"o" * 32)
    assert not store.is_restored
    store.close()
    assert not opened(path).is_restored
    other = open_store(path.with_name("other"), genesis=author.genesis)
    assert not other.is_restored
    other.close()


def test_the_same_genesis_opens_and_another_does_not(stored, path):
    """A data folder of another cluster is named as such."""
    open_store(path, genesis=stored[0]).close()
    with pytest.raises(WrongClusterError) as caught:
        open_store(path, genesis=make_genesis(name="other"))

    assert stored[0].hash == caught.value.found
    assert make_genesis(name="other").hash == caught.value.expected
    open_store(path).close()  # the refusal has let go of the files


@pytest.mark.parametrize("readonly", [False, True])
def test_without_a_store_and_a_genesis_there_is_nothing_to_open(path, author, readonly):
    """A folder that is missing or empty is no store, and reading makes none."""
    genesis = author.genesis if readonly else None
    with pytest.raises(StoreMissingError):
        open_store(path, genesis=genesis, readonly=readonly)
    path.mkdir()
    with pytest.raises(StoreMissingError):
        open_store(path, genesis=genesis, readonly=readonly)
    assert [] == list(path.iterdir())


def test_an_empty_folder_becomes_a_store(path, author):
    """Somebody may have made the folder already."""
    path.mkdir(parents=True)
    open_store(path, genesis=author.genesis).close()

    assert ["data.mdb", "lock.mdb"] == sorted(file.name for file in path.iterdir())


def test_a_half_made_store_is_made_anew(path, author):
    """A crash while the store is made leaves it beside its place; the next start begins again."""
    building = path.with_name("chain.new")
    building.mkdir(parents=True)
    (building / "data.mdb").write_bytes(b"half")
    store = open_store(path, genesis=author.genesis)

    assert author.genesis == store.block(0)
    assert not building.exists()
    store.close()


def test_a_folder_that_cannot_be_made_is_named(tmp_path, author):
    """Where the parent is a file, or may not be written, the error says which path failed."""
    (tmp_path / "file").write_text("")
    with pytest.raises(StorageFailedError, match=r"file/chain: storage failed: .*Not a directory"):
        open_store(tmp_path / "file" / "chain", genesis=author.genesis)


def say_version(version, _):
    """What a store of that version says."""
    return b"chain/%d" % version


def test_another_format_version_is_refused_in_one_line(stored, path):
    """The error names the folder, both versions, and what to do; nothing is changed."""
    for version, advice in (
        (3, "a newer release wrote it, so use that release"),
        (0, "start the node to migrate the store, if its version is supported"),
    ):
        edit(path, "meta", b"format", partial(say_version, version))
        content = (path / "data.mdb").read_bytes()
        with pytest.raises(FormatVersionError) as caught:
            open_store(path, genesis=stored[0])
        told = f"{path}: has format version {version}, but this release reads 2; {advice}"
        assert told == str(caught.value)
        assert content == (path / "data.mdb").read_bytes()


def test_a_store_is_open_once_in_a_process(stored, path, opened):
    """LMDB cannot open one file twice in a process, and says so."""
    opened(path)
    with pytest.raises(StorageFailedError, match="already open"):
        open_store(path)


def test_durability_is_lmdbs_default(stored, path, opened):
    """Data and meta page are both synced: with either left out, a power cut loses saves."""
    flags = opened(path)._environment._lmdb.flags()

    assert (flags["sync"], flags["metasync"]) == (True, True)
    assert (flags["map_async"], flags["writemap"]) == (False, False)


def test_a_truncation_leaves_nothing_behind(tmp_path, author):
    """A store that had another branch holds the same rows as one that never had it."""
    start = author.tip
    for name, branches in (("plain", (5,)), ("truncated", (13, 2, 8, 5))):
        store = open_store(tmp_path / name, genesis=author.genesis)
        for number, count in enumerate(branches):
            author = Author(genesis=author.genesis)
            author.back_to(start)
            term = 1 if number == len(branches) - 1 else number + 2
            blocks = [*author.blocks(count - 1, term=term), author.seal(term=term + 1)]
            store.save(hard_state=None, truncate_from=1, blocks=blocks)
        store.close()

    plain, truncated = rows_of(tmp_path / "plain"), rows_of(tmp_path / "truncated")
    for rows in (plain, truncated):  # but for the number of the last write
        rows[b"meta"] = [row for row in rows[b"meta"] if row[0] != WRITE_MARKER_KEY]
    assert plain == truncated


# Room


def test_the_map_grows_before_it_is_full(path, author):
    """From the smallest map, any number of saves goes through, and all of it is there."""
    store = open_store(path, genesis=author.genesis, map_bytes=SMALLEST_MAP_BYTES)
    blocks = author.blocks(40, memo="m" * 20_000)
    for first in range(0, 40, 4):
        append(store, *blocks[first : first + 4])
        # Less than full: it was grown before the save, rather than in the middle of it.
        assert (path / "data.mdb").stat().st_size < store._environment.map_bytes * 0.91
    store.close()
    assert (path / "data.mdb").stat().st_size > 10 * SMALLEST_MAP_BYTES

    store = open_store(path)
    assert blocks == store.blocks(1, max_blocks=100, max_bytes=4 * MIB)
    store.close()


def test_a_map_that_is_full_all_the_same_grows_and_the_save_is_redone(path, author, monkeypatch):
    """The guess of what a save needs may be too low; the save still goes through, once."""
    monkeypatch.setattr("bitnexus.storage.lmdb.environment.Environment._grow_for", lambda *_: None)
    store = open_store(path, genesis=author.genesis, map_bytes=SMALLEST_MAP_BYTES)
    blocks = author.blocks(20, memo="m" * 20_000)
    append(store, *blocks)

    assert blocks == store.blocks(1, max_blocks=100, max_bytes=4 * MIB)
    store.close()


def test_near_the_end_of_the_disk_nothing_is_written(path, author):
    """Blocks are refused while the reserve is not free; when room returns the same save works."""
    block = author.seal_for("alice")
    store = open_store(path, genesis=author.genesis, reserve_bytes=1 << 62)
    store.save(hard_state=HardState(1, None, 0), truncate_from=None, blocks=())
    before = (path / "data.mdb").read_bytes()
    with pytest.raises(NoSpaceError) as caught:
        append(store, block)
    assert store.probe_space(0).shortage is not None
    assert caught.value.needed_bytes > 1 << 62
    assert store.last_index == 0
    assert before == (path / "data.mdb").read_bytes()
    store.close()

    store = open_store(path)
    assert store.probe_space(0).shortage is None
    append(store, block)
    assert block == store.block(1)
    store.close()


def test_the_reserve_is_for_votes(path, author):
    """A member whose disk is nearly full still votes and follows: a hard state may use it."""
    store = open_store(path, genesis=author.genesis, reserve_bytes=1 << 62)
    store.save(hard_state=HardState(1, b"v" * 32, 0), truncate_from=None, blocks=())

    assert HardState(1, b"v" * 32, 0) == store.hard_state
    store.close()


@pytest.mark.parametrize(("of_free", "is_saved"), [(1.5, True), (3.0, False)])
def test_half_of_the_reserve_is_for_what_a_new_leader_needs(path, author, of_free, *, is_saved):
    """Its first block, and those of users before it; the other half stays for votes."""
    reserve_bytes = int(of_free * shutil.disk_usage(path.parent).free)
    store = open_store(path, genesis=author.genesis, reserve_bytes=reserve_bytes)
    blocks = [author.seal_for("alice"), author.seal()]
    with pytest.raises(NoSpaceError):
        append(store, blocks[0])
    with nullcontext() if is_saved else pytest.raises(NoSpaceError):
        append(store, *blocks)
    assert (2 if is_saved else 0) == store.last_index
    store.close()


FAILING_DISK = """
import resource, sys
from pathlib import Path
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import StorageFailedError
from tests.storage.builders import Author

author = Author()
path = Path(sys.argv[1])
store = ChainStore.open(path, genesis=author.genesis, reserve_bytes=0)
blocks = author.blocks(2, memo="m" * 60_000)
# Writing beyond this size fails, as it does on a full disk or a spent quota.
size_bytes = (path / "data.mdb").stat().st_size
resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes, resource.RLIM_INFINITY))
for _ in range(2):
    try:
        store.save(hard_state=None, truncate_from=None, blocks=blocks)
    except StorageFailedError as error:
        print(error)
    resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
print(store.last_index)
"""


def test_a_failed_save_is_never_tried_again(path, author):
    """The error names path and cause, stays, and what was there before is there after."""
    child = start_python(FAILING_DISK, str(path))
    said, errors = child.communicate(timeout=20)

    first, second, last_index = said.splitlines() or [errors, "", ""]
    assert f"{path}: storage failed: " in first
    assert first == second
    assert last_index == "0"
    store = open_store(path)
    assert author.genesis == store.block(0)
    store.close()


# Several readers, and the end of the process


WRITER = """
import sys
from pathlib import Path
from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.store import ChainStore
from tests.storage.builders import Author

author = Author()
store = ChainStore.open(
    Path(sys.argv[1]), genesis=author.genesis, map_bytes=16 * 4096, reserve_bytes=0
)
print("opened", flush=True)
for line in sys.stdin:
    for _ in range(int(line)):
        block = author.blocks(1, memo="m" * 9_000)[0]
        store.save(
            hard_state=HardState(1, None, block.index), truncate_from=None, blocks=[block]
        )
        print(block.index, block.hash.hex(), flush=True)
"""


def test_acknowledged_saves_survive_sigkill(path):
    """A process killed between and within saves loses nothing that it said was saved."""
    child = start_python(WRITER, str(path))
    child.stdin.write("1000000\n")
    child.stdin.flush()
    acknowledged = [child.stdout.readline() for _ in range(40)]
    child.kill()
    acknowledged += child.stdout.read().splitlines(keepends=True)
    child.communicate()
    saved = [line.split() for line in acknowledged if line.endswith("\n")][1:]

    store = open_store(path, genesis=Author().genesis)
    assert len(saved) >= 39
    assert store.last_index >= len(saved)
    for index, block_hash in saved:
        assert block_hash == store.block(int(index)).hash.hex()
    assert store.last_index == store.hard_state.commit_index
    store.close()


def test_a_reader_in_another_process_sees_a_chain_that_grows(path):
    """The writer's map doubles several times under a reader, who follows it."""
    child = start_python(WRITER, str(path))
    assert child.stdout.readline() == "opened\n"
    reader = open_store(path, readonly=True)
    assert reader.last_index == 0
    for last_index in (20, 60):
        child.stdin.write(f"{last_index - reader.last_index}\n")
        child.stdin.flush()
        said = ""
        while not said.startswith(f"{last_index} "):
            said = child.stdout.readline()
        assert last_index == reader.last_index == reader.hard_state.commit_index
        assert said.split()[1] == reader.block(last_index).hash.hex()
        assert reader.tip(last_index).history.size == last_index + 1
    reader.close()
    child.communicate(timeout=20)


def test_threads_read_while_another_saves_truncates_and_grows(path, author):
    """Readers always see a linked chain of whole blocks, whatever the writer does meanwhile."""
    store = open_store(path, genesis=author.genesis, map_bytes=SMALLEST_MAP_BYTES)
    stop = threading.Event()
    faults = []

    def read():
        while not stop.is_set():
            try:
                blocks = store.blocks(0, max_blocks=50, max_bytes=4 * MIB)
                for parent, block in pairwise(blocks):
                    if block.previous_hash != parent.hash:
                        faults.append((parent.index, block.index))
            except StorageError as error:
                faults.append(error)

    readers = [threading.Thread(target=read) for _ in range(2)]
    for reader in readers:
        reader.start()
    for round_number in range(1, 31):
        author.back_to(store.tip(round_number // 2))
        blocks = author.blocks(10, term=round_number, memo="m" * 6_000)
        store.save(hard_state=None, truncate_from=round_number // 2 + 1, blocks=blocks)
    stop.set()
    for reader in readers:
        reader.join()

    assert [] == faults
    assert store.last_index == 25
    store.close()


def test_blocks_that_were_verified_are_not_read_again(stored, path, opened):
    """The second reader of a block gets the very object the first one verified."""
    store = opened(path)

    assert store.block(3) is store.block(3)
    assert store.block(3) is store.blocks(3, max_blocks=2, max_bytes=MIB)[0]
    assert stored[3] == store.block(3)


def test_a_copied_folder_is_the_same_chain(stored, path, tmp_path, opened):
    """A folder that is copied while nobody writes needs nothing from its old place."""
    shutil.copytree(path, tmp_path / "copy")

    assert stored == opened(tmp_path / "copy").blocks(0, max_blocks=100, max_bytes=MIB)
