"""Saves the scrubber's position, so that a node that restarts often still completes its passes."""

from contextlib import suppress
from typing import Final

from bitnexus.node.index.messages import Scrubbed
from bitnexus.node.index.scrubber import Scrubber
from bitnexus.node.system.files.staged import write_atomically
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedBlockError, DamagedStoreError

POSITION_FILE: Final = "scrub-position"
"""The next block to scrub, and the Unix time at which the last pass was completed."""
SAVE_INTERVAL_S: Final = 60.0


class ScrubPosition:
    """The saved progress of a scrubber. A lost or damaged file only restarts the pass."""

    def __init__(self, chain: ChainStore, scrubber: Scrubber) -> None:
        """Move a new scrubber to the position that is saved next to `chain`."""
        self._file = chain.path.with_name(POSITION_FILE)
        self._scrubber = scrubber
        self._passes = self._completed_s = 0
        self._saved_s = 0.0
        self.is_saved = False
        """True if an earlier process has saved a position."""
        with suppress(OSError, ValueError, DamagedBlockError, DamagedStoreError):
            next_index, self._completed_s = map(int, self._file.read_text("ascii").split())
            self.is_saved = True
            if 0 < next_index <= chain.hard_state.commit_index + 1:
                scrubber.resume(chain.tip(next_index - 1))

    @property
    def report(self) -> Scrubbed:
        """The progress as a message to the node."""
        done = self._scrubber.progress
        return Scrubbed(done.next_index, done.checked, done.passes, self._completed_s)

    def update(self, unix_s: float) -> None:
        """Save the position after a completed pass, and otherwise every `SAVE_INTERVAL_S`."""
        if self._scrubber.progress.passes > self._passes:
            self._passes, self._completed_s = self._scrubber.progress.passes, int(unix_s)
        elif abs(unix_s - self._saved_s) < SAVE_INTERVAL_S:
            return
        self._saved_s = unix_s
        self.save()

    def save(self) -> None:
        """Save the position if the scrubber has run. A full disk must not stop the indexing."""
        done = self._scrubber.progress
        if done.checked or done.passes:
            with suppress(OSError):
                write_atomically(self._file, f"{done.next_index} {self._completed_s}\n")
