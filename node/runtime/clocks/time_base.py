"""Keeps a sudden forward step of the wall clock out of block times, without performing I/O.

Block times never decrease, and they expire holds, so even a brief step forward would be permanent.
The *time base* is the offset of the wall clock from the boot clock, which cannot be set and which
includes suspended time. After a step, the node keeps the old base for a grace period.

A step back takes effect immediately, because it cannot move a block time. The old base is retained
then too, so that the correction of that step does not count as a step forward.
"""

from typing import Final

import msgspec

MAX_DRIFT_US: Final = 5_000_000
"""The largest change of the offset between two readings that does not count as a step."""


class SavedTimeBase(msgspec.Struct, frozen=True):
    """The state of a `TimeBase`, and the boot to which its values of the boot clock refer."""

    boot_id: str
    offset_us: int
    step_us: int
    stepped_at_us: int


class TimeBase:
    """Derives the time for blocks from readings of the wall clock and the boot clock."""

    def __init__(self, *, grace_us: int, wall_us: int, boot_us: int) -> None:
        """Trust the first reading."""
        self._grace_us = grace_us
        self._offset_us = wall_us - boot_us
        self._stepped_at_us = boot_us
        self.step_us = 0
        """The distance of the wall clock from the time base, or 0 if no step is pending."""

    def read(self, *, wall_us: int, boot_us: int, last_block_us: int) -> int:
        """Process a reading of both clocks, and return the Unix time to use for blocks."""
        base_us = boot_us + self._offset_us
        step_us = wall_us - base_us
        if abs(step_us) > MAX_DRIFT_US:
            if abs(step_us - self.step_us) > MAX_DRIFT_US:
                self._stepped_at_us = boot_us
            # A base that is behind the chain is wrong, as it is before the first synchronization.
            is_correction = step_us > 0 and base_us + MAX_DRIFT_US < last_block_us
            if not is_correction and self.grace_left_us(boot_us) > 0:
                self.step_us = step_us
                return min(wall_us, base_us)
        self._offset_us, self.step_us = wall_us - boot_us, 0
        return wall_us

    def grace_left_us(self, boot_us: int) -> int:
        """Return the time until a pending step is adopted."""
        return self._stepped_at_us + self._grace_us - boot_us

    def confirm(self) -> None:
        """Adopt the pending step, if there is one."""
        self._offset_us, self.step_us = self._offset_us + self.step_us, 0

    def saved(self, boot_id: str) -> SavedTimeBase:
        """Return the state that `restore` needs after a restart."""
        return SavedTimeBase(boot_id, self._offset_us, self.step_us, self._stepped_at_us)

    def restore(self, saved: SavedTimeBase, boot_id: str) -> None:
        """Continue from the state of an earlier process. Call this before the first `read`.

        After a reboot, or if `boot_id` is empty, the downtime is unknown and the wall clock is
        trusted. Only a pending step that the wall clock may still include is held back again.
        """
        if boot_id and saved.boot_id == boot_id:
            self._offset_us, self.step_us = saved.offset_us, saved.step_us
            self._stepped_at_us = saved.stepped_at_us
            return
        wall_us = self._stepped_at_us + self._offset_us
        stepped_to_us = saved.stepped_at_us + saved.offset_us + saved.step_us
        if saved.step_us > 0 and wall_us + MAX_DRIFT_US >= stepped_to_us:
            self._offset_us, self.step_us = self._offset_us - saved.step_us, saved.step_us
