"""Reads the bank and credit card statements of OFX 1 (SGML) and OFX 2 (XML) files.

One parser reads both, because banks also omit end tags in files that claim to be XML.
"""

import html
import re
from collections import Counter
from datetime import date
from decimal import Decimal
from typing import Final
from xml.etree.ElementTree import Element

from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.names import listed
from bitnexus.cluster.bookkeeping.imports.options import FileOptions
from bitnexus.cluster.bookkeeping.imports.statements.model import (
    BankEntry,
    BankStatement,
    parse_amount,
    parse_day,
    stated_day,
    usable_id,
)

_TOKEN: Final = re.compile(
    r"<!\[CDATA\[(?P<data>.*?)(?:\]\]>|\Z)|<!--.*?(?:-->|\Z)|<(?P<declaration>![A-Za-z])"
    r"|<(?P<end>/?)(?P<tag>[A-Za-z][\w.]{0,63})\s*(?P<empty>/?)>|(?P<text>.[^<]*)",
    re.DOTALL,
)
_CHARACTER: Final = re.compile(r"&(?:amp|lt|gt|quot|apos|nbsp|#[0-9]{1,7}|#x[0-9a-fA-F]{1,6});")
_DEBITS_IN_0_4: Final = frozenset({"DEBIT", "CHECK", "PAYMENT", "POS", "ATM", "FEE", "SRVCHG"})
_DEBIT_TYPES: Final = _DEBITS_IN_0_4 | {"CASH", "DIRECTDEBIT", "REPEATPMT"}
_ONE_WAY_TYPES: Final = _DEBIT_TYPES | {"CREDIT", "DEP", "DIRECTDEP", "DIV"}
"""The other booked types of OFX section 11.4.4.3 are INT, XFER and OTHER."""


def read_ofx(text: str, options: FileOptions) -> list[BankStatement]:
    """Return the statements of a file. Raises TableError."""
    root = _parse(text)
    if root.find(".//INVSTMTRS") is not None:
        raise TableError("the file is an OFX investment statement, which cannot be imported")
    found = [one for one in root.iter() if one.tag in {"STMTRS", "CCSTMTRS"}]
    if not found:
        message = _text(root, ".//STATUS/MESSAGE")
        cause = f". The bank's message is {message[:200]!r}" if message else ""
        raise TableError(f"the OFX file has no bank or credit card statement{cause}")
    entered = sum(len(one.findall("BANKTRANLIST/STMTTRN/TRNAMT")) for one in found)
    if entered != len(root.findall(".//TRNAMT")) - len(root.findall(".//STMTTRNP/TRNAMT")):
        raise TableError("an amount is outside <BANKTRANLIST><STMTTRN>, or an end tag is missing")
    return [_statement(one, options) for one in found]


def _parse(text: str) -> Element:
    """Build the element tree. An element without an end tag has text but no children."""
    stack, is_open = [Element("")], Counter[str]()
    parts: list[str] = []
    for token in _TOKEN.finditer(text):
        if token["declaration"]:
            raise TableError(
                "the file has a DOCTYPE or declares XML entities, which is not allowed"
            )
        if token["tag"] is None:
            plain = _CHARACTER.sub(lambda one: html.unescape(one[0]), token["text"] or "")
            parts.append(token["data"] or plain)
            continue
        if stack[-1].text is None:
            stack[-1].text = "".join(parts).strip()
        parts, tag = [], token["tag"].upper()
        if not token["end"] and not token["empty"]:
            stack.append(Element(tag))
            is_open[tag] += 1
        elif token["end"] and is_open[tag]:
            children = []
            while stack[-1].tag != tag:
                children.append(stack.pop())
            is_open.subtract([tag, *(one.tag for one in children)])
            # A closed element stays on the stack until its parent ends. The slash marks it.
            stack[-1].extend(_closed(one) for one in reversed(children))
            stack[-1].tag = f"/{tag}"
    if is_open["OFX"] or not any(one.tag == "/OFX" for one in stack):
        raise TableError("the file ends before </OFX>. Download it again")
    stack[0].extend(map(_closed, stack[1:]))
    return stack[0]


def _closed(element: Element) -> Element:
    element.tag = element.tag.removeprefix("/")
    return element


def _statement(statement: Element, options: FileOptions) -> BankStatement:
    currency = (_text(statement, "CURDEF") or _text(statement, ".//CURRENCY/CURSYM")).upper()
    entered = statement.findall("BANKTRANLIST/STMTTRN")
    booked = [one for one in entered if _type(one) != "HOLD"]
    pending = [one for one in entered if _type(one) == "HOLD"] + statement.findall(".//STMTTRNP")
    entries = [_entry(one, currency) for one in booked]
    entries = _with_signs(entries, [_type(one) for one in booked], options)
    last_day = max([_last_day(statement), *(one.day for one in entries)])
    return BankStatement(
        _text(statement, "*/ACCTID"),
        currency,
        entries,
        closing=_closing(statement, entries, last_day),
        pending=tuple(f"{_text(one, 'TRNAMT')} {_text(one, 'NAME')}".strip() for one in pending),
        first_day=stated_day(_text(statement, "BANKTRANLIST/DTSTART")),
        last_day=last_day,
    )


