"""Reads SWIFT customer statements (MT940).

The `mt940` library parses each entry. This module splits the file into statements and fields,
because the library keeps only the last balances of a file, and merges some consecutive entries.
"""

from __future__ import annotations

import logging
import re
from typing import TYPE_CHECKING, Final, NamedTuple

import mt940

from bitnexus.node.imports.errors import TableError
from bitnexus.node.imports.statements.model import BankEntry, BankStatement, parse_amount, usable_id

if TYPE_CHECKING:
    from collections.abc import Iterator
    from decimal import Decimal

_TAG: Final = re.compile(r"(?:\{.*\{4:|[\x01\x03]*):(2[0158]|6[01245]|86|13|34|90|NS)[A-Z]?:")
_TRAILER: Final = re.compile(r"-(?:\}.*|\x03|X{3})?\s*")
_BALANCE: Final = re.compile(r"([CD])[0-9]{6}([A-Z]{3}|)(.*)")
_SPACED_TYPE: Final = re.compile(r"^([0-9 ]{6,10}[A-Z]{1,3}[0-9,]+) +(?=[NFS])")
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
    account, current = "", None
    fields = list(_fields(text))
    for at, field in enumerate(fields):
        value = field.lines[0].strip()
        try:
            if field.tag in {"20", "25", "60"} and current is not None:
                raise TableError("the previous statement has no closing balance (:62F:)")  # noqa: TRY301 - adds the line
            if field.tag == "25":
                account = value
            elif field.tag == "60":
                currency, opening = _balance(value)
                current = BankStatement(account, currency, [], opening)
            elif field.tag == "61":
                _opened(current).entries.append(_entry(field, _details(fields, at + 1)))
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
    currency, closing = _balance(value)
    if currency not in {"", statement.currency}:
        raise TableError(f"the statement opens in {statement.currency!r}, but closes in {currency}")
    return statement._replace(closing=closing)


def _balance(value: str) -> tuple[str, Decimal]:
    found = _BALANCE.fullmatch(value)
    if found is None:
        raise TableError(f"{value[:50]!r} is not a balance, such as C260331EUR1234,56")
    amount = parse_amount(found[3], "the balance")
    return found[2], amount.copy_negate() if found[1] == "D" and amount else amount


def _details(fields: list[_Field], at: int) -> list[str]:
    """Return the lines of the consecutive :86: fields that start at a position."""
    lines = []
    while at < len(fields) and fields[at].tag in {"86", "NS"}:
        lines += fields[at].lines if fields[at].tag == "86" else []
        at += 1
    return lines


def _entry(field: _Field, details: list[str]) -> BankEntry:
    first = _SPACED_TYPE.sub(r"\1", field.lines[0])  # some banks pad the amount
    source = "\n".join([f":61:{first}", *field.lines[1:2], ":86:" + "\n".join(details)])
    try:
        (entry,) = mt940.models.Transactions(tags=_TAGS, options=_OPTIONS).parse(source)
    except (RuntimeError, ValueError, ArithmeticError) as error:
        raise TableError(f":61:{field.lines[0][:80]} is not a valid entry") from error
    data = entry.data
    if not data["id"]:  # the library ends an amount at any unexpected character, as in 12.50
        raise TableError(f":61:{field.lines[0][:80]} has no transaction type after its amount")

    def text(*keys: str) -> str:
        return next(filter(None, (data.get(key) for key in keys)), "").strip()

    return BankEntry(
        (data.get("entry_date") or data["date"]).isoformat(),
        data["amount"].amount,
        usable_id(text("bank_reference")),
        text("purpose", "transaction_details", "posting_text", "extra_details"),
        usable_id(text("end_to_end_reference", "customer_reference")),
        text("applicant_name"),
        text("applicant_iban"),
    )
