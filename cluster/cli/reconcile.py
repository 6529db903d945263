"""`bitnexus reconcile`: reads a bank statement and an account, and reports their differences."""

from __future__ import annotations

import re
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from bitnexus.cluster.bookkeeping.imports.balances import rounded
from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.transfers import Row
from bitnexus.cluster.bookkeeping.reconcile.items import (
    DEFAULT_DAYS,
    Window,
    bank_line,
    day_of,
    read_books,
    units,
)
from bitnexus.cluster.bookkeeping.reconcile.report import LOOKBACK_DAYS, reconcile
from bitnexus.cluster.cli.import_reading import read_statement
from bitnexus.cluster.cli.node_options import ClientOptions, with_options
from bitnexus.cluster.cli.output import counted, print_note, warn
from bitnexus.cluster.cli.reconcile_output import ReportWriter
from bitnexus.cluster.cli.statement import SUFFIXES, OutputOption, check_days
from bitnexus.cluster.cli.submit_options import ReadRequest
from bitnexus.cluster.cli.submit_report import ImportReport, reading
from bitnexus.node.process.errors import CommandError, ExitCode

if TYPE_CHECKING:
    from bitnexus.cluster.bookkeeping.imports.tables import Table
    from bitnexus.cluster.bookkeeping.reconcile.items import Books
    from bitnexus.cluster.bookkeeping.reconcile.report import Report

_AMOUNT: Final = re.compile(r"[+-]?[0-9]{1,38}(\.[0-9]{1,38})?")


@dataclass(frozen=True, slots=True, kw_only=True)
class ReconcileRequest(ReadRequest):
    """The options of `reconcile`."""

    account: Annotated[str, typer.Option(metavar="NAME", help="The account to compare.")]
    first: Annotated[
        str | None,
        typer.Option("--from", metavar="DAY", help="The statement's first day. (default: detect)"),
    ] = None
    last: Annotated[
        str | None,
        typer.Option("--to", metavar="DAY", help="The statement's last day. (default: detect)"),
    ] = None
    closing_balance: Annotated[
        str | None, typer.Option(metavar="AMOUNT", help="The bank's balance, if the file has none.")
    ] = None
    days: Annotated[
        int, typer.Option(metavar="N", min=0, max=90, help="How long a payment can be in transit.")
    ] = DEFAULT_DAYS
    mirrored: Annotated[
        bool | None,
        typer.Option(
            "--mirrored/--not-mirrored",
            help="Whether a deposit lowers the account's balance. (default: detect)",
        ),
    ] = None
    at_index: Annotated[
        int | None, typer.Option(metavar="N", min=0, help="As of this block, to repeat a report.")
    ] = None
    output: OutputOption = None
    bank_only: Annotated[
        Path | None,
        typer.Option(metavar="CSV", help="Save the lines that only the bank has, for `import`."),
    ] = None


@with_options(timeout=30.0)
def reconcile_command(
    file: Annotated[
        Path, typer.Argument(help="A CSV, TSV, CAMT.053, MT940 or OFX file, or a workbook.")
    ],
    *,
    request: ReconcileRequest,
    nodes: ClientOptions,
) -> None:
    """Compare a bank statement with an account, and list the differences. Records nothing.

    The exit code is 0 if everything matches or is in transit, and 34 if differences remain.
    --output writes a .csv or .xlsx file. See docs/reconciliation.md.
    """
    _check(request)
    with reading(file):
        table, rows = _read(file, request, as_json=nodes.as_json)
        window, balances = _window(table, rows, request), _closing_balances(table, request)
        lookback = LOOKBACK_DAYS if balances else 0
        books = nodes.call(
            lambda ledger: read_books(
                ledger, request.account, window, lookback=lookback, at_index=request.at_index
            )
        )
        report = _compare(rows, books, window, balances, request)
    writer = ReportWriter(report, books.page)
    writer.save(request.output, request.bank_only)
    if nodes.as_json:
        writer.print_json()
    else:
        writer.print_text(has_items=request.output is None)
    if not balances:
        print_note("the file has no balance, so none was compared. Pass `--closing-balance AMOUNT`")
    if report.unexplained and window.last - window.first < window.days:
        print_note(
            "earlier payments may still be in transit. Download a period of more than "
            f"{counted(window.days, 'day')}, or concatenate the daily CAMT.053 or MT940 files"
        )
    if count := report.differences:
        detail = f"{request.account} is not reconciled with {file}: {counted(count, 'difference')}"
        raise CommandError(detail, ExitCode.NOT_RECONCILED)


