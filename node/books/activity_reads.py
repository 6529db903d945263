"""Lists the transfers of several accounts by merging their entries in the index."""

from __future__ import annotations

from bisect import insort
from typing import TYPE_CHECKING, Final

from bitnexus.node.books.read_budget import ENTRY_BYTES, charge, search_budget
from bitnexus.storage.index.subjects import ACCOUNT

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.node.books.account_views import Scope
    from bitnexus.node.books.decision_reads import DecisionReader
    from bitnexus.node.books.read_budget import Encoded
    from bitnexus.node.books.transfer_filter import TransferFilter
    from bitnexus.node.books.transfer_reads import TransferReader
    from bitnexus.storage.index.recent import Place

MAX_MERGED_ACCOUNTS: Final = 1_000
"""Every page looks up each account once."""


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
        heads: list[tuple[Place, str]] = []  # each account's newest unread entry, oldest first

        async def advance(subject: str, end: Place) -> None:
            await charge(ENTRY_BYTES)
            for found in self._decisions.queries.listed(
                subject, after=end, limit=1, newest_first=True
            ):
                insort(heads, (found, subject))

        for name in names:
            await advance(ACCOUNT + name, before)
        transfers: Encoded = []
        budget = search_budget()
        while heads and not budget.is_spent:
            place, subject = heads[-1]
            (recorded,) = [one async for one in self._decisions.read(subject, [place])]
            if await self._transfers.is_shown(recorded, scope):
                if len(transfers) == limit:
                    break
                if await wanted.matches(recorded, self._decisions):
                    transfers.append(budget.encode(await self._transfers.current(recorded, scope)))
            before = place
            while heads and heads[-1][0] == place:
                await advance(heads.pop()[1], place)
        return transfers, before if heads else None
