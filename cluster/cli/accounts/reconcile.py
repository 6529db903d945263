"""`bitnexus reconcile`: reads a bank statement and an account, and reports their differences."""

from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Annotated, NamedTuple

import typer

from bitnexus.cluster import files
from bitnexus.cluster.bookkeeping.imports.balances import rounded
from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.questions import joined
from bitnexus.cluster.bookkeeping.imports.tables import Table
from bitnexus.cluster.bookkeeping.imports.transfers import Row
from bitnexus.cluster.bookkeeping.reconcile.bookings import flag_second_bookings
from bitnexus.cluster.bookkeeping.reconcile.candidates import Decisions
from bitnexus.cluster.bookkeeping.reconcile.decisions import DecisionFile
from bitnexus.cluster.bookkeeping.reconcile.items import (
    DEFAULT_DAYS,
    Books,
    Item,
    Window,
    bank_line,
    date_of,
    day_of,
    read_books,
    read_distant,
    units,
)
from bitnexus.cluster.bookkeeping.reconcile.previous import (
    Carried,
    SavedReport,
    carry,
    read_report,
    with_carried,
)
from bitnexus.cluster.bookkeeping.reconcile.report import LOOKBACK_DAYS, Report, reconcile
from bitnexus.cluster.bookkeeping.recording.report import ImportReport, reading
from bitnexus.cluster.cli.accounts.import_reading import read_statement
from bitnexus.cluster.cli.accounts.reconcile_output import ReportWriter
from bitnexus.cluster.cli.accounts.statement import SUFFIXES, OutputOption, check_days
from bitnexus.cluster.cli.import_options import ClosingBalance, ReadRequest, check_closing_balance
from bitnexus.cluster.cli.node_options import ClientOptions, with_options
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.output import counted, print_note, warn
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.system.files.text import TextFileError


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
    closing_balance: ClosingBalance = None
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
    previous: Annotated[
        Path | None,
        typer.Option(metavar="REPORT", help="The last --json report, whose open items carry over."),
    ] = None
    decisions: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="An --output file with the column `decision` filled in."),
    ] = None
    confirm_amounts: Annotated[
        bool,
        typer.Option(
            "--confirm-amounts/--no-confirm-amounts",
            help="Whether a match by amount alone waits for a decision.",
        ),
    ] = True
    output: OutputOption = None
    bank_only: Annotated[
        Path | None,
        typer.Option(
            metavar="CSV",
            help="Save the lines that only the bank has, for `import`. If any decision is "
            "`book ACCOUNT`, save only the lines with such a decision.",
        ),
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

    The exit code is 0 if everything matches, is in transit or is explained, and 34 if differences
    remain. --output writes a .csv or .xlsx file. See docs/books/reconciliation.md.
    """
    _check(request)
    previous, marks = _read_previous(request), _read_decisions(request.decisions)
    with reading(file):
        table, rows = _read(file, request, as_json=nodes.as_json)
        window, balances = _window(table, rows, request), _closing_balances(table, request)
        sides = nodes.call(partial(_read_sides, rows, window, balances, previous, request))
        if questions := table.questions(lambda _: sides.books.page.currency):
            raise TableError(joined(questions))
    report = min(map(sides.compare, sides.closings), key=lambda one: one.differences)
    lines, keys = _unmatched_lines(report), marks.missing_entries(report) if marks else set()
    keys |= {key for pair in report.decisions.pairs for key in pair} - report.items.keys()
    if lines or keys:
        unconfirmed = window.first if report.unexplained else report.unconfirmed_before
        before = unconfirmed if request.bank_only or marks else None
        books = nodes.call(
            lambda ledger: read_distant(ledger, sides.books, window, lines, before, keys=keys)
        )
        if len(books.older) > len(sides.books.older):
            sides = sides._replace(books=books)
            report = sides.compare(report.bank_balance)
    if request.decisions and marks:
        sides = sides._replace(is_mirrored=report.is_mirrored)
        with reading(request.decisions):
            report = marks.apply(report, partial(sides.compare, report.bank_balance))
        for warning in marks.outdated:
            warn(f"{request.decisions}: {warning}")
    if any(one.status == "in_transit_at_end" for one in report.findings):
        nodes.call(partial(flag_second_bookings, report, sides.books.page.account))
    writer = ReportWriter(report, sides.books.page, sides.cluster_id)
    writer.save(file, request.output, request.bank_only)
    if nodes.as_json:
        writer.print_json()
    else:
        writer.print_text(has_items=request.output is None)
    writer.print_manual_bookings(has_bank_only=request.bank_only is not None)
    _print_notes(report, request)
    if count := report.differences:
        detail = f"{request.account} is not reconciled with {file}: {counted(count, 'difference')}"
        raise CommandError(detail, ExitCode.NOT_RECONCILED)


class _Sides(NamedTuple):
    """The statement, the account and the open items that a comparison needs."""

    lines: list[Item]
    closings: list[int | None]
    books: Books
    window: Window
    cluster_id: str
    carried: Carried | None
    is_mirrored: bool | None
    confirms_amounts: bool

    def compare(self, closing: int | None, decisions: Decisions | None = None) -> Report:
        return reconcile(
            self.lines,
            self.books,
            self.window,
            closing,
            None if self.is_mirrored is None else -1 if self.is_mirrored else 1,
            carried=self.carried,
            decisions=decisions,
            confirms_amounts=self.confirms_amounts,
        )


def _check(request: ReconcileRequest) -> None:
    """Raise CommandError for an invalid option, before anything is read."""
    check_days({"--from": request.first, "--to": request.last})
    check_closing_balance(request.closing_balance)
    if request.output and request.output.suffix.lower() not in SUFFIXES:
        raise CommandError("--output needs a name that ends with .csv or .xlsx", ExitCode.USAGE)
    if request.bank_only and request.bank_only.suffix.lower() != ".csv":
        raise CommandError("--bank-only needs a name that ends with .csv", ExitCode.USAGE)


def _read_previous(request: ReconcileRequest) -> SavedReport | None:
    if (path := request.previous) is None:
        return None
    with reading(path), files.naming(path), path.open("rb") as stream:
        report = read_report(stream)
    if {report.mirrored, request.mirrored} == {True, False}:
        flag = "--mirrored" if report.mirrored else "--not-mirrored"
        detail = f"--previous {path}: the report has the opposite sign. Pass `{flag}`"
        raise CommandError(detail, ExitCode.USAGE)
    return report


def _read_decisions(path: Path | None) -> DecisionFile | None:
    if path is None:
        return None
    with reading(path), files.naming(path), path.open("rb") as stream:
        try:
            return DecisionFile(stream)
        except TextFileError as error:  # `--encoding` applies only to the statement.
            raise TableError(f"{error}. Save the file as .xlsx or as UTF-8") from error


def _read(file: Path, request: ReconcileRequest, *, as_json: bool) -> tuple[Table, list[Row]]:
    """Return the table and its rows that move money. Raises TableError or CommandError."""
    rows, skipped, table = read_statement(file, request, request.account, as_json=as_json)
    if not table.is_dated:
        raise TableError("no column contains the date. Pass `--date COLUMN`")
    ImportReport(file, "row", as_json=as_json).note_rows(list(skipped), "skipped")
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
    balances = table.balances  # A single balance in a title can be that of a later day.
    periods = balances.periods if balances.is_running or balances.is_confirmed else ()
    stated = list(dict.fromkeys(period.closing for period in periods))
    if request.closing_balance is None:
        return stated
    given = Decimal(request.closing_balance)
    if stated and rounded(given) not in map(rounded, stated):
        raise TableError(f"the file closes with {stated[0]:f}, but --closing-balance is {given:f}")
    return [given]


async def _read_sides(
    rows: list[Row],
    window: Window,
    balances: list[Decimal],
    previous: SavedReport | None,
    request: ReconcileRequest,
    ledger: LedgerClient,
) -> _Sides:
    lookback = LOOKBACK_DAYS if balances or previous else 0
    books = await read_books(
        ledger, request.account, window, lookback=lookback, at_index=request.at_index
    )
    cluster_id, decimals = (await ledger.cluster()).cluster_id, books.page.decimals
    carried, is_mirrored = None, request.mirrored
    lines = [bank_line(row, books.page) for row in rows]
    if previous:
        reason = previous.mismatch(books.page, cluster_id, window)
        if not (reason or balances):
            reason = previous.needs_balance(lines, window, decimals)
        if reason:
            raise CommandError(f"--previous {request.previous}: {reason}", ExitCode.USAGE)
        carried = carry(previous, window, decimals)
        books = await with_carried(ledger, books, window, carried, previous.read_index)
        is_mirrored = previous.mirrored if is_mirrored is None else is_mirrored
    closings = [_balance_units(one, decimals) for one in balances] or [None]
    return _Sides(
        lines, closings, books, window, cluster_id, carried, is_mirrored, request.confirm_amounts
    )


def _balance_units(balance: Decimal, decimals: int) -> int | None:
    try:
        return units(balance, decimals)
    except TableError:  # A workbook computes its balances in floating point.
        return units(rounded(balance), decimals)


def _unmatched_lines(report: Report) -> list[Item]:
    """Return the lines that could pay an entry of another period."""
    listed = (one for one in report.findings if one.status in {"bank_only", "ambiguous"})
    return [line for one in listed for line in one.lines]


def _print_notes(report: Report, request: ReconcileRequest) -> None:
    window = report.window
    if report.bank_balance is None:
        print_note("the file has no balance, so none was compared. Pass `--closing-balance AMOUNT`")
        recent = [one for one in report.doubtful if one.day >= window.first - window.days]
        if recent and not request.previous:
            first = min(recent, key=lambda one: (one.day, one.transfer))
            warn(
                f"the statement has no line for {counted(len(recent), 'transfer')} of the "
                f"{counted(window.days, 'day')} before the period, starting with {first.transfer} "
                f"of {date_of(first.day)}. Pass `--previous REPORT` to check that they arrived"
            )
    if report.unexplained and window.last - window.first < window.days and not request.previous:
        print_note(
            "earlier payments may still be in transit. Download a period of more than "
            f"{counted(window.days, 'day')}, or concatenate the daily CAMT.053 or MT940 files"
        )
    undecided = [
        one for one in report.findings if one.status == "ambiguous" and not report.is_explained(one)
    ]
    if request.confirm_amounts and any(one.basis == "amount" for one in undecided):
        print_note(
            "a match by amount alone needs a decision in `--decisions`. "
            "To accept such a match if it is unique, pass `--no-confirm-amounts`"
        )
    waiting = [line for one in undecided for line in one.lines]
    if waiting and request.bank_only:
        print_note(
            f"--bank-only omits {counted(len(waiting), 'line')} that the ledger may already have. "
            "Fill in the column `decision` of an --output file, and pass it as `--decisions`"
        )
