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
    store = opened(path)

    assert stored == store.blocks(0, max_blocks=100, max_bytes=MIB)
    assert HardState(2, None, 5) == store.hard_state
    assert [(0, 0), (1, 1), (5, 2)] == store.term_starts()
    assert store.tip(7).history.size == 8


def test_chain_is_marked_as_restored_until_it_has_an_owner(path, author, opened):
    """The mark survives saves and reopening, and other chains never have it."""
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
    open_store(path, genesis=stored[0]).close()
    with pytest.raises(WrongClusterError) as caught:
        open_store(path, genesis=make_genesis(name="other"))

    assert stored[0].hash == caught.value.found
    assert make_genesis(name="other").hash == caught.value.expected
    open_store(path).close()  # the failed open released the files


@pytest.mark.parametrize("readonly", [False, True])
def test_without_a_store_and_a_genesis_there_is_nothing_to_open(path, author, readonly):
    """A missing or empty directory is not a store, and a read-only open creates none."""
    genesis = author.genesis if readonly else None
    with pytest.raises(StoreMissingError):
        open_store(path, genesis=genesis, readonly=readonly)
    path.mkdir()
    with pytest.raises(StoreMissingError):
        open_store(path, genesis=genesis, readonly=readonly)
    assert [] == list(path.iterdir())


def test_empty_directory_becomes_a_store(path, author):
    path.mkdir(parents=True)
    open_store(path, genesis=author.genesis).close()

    assert ["data.mdb", "lock.mdb"] == sorted(file.name for file in path.iterdir())


def test_partly_created_store_is_recreated(path, author):
    """A crash during creation leaves `chain.new`, which the next start discards."""
    building = path.with_name("chain.new")
    building.mkdir(parents=True)
    (building / "data.mdb").write_bytes(b"half")
    store = open_store(path, genesis=author.genesis)

    assert author.genesis == store.block(0)
    assert not building.exists()
    store.close()


def test_error_names_a_directory_that_cannot_be_created(tmp_path, author):
    (tmp_path / "file").write_text("")
    with pytest.raises(StorageFailedError, match=r"file/chain: storage failed: .*Not a directory"):
        open_store(tmp_path / "file" / "chain", genesis=author.genesis)


def format_marker(version, _):
    """Return the format marker of a chain store with this version."""
    return b"chain/%d" % version


def test_another_format_version_is_refused_in_one_line(stored, path):
    """The error states the directory, both versions and the remedy, and nothing is changed."""
    for version, advice in (
        (9, "; a newer release wrote it, so use that release"),
        (0, ""),
    ):
        edit(path, "meta", b"format", partial(format_marker, version))
        content = (path / "data.mdb").read_bytes()
        with pytest.raises(FormatVersionError) as caught:
            open_store(path, genesis=stored[0])
        told = f"{path}: has format version {version}, but this release reads 5{advice}"
        assert told == str(caught.value)
        assert content == (path / "data.mdb").read_bytes()


def test_a_store_is_open_once_in_a_process(stored, path, opened):
    """LMDB cannot open a file twice in one process."""
    opened(path)
    with pytest.raises(StorageFailedError, match="already open"):
        open_store(path)


def test_durability_is_lmdbs_default(stored, path, opened):
    """A power cut loses saves unless both the data and the meta page are synced."""
    flags = opened(path)._environment._lmdb.flags()

    assert (flags["sync"], flags["metasync"]) == (True, True)
    assert (flags["map_async"], flags["writemap"]) == (False, False)


def test_a_truncation_leaves_nothing_behind(tmp_path, author):
    """A store that had another branch has the same rows as a store that never had it."""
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
    for rows in (plain, truncated):  # ignore the write marker
        rows[b"meta"] = [row for row in rows[b"meta"] if row[0] != WRITE_MARKER_KEY]
    assert plain == truncated


# Free space


def test_the_map_grows_before_it_is_full(path, author):
    store = open_store(path, genesis=author.genesis, map_bytes=SMALLEST_MAP_BYTES)
    blocks = author.blocks(40, memo="m" * 20_000)
    for first in range(0, 40, 4):
        append(store, *blocks[first : first + 4])
        # The map is not full, so it grew before the save and not during it.
        assert (path / "data.mdb").stat().st_size < store._environment.map_bytes * 0.91
    store.close()
    assert (path / "data.mdb").stat().st_size > 10 * SMALLEST_MAP_BYTES

    store = open_store(path)
    assert blocks == store.blocks(1, max_blocks=100, max_bytes=4 * MIB)
    store.close()


def test_save_is_retried_after_growing_a_full_map(path, author, monkeypatch):
    """The estimate of a save's size may be too low."""
    monkeypatch.setattr("bitnexus.storage.lmdb.environment.Environment._grow_for", lambda *_: None)
    store = open_store(path, genesis=author.genesis, map_bytes=SMALLEST_MAP_BYTES)
    blocks = author.blocks(20, memo="m" * 20_000)
    append(store, *blocks)

    assert blocks == store.blocks(1, max_blocks=100, max_bytes=4 * MIB)
    store.close()


def test_blocks_are_refused_on_a_nearly_full_disk(path, author):
    """Blocks are refused while the reserve is not free, and the same save succeeds later."""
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
    """A hard state may use the reserve, so a member with a nearly full disk can still vote."""
    store = open_store(path, genesis=author.genesis, reserve_bytes=1 << 62)
    store.save(hard_state=HardState(1, b"v" * 32, 0), truncate_from=None, blocks=())

    assert HardState(1, b"v" * 32, 0) == store.hard_state
    store.close()


@pytest.mark.parametrize(("of_free", "is_saved"), [(1.5, True), (3.0, False)])
def test_new_leader_may_use_half_of_the_reserve(path, author, of_free, *, is_saved):
    """A new leader's first block and the blocks before it may use half. The rest is for votes."""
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
    """The error names the path and cause, is returned again, and leaves the store unchanged."""
    child = start_python(FAILING_DISK, str(path))
    said, errors = child.communicate(timeout=20)

    first, second, last_index = said.splitlines() or [errors, "", ""]
    assert f"{path}: storage failed: " in first
    assert first == second
    assert last_index == "0"
    store = open_store(path)
    assert author.genesis == store.block(0)
    store.close()


# Concurrent readers and process exit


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
    """The writer's map doubles several times while the reader has the store open."""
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
    """Readers always see complete, linked blocks during concurrent writes."""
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
    """The second read returns the same object as the first."""
    store = opened(path)

    assert store.block(3) is store.block(3)
    assert store.block(3) is store.blocks(3, max_blocks=2, max_bytes=MIB)[0]
    assert stored[3] == store.block(3)


def test_copied_directory_opens_as_the_same_chain(stored, path, tmp_path, opened):
    shutil.copytree(path, tmp_path / "copy")

    assert stored == opened(tmp_path / "copy").blocks(0, max_blocks=100, max_bytes=MIB)
