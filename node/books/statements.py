"""Builds the pages of an account's statement from its entries."""

from __future__ import annotations

import datetime as dt
from typing import TYPE_CHECKING, Final
from uuid import UUID

from msgspec.structs import asdict

from bitnexus.node.books.account_reads import is_locked
from bitnexus.node.protocol.account_types import Statement, StatementRow
from bitnexus.node.protocol.input.times import Moment, local_time
from bitnexus.storage.index.recent import Place

if TYPE_CHECKING:
    from bitnexus.node.books.account_reads import AccountReader, EntryQuery
    from bitnexus.node.books.booking_dates import EntryKey
    from bitnexus.node.protocol.account_types import Account, Entry, TransferStatus

_FINAL_STATUS: Final[dict[str, TransferStatus]] = {
    "void": "voided",
    "expire": "expired",
    "reverse": "posted",
    "increase": "held",
}
"""The status of the kinds of transfer that no later transfer can end."""


async def statement_page(
    books: AccountReader, wanted: EntryQuery, zone: dt.tzinfo
) -> tuple[Statement, EntryKey | None] | None:
    """Return a page without its cursor and the key to continue after. None means no account."""
    account = await books.account(wanted.account, index=wanted.index)
    if account is None:
        return None
    rows, key = await books.entries(wanted, lambda entry: _row(books, entry, wanted.index, zone))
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


async def _row(
    books: AccountReader, entry: Entry, index: int, zone: dt.tzinfo
) -> StatementRow | None:
    if entry.transfer is None:
        return None
    status, ended_by = _FINAL_STATUS.get(entry.kind), None
    if status is None:
        status = "held" if entry.kind == "hold" else "posted"
        place = Place(entry.index, entry.position)
        end = await books.decisions.newest_follow_up(UUID(entry.transfer).bytes, index, place)
        if end is not None and (change := end.decision.status_change) and change.has_ended:
            status, ended_by = change.status.value, str(UUID(bytes=end.receipt.id))
    recorded = local_time(entry.timestamp, zone).isoformat(timespec="seconds")
    return StatementRow(**asdict(entry), recorded=recorded, status=status, ended_by=ended_by)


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
