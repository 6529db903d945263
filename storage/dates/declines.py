"""Lists the declined transfers, in one tree that the store's head links to.

A row has the number of a list in place of a day, and the hash of an account's name in place of an
amount. Accounts share a few lists, so that a save changes only a few leaves.
"""

from collections.abc import Iterator
from heapq import merge
from itertools import groupby, islice
from typing import Final
from zlib import crc32

from bitnexus.consensus.accounts.operations import Movement, TransferTerms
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
    """Finds the declines that may name an account. The caller must check each result."""

    def __init__(self, store: RecordStore) -> None:
        self._store = store
        self._rows: list[tree.Row] = []

    def add(self, terms: Movement, index: int, position: int) -> int:
        """Add a declined transfer, and return the number of new rows."""
        names: set[str] = set()
        if isinstance(terms, TransferTerms):
            draw = terms.options.draw
            names = {*draw.sources, draw.target} if draw else {p.account for p in terms.postings}
        own = map(_list_of, names) if 0 < len(names) <= _MAX_NAMES else [(_ANY_ACCOUNT, 0)]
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
        places = merge(*(self._walk(*one, before) for one in lists), reverse=True)
        return [place for place, _ in islice(groupby(places), limit)]

    def _walk(self, number: int, tag: int, before: Place) -> Iterator[tuple[int, int]]:
        """Yield the rows with a tag. Some other rows count too, so that `limit` bounds the work."""
        bounds = (number, 0, 0), (number, *before)
        rows = enumerate(tree.walk(self._store, self._root(), bounds, before.index, -1), 1)
        for count, row in rows:
            if row[tree.AMOUNT] == tag or count % _SEARCHED_ROWS == 0:
                yield row[tree.BLOCK], row[tree.POSITION]

    def _root(self) -> list[tree.Branch]:
        return tree.BRANCHES.decode(self._store.head.declines or b"[]")


def _list_of(name: str) -> tuple[int, int]:
    tag, number = divmod(crc32(name.encode(errors="replace")), _LISTS)
    return number, tag
