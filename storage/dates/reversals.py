"""Lists the ids of the fully reversed transfers, in one tree that the store's head links to.

The main index must search every newer run to show that a transfer has no follow-up. This tree shows
with at most one leaf that a transfer is not reversed.
"""

from typing import Final

from bitnexus.storage.dates import id_tree
from bitnexus.storage.dates.records import RecordStore

_PRESENT: Final = b"1"


class Reversals:
    """The transfers that any added block has reversed. The caller must find the reversal."""

    def __init__(self, store: RecordStore) -> None:
        self._store = store
        self.added: set[bytes] = set()
        """The ids that are not in the tree yet."""

    def merge(self) -> None:
        """Move the added ids into the tree."""
        if ids := sorted(self.added):
            head = self._store.head
            head.reversals = id_tree.update(self._store, head.reversals, ids, lambda *_: _PRESENT)
            self.added.clear()

    def among(self, ids: list[bytes]) -> set[bytes]:
        """Return the given ids that belong to a reversed transfer."""
        stored = id_tree.find(self._store, self._store.head.reversals, sorted(ids))
        return self.added.intersection(ids).union(stored)
