"""Locates a transfer's accepted and declined follow-ups.

The date index lists the declines. Without it, a scan runs in short steps, as in `date_reads.py`.
All searches share the scan, which covers only the blocks since the oldest transfer of a search.
"""

from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from bitnexus.consensus.accounts.operations import FollowUp, decode_operation
from bitnexus.consensus.accounts.results import count_plain
from bitnexus.consensus.decisions import EFFECTIVE, SALT_BYTES, decode_stored
from bitnexus.node.books.date_reads import PLACES, DateReader
from bitnexus.node.books.decision_reads import STEP_ROWS, DecisionReader, Placed
from bitnexus.node.books.queries import QueryService
from bitnexus.node.books.read_budget import (
    ENTRY_BYTES,
    charge,
    charged_bytes,
    refund_to,
    search_budget,
)
from bitnexus.node.index.date_messages import ReadDeclinedFollowUps
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.subjects import TRANSFER

_FIRST_STEP_BLOCKS: Final = 100


class AllFollowUps:
    """The caller must check each result, because the date index can list other declines too."""

    def __init__(self, decisions: DecisionReader, dates: DateReader) -> None:
        self._decisions = decisions
        self._dates = dates
        self._scan: _Scan | None = None

    async def places(self, original: bytes, after: Place, index: int, limit: int) -> list[Place]:
        """Return the oldest places after a place, up to block `index`."""
        subject, listed = TRANSFER + original.hex(), self._decisions.queries.listed
        declined = await self._declined(original, after, index, limit)
        accepted = listed(subject, after=after, limit=limit, newest_first=False)
        return sorted(place for place in (*declined, *accepted) if place.index <= index)[:limit]

    async def listed(self, original: bytes, after: Place, index: int) -> AsyncGenerator[Placed]:
        """Yield the decisions at all `places`."""
        while places := await self.places(original, after, index, STEP_ROWS):
            async for placed in self._decisions.read("", places):
                yield placed
            after = places[-1]

    async def _declined(self, original: bytes, after: Place, index: int, limit: int) -> list[Place]:
        request = ReadDeclinedFollowUps(index, original, after, limit)
        while (places := await self._dates.indexed(request, PLACES)) is None:
            scan = self._scan = self._scan or _Scan(index)
            if await scan.extend(self._decisions.queries, after.index, index):
                return [place for place in scan.places.get(original, ()) if place > after]
        self._scan = None
        return places


class _Scan:
    """The declined follow-ups of the blocks from `_first` to `_last`, by their originals."""

    def __init__(self, index: int) -> None:
        self.places: defaultdict[bytes, set[Place]] = defaultdict(set)
        self._first = index + 1
        self._last = index

    async def extend(self, queries: QueryService, first: int, last: int) -> bool:
        """Scan one step, which no page pays for. Return True if no block was missing."""
        missing = range(self._last + 1, last + 1) or range(self._first - 1, first - 1, -1)
        start, budget = charged_bytes(), search_budget()
        async with aclosing(queries.scan(missing, _FIRST_STEP_BLOCKS)) as bodies:
            async for index, body in bodies:
                for position in range(count_plain(body.transactions), len(body.transactions)):
                    await self._add(body.transactions[position], Place(index, position))
                self._first = min(self._first, index)
                self._last = max(self._last, index)
                await charge(ENTRY_BYTES)
                if budget.is_spent:
                    break
        refund_to(start)
        return not missing

    async def _add(self, raw: bytes, place: Place) -> None:
        await charge(len(raw))
        if (stored := decode_stored(raw)).verdict not in EFFECTIVE:
            terms = decode_operation(stored.parts[0][SALT_BYTES:]).terms
            if isinstance(terms, FollowUp):
                self.places[terms.original].add(place)
