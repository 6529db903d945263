"""Checks on a dedicated thread that the disk has free space and still accepts writes.

A check runs every second, because other programs use the disk too, and after each MiB saved. The
replica rejects clients' transactions while the disk is full. If the disk fills up between two
checks, the next save raises NoSpaceError. While the disk is full, each check rereads `node.toml` in
case the size limit was raised. A failed test write raises an alarm, even on an idle node. If the
disk hangs, the check blocks, and `node.runtime.monitors.stall_monitor` detects that.
"""

import asyncio
import errno
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.node.config import NODE_FILE, ConfigError, NodeConfig, load_config
from bitnexus.node.runtime.monitors.disk_probe import sync_time_us
from bitnexus.node.system.log import get_logger
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.lmdb.environment import Room

_log = get_logger("room")

CHECK_INTERVAL_S: Final = 1.0
CHECK_BYTES: Final = 1 << 20
"""Saving this many bytes triggers an early check, as one second of writes can exceed the margin."""
AHEAD_BYTES: Final = 24 << 20
"""Free space needed above the reserve: enough for all blocks that can be sealed but unsaved."""
RESUME_BYTES: Final = 32 << 20
"""Free space needed to accept transactions again. The gap to `AHEAD_BYTES` avoids flapping."""
PROBE_S: Final = 5.0
"""The interval between test writes."""
_FULL: Final = {errno.ENOSPC, errno.EDQUOT}
"""The errno values for a full disk. The free-space check reports these, not the test write."""


class ChainDiskSpace:
    """Checks that the chain has space for transactions, on its disk and under its size limit."""

    def __init__(self, chain: ChainStore, config: NodeConfig) -> None:
        self._chain = chain
        self._file = config.data_dir / NODE_FILE
        self._directory = config.chain_dir
        self._max_map_bytes = config.max_map_bytes
        self._fault = ""
        self._is_edited = False
        self.total_bytes = 0
        """The size of the disk at the last check, or the chain's size limit if that is smaller."""
        self.sync_us = 0
        """The fsync time of the last test write."""
        self._sync_fault: str | None = None
        self._probe_due_s = 0.0
        self.check_started_s: float | None = None
        """The start time of the check in progress, or None between checks."""

    @property
    def alarm(self) -> Alarm | None:
        """The alarm for a disk on which the last test write failed."""
        if self._sync_fault is None:
            return None
        return AlarmCode.DISKFAULT.alarm(
            f"a test write to {self._directory} failed: {self._sync_fault}. "
            "Check the system log, and repair or replace the disk"
        )

    def check(self, was_full: bool) -> Room:  # noqa: FBT001 - a callback
        """Check the free space. If the disk `was_full`, first reload the limit from `node.toml`.

        The file may be read in the middle of an edit, so once the limit has changed, every later
        check reloads it. Raises StorageFailedError.
        """
        self.check_started_s = time.monotonic()
        try:
            return self._check(was_full=was_full)
        finally:
            self.check_started_s = None

    def _check(self, *, was_full: bool) -> Room:
        if was_full or self._is_edited:
            self._read_limit()
        if time.monotonic() >= self._probe_due_s:
            self._probe()
        room = self._chain.probe_space(RESUME_BYTES if was_full else AHEAD_BYTES)
        total_bytes = shutil.disk_usage(self._directory).total
        self.total_bytes = min(total_bytes, self._max_map_bytes or total_bytes)
        return room

    def _probe(self) -> None:
        """Make a test write. A failure raises an alarm; only a failed save stops the node."""
        try:
            self.sync_us, fault = sync_time_us(self._directory), None
        except OSError as error:
            fault = None if error.errno in _FULL else error.strerror
        if fault != self._sync_fault:
            self._sync_fault = fault
            _log.error("disk_fails", error=fault) if fault else _log.info("disk_writes_again")
        self._probe_due_s = time.monotonic() + PROBE_S

    def _read_limit(self) -> None:
        """Apply a changed `max_map_bytes`, ignoring an invalid or partly written file.

        A missing file is ignored too, because an embedded node does not need it.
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
    """Schedules the disk checks and reports their results on the asyncio loop."""

    def __init__(
        self,
        check: Callable[[], Room],
        *,
        on_room: Callable[[Room], None],
        on_failure: Callable[[BaseException], None],
        interval_s: float = CHECK_INTERVAL_S,
    ) -> None:
        """Run `check` in a thread. Pass its result to `on_room` and its error to `on_failure`."""
        self._check = check
        self._on_room = on_room
        self._on_failure = on_failure
        self._interval_s = interval_s
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="room")
        self._timer: asyncio.TimerHandle | None = None
        self._saved_bytes = 0
        self._is_closed = False

    def start(self) -> None:
        """Check now, and then every `interval_s` seconds."""
        self._loop = asyncio.get_running_loop()
        self._ask()

    def note_saved(self, size_bytes: int) -> None:
        """Count saved bytes, and start an early check after `CHECK_BYTES`. Does not block."""
        self._saved_bytes += size_bytes
        if self._saved_bytes >= CHECK_BYTES and self._timer is not None:
            self._ask()

    async def close(self) -> None:
        """Stop checking. Wait for a running check and discard its result."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None  # prevents a late save from starting another check
        await asyncio.to_thread(self._thread.shutdown, cancel_futures=True)

    def _ask(self) -> None:
        """Start a check. The timer is None while a check runs, so checks never overlap."""
        self._saved_bytes = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        asked = self._loop.run_in_executor(self._thread, self._check)
        asked.add_done_callback(self._on_answer)

    def _on_answer(self, asked: asyncio.Future[Room]) -> None:
        if asked.cancelled() or self._is_closed:
            return
        error = asked.exception()
        if error is not None:
            self._on_failure(error)
            return
        self._on_room(asked.result())
        self._timer = self._loop.call_later(self._interval_s, self._ask)
