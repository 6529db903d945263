"""Reads SWIFT customer statements (MT940).

The `mt940` library parses each entry. This module splits the file into statements and fields,
because the library keeps only the last balances of a file, and merges some consecutive entries.
"""

import logging
import re
from collections.abc import Iterator
from datetime import date
from decimal import Decimal
from typing import Final, NamedTuple

import mt940

from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.statements.model import (
    BankEntry,
    BankStatement,
    parse_amount,
    sequence_number,
    stated_day,
    usable_id,
)

_TAG: Final = re.compile(r"(?:\{.*\{4:|[\x01\x03]*):(2[0158]|6[01245]|86|13|34|90|NS)[A-Z]?:")
_TRAILER: Final = re.compile(r"-(?:\}.*|\x03|X{3})?\s*")
_BALANCE: Final = re.compile(r"([CD])([0-9]{6})([A-Z]{3}|)(.*)")
_SPACED_TYPE: Final = re.compile(r"^([0-9 ]{6,10}[A-Z]{1,3}[0-9,]+) +(?=[NFS])")
_WITHOUT_TYPE: Final = re.compile(r"^([0-9 ]{6,10}[A-Z]{1,3}[0-9,]+)\s*(?=//|$)")
_ENTRY_DATE: Final = re.compile(r"^ *([0-9]{6})([0-9]{4})")
_CODE_WORD: Final = re.compile(r"/[A-Z]{2,4}/")
_PURPOSE: Final = re.compile(r"\?(?:2[0-9]|6[0-5])([^?]*)")
"""The subfields of a German :86: field that contain the remittance information."""
_KEYWORD: Final = re.compile(r"(EREF|KREF|MREF|CRED|DEBT|COAM|OAMT|SVWZ|ABWA|ABWE|IBAN|BIC)\+")
_LINE_CHARACTERS: Final = 65
_YEAR_CHANGE_DAYS: Final = 330
"""Version 0.4 gave an entry date the year of its value date, unless they were this far apart."""
_OPTIONS: Final = mt940.Options.all()
"""By default, the library gives the reversal of a credit a positive amount."""
_TAGS: Final[dict[int | str, mt940.tags.Tag]] = {61: mt940.tags.StatementGLS()}
"""This variant accepts references that are longer than the standard allows."""

# The library logs each parse error before it raises the error.
logging.getLogger("mt940").addHandler(logging.NullHandler())


class _Field(NamedTuple):
    line: int
    tag: str
    lines: list[str]


def read_mt940(text: str) -> list[BankStatement]:
    """Return the statements of a file. Each page is a statement. Raises TableError."""
    statements: list[BankStatement] = []
    account, sequence, current = "", (0, 0), None
    fields = list(_fields(text))
    for at, field in enumerate(fields):
        value = field.lines[0].strip()
        try:
            if field.tag in {"20", "25", "60"} and current is not None:
                raise TableError("the previous statement has no closing balance (:62F:)")  # noqa: TRY301 - adds the line
            if field.tag == "25":
                account = value
            elif field.tag == "28":
                number, _, page = value.partition("/")
                sequence = sequence_number(number), sequence_number(page)
            elif field.tag == "60":
                day, currency, opening = _balance(value)
                current = BankStatement(
                    account,
                    currency,
                    [],
                    opening,
                    first_day=day,
                    repeats_closing_day=True,
                    last_day=_closing_day(fields, at),
                    sequence=sequence,
                )
            elif field.tag == "61":
                current = _opened(current)
                current.entries.append(_entry(field, _details(fields, at + 1), current))
            elif field.tag == "62":
                statements.append(_closed(_opened(current), value))
                current = None
        except TableError as error:
            raise TableError(f"line {field.line}: {error}") from error
    if current is not None or not statements:
        raise TableError("the file ends without a closing balance (:62F:). Download it again")
    return statements


def _fields(text: str) -> Iterator[_Field]:
    """Yield the fields, without the message headers and trailers around them."""
    field = None
    for number, line in enumerate(text.split("\n"), 1):
        found = _TAG.match(line)
        if field is not None and (found or _TRAILER.fullmatch(line)):
            yield field
            field = None
        if found:
            field = _Field(number, found[1], [line[found.end() :]])
        elif field is not None and line.strip():
            field.lines.append(line)
    if field is not None:
        yield field


def _opened(statement: BankStatement | None) -> BankStatement:
    if statement is None:
        raise TableError(
            "the statement has no opening balance (:60F:). An interim report (MT942) cannot be "
            "imported, because its entries are not final"
        )
    return statement


def _closed(statement: BankStatement, value: str) -> BankStatement:
    _, currency, closing = _balance(value)
    if currency not in {"", statement.currency}:
        raise TableError(f"the statement opens in {statement.currency!r}, but closes in {currency}")
    return statement._replace(closing=closing)


def _closing_day(fields: list[_Field], start: int) -> str:
    """Return the date of the next closing balance."""
    values = (fields[at].lines[0] for at in range(start, len(fields)) if fields[at].tag == "62")
    return stated_day(f"20{next(values, '').strip()[1:7]}")


