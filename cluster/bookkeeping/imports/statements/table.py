"""Presents the statements of one account as a table."""

import codecs
import re
from collections.abc import Iterator
from copy import copy
from datetime import date, timedelta
from decimal import Decimal
from itertools import pairwise
from typing import BinaryIO, Final

import msgspec

from bitnexus.cluster.bookkeeping.imports.balances import Period, exact_sum
from bitnexus.cluster.bookkeeping.imports.checking import Balances
from bitnexus.cluster.bookkeeping.imports.entries import Fault
from bitnexus.cluster.bookkeeping.imports.errors import Doubt, TableError
from bitnexus.cluster.bookkeeping.imports.options import CONSTANT, NO_COLUMN, FileOptions
from bitnexus.cluster.bookkeeping.imports.rows import NumberCell, Row
from bitnexus.cluster.bookkeeping.imports.statements.camt import read_camt
from bitnexus.cluster.bookkeeping.imports.statements.model import (
    BankEntry,
    BankStatement,
    usable_id,
)
from bitnexus.cluster.bookkeeping.imports.statements.ofx import read_ofx
from bitnexus.cluster.bookkeeping.imports.tables import Record, Skipped, Table
from bitnexus.consensus.accounts.operations import MAX_MEMO_BYTES, MAX_REFERENCE_BYTES
from bitnexus.node.protocol.amounts import EXACT
from bitnexus.node.system.files.text import TextFileError, decode_text
lazy from bitnexus.cluster.bookkeeping.imports.statements.swift import read_mt940

MAX_FILE_BYTES: Final = 64 << 20
_MAX_REMITTANCE_BYTES: Final = 32 << 10
"""Half of the size of the largest transaction."""
_DECLARED: Final = re.compile(rb"""<\?xml[^>]*encoding=["']([\w-]+)|CHARSET: *([\w-]+)""")
_DETAILS: Final = ("reference", "memo", "payer_reference", "counterparty", "counterparty_account")
_HEADER: Final = ["date", "amount", "balance", *_DETAILS, "remittance"]
_ACCEPTED_OPTIONS: Final = frozenset(
    {"user", "kind", "account", "counter_account", "bank_account", "source", "encoding"}
    | {"currency", "balance", "unsettled", "skip_rows", "new_rows", "id_from"}
    | {"closing_balance", "metadata_columns", "ignore_columns"}
)


def open_statement(stream: BinaryIO, name: str, options: FileOptions) -> Table:
    """Read a file in the format `name`. Raises TableError or TextFileError."""
    accepted = _ACCEPTED_OPTIONS | ({"unsigned", "debit_values"} if name == "OFX" else set())
    given = [one for one in options.__struct_fields__ if getattr(options, one) is not None]
    if flags := [options.flag(one) for one in given if one not in accepted]:
        raise TableError(f"the file is {name}, which defines its fields. Omit {', '.join(flags)}")
    if options.unsettled == "record":
        raise TableError(f"pending entries of {name} files are never booked. Omit --unsettled")
    if not (options.user and options.kind) or (options.user, options.kind) == ("to", "from"):
        raise TableError(
            f"the file is a bank statement ({name}). Pass `--account NAME --counter-account NAME` "
            "to `bitnexus import`, or `--user =NAME --kind =KIND` to `bitnexus submit`"
        )
    text = _decode(stream, options.encoding)
    if name == "MT940":
        statements = read_mt940(text)
    else:
        statements = read_ofx(text, options) if name == "OFX" else read_camt(text)
    return StatementTable(name, _of_one_account(statements, options.bank_account), options)


