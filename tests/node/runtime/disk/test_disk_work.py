"""A node's disk threads on a full disk and during shutdown."""

import asyncio
import errno
import os
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from bitnexus.consensus.ready import Save
from bitnexus.node.config import NODE_FILE, NodeConfig, dump_toml
from bitnexus.node.runtime.disk import writer
from bitnexus.node.runtime.disk.writer import WriterThread
from bitnexus.node.runtime.monitors import disk_space
from bitnexus.node.runtime.monitors.disk_probe import sync_time_us
from bitnexus.node.runtime.monitors.disk_space import (
    CHECK_BYTES,
    PROBE_S,
    ChainDiskSpace,
    DiskSpaceMonitor,
)
from bitnexus.storage.chain.journaled import SMALL_BYTES, START_AFTER
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import NoSpaceError
from bitnexus.storage.lmdb.environment import Environment, Room
from tests.storage.builders import Author
from tests.storage.chain_folder import append, open_store

MIB = 1 << 20


class FullChain(MemoryChain):
    """A chain without free space for a repair."""

    def repair(self, block):
        """Fail for lack of space."""
        raise NoSpaceError(self.path, free_bytes=0, needed_bytes=block.size_bytes)


@pytest.mark.asyncio
async def test_repair_on_a_full_disk_does_not_stop_the_node(tmp_path):
    """A failed block repair is reported, a failed row repair is ignored, and saves continue."""
    author = Author()
    chain = FullChain(author.genesis)
    chain.path = tmp_path
    told = asyncio.get_running_loop().create_future()

    def fail(*what):
        raise AssertionError(what)

    def refuse():
        raise NoSpaceError(tmp_path, free_bytes=0, needed_bytes=1)

    saver = WriterThread(
        chain,
        on_saved=fail,
        on_refused=fail,
        on_repaired=fail,
        on_unrepaired=lambda *what: told.set_result(what),
        on_failure=told.set_exception,
    )
    saver.start()
    saver.run(refuse)
    saver.repair(author.genesis)
    index, shortage = await asyncio.wait_for(told, 10)
    assert (0, tmp_path) == (index, shortage.path)
    await saver.close()


def test_the_wait_of_a_save_does_not_depend_on_its_number_of_syncs(tmp_path, monkeypatch):
    """Members compare these waits for SLOWDISK, although only some of them may use the journal."""
    syncs = []
    commit = Environment._commit
    clock = SimpleNamespace(monotonic=lambda: sum(syncs) / 16, process_time=lambda: 0)
    monkeypatch.setattr(writer, "time", clock)
    monkeypatch.setattr(os, "fdatasync", lambda _file: syncs.append(1))
    monkeypatch.setattr(Environment, "_commit", lambda *given: syncs.append(2) or commit(*given))
    author = Author()
    with closing(open_store(tmp_path / "chain", genesis=author.genesis)) as chain:
        for block in author.blocks(START_AFTER + 1):
            append(chain, block)
        syncs.clear()
        callbacks = ("on_saved", "on_refused", "on_repaired", "on_unrepaired", "on_failure")
        saver = WriterThread(chain, **dict.fromkeys(callbacks, pytest.fail))
        for memo in ("small", "m" * SMALL_BYTES, "small"):
            saver._carry_out(Save(chain.hard_state, None, tuple(author.blocks(1, memo=memo))))
        assert syncs == [1, 2, 1]
    assert list(saver.waits_s) == [2 / 16] * 3


def small_chain(folder):
    """Return a chain that is limited to 2 MiB and already full."""
    config = NodeConfig(
        data_dir=folder, name="n1", http_port=0, reserve_bytes=MIB, max_map_bytes=2 * MIB
    )
    chain = ChainStore.open(
        config.chain_dir, genesis=Author().genesis, reserve_bytes=0, max_map_bytes=2 * MIB
    )
    room = ChainDiskSpace(chain, config)
    return chain, room