def _balance(value: str) -> tuple[str, str, Decimal]:
    """Return the date, the currency and the amount of a balance."""
    found = _BALANCE.fullmatch(value)
    if found is None:
        raise TableError(f"{value[:50]!r} is not a balance, such as C260331EUR1234,56")
    day, amount = stated_day(f"20{found[2]}"), parse_amount(found[4], "the balance")
    return day, found[3], amount.copy_negate() if found[1] == "D" and amount else amount


def _details(fields: list[_Field], at: int) -> list[str]:
    """Return the lines of the consecutive :86: fields that start at a position."""
    lines = []
    while at < len(fields) and fields[at].tag in {"86", "NS"}:
        lines += fields[at].lines if fields[at].tag == "86" else []
        at += 1
    return lines


def _entry(field: _Field, details: list[str], statement: BankStatement) -> BankEntry:
    first = _SPACED_TYPE.sub(r"\1", field.lines[0])  # some banks pad the amount
    first = _WITHOUT_TYPE.sub(r"\1NMSCNONREF", first)
    dates = _ENTRY_DATE.match(first)
    first = _ENTRY_DATE.sub(r"\1", first)  # the library takes the year from the value date
    source = "\n".join([f":61:{first}", *field.lines[1:2], ":86:" + "\n".join(details)])
    try:
        (entry,) = mt940.models.Transactions(tags=_TAGS, options=_OPTIONS).parse(source)
        day, former_day = _booking_days(entry.data["date"], dates[2] if dates else "", statement)
    except (RuntimeError, ValueError, ArithmeticError) as error:
        raise TableError(f":61:{field.lines[0][:80]} is not a valid entry") from error
    data = entry.data
    if not data["id"]:  # the library ends an amount at any unexpected character, as in 12.50
        raise TableError(f":61:{field.lines[0][:80]} has no valid amount, such as 12,50")

    def text(*keys: str) -> str:
        return next(filter(None, (data.get(key) for key in keys)), "").strip()

    former = BankEntry(
        former_day,
        data["amount"].amount,
        usable_id(text("bank_reference")),
        text("purpose", "transaction_details", "posting_text", "extra_details"),
        usable_id(text("end_to_end_reference", "customer_reference")),
        text("applicant_name"),
        text("applicant_iban"),
    )
    memo, *texts = [_unwrapped(details)] if text("transaction_details") else _purposes(details)
    is_changed = text("transaction_details", "additional_purpose")
    # The library replaces the reference of :61: with the reference of :86:.
    own = re.split(r"[0-9,][A-Z][A-Z0-9 ]{3}", first[len("260331") :], maxsplit=1)[-1]
    return former._replace(
        day=day,
        memo=(is_changed and memo) or former.memo,
        remittance=(own.partition("//")[0], memo, *texts, text("extra_details")),
        former=former,
    )


def _booking_days(value_date: date, month_day: str, statement: BankStatement) -> tuple[str, str]:
    """Return an entry's booking date, and the date that version 0.4 read. Raises ValueError."""
    value = value_date.isoformat()
    first, last = statement.first_day, statement.last_day or value
    if not month_day:
        return value if first <= value <= last or first > last else last, value
    start, end = date.fromisoformat(first or last), date.fromisoformat(last)
    years = {one.year + step for one in (end, value_date) for step in (-1, 0, 1)}
    valid = filter(None, (stated_day(f"{year}{month_day}") for year in sorted(years)))
    days = {one.year: one for one in map(date.fromisoformat, valid)}

    def distances(day: date) -> tuple[int, int]:
        return max((start - day).days, (day - end).days, 0), abs((day - value_date).days)

    day = min(days.values(), key=distances)
    former = days.get(value_date.year, day)
    if abs((former - value_date).days) >= _YEAR_CHANGE_DAYS:
        former = days.get(former.year + (1 if former < value_date else -1), day)
    return day.isoformat(), former.isoformat()


def _unwrapped(lines: list[str]) -> str:
    """Join the lines of :86:. A full line, or a text with code words, can break within a word."""
    lines = [line.rstrip("\r") for line in lines]
    if _CODE_WORD.match(lines[0]):
        return "".join(lines).strip()
    parts = []
    for at, line in enumerate(lines):
        widths = {len(line), len(line) + len(":86:") * (at == 0)}  # some banks count the tag
        parts.append(line if _LINE_CHARACTERS in widths else f"{line} ")
    return "".join(parts).strip()


def _purposes(lines: list[str]) -> list[str]:
    """Return the payer's text in a German :86: field, followed by its other references."""
    whole = "".join(_PURPOSE.findall("".join(lines).replace("\r", "")))
    leading, *rest = _KEYWORD.split(whole)
    values = dict(zip(rest[::2], rest[1::2], strict=True))
    return [values.get("SVWZ", leading), leading, values.get("EREF", ""), values.get("KREF", "")]
