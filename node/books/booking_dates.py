"""Orders an account's entries by booking date in memory, for reads without the date index.

Applied blocks never change, so an order only grows, and it serves any block that it has reached.
It takes 32 bytes per entry.

The days sum the recorded changes of the held amount. These differ from the changes in booking order
only for a hold whose entries are dated out of order, so a read corrects the entries of such holds.
"""

import asyncio
from array import array
from bisect import bisect_left, insort
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, MutableSequence
from itertools import accumulate
from typing import Final, NamedTuple

from msgspec.structs import replace

from bitnexus.consensus.accounts.held_amounts import held_change
from bitnexus.consensus.accounts.results import AccountState
from bitnexus.storage.index.recent import MAX_POSITION, POSITION_BITS, Place

CACHED_BYTES: Final = 64 << 20
"""The size of all cached orders. The order in use stays cached even if it is larger."""
_ENTRY_BYTES: Final = 32
_DAY_BYTES: Final = 600
_HOLD_BYTES: Final = 300
_STEP_DAYS: Final = 500
_STEP_HOLDS: Final = 2_000
_RANGE_ENTRIES: Final = 100
_INT64_LIMIT: Final = 1 << 63


class EntryKey(NamedTuple):
    """The sort key of an entry. `date` is the booking date, or empty in recording order."""

    date: str
    place: Place


class Position(NamedTuple):
    """An entry, and the balance and held amount in units after it in booking-date order."""

    key: EntryKey
    balance: int
    held: int


class DaySums(NamedTuple):
    """The sums in units of an account's entries that are booked up to the end of a day."""

    money_in: int
    money_out: int
    held: int

    def applied_to(self, state: AccountState) -> AccountState:
        """Return the account with the balance and the held amount of that day."""
        return replace(state, balance=self.money_in - self.money_out, held=self.held)


class Extremes(NamedTuple):
    """The lowest and highest balance and the highest held amount in recording order, in units."""

    lowest: int = 0
    highest: int = 0
    highest_held: int = 0

    def including(self, balance: int, held: int) -> Extremes:
        """Return the extremes after one more entry."""
        lowest, highest, highest_held = self
        return Extremes(min(lowest, balance), max(highest, balance), max(highest_held, held))


class _Corrections:
    """The units to add to the recorded changes of the held amount, as of block `index`."""

    def __init__(self, index: int) -> None:
        self.index = index
        self.entries: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
        """The packed places and the units, by date."""
        self.days: Counter[str] = Counter()


class _Day:
    """The entries of one booking date. Item n of each list of units sums the first n entries."""

    __slots__ = ("amounts", "held", "money_in", "places")

    def __init__(self) -> None:
        self.places = array("Q")
        self.amounts: MutableSequence[int] = array("q", [0])
        self.money_in: MutableSequence[int] = array("q", [0])
        self.held: MutableSequence[int] = array("q", [0])

    def add(self, place: Place, amount: int, held: int) -> None:
        money_in = max(amount, 0) + self.money_in[-1]
        amount, held = amount + self.amounts[-1], held + self.held[-1]
        if max(abs(amount), abs(held), money_in) >= _INT64_LIMIT and isinstance(
            self.amounts, array
        ):
            self.amounts, self.held = list(self.amounts), list(self.held)
            self.money_in = list(self.money_in)
        self.money_in.append(money_in)
        self.places.append(_packed(place))
        self.amounts.append(amount)
        self.held.append(held)

    def count_before(self, place: Place) -> int:
        return bisect_left(self.places, _packed(place))

    def sums(self, end: Place) -> tuple[int, int]:
        """Return the day's change of the balance and of the held amount before `end`."""
        count = self.count_before(end)
        return self.amounts[count], self.held[count]

    async def held_after(self, numbers: range, corrections: list[tuple[int, int]]) -> list[int]:
        """Return the day's change of the held amount after each of some consecutive entries."""
        places, units = self.places[numbers.start : numbers.stop], [0] * (len(numbers) + 1)
        for number, (place, correction) in enumerate(corrections, 1):
            units[bisect_left(places, place)] += correction
            if number % _STEP_HOLDS == 0:
                await asyncio.sleep(0)
        return [
            self.held[number + 1] + corrected
            for number, corrected in zip(numbers, accumulate(units), strict=False)
        ]