def test_only_a_full_node_reloads_its_limit_and_only_from_a_valid_file(tmp_path):
    """A missing or half-written file changes nothing, and is logged once."""
    chain, room = small_chain(tmp_path)
    file = tmp_path / NODE_FILE
    text = dump_toml(
        {"name": "n1", "http_port": 0, "reserve_bytes": MIB, "max_map_bytes": 64 * MIB}
    )
    with capture_logs() as logs:
        assert room.check(was_full=True).shortage is not None
        assert [] == logs
        file.write_text(text[:-4] + "_")
        assert [True] * 3 == [room.check(was_full=True).shortage is not None for _ in range(3)]
        assert ["limit_not_read"] == [line["event"] for line in logs]
        file.write_text(text)
        assert room.check(was_full=False).shortage is not None
        assert room.check(was_full=True).shortage is None
        assert room.check(was_full=True).shortage is None
        assert ["limit_not_read", "limit_changed"] == [line["event"] for line in logs]
        file.write_text(text.replace(str(64 * MIB), "0"))
        assert room.check(was_full=True).free_bytes > 64 * MIB
    chain.close()


def test_limit_read_during_an_edit_is_not_final(tmp_path):
    """The edit removes the line and rewrites it, so the node briefly appears to have no limit."""
    chain, room = small_chain(tmp_path)
    settings = {"name": "n1", "http_port": 0, "reserve_bytes": MIB}
    (tmp_path / NODE_FILE).write_text(dump_toml(settings))
    assert room.check(was_full=True).shortage is None
    (tmp_path / NODE_FILE).write_text(dump_toml(settings | {"max_map_bytes": 3 * MIB}))
    assert room.check(was_full=False).shortage is not None
    chain.close()


@pytest.mark.asyncio
async def test_disk_check_that_ends_after_the_close_schedules_no_other():
    """The thread that would run the next check has ended."""
    looks, may_end = [0], threading.Event()
    faults = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _loop, context: faults.append(context))

    def check():
        looks[0] += 1
        assert may_end.wait(10)
        return Room(1, None)

    heard = []
    watch = DiskSpaceMonitor(check, on_room=heard.append, on_failure=faults.append, interval_s=0)
    watch.start()
    closing = asyncio.create_task(watch.close())
    await asyncio.sleep(0)
    may_end.set()
    await closing
    for _ in range(5):
        await asyncio.to_thread(int)  # event-loop iterations in which a timer would fire
    assert [] == faults
    assert ([], [1]) == (heard, looks)


@pytest.mark.asyncio
async def test_save_that_ends_after_the_close_requests_no_disk_check():
    """The thread that would run the check has ended."""
    looks, heard = [0], asyncio.Event()
    faults = []

    def check():
        looks[0] += 1
        return Room(1, None)

    watch = DiskSpaceMonitor(check, on_room=lambda _room: heard.set(), on_failure=faults.append)
    watch.start()
    await asyncio.wait_for(heard.wait(), 10)
    await watch.close()
    watch.note_saved(CHECK_BYTES)
    assert ([], [1]) == (faults, looks)


def test_disk_that_fails_writes_raises_an_alarm(tmp_path, monkeypatch):
    """This works while the ledger is idle, and a full disk has a separate alarm."""
    chain, room = small_chain(tmp_path)
    now_s, error = 100.0, 0

    def sync(_folder):
        if error:
            raise OSError(error, os.strerror(error))
        return 70

    monkeypatch.setattr(disk_space, "sync_time_us", sync)
    monkeypatch.setattr(disk_space.time, "monotonic", lambda: now_s)
    found = []
    for error in (0, errno.EIO, errno.ENOSPC, errno.EROFS, 0):  # noqa: B007 - `sync` reads it
        now_s += PROBE_S
        room.check(was_full=False)
        found.append(room.alarm)
    chain.close()
    assert [None, None, None] == [found[0], found[2], found[4]]
    assert "failed: Input/output error" in str(found[1])
    assert "failed: Read-only file system" in str(found[3])
    assert 70 == room.sync_us


def test_a_probe_leaves_nothing_behind(tmp_path):
    assert sync_time_us(tmp_path) >= 0
    assert [] == list(tmp_path.iterdir())
