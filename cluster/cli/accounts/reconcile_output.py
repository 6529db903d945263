"""Formats a reconciliation as text, JSON, CSV or a workbook, and saves lines for `import`."""

import json
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from decimal import Decimal
from itertools import groupby
from pathlib import Path
from typing import BinaryIO, Final

from bitnexus.cluster.bookkeeping.imports.tables import BOOKING_COLUMNS, IMPORT_COLUMNS
from bitnexus.cluster.bookkeeping.reconcile.bookings import ManualBookings
from bitnexus.cluster.bookkeeping.reconcile.items import Item, date_of, total
from bitnexus.cluster.bookkeeping.reconcile.previous import checksum
from bitnexus.cluster.bookkeeping.reconcile.report import DIFFERENCES, Finding, Report
from bitnexus.cluster.bookkeeping.reports.tables import BYTE_ORDER_MARK, Cell, cell_text, csv_line
from bitnexus.cluster.cli.accounts.statement import new_output, writing_workbook
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.output import (
    counted,
    cut,
    encode_json,
    print_line,
    print_table,
    warn,
    write_json,
)
from bitnexus.node.protocol.account_types import Statement
from bitnexus.node.protocol.amounts import EXACT
from bitnexus.node.system.printable import printable
lazy from bitnexus.cluster.bookkeeping.reconcile import workbook

_STEPS: Final = {
    "in_transit_at_end": "in transit at the end",
    "bank_only": "only at the bank",
    "ledger_only": "only in the ledger",
    "amount_differs": "amounts differ",
    "ambiguous": "to be decided",
}
"""The labels of the statuses in the reconciliation statement."""
_TITLES: Final = {
    "bank_only": _STEPS["bank_only"],
    "ledger_only": _STEPS["ledger_only"],
    "amount_differs": _STEPS["amount_differs"],
    "suggested": "suggested match",
    "misnamed": "names another payment",
    "premature": "paid before its entry",
    "ambiguous": "several candidates",
    "explained": "explained",
    "by_amount": "matched by amount",
    "in_transit_at_start": "open at the start, now cleared",
    "in_transit_at_end": _STEPS["in_transit_at_end"],
    "reversed": "reversed",
    "matched": "matched",
}
"""The sections of a report in their order. The text omits the last two."""
_ORDER: Final = tuple(_TITLES)
_AGES: Final = {"up to 30 days": 30, "31 to 60 days": 60, "61 to 90 days": 90}
_SIGNS: Final = {
    True: "the account mirrors the bank's sign, so its amounts are shown negated",
    False: "the account has the bank's sign",
    None: "the data does not show whether the account mirrors the bank's sign",
}
_COLUMNS: Final = (
    *("status", "item", "date", "bank", "ledger", "statement", "reference", "memo", "details"),
    *("row", "transfer", "matched_by", "difference", "age", "key", "decision"),
)
_SHOWN_CHARACTERS: Final = 50