def _entry(entry: Element, currency: str) -> BankEntry:
    identifier = _text(entry, "FITID")
    where = f"transaction {identifier[:50]!r}:"
    if _text(entry, "CORRECTFITID"):
        raise TableError(f"{where} corrections of earlier transactions cannot be imported")
    # With ORIGCURRENCY, the amount is already converted. With CURRENCY, it is not.
    if (own := _text(entry, "CURRENCY/CURSYM").upper()) not in {"", currency}:
        raise TableError(f"{where} the amount is in {own:.20}, but the account is in {currency}")
    name = _text(entry, "NAME") or _text(entry, "PAYEE/NAME")
    return BankEntry(
        parse_day(_text(entry, "DTPOSTED"), f"{where} <DTPOSTED>"),
        parse_amount(_text(entry, "TRNAMT"), f"{where} <TRNAMT>"),
        usable_id(identifier),
        " ".join(filter(None, dict.fromkeys([name, _text(entry, "MEMO")]))),
        usable_id(_text(entry, "CHECKNUM")) or usable_id(_text(entry, "REFNUM")),
        name,
        _text(entry, "*/ACCTID"),
        (_text(entry, "REFNUM"), _text(entry, "EXTDNAME")),
    )


def _with_signs(
    entries: list[BankEntry], types: list[str], options: FileOptions
) -> list[BankEntry]:
    """Check the signs against the types, because some banks write debits without a sign."""
    pairs = list(zip(entries, types, strict=True))
    if options.unsigned == "debit":
        return _signed_by_type(pairs, options.debit_values)
    if options.debit_values is not None:
        raise TableError("for an OFX file, --debit-values requires `--unsigned debit`")
    # In a file with signs, a positive amount of another debit type is a refund.
    doubted = {"DEBIT"} if any(one.amount < 0 for one in entries) else _DEBIT_TYPES
    for one, kind in pairs if options.unsigned is None else ():
        if kind in doubted and one.amount > 0:
            raise TableError(
                f"transaction {one.reference[:50]!r} has the type {kind}, but the positive amount "
                f"{one.amount:f}. Pass `--unsigned debit` to take the direction from the types, or "
                "`--unsigned credit` if positive amounts are money in"
            )
    return entries


def _signed_by_type(pairs: list[tuple[BankEntry, str]], debits: str | None) -> list[BankEntry]:
    """Give each entry the direction of its type. `debits` is the option --debit-values."""
    two_way = [(one, kind) for one, kind in pairs if kind not in _ONE_WAY_TYPES and one.amount]
    if debits is None and two_way and all(one.amount > 0 for one, _ in two_way):
        names = ", ".join(sorted({repr(kind) for _, kind in two_way}))
        raise TableError(
            f"these transaction types can be money in or money out: {names:.200}. List the types "
            "for money out in `--debit-values A,B`, or pass `--debit-values none`"
        )
    signs = dict.fromkeys([*_DEBIT_TYPES, *map(str.upper, listed(debits))], -1) | {"CREDIT": 1}
    entries = []
    for one, kind in pairs:
        amount = one.amount.copy_sign(signs.get(kind, one.amount))
        former = None if kind in _DEBITS_IN_0_4 or kind == "CREDIT" else one
        entries.append(one._replace(amount=amount, former=former, is_negated=amount != one.amount))
    return entries


def _last_day(statement: Element) -> str:
    """Return the last day of the period. A period that ends at midnight excludes the new day."""
    end = _text(statement, "BANKTRANLIST/DTEND")
    if (day := stated_day(end)) and end[8:14] == "000000":
        return date.fromordinal(max(1, date.fromisoformat(day).toordinal() - 1)).isoformat()
    return day


def _closing(statement: Element, entries: list[BankEntry], last_day: str) -> Decimal | None:
    """Return the balance after the last entry, unless the balance belongs to another day."""
    amount, time = _text(statement, "LEDGERBAL/BALAMT"), _text(statement, "LEDGERBAL/DTASOF")
    if not amount:
        return None
    day, end = stated_day(time), _text(statement, "BANKTRANLIST/DTEND")
    is_in_period = day <= (last_day or day) or end.startswith(time[:14])
    if is_in_period and all(one.day <= day for one in entries):
        return parse_amount(amount, "<BALAMT>")
    return None


def _type(entry: Element) -> str:
    return _text(entry, "TRNTYPE").upper()


def _text(element: Element, path: str) -> str:
    return element.findtext(path, "").strip()