class StatementTable(Table):
    """The booked entries of one bank account. Rows are numbered from 1 in booking order."""

    def __init__(self, name: str, statements: list[BankStatement], options: FileOptions) -> None:
        """Raises TableError if the entries contradict the balances."""
        statements = sorted(statements, key=lambda one: _position(one)[0])
        if any(one.closing != after.opening for one, after in pairwise(statements)):
            statements.sort(key=_position)
        self._format, self._statements = name, statements
        entries = [one for part in statements for one in _oldest_first(part.entries)]
        self._entries = sorted(entries, key=lambda one: one.day)
        if options.id_from and not options.moves_money:  # a record's content must never change
            self._entries = [(one.former or one)._replace(remittance=()) for one in self._entries]
        self._is_check_wanted = options.balance != NO_COLUMN
        self._opening = _checked_opening(statements) if self._is_check_wanted else None
        currency = statements[0].currency and CONSTANT + statements[0].currency
        if currency and (options.currency or currency).upper() != currency:
            raise TableError(f"the statement is in {currency[1:]}. Omit --currency")
        fixed = msgspec.structs.replace(
            options,
            **{role: role for role in ("date", "amount", "memo", "reference")},
            **dict.fromkeys(("sign", "status"), NO_COLUMN),
            balance="balance" if self._is_check_wanted else NO_COLUMN,
            currency=currency or options.currency or NO_COLUMN,
            decimal="point",
            units="major",
            debit_values=None,
            unsigned="credit",
            keep_rows=f"1-{len(entries) + 1}",  # a payee can be named like a total
        )
        super().__init__(self._entry_rows, fixed)
        self.has_unique_references = name != "MT940"
        stated = (balance for one in statements for balance in (one.opening, one.closing))
        self._states_opening = sum(balance is not None for balance in stated) > 1
        if (first := statements[0].first_day) and (last := statements[-1].last_day):
            if statements[0].repeats_closing_day and first < last:
                first = (date.fromisoformat(first) + timedelta(days=1)).isoformat()
            days = [first, last, *(one.day for one in entries)]
            self.days = min(days), max(days)
        self.redated = frozenset(
            row for row, one in enumerate(self._entries, 1) if one.day != (one.former or one).day
        )

    @property
    def needs_balances(self) -> bool:
        """False, because the format defines the amounts. Its balances are checked if it has any."""
        return False

    def describe(self) -> list[tuple[str, str]]:
        """Return the format, the bank account and the ledger's accounts, for the preview."""
        own = {self.options.flag(role)[2:] for role in ("user", "kind")}
        roles = [pair for pair in super().describe() if pair[0] in own]
        return [("format", self._format), ("bank-account", _label(self._statements[0])), *roles]

    def former_readings(self) -> Iterator[Table]:
        """Yield the reading of version 0.4, and the reading without `--unsigned debit`."""
        written = [
            one._replace(amount=one.amount.copy_negate()) if one.is_negated else one
            for one in self._entries
        ]
        return filter(None, [self.uncorrected(), self._with_entries(written)])

    def uncorrected(self) -> Table | None:
        """Return the table as version 0.4 read it with the same options, if that differs."""
        return self._with_entries([one.former or one for one in self._entries])

    def read(self) -> Iterator[Record | Skipped | Fault]:
        """Yield the booked entries, and then the pending entries as skipped rows."""
        for outcome in super().read():
            if isinstance(outcome, Record):
                yield self._identified(outcome)
            else:
                yield outcome
        closing = self._statements[-1].closing
        if self._is_check_wanted and not self._entries and closing is not None:
            self.balances = Balances([Period(closing, closing)], is_running=True, has_closing=True)
        # The running balance is computed, so it confirms nothing.
        has_opening = self._states_opening and bool(self._entries and self.balances.periods)
        self.balances = self.balances._replace(has_opening=has_opening)
        pending = (text for one in self._statements for text in one.pending)
        for row, text in enumerate(pending, len(self._entries) + 1):
            yield Skipped(row, f"not booked yet: {text:.100}")

    def _identified(self, record: Record) -> Record:
        entry = self._entries[record.row - 1]
        former = entry.former or entry
        # The bank's id replaces the text, which can change between downloads. The date and the
        # amount still count, because some banks reuse their ids.
        texts = [getattr(former, name) for name in _DETAILS[1:]]
        cells = [f"id {entry.reference}"] if entry.reference else texts
        payload = {key: value for key, value in record.payload.items() if value}
        return record._replace(cells=cells, payload=payload, id_day=former.day)

    def _with_entries(self, entries: list[BankEntry]) -> Table | None:
        """Return a table with the same row numbers and closing balance, if the entries differ."""
        pairs = list(zip(self._entries, entries, strict=True))
        fields = ("day", "amount", *["memo"] * bool(self.options.id_from))
        if all(getattr(a, name) == getattr(b, name) for a, b in pairs for name in fields):
            return None
        table, opening = copy(self), self._opening
        if opening is not None:
            opening = exact_sum([opening, *(EXACT.subtract(a.amount, b.amount) for a, b in pairs)])
        table._entries, table._opening = entries, opening  # noqa: SLF001 - same class
        grid = self.layout.grid._replace(rows=table._entry_rows)  # noqa: SLF001 - same class
        table.layout = self.layout._replace(grid=grid)
        return table

    def doubts(self, *_: object) -> Iterator[Doubt]:
        """Yield the repeated entries of an OFX file, which no opening balance can confirm."""
        first_rows: dict[object, int] = {}
        for row, entry in enumerate(self._entries if self._format == "OFX" else (), 1):
            if not entry.reference or row in self.layout.reasons:
                continue
            first = first_rows.setdefault(entry[:3], row)
            if first != row and row not in self.new_rows:
                yield Doubt(
                    f"Rows {first} and {row} have the same id, date and amount. Pass `--skip-rows "
                    f"{row} --balance none` for a duplicate, or `--new-rows {row}` for a payment."
                )

    def _entry_rows(self) -> Iterator[Row]:
        yield 0, _HEADER
        balance = self._opening
        for row, entry in enumerate(self._entries, 1):
            balance = None if balance is None else EXACT.add(balance, entry.amount)
            numbers = ("" if n is None else NumberCell(f"{n:f}") for n in (entry.amount, balance))
            details = (_cut(getattr(entry, name), name) for name in _DETAILS)
            yield row, [entry.day, *numbers, *details, _cut(_remittance(entry), "remittance")]


