"""Lists the transfers of several accounts by merging their entries in the index."""

from bisect import insort
from collections import Counter
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Final, NamedTuple

from bitnexus.node.books.account_views import Recorded, Scope
from bitnexus.node.books.decision_reads import READ_AHEAD_BYTES, STEP_ROWS, DecisionReader
from bitnexus.node.books.decision_sets import in_sets
from bitnexus.node.books.read_budget import (
    ENTRY_BYTES,
    Encoded,
    charge,
    charged_bytes,
    refund_to,
    search_budget,
)
from bitnexus.node.books.transfer_filter import TransferFilter
from bitnexus.node.books.transfer_reads import Selected, TransferReader
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.subjects import ACCOUNT

MAX_MERGED_ACCOUNTS: Final = 1_000
"""Every page looks up each account once."""


class _Head(NamedTuple):
    """An account's newest unread entry, and its next entries that are already located."""

    place: Place
    subject: str
    older: list[Place]


class ActivityReader:
    """Serves the activity of a customer's accounts without reading other accounts' transfers."""

    def __init__(self, decisions: DecisionReader, transfers: TransferReader) -> None:
        self._decisions = decisions
        self._transfers = transfers

    async def page(
        self,
        names: Sequence[str],
        before: Place,
        wanted: TransferFilter,
        *,
        limit: int,
        scope: Scope,
    ) -> tuple[Encoded, Place | None]:
        """Return the newest transfers that changed the accounts, and the position to resume at."""
        heads: list[_Head] = []
        for name in names:
            await charge(ENTRY_BYTES)
            self._advance(heads, ACCOUNT + name, before, limit // len(names) + 1)
        budget = search_budget()

        async def select() -> AsyncGenerator[Selected]:
            count, merged = 0, self._merged(heads, limit + 1)
            async with aclosing(in_sets(self._decisions, merged, limit + 1, budget)) as rows:
                async for cursor, recorded, related in rows:
                    is_shown = await self._transfers.is_shown(recorded, scope, related)
                    if is_shown and count == limit:
                        return
                    is_match = is_shown and await wanted.matches(recorded, related)
                    count += is_match
                    yield cursor, recorded if is_match else None
                    del recorded  # before the next set is read

        return await self._transfers.page(select(), scope, budget)

    async def _merged(
        self, heads: list[_Head], step: int
    ) -> AsyncGenerator[tuple[Place | None, Recorded]]:
        """Yield the accounts' decisions, newest first, with their positions. The last has None."""
        step = min(step, STEP_ROWS)
        while heads:
            subjects: dict[Place, str] = {}
            entries: Counter[Place] = Counter()
            start = charged_bytes()
            while heads and (
                heads[-1].place in subjects
                or (len(subjects) < step and charged_bytes() - start < READ_AHEAD_BYTES)
            ):
                await charge(ENTRY_BYTES)
                place, subject, older = heads.pop()
                subjects.setdefault(place, subject)
                entries[place] += 1
                if older:
                    insort(heads, _Head(older[0], subject, older[1:]))
                else:
                    self._advance(heads, subject, place, step // (len(heads) + 1) + 1)
            refund_to(start)
            last = None if heads else min(subjects)
            async for place, recorded in self._decisions.read_each(subjects):
                await charge(entries[place] * ENTRY_BYTES)
                yield None if place == last else place, recorded
            step = STEP_ROWS

    def _advance(self, heads: list[_Head], subject: str, end: Place, count: int) -> None:
        """Locate `count` of an account's entries before `end`, and keep `heads` oldest first."""
        listed = self._decisions.queries.listed
        if places := listed(subject, after=end, limit=min(count, STEP_ROWS), newest_first=True):
            insort(heads, _Head(places[0], subject, places[1:]))