class DateOrder:
    """An account's entries up to `last`, by booking date and then in recording order."""

    def __init__(self) -> None:
        self.last = Place(0, 0)  # the genesis block has no decisions
        self.size_bytes = _DAY_BYTES
        self._held = self._balance = self._count = 0
        self._extremes = Extremes()
        self._ranges = [(self.last, self._extremes)]
        self._days: dict[str, _Day] = {}
        self._dates: list[str] = []
        self._holds: dict[bytes, list[tuple[EntryKey, int]]] = {}
        """The changes of each hold that is open or in `_unordered`, in booking order."""
        self._unordered: set[bytes] = set()
        self._corrections = _Corrections(0)

    def add(
        self, key: EntryKey, amount: int, held: int, hold_id: bytes, *, has_ended: bool = False
    ) -> None:
        """Add the next entry with its resulting held amount, unless another scan has added it.

        If the entry changes the held amount, `hold_id` is the hold that it concerns.
        """
        if key.place <= self.last:
            return
        if key.date not in self._days:
            self._days[key.date] = _Day()
            insort(self._dates, key.date)
            self.size_bytes += _DAY_BYTES
        self._days[key.date].add(key.place, amount, held - self._held)
        if held != self._held:
            changes = self._holds.setdefault(hold_id, [])
            if changes and key < changes[-1][0]:
                self._unordered.add(hold_id)
            insort(changes, (key, held - self._held))
            self.size_bytes += _HOLD_BYTES
        if has_ended and hold_id not in self._unordered:
            self.size_bytes -= _HOLD_BYTES * len(self._holds.pop(hold_id, ()))
        self.last, self._held = key.place, held
        self.size_bytes += _ENTRY_BYTES
        self._count, self._balance = self._count + 1, self._balance + amount
        self._extremes = self._extremes.including(self._balance, held)
        if self._count % _RANGE_ENTRIES == 0:
            self._ranges.append((key.place, self._extremes))

    def range_near(self, index: int) -> tuple[Place, Extremes]:
        """Return a place, and the extremes up to that place.

        Fewer than `_RANGE_ENTRIES` entries lie between the place and the end of block `index`.
        """
        return self._ranges[bisect_left(self._ranges, (Place(index + 1, 0),)) - 1]

    async def _corrections_at(self, index: int) -> _Corrections:
        """Replay the holds whose entries are dated out of order. The last result is cached."""
        if self._corrections.index == (index := min(index, self.last.index)):
            return self._corrections
        found, steps = _Corrections(index), 0
        for hold_id in list(self._unordered):
            booked = 0
            for (date, place), change in self._holds[hold_id][:]:
                if place.index <= index:
                    if units := held_change(booked, change) - change:
                        found.entries[date].append((_packed(place), units))
                        found.days[date] += units
                    booked += change
                if (steps := steps + 1) % _STEP_HOLDS == 0:
                    await asyncio.sleep(0)
        self._corrections = found
        return found

    async def sums(self, day: str, index: int) -> DaySums:
        """Return the sums at the end of `day`, as of block `index`."""
        balance, money_in, held, corrections = 0, 0, 0, await self._corrections_at(index)
        async for date, entries in self._walk(day):
            count = entries.count_before(Place(index + 1, 0))
            balance, money_in = balance + entries.amounts[count], money_in + entries.money_in[count]
            held += entries.held[count] + corrections.days[date]
        return DaySums(money_in, money_in - balance, held)

    async def page(
        self, low: EntryKey, high: EntryKey, index: int, limit: int, *, is_down: bool
    ) -> list[Position]:
        """Return the first or the last `limit` entries between two exclusive keys."""
        spans, balance, held, end = [], 0, 0, Place(index + 1, 0)
        corrections = await self._corrections_at(index)
        async for date, entries in self._walk(high.date):
            following = Place(low.place.index, low.place.position + 1)
            start = entries.count_before(following) if date == low.date else 0
            stop = entries.count_before(min(end, high.place) if date == high.date else end)
            if date >= low.date and start < stop:
                spans.append((date, entries, range(start, stop), balance, held))
            amount, change = entries.sums(end)
            balance, held = balance + amount, held + change + corrections.days[date]
        page: list[Position] = []
        step = -1 if is_down else 1
        for date, entries, span, balance, held in spans[::step]:
            if not (left := limit - len(page)):
                break
            numbers = span[-left:] if is_down else span[:left]
            changes = await entries.held_after(numbers, corrections.entries[date])
            for number, change in zip(numbers[::step], changes[::step], strict=True):
                packed = entries.places[number]
                key = EntryKey(date, Place(packed >> POSITION_BITS, packed & MAX_POSITION))
                page.append(Position(key, balance + entries.amounts[number + 1], held + change))
        return page

    async def is_changed_after(self, place: Place, day: str, index: int) -> bool:
        """Return True if an entry after `place` changed an amount on or before `day`."""
        async for _, entries in self._walk(day):
            start = entries.count_before(place)
            stop = entries.count_before(Place(index + 1, 0))
            for sums in entries.amounts, entries.held:
                if any(sums[number + 1] != sums[number] for number in range(start, stop)):
                    return True
        return False

    async def _walk(self, last: str) -> AsyncIterator[tuple[str, _Day]]:
        """Yield the days up to `last`."""
        for number, date in enumerate(self._dates[:], 1):
            if date > last:
                return
            yield date, self._days[date]
            if number % _STEP_DAYS == 0:
                await asyncio.sleep(0)


class DateOrders:
    """Caches the orders of the most recently used accounts."""

    def __init__(self) -> None:
        self._orders: dict[str, tuple[DateOrder, int]] = {}
        self._size_bytes = 0

    def of(self, name: str) -> DateOrder:
        """Return an account's order, which may be empty. Call `keep` after extending it."""
        order = self._orders[name][0] if name in self._orders else DateOrder()
        self.keep(name, order)
        return order

    def keep(self, name: str, order: DateOrder) -> None:
        """Mark an order as the most recently used, and evict others to make room for it."""
        self._size_bytes += order.size_bytes - self._orders.pop(name, (order, 0))[1]
        while self._size_bytes > CACHED_BYTES and self._orders:
            self._size_bytes -= self._orders.pop(next(iter(self._orders)))[1]
        self._orders[name] = order, order.size_bytes


def _packed(place: Place) -> int:
    return (place.index << POSITION_BITS) + place.position
