"""Reads an account by booking date from the date index, or else from a scan of the account.

The scan runs in short steps, and the index is tried again after each step. A read therefore ends
as soon as either of the two has reached its block.
"""

import math
import time
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing
from typing import Final

import msgspec

from bitnexus.consensus.accounts.operations import LockPeriod
from bitnexus.consensus.accounts.results import AccountState
from bitnexus.node.books.booking_dates import (
    DateOrder,
    DateOrders,
    DaySums,
    EntryKey,
    Extremes,
    Position,
)
from bitnexus.node.books.decision_reads import DecisionReader, state_in
from bitnexus.node.books.read_budget import ENTRY_BYTES, charge
from bitnexus.node.index.date_handle import DateIndexer
from bitnexus.node.index.date_messages import Read, ReadOverriddenLock, ReadPage, ReadTotals
from bitnexus.storage.dates.closings import Closings
from bitnexus.storage.dates.index import LAST_DAY, day_number, day_text
from bitnexus.storage.dates.tree import Key, Totals
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.subjects import ACCOUNT, LOCKS

STEP_ENTRIES: Final = 1_000
_STEP_ACCOUNTS: Final = 100
PLACES: Final = msgspec.json.Decoder(list[Place] | None)
_TOTALS: Final = msgspec.json.Decoder(list[list[Totals] | None] | None)
_PAGE: Final = msgspec.json.Decoder(list[tuple[Key, int, int]] | None)


