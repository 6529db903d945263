"""The lines of a bank statement and the entries of an account, in a comparable form.

A day is a `date.toordinal()`, and an amount is an integer in the account's smallest unit.
"""

from base64 import b32encode
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import date
from decimal import Decimal
from enum import IntEnum
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec

from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.lookups import PAGE_SIZE
from bitnexus.cluster.bookkeeping.imports.transfers import OPENING_MEMO, TRANSIT_DAYS, Row
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Entry, Statement
from bitnexus.node.protocol.amounts import EXACT

DEFAULT_DAYS: Final = TRANSIT_DAYS
_MEMO_CHARACTERS: Final = 50


class Window(NamedTuple):
    """The period of a statement, and for how many days a payment can be in transit."""

    first: int
    last: int
    days: int


class Rank(IntEnum):
    """The order in which entries are considered for a line."""

    EXPECTED = 0
    OTHER_PERIOD = 1
    REVERSED = 2
    """A reversed entry or its reversal. The bank has neither if the entry was a mistake."""


@dataclass(slots=True, eq=False)
class Item:
    """A line of the bank or an entry of the account. Items are compared by identity."""

    day: int
    amount: int
    reference: str = ""
    memo: str = ""
    details: tuple[str, ...] = ()
    """The other cells of a line, or the counterparties of an entry."""
    row: int = 0
    transfer: str = ""
    partner: str = ""
    """The transfer that reverses this entry in full, or that this entry reverses in full."""
    rank: Rank = Rank.EXPECTED
    key: str = ""
    """Identifies the item in every report and in a decisions file."""
    fee: Decimal = Decimal(0)
    """The fee that was deducted from a line's amount, in major units."""
    fallback_memo: str | None = None
    """The detail that `import` records as the memo of a line whose own memo is empty."""

    @property
    def content(self) -> tuple[object, ...]:
        """The values in which interchangeable items are equal."""
        return self.day, self.amount, self.reference, self.memo, self.details

    @property
    def import_memo(self) -> str:
        """The memo of an entry, or the memo that `--bank-only` writes for a line."""
        if self.memo or self.transfer:
            return self.memo
        text = ", ".join(self.details)
        return text if len(text) <= _MEMO_CHARACTERS else text[: _MEMO_CHARACTERS - 1] + "…"


class Books(NamedTuple):
    """An account as of one block."""

    page: Statement
    entries: list[Item]
    closing: int
    """The balance at the end of the period."""
    older: Sequence[Item] = ()
    """Entries of other periods, which probably have other lines. Only a person can match them."""

    def with_older(self, entries: Iterable[Item]) -> Books:
        """Return a copy whose `older` also has those of `entries` that it lacks."""
        own = {one.transfer for one in self.entries}
        older = {one.transfer: one for one in (*entries, *self.older) if one.transfer not in own}
        return self._replace(older=list(older.values()))

    def with_sign(self, sign: int) -> Books:
        """Return a copy whose amounts are multiplied by `sign`."""
        entries, older = (
            [replace(one, amount=sign * one.amount) for one in some]
            for some in (self.entries, self.older)
        )
        return Books(self.page, entries, sign * self.closing, older)


async def read_books(
    ledger: LedgerClient,
    account: str,
    window: Window,
    *,
    lookback: int = 0,
    at_index: int | None = None,
) -> Books:
    """Read the entries that can match a line of the period, and `lookback` earlier days."""
    since, until = window.first - window.days - lookback, window.last + window.days
    entries: list[Item] = []
    async for page in ledger.statement(
        account, since=date_of(since), until=date_of(until), at_index=at_index, page_size=PAGE_SIZE
    ):
        entries += (entry_of(row, page.decimals, row.ended_by) for row in page.rows if row.amount)
    later = total(one for one in entries if one.day > window.last)
    rank_entries(entries, window)
    closing = units(page.closing_balance, page.decimals) - later
    return Books(page, _without_openings(entries), closing)


async def read_distant(
    ledger: LedgerClient,
    books: Books,
    window: Window,
    lines: list[Item],
    before: int | None,
    *,
    keys: Collection[str],
) -> Books:
    """Add the payments that have the amount of a line, with either sign, and the entries of `keys`.

    Reads all entries after the window, and all entries before the day `before` unless it is None.
    """
    page, amounts = books.page, {abs(one.amount) for one in lines}
    found: list[Item] = []
    same_day: list[Item] = []

    def select() -> None:
        found.extend(
            one for some in payments(same_day) if abs(total(some)) in amounts for one in some
        )
        if keys:
            assign_keys(same_day)
            found.extend(one for one in same_day if one.key in keys)
        same_day.clear()

    earlier = [] if before is None else [(None, date_of(before - 1))]
    for since, until in (*earlier, (date_of(window.last + window.days + 1), None)):
        async for part in ledger.statement(
            page.account, since=since, until=until, at_index=page.read_index, page_size=PAGE_SIZE
        ):
            for entry in (entry_of(row, page.decimals) for row in part.rows if row.amount):
                if same_day and same_day[0].day != entry.day:
                    select()
                same_day.append(entry)
    select()
    return books.with_older(one for one in found if not one.memo.startswith(OPENING_MEMO))


