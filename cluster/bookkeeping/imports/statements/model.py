"""A bank statement, independent of its file format, and the parsers of its values."""

import re
from datetime import date
from decimal import Decimal
from typing import Final, NamedTuple

from bitnexus.cluster.bookkeeping.imports.errors import TableError

_AMOUNT: Final = re.compile(r"[+-]?(?:[0-9]{1,38}(?:[.,][0-9]{0,38})?|[.,][0-9]{1,38})")
_DAY: Final = re.compile(r"([0-9]{4})-?([0-9]{2})-?([0-9]{2})")
_NO_IDS: Final = frozenset({"NONREF", "NOTPROVIDED", "NOTAVAILABLE"})


class BankEntry(NamedTuple):
    """A booked entry. Money out is negative."""

    day: str
    amount: Decimal
    reference: str = ""
    """The bank's id of the entry."""
    memo: str = ""
    payer_reference: str = ""
    """The payer's reference, such as an end-to-end id or a check number."""
    counterparty: str = ""
    counterparty_account: str = ""
    remittance: tuple[str, ...] = ()
    """Further references and texts, such as invoice numbers."""
    former: BankEntry | None = None
    """The entry as version 0.4 read it. Its date and texts still determine the row's id."""
    is_negated: bool = False
    """Whether `--unsigned debit` changed the sign of the amount."""


class BankStatement(NamedTuple):
    """The entries of one bank account in one period, and the balances that the file states."""

    account: str
    currency: str
    entries: list[BankEntry]
    opening: Decimal | None = None
    closing: Decimal | None = None
    pending: tuple[str, ...] = ()
    """A description of each entry that is not booked."""
    first_day: str = ""
    """The date of the opening balance, or the start of the period. Empty if it is not stated."""
    last_day: str = ""
    sequence: tuple[int, int] = (0, 0)
    """The numbers of the statement and of its page."""
    repeats_closing_day: bool = False
    """Whether `first_day` is the closing date of the previous statement."""


def parse_amount(text: str, field: str) -> Decimal:
    """Parse a number with a decimal point or comma and no digit groups. Raises TableError."""
    if not _AMOUNT.fullmatch(text):
        raise TableError(f"{field} {text[:50]!r} is not an amount")
    return Decimal(text.replace(",", "."))


def parse_day(text: str, field: str) -> str:
    """Return the day of a date or time as written, in the bank's time zone. Raises TableError."""
    found = _DAY.match(text)
    try:
        return date.fromisoformat("-".join(found.groups()) if found else "").isoformat()
    except ValueError as error:
        raise TableError(f"{field} {text[:50]!r} is not a date") from error


def stated_day(text: str) -> str:
    """Return the day of a balance or a period, or an empty string if it is missing or invalid."""
    try:
        return parse_day(text, "")
    except TableError:
        return ""


def sequence_number(text: str) -> int:
    """Return the number of a statement or a page, or 0 if the text is not a number."""
    return int(text[-18:]) if text.isdecimal() else 0


def usable_id(text: str) -> str:
    """Return an id or a reference, or an empty string if it is a placeholder."""
    text = text.strip()
    return "" if text.upper() in _NO_IDS or not text.strip("0") else text