class ReportWriter:
    """Writes the report on the account of `page`. Every format numbers the findings alike."""

    def __init__(self, report: Report, page: Statement, cluster_id: str) -> None:
        self._report, self._page, self._cluster_id = report, page, cluster_id
        self._findings = sorted(
            report.findings, key=lambda one: (_ORDER.index(self._section(one)), one.members[0].day)
        )
        self._notes = {k: v for one in report.findings for k, v in report.notes(one).items()}
        self._first, self._last = date_of(report.window.first), date_of(report.window.last)
        self._is_locked = self._last.isoformat() <= (page.locked_through or "")
        self._manual = ManualBookings(report, page)

    def print_text(self, *, has_items: bool) -> None:
        """Print the findings that need attention, and the reconciliation statement.

        Matches by amount are printed even without `has_items`, because they cause no exit code.
        """
        for line in self._heading():
            print_line(line)
        numbered = enumerate(self._findings, 1)
        for section, findings in groupby(numbered, lambda one: self._section(one[1])):
            if section == "by_amount" or (has_items and section not in {"reversed", "matched"}):
                print_line("")
                print_line(f"{_TITLES[section]}:")
                self._print_items(list(findings))
        print_line("")
        currency = self._page.currency
        steps = [(label, f"{amount:f}") for _, label, amount in self._statement()]
        print_table(("reconciliation statement", currency), steps, right=currency)
        print_line(self._verdict())

    def print_json(self) -> None:
        """Print the whole report as one object. `previous.py` reads it in the next period."""
        report, page = self._report, self._page
        items = [
            {
                "status": one.status,
                "matched_by": one.basis,
                "explained": report.is_explained(one),
                "difference": self._amount(report.difference(one)) if one.is_open else None,
                "age": report.age(one) if one.is_open else None,
                "bank": [self._fields(line, one) for line in one.lines],
                "ledger": [self._fields(own, one) for own in one.entries],
            }
            for one in self._findings
        ]
        unconfirmed = report.unconfirmed_before
        document = {
            "account": page.account,
            "currency": page.currency,
            "cluster_id": self._cluster_id,
            "from": self._first,
            "to": self._last,
            "read_index": page.read_index,
            "locked": self._is_locked,
            "mirrored": report.is_mirrored,
            "unconfirmed_before": unconfirmed and date_of(unconfirmed),
            "reconciled": not report.differences,
            "statement": {name: amount for name, _, amount in self._statement()},
            "items": items,
        }
        write_json(document | {"checksum": checksum(json.loads(encode_json(document)))})

    def save(self, statement: Path, output: Path | None, bank_only: Path | None) -> None:
        """Write the requested files, or neither if one fails. Raises CommandError."""
        with ExitStack() as stack:
            if output is not None:
                stream = stack.enter_context(new_output(output))
                if output.suffix.lower() == ".xlsx":
                    self._write_workbook(stream, statement)
                else:
                    _write_csv(stream, _COLUMNS, self._csv_rows())
            if bank_only is not None:
                stream = stack.enter_context(new_output(bank_only))
                columns = BOOKING_COLUMNS if self._report.decisions.bookings else IMPORT_COLUMNS
                _write_csv(stream, columns, self._import_rows())

    def print_manual_bookings(self, *, has_bank_only: bool) -> None:
        """Print the transfers that no import can record, on stderr."""

        def show(line: Item, problem: str, command: str) -> None:
            warn(f"the line of {self._amount(line.amount):f} on {date_of(line.day)} {problem}:")
            sys.stderr.write(f"  {printable(command)}\n")

        for line in self._lines_to_book() if has_bank_only else ():
            if reason := self._manual.reason(line):
                problem = f"is not saved for import, because {reason}. To book it, run"
                show(line, problem, self._manual.command(line))
        for line, account, command in self._manual.corrections():
            problem = (
                f"is already booked to {account!r}, so "
                f"`book {self._report.decisions.bookings[line.key]}` has no effect. "
                "To move the amount, clear the decision and run"
            )
            show(line, problem, command)

    def _section(self, finding: Finding) -> str:
        if self._report.is_explained(finding):
            return "explained"
        if finding.status == "ambiguous" and total(finding.lines) == total(finding.entries):
            if self._report.references.name_others(finding.lines, finding.entries):
                return "misnamed"
            return "premature" if self._report.is_premature(finding) else "suggested"
        if finding.status not in DIFFERENCES and finding.basis == "amount":
            return "by_amount"
        return finding.status

    def _heading(self) -> list[str]:
        page, report = self._page, self._report
        counts = Counter(
            None if one.status in DIFFERENCES else one.basis
            for one in self._findings
            for line in one.lines
            if line.day >= report.window.first
        )
        matched = f"{counts['reference']:,} matched by reference, {counts['amount']:,} by amount"
        decided = f", {counts['decision']:,} by decision" * bool(counts["decision"])
        return [
            f"{page.account} in {page.currency}, from {self._first} to {self._last}",
            _SIGNS[report.is_mirrored],
            f"{counted(counts.total(), 'bank line')}: {matched}{decided}",
        ]

    def _statement(self) -> list[tuple[str, str, Decimal]]:
        """Return the name, the label and the amount of each step. The last step is the sum."""
        report = self._report
        steps = [("ledger_balance", f"ledger balance on {self._last}", report.ledger_balance)]
        steps += ((status, label, report.adjustments[status]) for status, label in _STEPS.items())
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
        remarks = []
        if count := sum(map(self._report.is_explained, self._findings)):
            remarks.append(counted(count, "explained item"))
        if count := sum(one.status == "in_transit_at_end" for one in self._findings):
            amount = self._amount(self._report.adjustments["in_transit_at_end"])
            remarks.append(
                f"{counted(count, 'item')} in transit ({amount:f} {self._page.currency})"
            )
        if listed := " and ".join(remarks):
            verdict += f" and {listed}" if self._report.differences else f", with {listed},"
        return f"{verdict} as of block {self._page.read_index}{', locked' * self._is_locked}"

    def _print_items(self, findings: list[tuple[int, Finding]]) -> None:
        rows = []
        for number, finding in findings:
            for one, row in zip(finding.members, self._rows(number, finding), strict=True):
                is_carried = one.day < self._report.window.first
                row["source"] = one.transfer or f"row {one.row}{' of an earlier file' * is_carried}"
                row["reference"] = cut(one.reference, _SHOWN_CHARACTERS)
                row["memo"] = cut(one.memo or ", ".join(one.details), _SHOWN_CHARACTERS)
                rows.append(row | {"note": self._notes.get(one.key, "")})
        optional = [
            name for name in ("age", "note") if any(one.get(name, "") != "" for one in rows)
        ]
        shown = ("item", "date", "bank", "ledger", "reference", "memo", *optional, "source")
        cells = ([cell_text(row.get(name, "")) for name in shown] for row in rows)
        print_table(shown, cells, right="item bank ledger age")

    def _rows(self, number: int, finding: Finding) -> Iterator[dict[str, Cell]]:
        """Yield a row for each line and entry. Only the first has the difference, for sums."""
        shared: dict[str, Cell] = {
            "status": finding.status,
            "finding": _TITLES[self._section(finding)],
            "item": Decimal(number),
            "matched_by": finding.basis or "",
        }
        if finding.is_open:
            shared["age"] = Decimal(self._report.age(finding))
            shared["difference"] = self._amount(self._report.difference(finding))
        for one in finding.members:
            yield shared | {
                "date": date_of(one.day),
                "ledger" if one.transfer else "bank": self._amount(one.amount),
                "reference": one.reference,
                "memo": one.memo,
                "details": ", ".join(one.details),
                "row": "" if one.transfer else Decimal(one.row),
                "transfer": one.transfer,
                "key": one.key,
                "decision": self._decision(one, finding),
            }
            shared.pop("difference", None)

    def _decision(self, item: Item, finding: Finding) -> str:
        """Return a decision that has the same effect if this file is passed as `--decisions`."""
        if finding.basis == "decision":
            return f"pair {(finding.lines or finding.entries)[0].key}"
        if self._report.is_explained(finding):
            return f"explain {self._notes[item.key]}"
        account = self._report.decisions.bookings.get(item.key)
        return f"book {account}" if account and finding.status == "bank_only" else ""

    def _rejections(self) -> Iterator[dict[str, Cell]]:
        """Yield a row for each rejected pair, so that later decisions do not overwrite it."""
        items, rejected = self._report.items, self._report.decisions.rejected
        for number, finding in enumerate(self._findings, 1):
            for line in finding.lines:
                for entry in filter(None, map(items.get, sorted(rejected.get(line.key, ())))):
                    yield {
                        "item": Decimal(number),
                        "date": date_of(line.day),
                        "amount": self._amount(line.amount),
                        "memo": line.memo,
                        "reference": entry.reference,
                        "transfer": entry.transfer,
                        "key": line.key,
                        "decision": f"reject {entry.key}",
                    }

    def _csv_rows(self) -> Iterator[Sequence[Cell]]:
        def cells(**row: Cell) -> list[Cell]:
            return [row.get(name, "") for name in _COLUMNS]

        for line in self._heading():
            yield cells(status="heading", memo=line)
        for numbered in enumerate(self._findings, 1):
            yield from (cells(**row) for row in self._rows(*numbered))
        yield from (cells(status="rejection", **row) for row in self._rejections())
        for _, label, amount in self._statement():
            yield cells(status="statement", memo=label, statement=amount)
        yield cells(status="result", memo=self._verdict())

    def _write_workbook(self, stream: BinaryIO, statement: Path) -> None:
        def rows(*, is_open: bool) -> Iterator[dict[str, Cell]]:
            for number, finding in enumerate(self._findings, 1):
                if finding.is_open == is_open:
                    yield from self._rows(number, finding)

        source = f"bank statement {printable(statement.name)}"
        heading = [*self._heading(), source, f"cluster {self._cluster_id}"]
        with writing_workbook(stream) as (book, sheets):
            added = (
                workbook.add_summary(book, heading, self._summary()),
                workbook.add_items(book, "Open items", workbook.OPEN_COLUMNS, rows(is_open=True)),
                workbook.add_items(book, "Matches", workbook.MATCH_COLUMNS, rows(is_open=False)),
            )
            sheets.extend(added)
            if rejections := list(self._rejections()):
                workbook.add_items(book, "Rejections", workbook.REJECTION_COLUMNS, rejections)

    def _summary(self) -> Iterator[list[Sequence[Cell]]]:
        """Yield the reconciliation statement, the open items by age, and the result."""
        report, currency = self._report, self._page.currency
        counts = Counter(one.status for one in self._findings)
        yield [
            ("Reconciliation statement", "items", currency),
            *(
                (label, Decimal(counts[name]) if name in _STEPS else "", amount)
                for name, label, amount in self._statement()
            ),
        ]

        def summed(label: str, findings: list[Finding]) -> Sequence[Cell]:
            amount = self._amount(sum(map(report.difference, findings)))
            return label, Decimal(len(findings)), amount

        listed = [one for one in self._findings if one.is_open]
        ages: dict[str, list[Finding]] = {label: [] for label in (*_AGES, "older")}
        for one in listed:
            age = report.age(one)
            ages[next((name for name, most in _AGES.items() if age <= most), "older")].append(one)
        yield [
            ("Open items by age", "items", currency),
            *(summed(label, findings) for label, findings in ages.items()),
            summed("all open items", listed),
        ]
        yield [
            ("Result", "items", currency),
            summed("in transit", [one for one in listed if one.status not in DIFFERENCES]),
            *(
                summed(label, [one for one in listed if one.status in DIFFERENCES and test(one)])
                for label, test in (
                    ("explained differences", report.is_explained),
                    ("differences to resolve", lambda one: not report.is_explained(one)),
                )
            ),
            (self._verdict(), "", ""),
        ]

    def _lines_to_book(self) -> Iterator[Item]:
        """Yield the lines that are marked with `book`, or else all lines that only the bank has."""
        bookings = self._report.decisions.bookings
        lines = (one.lines[0] for one in self._findings if self._section(one) == "bank_only")
        return (one for one in lines if not bookings or one.key in bookings)

    def _import_rows(self) -> Iterator[Sequence[Cell]]:
        """Yield the lines that `import` can book, with the account's sign."""
        is_mirrored, bookings = self._report.is_mirrored, self._report.decisions.bookings
        for line in self._lines_to_book():
            if is_mirrored is None:
                detail = f"{_SIGNS[None]}. For --bank-only, pass `--mirrored` or `--not-mirrored`"
                raise CommandError(detail, ExitCode.USAGE)
            if self._manual.reason(line):
                continue
            amount = self._amount(abs(line.amount))
            sides: tuple[Cell, Cell] = (
                (amount, "") if (line.amount < 0) == is_mirrored else ("", amount)
            )
            cells = date_of(line.day), *sides, self._page.currency, line.import_memo, line.reference
            yield (*cells, bookings[line.key]) if bookings else cells

    def _fields(self, item: Item, finding: Finding) -> dict[str, object]:
        optional = {
            "note": self._notes.get(item.key),
            "rejected": sorted(self._report.decisions.rejected.get(item.key, ())),
            "partner": item.partner,
            "fee": item.fee,
            "may_have_cleared": finding.is_open and item in self._report.doubtful,
        }
        return {
            "date": date_of(item.day),
            "amount": self._amount(item.amount),
            "reference": item.reference or None,
            "memo": item.memo or None,
            "details": item.details,
            **({"transfer": item.transfer} if item.transfer else {"row": item.row}),
            "key": item.key,
            **{name: value for name, value in optional.items() if value},
        }

    def _amount(self, units: int) -> Decimal:
        return Decimal(units).scaleb(-self._page.decimals, EXACT)


def _write_csv(stream: BinaryIO, columns: Sequence[str], rows: Iterable[Sequence[Cell]]) -> None:
    stream.write(BYTE_ORDER_MARK + csv_line(columns))
    stream.writelines(map(csv_line, rows))
