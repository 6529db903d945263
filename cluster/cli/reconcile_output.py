"""Formats a reconciliation as text, JSON, CSV or a workbook, and saves lines for `import`."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import ExitStack
from decimal import Decimal
from itertools import groupby
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.bookkeeping.imports.tables import IMPORT_COLUMNS
from bitnexus.cluster.bookkeeping.reconcile.items import date_of
from bitnexus.cluster.bookkeeping.reconcile.report import DIFFERENCES
from bitnexus.cluster.bookkeeping.reports.tables import cell_text
from bitnexus.cluster.cli.output import counted, cut, print_line, print_table, write_json
from bitnexus.cluster.cli.statement import SUFFIXES, new_output, write_file
from bitnexus.node.process.errors import CommandError, ExitCode
from bitnexus.node.protocol.amounts import EXACT

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator, Sequence
    from pathlib import Path

    from bitnexus.cluster.bookkeeping.reconcile.items import Item
    from bitnexus.cluster.bookkeeping.reconcile.report import Finding, Report
    from bitnexus.cluster.bookkeeping.reports.tables import Cell
    from bitnexus.node.protocol.account_types import Statement

_TITLES: Final = {
    "bank_only": "only at the bank",
    "ledger_only": "only in the ledger",
    "amount_differs": "amounts differ",
    "ambiguous": "several candidates",
    "in_transit_at_start": "in transit at the start, now cleared",
    "in_transit_at_end": "in transit at the end",
}
_ORDER: Final = (*_TITLES, "reversed", "matched")
_SIGNS: Final = {
    True: "the account mirrors the bank's sign, so its amounts are shown negated",
    False: "the account has the bank's sign",
    None: "the data does not show whether the account mirrors the bank's sign",
}
_COLUMNS: Final = (
    *("status", "item", "date", "bank", "ledger", "statement", "reference", "memo", "details"),
    *("row", "transfer", "matched_by"),
)
_SHOWN: Final = ("item", "date", "bank", "ledger", "reference", "memo", "source")
_SHOWN_CHARACTERS: Final = 50


class ReportWriter:
    """Writes the report on the account of `page`. Every format numbers the findings alike."""

    def __init__(self, report: Report, page: Statement) -> None:
        self._report, self._page = report, page
        self._findings = sorted(
            report.findings,
            key=lambda one: (_ORDER.index(one.status), (one.lines or one.entries)[0].day),
        )
        self._first, self._last = date_of(report.window.first), date_of(report.window.last)
        self._is_locked = self._last.isoformat() <= (page.locked_through or "")

    def print_text(self, *, has_items: bool) -> None:
        """Print the findings that are not plain matches, and the reconciliation statement."""
        for line in self._heading():
            print_line(line)
        for status, findings in groupby(enumerate(self._findings, 1), lambda one: one[1].status):
            if has_items and status in _TITLES:
                print_line("")
                print_line(f"{_TITLES[status]}:")
                rows = (row for one in findings for row in self._text_rows(*one))
                print_table(_SHOWN, rows, right="item bank ledger")
        print_line("")
        currency = self._page.currency
        steps = [(label, f"{amount:f}") for _, label, amount in self._statement()]
        print_table(("reconciliation statement", currency), steps, right=currency)
        print_line(self._verdict())

    def print_json(self) -> None:
        """Print the whole report as one object."""
        report, page = self._report, self._page
        items = [
            {
                "status": one.status,
                "matched_by": one.basis,
                "bank": [self._fields(line) | {"row": line.row} for line in one.lines],
                "ledger": [self._fields(own) | {"transfer": own.transfer} for own in one.entries],
            }
            for one in self._findings
        ]
        write_json(
            {
                "account": page.account,
                "currency": page.currency,
                "from": self._first,
                "to": self._last,
                "read_index": page.read_index,
                "locked": self._is_locked,
                "mirrored": report.is_mirrored,
                "reconciled": not report.differences,
                "statement": {name: amount for name, _, amount in self._statement()},
                "items": items,
            }
        )

    def save(self, output: Path | None, bank_only: Path | None) -> None:
        """Write the requested files, or neither if one fails. Raises CommandError."""
        files = (output, _COLUMNS, self._file_rows), (bank_only, IMPORT_COLUMNS, self._import_rows)
        with ExitStack() as stack:
            for path, columns, rows in files:
                if path is not None:
                    stream, form = stack.enter_context(new_output(path)), path.suffix.lower()
                    asyncio.run(
                        write_file(stream, columns, rows(), SUFFIXES[form], "Reconciliation")
                    )

    def _heading(self) -> list[str]:
        page, report = self._page, self._report
        counts = Counter(
            None if one.status in DIFFERENCES else one.basis
            for one in self._findings
            for _ in one.lines
        )
        matched = f"{counts['reference']:,} matched by reference, {counts['amount']:,} by amount"
        return [
            f"{page.account} in {page.currency}, from {self._first} to {self._last}",
            _SIGNS[report.is_mirrored],
            f"{counted(counts.total(), 'bank line')}: {matched}",
        ]

    def _statement(self) -> list[tuple[str, str, Decimal]]:
        """Return the name, the label and the amount of each step. The last step is the sum."""
        report = self._report
        steps = [("ledger_balance", f"ledger balance on {self._last}", report.ledger_balance)]
        statuses = ("in_transit_at_end", *DIFFERENCES)
        steps += ((status, _TITLES[status], report.adjustments[status]) for status in statuses)
        if report.bank_balance is None:
            label = "expected bank balance (the file has none)"
            steps.append(("expected_bank_balance", label, report.expected_balance))
        else:
            label = "unexplained difference in the opening balance"
            steps.append(("unexplained", label, report.unexplained or 0))
            steps.append(("bank_balance", f"bank balance on {self._last}", report.bank_balance))
        return [(name, label, self._amount(amount)) for name, label, amount in steps]

    def _verdict(self) -> str:
        verdict = "reconciled" if self._report.bank_balance is not None else "all lines match"
        if count := self._report.differences:
            verdict = counted(count, "difference")
        return f"{verdict} as of block {self._page.read_index}{', locked' * self._is_locked}"

    def _text_rows(self, number: int, finding: Finding) -> Iterator[list[str]]:
        for one in (*finding.lines, *finding.entries):
            texts = one.reference, one.memo or ", ".join(one.details)
            yield [
                *map(cell_text, (str(number), date_of(one.day), *self._sides(one))),
                *(cut(text, _SHOWN_CHARACTERS) for text in texts),
                one.transfer or f"row {one.row}",
            ]

    async def _file_rows(self) -> AsyncIterator[Sequence[Cell]]:
        def summary(status: str, memo: str, amount: Cell = "") -> list[Cell]:
            cells = {"status": status, "memo": memo, "statement": amount}
            return [cells.get(name, "") for name in _COLUMNS]

        for line in self._heading():
            yield summary("heading", line)
        for number, finding in enumerate(self._findings, 1):
            for one in (*finding.lines, *finding.entries):
                yield (
                    *(finding.status, Decimal(number), date_of(one.day), *self._sides(one), ""),
                    *(one.reference, one.memo, ", ".join(one.details)),
                    *("" if one.transfer else Decimal(one.row), one.transfer, finding.basis or ""),
                )
        for _, label, amount in self._statement():
            yield summary("statement", label, amount)
        yield summary("result", self._verdict())

    async def _import_rows(self) -> AsyncIterator[Sequence[Cell]]:
        """Yield the lines that only the bank has, with the account's sign."""
        is_mirrored = self._report.is_mirrored
        for line in (one.lines[0] for one in self._findings if one.status == "bank_only"):
            if is_mirrored is None:
                detail = f"{_SIGNS[None]}. For --bank-only, pass `--mirrored` or `--not-mirrored`"
                raise CommandError(detail, ExitCode.USAGE)
            amount = self._amount(abs(line.amount))
            sides: tuple[Cell, Cell] = (
                (amount, "") if (line.amount < 0) == is_mirrored else ("", amount)
            )
            memo = line.memo or cut(", ".join(line.details), _SHOWN_CHARACTERS)
            yield date_of(line.day), *sides, self._page.currency, memo, line.reference

    def _fields(self, item: Item) -> dict[str, object]:
        return {
            "date": date_of(item.day),
            "amount": self._amount(item.amount),
            "reference": item.reference or None,
            "memo": item.memo or None,
            "details": item.details,
        }

    def _sides(self, item: Item) -> tuple[Cell, Cell]:
        """Return the cells `bank` and `ledger`."""
        return ("", self._amount(item.amount)) if item.transfer else (self._amount(item.amount), "")

    def _amount(self, units: int) -> Decimal:
        return Decimal(units).scaleb(-self._page.decimals, EXACT)