def payments(entries: Sequence[Item]) -> list[list[Item]]:
    """Return what one line could pay: each entry, batch of one reference and day, and daily run."""
    single, batches = [], defaultdict(list)
    for one in entries:
        single.append([one])
        if one.reference:
            batches[one.day, one.reference].append(one)
    distinct = {tuple(some): some for some in (*batches.values(), *daily_runs(entries))}
    return single + [some for some in distinct.values() if len(some) > 1]


def daily_runs(entries: Iterable[Item]) -> list[list[Item]]:
    """Group the entries of one day and one sign, which a bank can show as one line."""
    runs = defaultdict(list)
    for one in entries:
        runs[one.day, one.amount > 0].append(one)
    return [some for some in runs.values() if len(some) > 1]


def entry_of(row: Entry, decimals: int, partner: str | None = None) -> Item:
    """Convert an entry of the account."""
    texts = row.reference or "", row.memo or "", tuple(row.counterparties)
    amount = units(row.amount, decimals)
    return Item(
        day_of(row.date), amount, *texts, transfer=row.transfer or "", partner=partner or ""
    )


def assign_keys(items: Iterable[Item]) -> None:
    """Give each item without a key a letter and a hash, which no spreadsheet reads as a number."""
    occurrences: Counter[object] = Counter()
    for one in items:
        if not one.key:
            occurrences[identity := one.transfer or one.content] += 1
            digest = sha256(msgspec.json.encode((identity, occurrences[identity]))).digest()
            one.key = ("L" if one.transfer else "B") + b32encode(digest[:10])[:11].decode()


def rank_entries(entries: list[Item], window: Window) -> None:
    """Set each entry's rank, and link each reversed entry with its reversal."""
    by_id = {one.transfer: one for one in entries}
    for one in entries:
        other = by_id.get(one.partner)
        if other is not None and other.amount == -one.amount:
            other.partner = one.transfer
        else:
            one.partner = ""
    for one in entries:
        if one.partner:
            one.rank = Rank.REVERSED
        else:
            is_inside = window.first <= one.day <= window.last
            one.rank = Rank.EXPECTED if is_inside else Rank.OTHER_PERIOD


def _without_openings(entries: list[Item]) -> list[Item]:
    """Omit an opening balance on the first day, and opening balances that were moved back."""
    openings = {one for one in entries if one.memo.startswith(OPENING_MEMO) and not one.partner}
    sums: Counter[int] = Counter()
    for one in openings:
        sums[one.day] += one.amount
    return [
        one
        for one in entries
        if one not in openings or (one.day > entries[0].day and sums[one.day])
    ]


def bank_line(row: Row, page: Statement) -> Item:
    """Convert a dated row. Raises TableError if it does not fit the account of `page`."""
    if row.currency not in {None, page.currency}:
        raise TableError(
            f"row {row.line}: the amount is in {row.currency}, but account {page.account!r} is in "
            f"{page.currency}"
        )
    amount = units(row.amount, page.decimals, f"row {row.line}:")
    # A fallback memo is among the details. As the memo, it would change the keys of saved reports.
    memo, fallback = (None, row.memo) if row.has_fallback_memo else (row.memo, None)
    texts = row.reference or "", memo or "", tuple((row.details or {}).values())
    day = day_of(row.date or "")
    return Item(day, amount, *texts, row.line, fee=row.fee, fallback_memo=fallback)


def units(amount: Decimal, decimals: int, label: str = "the balance") -> int:
    """Convert an amount to the smallest unit. Raises TableError instead of rounding."""
    scaled = amount.scaleb(decimals, EXACT)
    if scaled != int(scaled):
        raise TableError(f"{label} {amount:f} has more than the account's {decimals} decimals")
    return int(scaled)


def total(items: Iterable[Item]) -> int:
    """Return the sum of the amounts."""
    return sum(one.amount for one in items)


def day_of(text: str) -> int:
    """Return the day of an ISO date."""
    return date.fromisoformat(text).toordinal()


def date_of(day: int) -> date:
    """Return the date of a day, or the nearest date that exists."""
    return date.fromordinal(min(max(1, day), date.max.toordinal()))
