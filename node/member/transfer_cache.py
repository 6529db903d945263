"""Keeps the newest holds and follow-ups in memory, so that a follow-up needs no read.

The cache has two generations, like the cache of accounts. A status change is added after its hold,
so it is never evicted before the hold. A cached hold without a cached change therefore has no
follow-up. The same is true for any transfer from a block that the cache `covers`.
"""

from math import inf
from typing import Final

from bitnexus.consensus.accounts.blocks import BlockChanges
from bitnexus.consensus.accounts.results import StatusChange

GENERATION_BYTES: Final = 32 << 20
"""The memory of one generation: about 70,000 holds, or 45,000 holds with their captures."""
_ENTRY_BYTES: Final = 150
"""The memory of a dictionary entry with its key, and of a posting of a remainder."""


class TransferCache:
    """The holds and the status changes of the last applied blocks. None means "not cached"."""

    def __init__(self) -> None:
        self.generation_bytes = GENERATION_BYTES
        self._holds: dict[bytes, bytes] = {}
        self._older_holds: dict[bytes, bytes] = {}
        self._changes: dict[bytes, StatusChange] = {}
        self._older_changes: dict[bytes, StatusChange] = {}
        self._size_bytes = 0
        self._since = self._older_since = inf
        """The first block of each generation."""

    def covers(self, index: int) -> bool:
        """Return True if the cache has every status change from this block on."""
        return index >= min(self._older_since, self._since)

    def hold(self, hold_id: bytes) -> bytes | None:
        """Return the encoded decision that has placed a hold."""
        return self._holds.get(hold_id) or self._older_holds.get(hold_id)

    def change(self, transfer_id: bytes) -> StatusChange | None:
        """Return the state of a transfer after its newest follow-up."""
        return self._changes.get(transfer_id) or self._older_changes.get(transfer_id)

    def add(self, index: int, block: BlockChanges) -> None:
        """Add the changes of the next block. A caller that skips a block must call `clear`."""
        self._since = min(self._since, index)
        if not block.holds and not block.status_changes:
            return
        if self._size_bytes > self.generation_bytes:
            self._older_holds, self._older_changes = self._holds, self._changes
            self._holds, self._changes, self._size_bytes = {}, {}, 0
            self._older_since, self._since = self._since, index
        self._holds.update(block.holds)
        self._changes.update(block.status_changes)
        entries = len(block.holds) + 2 * len(block.status_changes)
        for change in block.status_changes.values():
            if change.remainder is not None:
                entries += 2 * len(change.remainder.postings)
        self._size_bytes += entries * _ENTRY_BYTES + sum(map(len, block.holds.values()))

    def clear(self) -> None:
        """Remove everything."""
        self._holds, self._older_holds, self._changes, self._older_changes = {}, {}, {}, {}
        self._since = self._older_since = inf
        self._size_bytes = 0