def _check(request: ReconcileRequest) -> None:
    """Raise CommandError for an invalid option, before anything is read."""
    check_days({"--from": request.first, "--to": request.last})
    if request.closing_balance is not None and not _AMOUNT.fullmatch(request.closing_balance):
        raise CommandError("--closing-balance needs an amount such as -1234.50", ExitCode.USAGE)
    if request.output and request.output.suffix.lower() not in SUFFIXES:
        raise CommandError("--output needs a name that ends with .csv or .xlsx", ExitCode.USAGE)
    if request.bank_only and request.bank_only.suffix.lower() != ".csv":
        raise CommandError("--bank-only needs a name that ends with .csv", ExitCode.USAGE)


def _read(file: Path, request: ReconcileRequest, *, as_json: bool) -> tuple[Table, list[Row]]:
    """Return the table and its rows that move money. Raises TableError or CommandError."""
    rows, skipped, table = read_statement(file, request, request.account, as_json=as_json)
    if not table.is_dated:
        raise TableError("no column contains the date. Pass `--date COLUMN`")
    ImportReport(file, "row", as_json=as_json).note_rows(list(skipped), "skipped")
    for warning in table.warnings:
        warn(warning)
    return table, rows


def _window(table: Table, rows: list[Row], request: ReconcileRequest) -> Window:
    """Return the statement's period. Raises TableError if it is unknown or excludes a row."""
    days = {row.date or "" for row in rows} | set(table.days or ())
    last = request.last or max(days, default="")
    first = request.first or min(days, default=last)
    if not last:
        raise TableError("the file has no rows, so its period is unknown. Pass `--from` and `--to`")
    for row in rows:
        if not first <= (row.date or "") <= last:
            raise TableError(
                f"row {row.line}: {row.date} is outside the period from {first} to {last}. "
                "`--from` and `--to` must include the whole statement"
            )
    if first > last:
        raise TableError(f"--from {first} is after the statement's last day, {last}")
    if table.days and last > table.days[1]:
        warn(f"the statement ends on {table.days[1]}, so it does not confirm the balance on {last}")
    return Window(day_of(first), day_of(last), request.days)


def _closing_balances(table: Table, request: ReconcileRequest) -> list[Decimal]:
    """Return the bank's closing balance, or two candidates if the order of the rows is unclear."""
    stated = list(dict.fromkeys(one.closing for one in table.periods))
    if request.closing_balance is None:
        return stated
    given = Decimal(request.closing_balance)
    if stated and rounded(given) not in map(rounded, stated):
        raise TableError(f"the file closes with {stated[0]:f}, but --closing-balance is {given:f}")
    return [given]


def _compare(
    rows: list[Row],
    books: Books,
    window: Window,
    balances: list[Decimal],
    request: ReconcileRequest,
) -> Report:
    lines, decimals = [bank_line(row, books.page) for row in rows], books.page.decimals
    sign = None if request.mirrored is None else -1 if request.mirrored else 1
    closings: list[int | None] = []
    for balance in balances:
        try:
            closings.append(units(balance, decimals))
        except TableError:  # A workbook computes its balances in floating point.
            closings.append(units(rounded(balance), decimals))
    reports = (reconcile(lines, books, window, closing, sign) for closing in closings or [None])
    return min(reports, key=lambda one: one.differences)