def _decode(stream: BinaryIO, encoding: str | None) -> str:
    """Decode a file. Its declared encoding is a fallback, because UTF-8 is often mislabeled."""
    stream.seek(0)
    data = stream.read(MAX_FILE_BYTES + 1)
    if len(data) > MAX_FILE_BYTES:
        raise TableError(
            f"the statement is larger than {MAX_FILE_BYTES >> 20} MiB. Download shorter periods"
        )
    try:
        return decode_text(data, encoding)
    except TextFileError as error:
        if encoding is not None or (found := _DECLARED.search(data[:1024])) is None:
            raise
        try:
            declared = codecs.lookup((found[1] or found[2]).decode()).name
            return decode_text(data, "cp932" if declared == "shift_jis" else declared)
        except LookupError, TextFileError:
            raise error from None


def _of_one_account(statements: list[BankStatement], wanted: str | None) -> list[BankStatement]:
    def matches(one: BankStatement) -> bool:
        return wanted is None or _compact(wanted) in {_compact(one.account), _compact(_label(one))}

    chosen = list(filter(matches, statements))
    if len({_label(one) for one in chosen}) != 1:
        labels = list(dict.fromkeys(map(_label, statements)))
        choices = " or ".join(f"`--bank-account {label!r}`" for label in labels[:20])
        cause = "several bank accounts" if chosen else f"no bank account {wanted!r}"
        raise TableError(f"the file has {cause}. Pass {choices}")
    return chosen


def _label(statement: BankStatement) -> str:
    return f"{statement.account:.50} {statement.currency:.16}".strip()


def _compact(label: str) -> str:
    return label.replace(" ", "").upper()


def _position(statement: BankStatement) -> tuple[str, tuple[int, int], str, str, str]:
    """Return the key that orders statements by their own dates, and then by their numbers."""
    days = [one.day for one in statement.entries] or [statement.last_day]
    last = statement.last_day or max(days)
    return last, statement.sequence, statement.first_day, min(days), max(days)


def _oldest_first(entries: list[BankEntry]) -> list[BankEntry]:
    return entries[::-1] if entries and entries[0].day > entries[-1].day else entries


def _checked_opening(statements: list[BankStatement]) -> Decimal | None:
    """Check each statement, and that it continues the previous one. Return the opening balance."""
    first: Decimal | None = None
    before = exact_sum(())  # the sum of the entries of the earlier statements
    for one in statements:
        total, opening = exact_sum(entry.amount for entry in one.entries), one.opening
        if opening is None and one.closing is not None:
            opening = EXACT.subtract(one.closing, total)
        if opening is not None:
            if one.closing not in {None, closing := EXACT.add(opening, total)}:
                raise TableError(
                    f"a statement opens with {opening:f} and its entries add up to {total:f}, "
                    f"which gives {closing:f}, but it closes with {one.closing:f}. Download it "
                    "again"
                )
            first = EXACT.subtract(opening, before) if first is None else first
            if opening != (previous := EXACT.add(first, before)):
                raise TableError(
                    f"the statement of {_position(one)[0]} opens with {opening:f}, but the "
                    f"previous statement closes with {previous:f}. A statement is missing or "
                    "repeated"
                )
        before = EXACT.add(before, total)
    return first


def _remittance(entry: BankEntry) -> str:
    """Return the references and texts that the other fields of an entry do not contain."""
    shown = {"", _cut(entry.memo, "memo"), entry.reference, entry.payer_reference}
    texts = dict.fromkeys(" ".join(usable_id(text).split()) for text in entry.remittance)
    return " | ".join(text for text in texts if text not in shown)


def _cut(text: str, name: str) -> str:
    """Return a text on one line, shortened to fit a field of a transfer."""
    limits = {"reference": MAX_REFERENCE_BYTES, "remittance": _MAX_REMITTANCE_BYTES}
    limit = limits.get(name, MAX_MEMO_BYTES)
    return " ".join(text.split()).encode()[:limit].decode(errors="ignore")