class DateReader:
    """Serves sums and pages in booking order. Each `AccountState` must be as of block `index`."""

    def __init__(self, decisions: DecisionReader, indexer: DateIndexer | None) -> None:
        """Without `indexer`, every read uses the scan."""
        self._decisions = decisions
        self._indexer = indexer
        self._orders = DateOrders()
        self._closings = Closings()
        self._last_lock = Place(0, 0)
        """The last lock that a scan has added to `_closings`."""

    async def day_sums(
        self,
        states: Sequence[AccountState],
        days: Sequence[str],
        index: int,
        *,
        ends_s: float = math.inf,
    ) -> list[list[DaySums]]:
        """Return each account's sums at the end of each day.

        The list ends early if a scan is unfinished at the monotonic time `ends_s`. The scan keeps
        its progress.
        """
        sums: list[list[DaySums]] = []
        while step := states[len(sums) : len(sums) + _STEP_ACCOUNTS]:
            for state, totals in zip(step, await self._totals(step, days, index), strict=True):
                await charge(ENTRY_BYTES)
                if totals is not None:
                    sums.append([DaySums(*one[:3]) for one in totals])
                    continue
                before = self._orders.of(state.name).last
                if order := await self._scan(state.name, index):
                    sums.append([await order.sums(day, index) for day in days])
                if (order is None or order.last != before) and time.monotonic() >= ends_s:
                    return sums
                if order is None:
                    break
        return sums

    def scanned_index(self, name: str) -> int:
        """Return the last block that the date index or the scan of an account has reached."""
        return max(
            self._orders.of(name).last.index, self._indexer.last_index if self._indexer else 0
        )

    async def recorded_extremes(self, name: str, index: int) -> Extremes:
        """Return the extremes of the amounts that an account had up to a block."""
        if (state := await self._decisions.state(name, index)) is None:
            return Extremes()
        while not (totals := (await self._totals([state], [LAST_DAY], index))[0]):
            if order := await self._scan(name, index):
                place, extremes = order.range_near(index)
                async for _, recorded in self._decisions.listed(
                    ACCOUNT + name, place, Place(index + 1, 0)
                ):
                    later = state_in(recorded, name)
                    extremes = extremes.including(later.balance, later.held)
                return extremes
        return Extremes(*totals[0][3:])

    async def page(
        self, name: str, low: EntryKey, high: EntryKey, index: int, limit: int, *, is_down: bool
    ) -> list[Position]:
        """Return the first or the last `limit` entries between two exclusive keys."""
        if (state := await self._decisions.state(name, index)) is None:
            return []
        start = day_number(low.date), low.place.index, low.place.position + 1
        bounds = start, (day_number(high.date), *high.place)
        request = ReadPage(index, (name, state.version), bounds, limit, -1 if is_down else 1)
        while (page := await self.indexed(request, _PAGE)) is None:
            if order := await self._scan(name, index):
                return await order.page(low, high, index, limit, is_down=is_down)
        return [
            Position(EntryKey(day_text(day), Place(block, position)), balance, held)
            for (day, block, position), balance, held in page
        ]

    async def overridden_lock(
        self,
        name: str,
        first: str,
        last: str,
        index: int,
        scan_slot: AbstractAsyncContextManager[None] | None,
    ) -> Place | None:
        """Return the place of the `first_lock` of a proof (docs/reference/spec/formats.md).

        `first` and `last` are the inclusive booking dates, or else "" and `LAST_DAY`. `scan_slot`
        is entered only if the account must be scanned.
        """
        if (state := await self._decisions.state(name, index)) is None:
            return None
        days = day_number(first), day_number(last)
        request = ReadOverriddenLock(index, (name, state.version), *days)
        async with AsyncExitStack() as slots:
            while (places := await self.indexed(request, PLACES)) is None:
                if not await self._scan_locks(index):
                    continue
                if not (candidates := self._closings.candidates(*days, index)):
                    return None
                if scan_slot is not None:
                    await slots.enter_async_context(scan_slot)
                    scan_slot = None
                if order := await self._scan(name, index):
                    for day, block, position in candidates:
                        place = Place(block, position)
                        if await order.is_changed_after(place, min(day_text(day), last), index):
                            return place
                    return None
        return places[0] if places else None

    async def _totals(
        self, states: Sequence[AccountState], days: Sequence[str], index: int
    ) -> Sequence[list[Totals] | None]:
        ends = [(day_number(day) + 1, 0, 0) for day in days]
        request = ReadTotals(index, [(one.name, one.version) for one in states], ends)
        return await self.indexed(request, _TOTALS) or [None] * len(states)

    async def indexed[Result](
        self, request: Read, shape: msgspec.json.Decoder[Result]
    ) -> Result | None:
        """Return the date index's response, or None if the caller must scan instead."""
        result = None if self._indexer is None else await self._indexer.read(request)
        return None if result is None else shape.decode(result)

    async def _scan_locks(self, index: int) -> bool:
        """Extend the cached closings by one step. Return True if they have reached the block."""
        count = 0
        listed = self._decisions.listed(LOCKS, self._last_lock, Place(index + 1, 0))
        async with aclosing(listed):
            async for place, recorded in listed:
                terms = recorded.decision.operation.terms
                assert isinstance(terms, LockPeriod), "the decision is listed as a lock"
                if place > self._last_lock:  # a concurrent scan may have added it
                    self._closings.add((day_number(terms.through or ""), *place))
                    self._last_lock = place
                if (count := count + 1) == STEP_ENTRIES:
                    return False
        return True

    async def _scan(self, name: str, index: int) -> DateOrder | None:
        """Extend an account's cached order by one step. Return it if it has reached the block."""
        order, count = self._orders.of(name), 0
        listed = self._decisions.listed(ACCOUNT + name, order.last, Place(index + 1, 0))
        try:
            async with aclosing(listed):
                async for place, recorded in listed:
                    state, change = state_in(recorded, name), recorded.decision.status_change
                    hold_id, has_ended = (
                        (change.transfer, change.has_ended) if change else (b"", False)
                    )
                    key = EntryKey(recorded.date, place)
                    order.add(key, state.amount, state.held, hold_id, has_ended=has_ended)
                    if (count := count + 1) == STEP_ENTRIES:
                        return None
        finally:
            self._orders.keep(name, order)
        return order
