"""Builds the pages of an account's statement from its entries."""

import datetime as dt
from typing import Final

import msgspec
from msgspec.structs import asdict

from bitnexus.node.books.account_reads import AccountReader, EntryQuery, is_locked
from bitnexus.node.books.account_views import Recorded, is_hold
from bitnexus.node.books.booking_dates import EntryKey
from bitnexus.node.books.decision_sets import DecisionSet
from bitnexus.node.index.date_messages import ReadReversed
from bitnexus.node.protocol.account_types import (
    Account,
    Entry,
    Statement,
    StatementRow,
    TransferStatus,
)
from bitnexus.node.protocol.input.times import Moment, local_time
from bitnexus.node.protocol.input.uuid7 import uuid_text

_FINAL_STATUS: Final[dict[str, TransferStatus]] = {
    "void": "voided",
    "expire": "expired",
    "reverse": "posted",
    "increase": "held",
}
"""The status of the kinds of transfer that no later transfer can end."""
_IDS: Final = msgspec.json.Decoder(set[bytes] | None)


async def statement_page(
    books: AccountReader, wanted: EntryQuery, zone: dt.tzinfo
) -> tuple[Statement, EntryKey | None] | None:
    """Return a page without its cursor and the key to continue after. None means no account."""
    account = await books.account(wanted.account, index=wanted.index)
    if account is None:
        return None
    rows, key = await books.entries(wanted, _RowBuilder(books, wanted, zone).row)
    zero, before = account.balance - account.balance, moment_before(wanted.first)
    opening = None if before is None else await _account_at(books, wanted, before)
    closing = await _account_at(books, wanted, wanted.last)
    locked_through = await books.locked_through(wanted.index)
    last_day = wanted.last.day if wanted.by_date and wanted.last else None
    page = Statement(
        account=account.account,
        currency=account.currency,
        decimals=account.decimals,
        by="date" if wanted.by_date else "time",
        time_zone=str(zone),
        opening_balance=zero if opening is None else opening.balance,
        opening_held=zero if opening is None else opening.held,
        closing_balance=zero if closing is None else closing.balance,
        closing_held=zero if closing is None else closing.held,
        rows=rows,
        next=None,
        read_index=wanted.index,
        locked=is_locked(last_day, locked_through),
        locked_through=locked_through,
    )
    return page, key


class _RowBuilder:
    """Adds its transfer's status as of the query's block to each entry."""

    def __init__(self, books: AccountReader, wanted: EntryQuery, zone: dt.tzinfo) -> None:
        self._books, self._wanted, self._zone = books, wanted, zone
        self._related: DecisionSet | None = None
        self._posted: set[bytes] = set()
        """The ids in the current set that are known to be neither holds nor reversed."""

    async def row(
        self, entry: Entry, transfer: Recorded, related: DecisionSet
    ) -> StatementRow | None:
        """Return an entry's row, or None if the entry is not a transfer."""
        if entry.transfer is None:
            return None
        # A page by recording time must not wait for a date index that is behind.
        if self._wanted.by_date and related is not self._related:
            self._related, self._posted = related, await self._read_posted(related)
        status = _FINAL_STATUS.get(entry.kind) or ("held" if entry.kind == "hold" else "posted")
        end, ended_by = await related.ending(transfer, self._wanted.index, self._posted), None
        if end is not None and (change := end.decision.status_change):
            status, ended_by = change.status.value, uuid_text(end.receipt.id)
        recorded = local_time(entry.timestamp, self._zone).isoformat(timespec="seconds")
        return StatementRow(**asdict(entry), recorded=recorded, status=status, ended_by=ended_by)

    async def _read_posted(self, related: DecisionSet) -> set[bytes]:
        """Read from the date index which transfers need no search for their follow-ups."""
        ids = [one.receipt.id for one in related.rows if not is_hold(one.decision)]
        request = ReadReversed(self._wanted.index, ids)
        ended = await self._books.dates.indexed(request, _IDS) if ids else None
        return set() if ended is None else set(ids) - ended


async def _account_at(
    books: AccountReader, wanted: EntryQuery, at: Moment | None
) -> Account | None:
    index, day = await books.pin(wanted.index, at, by_date=wanted.by_date)
    return await books.account(wanted.account, index=index, day=day)


def moment_before(first: Moment | None) -> Moment | None:
    """Return the end of the time before a period, or None if there is no such time."""
    if first is None or first.day == dt.date.min.isoformat():
        return None
    day = first.day and (dt.date.fromisoformat(first.day) - dt.timedelta(days=1)).isoformat()
    return Moment(first.first_us - 1, first.first_us, day)
