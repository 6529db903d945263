"""Checks, in a thread of its own, that the disk has free space and still accepts writes.

It checks once a second, since other programs use the disk too, and after each MiB that this node
saved. The result decides whether the node accepts clients' transactions: `node.member.replica`
refuses them. If the disk fills up between two checks, the next save raises NoSpaceError. While the
disk is full, each check also reads `node.toml` again, which may have a larger limit now. A failed
test write raises an alarm, also on an idle node. A check blocks if the disk hangs, which
`node.runtime.stall_monitor` detects.
"""

from __future__ import annotations

import asyncio
import errno
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Final

import structlog

from bitnexus.node.config import NODE_FILE, ConfigError, load_config
from bitnexus.node.runtime.disk_probe import sync_time_us

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.node.config import NodeConfig
    from bitnexus.storage.chain.store import ChainStore
    from bitnexus.storage.lmdb.environment import Room

_log = structlog.get_logger("room")

LOOK_S: Final = 1.0
LOOK_BYTES: Final = 1 << 20
"""A check also follows each MiB saved: within a second a node can write more than the margin."""
AHEAD_BYTES: Final = 24 << 20
"""Free space needed, beside the reserve, while the node accepts users' transactions. It is as much
as the blocks that may be sealed and not saved yet, so that accepted transactions find room."""
RESUME_BYTES: Final = 32 << 20
"""Free space needed before transactions are accepted again. It is more than `AHEAD_BYTES`, so that
the state does not flip with each block."""
PROBE_S: Final = 5.0
"""How often the node has the disk write a page."""
_FULL: Final = {errno.ENOSPC, errno.EDQUOT}
"""Errors of a full disk: `Room` reports those, and in better words."""


class ChainDiskSpace:
    """Whether a chain has room for users' transactions, on its disk and below its limit."""

    def __init__(self, chain: ChainStore, config: NodeConfig) -> None:
        """`config` is what the chain was opened with."""
        self._chain = chain
        self._file = config.data_dir / NODE_FILE
        self._folder = config.chain_dir
        self._max_map_bytes = config.max_map_bytes
        self._fault = ""
        self._is_edited = False
        self.total_bytes = 0
        """The size of the disk at the last check, or the chain's limit if that is less."""
        self.sync_us = 0
        """How long the disk took to sync a page at the last try."""
        self._sync_fault: str | None = None
        self._probe_due_s = 0.0
        self.check_started_s: float | None = None
        """When the check in progress began, or None between checks."""

    @property
    def alarm(self) -> str | None:
        """The alarm for a disk on which the last test write failed."""
        if self._sync_fault is None:
            return None
        return (
            f"DISKFAULT: the disk of {self._folder} does not write: {self._sync_fault}. "
            "Check the system log, and repair or replace the disk"
        )

    def look(self, was_full: bool) -> Room:  # noqa: FBT001 - a callback
        """Check the free space; if the disk `was_full`, by the limit that `node.toml` has now.

        The file may be read in the middle of an edit. So once the limit has changed, every later
        check reads it again, even if there is room now. Raises StorageFailedError.
        """
        self.check_started_s = time.monotonic()
        try:
            return self._look(was_full=was_full)
        finally:
            self.check_started_s = None

    def _look(self, *, was_full: bool) -> Room:
        if was_full or self._is_edited:
            self._read_limit()
        if time.monotonic() >= self._probe_due_s:
            self._probe()
        room = self._chain.look_for_room(RESUME_BYTES if was_full else AHEAD_BYTES)
        total_bytes = shutil.disk_usage(self._folder).total
        self.total_bytes = min(total_bytes, self._max_map_bytes or total_bytes)
        return room

    def _probe(self) -> None:
        """Have the disk write a page. A failure is an alarm: only a failed save ends the node."""
        try:
            self.sync_us, fault = sync_time_us(self._folder), None
        except OSError as error:
            fault = None if error.errno in _FULL else error.strerror
        if fault != self._sync_fault:
            self._sync_fault = fault
            _log.error("disk_fails", error=fault) if fault else _log.info("disk_writes_again")
        self._probe_due_s = time.monotonic() + PROBE_S

    def _read_limit(self) -> None:
        """Apply a changed `max_map_bytes`; a file with mistakes, or half written, changes nothing.

        Nor does a missing file: programs that embed a node need none.
        """
        try:
            max_map_bytes = load_config(self._file).max_map_bytes
        except ConfigError as error:
            is_news = str(error) != self._fault
            self._fault = str(error)
            if is_news and not isinstance(error.__cause__, FileNotFoundError):
                _log.warning("limit_not_read", error=self._fault)
            return
        self._fault = ""
        if max_map_bytes != self._max_map_bytes:
            _log.info("limit_changed", max_map_bytes=max_map_bytes)
            self._max_map_bytes = max_map_bytes
            self._is_edited = True
            self._chain.set_limit(max_map_bytes or None)


class DiskSpaceMonitor:
    """Runs the checks and reports their results, on the asyncio loop on which it is started."""

    def __init__(
        self,
        look: Callable[[], Room],
        *,
        on_room: Callable[[Room], None],
        on_failure: Callable[[BaseException], None],
        look_s: float = LOOK_S,
    ) -> None:
        """`look` runs in a thread; its result goes to `on_room`, its error to `on_failure`."""
        self._look = look
        self._on_room = on_room
        self._on_failure = on_failure
        self._look_s = look_s
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="room")
        self._timer: asyncio.TimerHandle | None = None
        self._saved_bytes = 0
        self._is_closed = False

    def start(self) -> None:
        """Check now, and then every `look_s` seconds."""
        self._loop = asyncio.get_running_loop()
        self._ask()

    def note_saved(self, size_bytes: int) -> None:
        """Count what was saved, and check again if it is much; never waits."""
        self._saved_bytes += size_bytes
        if self._saved_bytes >= LOOK_BYTES and self._timer is not None:
            self._ask()

    async def close(self) -> None:
        """Stop checking; return once the last check has ended. Its result is dropped."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None  # a save that ends now starts no further check
        await asyncio.to_thread(self._thread.shutdown, cancel_futures=True)

    def _ask(self) -> None:
        """Start a check. Only one runs at a time: there is a timer exactly while none does."""
        self._saved_bytes = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        asked = self._loop.run_in_executor(self._thread, self._look)
        asked.add_done_callback(self._on_answer)

    def _on_answer(self, asked: asyncio.Future[Room]) -> None:
        if asked.cancelled() or self._is_closed:
            return
        error = asked.exception()
        if error is not None:
            self._on_failure(error)
            return
        self._on_room(asked.result())
        self._timer = self._loop.call_later(self._look_s, self._ask)
