"""Runs a node's `TimeBase` on the real clocks, saves it for restarts, and reports steps."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.node.runtime.clocks.time_base import SavedTimeBase, TimeBase
from bitnexus.node.system.files.staged import write_atomically
from bitnexus.node.system.log import get_logger

_log = get_logger("node")

CLOCK_FILE: Final = "clock.json"
CHECK_INTERVAL_S: Final = 1.0
_SECOND_US: Final = 1_000_000
_BOOT_CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""Includes suspended time. macOS has no CLOCK_BOOTTIME, but its CLOCK_MONOTONIC does the same."""
_BOOT_ID_FILE: Final = Path("/proc/sys/kernel/random/boot_id")


class BlockClock:
    """The wall clock of one node, as its blocks and the other members see it."""

    def __init__(self, data_dir: Path, *, grace_s: int, last_block_us: Callable[[], int]) -> None:
        """Load the time base that an earlier process saved in `data_dir`."""
        self._file = data_dir / CLOCK_FILE
        self._last_block_us = last_block_us
        self._boot_id = _boot_id()
        self._base = TimeBase(grace_us=grace_s * _SECOND_US, wall_us=_wall_us(), boot_us=_boot_us())
        self._saved = self._load()
        if self._saved is not None:
            self._base.restore(self._saved, self._boot_id)
        self._saving = asyncio.Lock()
        self._is_save_failing = False

    def wall_us(self) -> int:
        """Return the Unix time, without a forward step that is still pending."""
        # In this order, a pause between the two readings looks like a harmless step back.
        return self._base.read(
            wall_us=_wall_us(), boot_us=_boot_us(), last_block_us=self._last_block_us()
        )

    @property
    def step_s(self) -> int:
        """The size of the pending forward step, or 0."""
        return max(0, round(self._base.step_us / _SECOND_US))

    @property
    def alarm(self) -> Alarm | None:
        """The CLOCKSTEP alarm while a forward step is pending."""
        if not self.step_s:
            return None
        left_s = max(0, self._base.grace_left_us(_boot_us()) // _SECOND_US)
        return AlarmCode.CLOCKSTEP.alarm(
            f"the system clock stepped forward by {self.step_s} s. This node keeps the "
            f"previous time for another {left_s} s, so that holds do not expire early. If the new "
            "time is wrong, fix the clock now. If it is right, wait or run "
            "`bitnexus cluster confirm-clock`"
        )

    async def confirm(self) -> int:
        """Adopt the system clock's time, and return the size of the forward step in seconds."""
        self.wall_us()
        step_s = self.step_s
        self._base.confirm()
        await self._save()
        return step_s

    async def run(self) -> None:
        """Log steps and save changes of the time base, until cancelled."""
        logged_s = 0
        while True:
            if self.step_s and not logged_s:
                _log.error("clock_stepped", reason=str(self.alarm))
            elif logged_s and not self.step_s:
                _log.info("clock_step_ended", step_s=logged_s)
            logged_s = self.step_s
            await self._save()
            await asyncio.sleep(CHECK_INTERVAL_S)

    def _load(self) -> SavedTimeBase | None:
        try:
            return msgspec.json.decode(self._file.read_bytes(), type=SavedTimeBase)
        except FileNotFoundError:
            return None
        except (OSError, *DECODE_ERRORS) as error:
            _log.warning("time_base_not_loaded", file=str(self._file), error=str(error))
            return None

    async def _save(self) -> None:
        """Save the time base if it has changed. A full disk must not stop the node."""
        async with self._saving:
            state, saved = self._base.saved(self._boot_id), self._saved
            if saved is not None and _is_close(state, saved):
                return
            text = f"{msgspec.json.encode(state).decode()}\n"
            try:
                await asyncio.to_thread(write_atomically, self._file, text)
            except OSError as error:
                if not self._is_save_failing:
                    _log.warning("time_base_not_saved", file=str(self._file), error=str(error))
                self._is_save_failing = True
            else:
                self._saved, self._is_save_failing = state, False


def _is_close(one: SavedTimeBase, other: SavedTimeBase) -> bool:
    """Return True if two states differ only by the jitter of reading the clocks."""
    changes_us = (
        one.offset_us - other.offset_us,
        one.step_us - other.step_us,
        one.stepped_at_us - other.stepped_at_us,
    )
    return one.boot_id == other.boot_id and max(map(abs, changes_us)) < _SECOND_US


def _wall_us() -> int:
    return time.time_ns() // 1_000


def _boot_us() -> int:
    return time.clock_gettime_ns(_BOOT_CLOCK) // 1_000


def _boot_id() -> str:
    """Return the kernel's identifier of this boot, or an empty string if it has none."""
    try:
        return _BOOT_ID_FILE.read_text(encoding="ascii").strip()
    except OSError:
        return ""
