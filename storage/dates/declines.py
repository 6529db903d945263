"""Lists the declined transfers, in one tree that the store's head links to.

A row has the number of a list in place of a day, and the hash of an account's name in place of an
amount. Accounts share a few lists, so that a save changes only a few leaves. A follow-up is also
listed under the id of its original, as if that id were the name of an account.
"""

from collections.abc import Iterator
from heapq import merge
from itertools import groupby, islice
from typing import Final
from zlib import crc32

from bitnexus.consensus.accounts.operations import FollowUp, Movement, TransferTerms
from bitnexus.storage.dates import tree
from bitnexus.storage.dates.records import RecordStore
from bitnexus.storage.index.recent import Place

_LISTS: Final = 256
_ALL: Final = -1
_ANY_ACCOUNT: Final = -2
"""The list of the follow-ups, whose accounts are unknown, and of transfers with many accounts."""
_MAX_NAMES: Final = 8
_SEARCHED_ROWS: Final = 5_000


class Declines:
    """Finds the declines that may name an account or an original. The caller must check them."""

    def __init__(self, store: RecordStore) -> None:
        self._store = store
        self._rows: list[tree.Row] = []

    def add(self, terms: Movement, index: int, position: int) -> int:
        """Add a declined transfer, and return the number of new rows."""
        names: set[str] = set()
        if isinstance(terms, TransferTerms):
            draw = terms.options.draw
            names = {*draw.sources, draw.target} if draw else {p.account for p in terms.postings}
        own = [*map(_list_of, names)] if 0 < len(names) <= _MAX_NAMES else [(_ANY_ACCOUNT, 0)]
        if isinstance(terms, FollowUp):
            own.append(_list_of(terms.original.hex()))
        rows = [
            tree.make_row((number, index, position), amount=tag)
            for number, tag in ((_ALL, 0), *own)
        ]
        self._rows += rows
        return len(rows)

    def merge(self) -> None:
        """Move the new rows into the tree."""
        if self._rows:
            root = tree.insert(self._store, self._root(), sorted(self._rows))
            self._store.head.declines, self._rows = tree.BRANCHES.encode(root), []

    def places(self, names: list[str], before: Place, limit: int) -> list[tuple[int, int]]:
        """Return the newest places before a place. Without names, return all declines."""
        self.merge()
        lists = [(_ANY_ACCOUNT, 0), *map(_list_of, names)] if names else [(_ALL, 0)]
        walks = (self._walk(*one, Place(0, 0), before, step=-1) for one in lists)
        return [place for place, _ in islice(groupby(merge(*walks, reverse=True)), limit)]

    def follow_ups(
        self, original: bytes, after: Place, index: int, limit: int
    ) -> list[tuple[int, int]]:
        """Return the oldest places of a transfer's declined follow-ups, up to block `index`."""
        self.merge()
        start, end = Place(after.index, after.position + 1), Place(index + 1, 0)
        return list(islice(self._walk(*_list_of(original.hex()), start, end, step=1), limit))

    def _walk(
        self, number: int, tag: int, start: Place, end: Place, *, step: int
    ) -> Iterator[tuple[int, int]]:
        """Yield the rows with a tag. Some other rows count too, so that `limit` bounds the work."""
        bounds = (number, *start), (number, *end)
        rows = enumerate(tree.walk(self._store, self._root(), bounds, end.index, step), 1)
        for count, row in rows:
            if row[tree.AMOUNT] == tag or count % _SEARCHED_ROWS == 0:
                yield row[tree.BLOCK], row[tree.POSITION]

    def _root(self) -> list[tree.Branch]:
        return tree.BRANCHES.decode(self._store.head.declines or b"[]")


def _list_of(name: str) -> tuple[int, int]:
    tag, number = divmod(crc32(name.encode(errors="replace")), _LISTS)
    return number, tag
