"""The columns and typed cells of statements and trial balances, and their form in CSV.

CSV has a byte-order mark, which Excel needs to detect UTF-8. Text that a spreadsheet would evaluate
as a formula is prefixed with an apostrophe.
"""

import csv
import datetime as dt
import io
import re
from collections.abc import Sequence
from decimal import Decimal
from typing import Final

import msgspec

from bitnexus.cluster.bookkeeping.reports.groups import Group
from bitnexus.node.protocol.account_types import Statement, StatementRow
from bitnexus.node.protocol.amounts import EXACT, amount_of
from bitnexus.node.protocol.input.times import local_time
from bitnexus.node.protocol.tree_types import TreePage
lazy from bitnexus.node.protocol.shapes import HistoryItem

type Cell = str | Decimal | dt.date | dt.datetime
"""A time has no time zone, because a spreadsheet cannot store one."""

BYTE_ORDER_MARK: Final = b"\xef\xbb\xbf"
RECORD_COLUMNS: Final = ("time_utc", "kind", "amount", "currency", "details", "id", "block", "date")
ACCOUNT_COLUMNS: Final = (
    *("date", "recorded", "kind", "status", "counterparty", "memo", "reference"),
    *("amount", "balance", "held", "currency", "transfer", "forced"),
)
TRIAL_BALANCE_COLUMNS: Final = (
    *("account", "currency", "opening", "money_in", "money_out", "balance"),
    *("from", "to", "block", "locked"),
)
TOTALS_COLUMNS: Final = (
    *("account", "currency", "opening", "debit", "credit", "net", "closing"),
    *("from", "to", "block", "locked"),
)
_FORMULA: Final = re.compile(r"(^|[;\t\r\n])(?= *[=+\-@\t\r\uff1d\uff0b\uff0d\uff20])")
"""Matches the start of a formula, also after `;` or a tab, and with full-width signs."""
_DAY: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")


def title_of(statement: Statement, first: str | None, last: str | None) -> str:
    """Name a statement's account, period and block, and describe how the period was selected."""
    basis = "booking date" if statement.by == "date" else "recording time"
    return (
        f"{statement.account} in {statement.currency}, from {first or 'the beginning'} "
        f"to {last or 'the end'}, by {basis}, time zone {statement.time_zone}"
        f", as of block {statement.read_index}{', locked' * statement.locked}"
    )


def account_cells(row: StatementRow) -> tuple[Cell, ...]:
    """Return the cells of `ACCOUNT_COLUMNS` for a transfer."""
    when = dt.date.fromisoformat(row.date), _naive(dt.datetime.fromisoformat(row.recorded))
    texts = (row.kind, row.status, ", ".join(row.counterparties), row.memo, row.reference)
    amounts = (row.amount, row.balance, row.held, row.currency)
    forced = "yes" if row.forced else ""
    return (*when, *(text or "" for text in texts), *amounts, row.transfer or "", forced)


def balance_cells(statement: Statement, title: str, *, is_opening: bool) -> tuple[Cell, ...]:
    """Return the cells of `ACCOUNT_COLUMNS` for a balance. Its `memo` is the title."""
    label, amounts = "closing balance", (statement.closing_balance, statement.closing_held)
    if is_opening:
        label, amounts = "opening balance", (statement.opening_balance, statement.opening_held)
    return ("", "", label, "", "", title, "", "", *amounts, statement.currency, "", "")


def trial_balance_cells(
    account: Group, page: TreePage, first: str | None, last: str | None
) -> tuple[Cell, ...]:
    """Return the cells of `TRIAL_BALANCE_COLUMNS` for an account."""
    amounts = (account.opening, account.money_in, account.money_out, account.balance)
    return (
        account.name,
        account.currency,
        *("" if amount is None else amount for amount in amounts),
        *period_cells(page, first, last),
    )


def accounting_amounts(group: Group, *, is_mirrored: bool) -> tuple[Decimal, ...]:
    """Return the amounts of `TOTALS_COLUMNS`, in which a debit balance is positive.

    If the books mirror the bank's sign, money that leaves an account is its debit.
    """
    assert group.money_in is not None, "the group is from a report for a period"
    assert group.money_out is not None, "the group is from a report for a period"
    debit, credit, closing = group.money_in, group.money_out, group.balance
    if is_mirrored:
        debit, credit, closing = credit, debit, EXACT.minus(closing)
    net = EXACT.subtract(debit, credit)
    return EXACT.subtract(closing, net), debit, credit, net, closing


def period_cells(page: TreePage, first: str | None, last: str | None) -> tuple[Cell, ...]:
    """Return the cells `from`, `to`, `block` and `locked`."""
    return (
        *(dt.date.fromisoformat(day) if day else "" for day in (first, last)),
        Decimal(page.read_index),
        "yes" if page.locked else "no",
    )


def record_date(item: HistoryItem, zone: dt.tzinfo) -> dt.date:
    """Return the `date` in a record's payload, or else the day of its recording in `zone`."""
    day = item.payload.get("date") if isinstance(item.payload, dict) else None
    try:
        if isinstance(day, str) and _DAY.fullmatch(day):
            return dt.date.fromisoformat(day)
    except ValueError:
        pass  # A day such as 2026-02-30 is only text.
    return local_time(item.timestamp, zone).date()


def record_cells(item: HistoryItem, zone: dt.tzinfo) -> tuple[Cell, ...]:
    """Return the cells of `RECORD_COLUMNS` for a plain record."""
    payload = item.payload
    amount = amount_of(payload)
    if amount is not None:
        read = "amount" if amount_of({"amount": payload.get("amount")}) else "amount_cents"
        payload = {name: value for name, value in payload.items() if name not in {read, "currency"}}
    return (
        _naive(local_time(item.timestamp, dt.UTC)),
        item.kind,
        "" if amount is None else amount.value,
        "" if amount is None else amount.currency or "",
        "" if payload == {} else msgspec.json.encode(payload).decode(),
        item.id,
        Decimal(item.index),
        record_date(item, zone),
    )


def cell_text(cell: Cell) -> str:
    """Format a cell without an exponent."""
    return f"{cell:f}" if isinstance(cell, Decimal) else str(cell)


def as_text(cell: str) -> str:
    """Prefix with an apostrophe anything that a spreadsheet would evaluate as a formula."""
    return _FORMULA.sub(r"\1'", cell)


def csv_line(cells: Sequence[Cell]) -> bytes:
    """Encode one row of CSV, with formulas escaped."""
    line = io.StringIO()
    csv.writer(line).writerow(
        as_text(cell) if isinstance(cell, str) else cell_text(cell) for cell in cells
    )
    return line.getvalue().encode()


def _naive(moment: dt.datetime) -> dt.datetime:
    return moment.replace(tzinfo=None, microsecond=0)
