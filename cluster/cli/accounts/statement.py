"""`bitnexus statement`: writes the entries of an account, or a user's records."""

import datetime as dt
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated, BinaryIO, Final, Literal

import msgspec
import typer
lazy from xlsxwriter import Workbook

from bitnexus.cluster.bookkeeping.reports import tables
from bitnexus.cluster.cli.accounts.accounts import (
    ByOption,
    ProofOption,
    ShortOption,
    proof_basis,
    read_trust,
    save_proof,
)
from bitnexus.cluster.cli.ledger_values import MAX_PAGE, has_account
from bitnexus.cluster.cli.node_options import ClientOptions, FilterOptions, with_options
from bitnexus.cluster.cli.proof_report import OnEntry
from bitnexus.cluster.cli.trust_options import TrustOptions
from bitnexus.cluster.errors import CommandError, ExitCode, exit_on
from bitnexus.cluster.files import naming, new_file
from bitnexus.cluster.output import TextTable, counted, print_line, print_note
from bitnexus.node.protocol.account_types import Statement, StatementRow, encode_exact
from bitnexus.node.protocol.input.times import parse_moment, parse_zone, time_text
from bitnexus.node.system.printable import printable
lazy from bitnexus.cluster.bookkeeping.reports.workbook import (
    EXACT_DIGITS,
    Sheet,
    WorkbookLimitError,
    add_table,
    new_workbook,
)
lazy from bitnexus.node.client.ledger import LedgerClient
lazy from bitnexus.node.proofs.policy import Policy
lazy from bitnexus.node.proofs.statements import ProvedStatement
lazy from bitnexus.node.protocol.shapes import HistoryItem

Format = Literal["table", "csv", "xlsx"]
OutputOption = Annotated[
    Path | None,
    typer.Option("--output", "-o", help="A new file to write. (default: standard output)"),
]

SUFFIXES: Final[dict[str, Format]] = {".csv": "csv", ".xlsx": "xlsx"}
_UNSUPPORTED_SUFFIXES: Final = (".pdf", ".xls", ".ods")
_SHOWN: Final = (
    *("date", "kind", "amount", "balance", "held", "status"),
    *("counterparty", "memo", "reference", "transfer"),
)
"""The columns of an account's table. A terminal cuts long lines, so the amounts come early."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StatementOptions(FilterOptions):
    """The options that select the rows of a statement, and its format."""

    by: ByOption = None
    at_index: Annotated[
        int | None,
        typer.Option(metavar="N", min=0, help="As of this block, to issue a statement again."),
    ] = None
    time_zone: Annotated[
        str,
        typer.Option(metavar="NAME", help="The zone of recording times, such as Europe/Berlin."),
    ] = "UTC"
    output: OutputOption = None
    form: Annotated[
        Format | None,
        typer.Option(
            "--format",
            help="(default: by the name of --output, else a table for an account, CSV for records)",
        ),
    ] = None

    @property
    def zone(self) -> dt.tzinfo:
        """The value of `--time-zone`. Raises CommandError if it is invalid."""
        with exit_on(ValueError, code=ExitCode.USAGE, prefix="--time-zone "):
            return parse_zone(self.time_zone)

    def period(self, *, needs_day: bool = False) -> tuple[str | None, str | None]:
        """Return `--from` and `--to` as booking dates, or as recording times in UTC."""
        if self.zone is dt.UTC and not needs_day:
            return self.first, self.last
        with exit_on(ValueError, OverflowError, code=ExitCode.USAGE, prefix="--from or --to: "):
            first, last = (
                None if text is None else parse_moment(text, needs_day=needs_day, zone=self.zone)
                for text in (self.first, self.last)
            )
            if first and last and first.first_us >= last.end_us:
                raise CommandError("--to is before --from", ExitCode.USAGE)
            if needs_day:
                return self.first, self.last
            return first and time_text(first.first_us), last and time_text(last.end_us - 1)


@with_options(timeout=30.0)
def statement(
    name: Annotated[str, typer.Argument(help="The account's name, or the user id.")],
    *,
    wanted: StatementOptions,
    of_account: Annotated[
        bool | None,
        typer.Option(
            "--account/--records",
            help="List the account's entries, or the user's records. Required for a name that"
            " is both.",
            show_default=False,
        ),
    ] = None,
    proof: ProofOption = None,
    short: ShortOption = None,
    trust: TrustOptions,
    nodes: ClientOptions,
) -> None:
    """Write the statement of an account or of a user's records, as a table, CSV or .xlsx.

    Records are selected by recording time by default. --json writes JSON Lines, which
    `bitnexus submit --file` can import for records. --proof proves that a statement is complete.
    """
    output, (since, until) = wanted.output, wanted.period()
    known, policy = read_trust(trust, proof, short=short)
    if (is_pinned := wanted.at_index is not None) and of_account is False:
        raise CommandError("--at-index cannot be combined with --records", ExitCode.USAGE)
    of_account = True if is_pinned else of_account
    if proof is not None:
        if of_account is False or wanted.kind or output or wanted.form:
            others = "--records, --kind, --format or --output"
            raise CommandError(f"--proof cannot be combined with {others}", ExitCode.USAGE)
        save_proof(partial(_prove, name, wanted, (known, policy), short=short), proof, nodes, known)
        return
    if wanted.form is not None and nodes.as_json:
        raise CommandError("--format cannot be combined with --json", ExitCode.USAGE)
    if wanted.form == "xlsx" and output is None:
        raise CommandError("--format xlsx requires --output", ExitCode.USAGE)
    if wanted.form is None and output is not None:
        wanted = replace(wanted, form=SUFFIXES.get(output.suffix.lower()))

    async def work(ledger: LedgerClient) -> str:
        if of_account or await _means_account(ledger, name, wants_records=of_account is False):
            count = await _write_entries(ledger, name, wanted, as_json=nodes.as_json)
            return f"{count:,} {'entry' if count == 1 else 'entries'}"
        count = await _write_records(ledger, name, wanted, as_json=nodes.as_json)
        if not count and (since or until) and wanted.by is None:
            print_note("no record was recorded in this period. For imported dates, pass --by date")
        return counted(count, "transaction")

    written = nodes.call(work)
    if output is not None and not nodes.as_json:
        print_line(f"wrote {written} of {name} to {output}")


async def _prove(
    account: str,
    wanted: StatementOptions,
    trust: tuple[bytes | None, Policy | None],
    ledger: LedgerClient,
    out: BinaryIO,
    on_entry: OnEntry,
    *,
    short: bool | None,
) -> ProvedStatement:
    cluster_id, policy = trust
    by = proof_basis(wanted.by, wanted.first, wanted.last, short=short)
    since, until = wanted.period(needs_day=by == "date")
    return await ledger.statement_proof(
        account,
        since=since,
        until=until,
        at_index=wanted.at_index,
        by=by,
        cluster_id=cluster_id,
        policy=policy,
        short=short,
        out=out,
        on_entry=on_entry,
    )


async def _means_account(ledger: LedgerClient, name: str, *, wants_records: bool) -> bool:
    """Return True for an account, and False for a user. Raises CommandError for both or neither."""
    is_account = not wants_records and await has_account(ledger, name, "linearizable")
    is_user = bool((await ledger.history_page(name, limit=1)).transactions)
    if is_account and is_user:
        detail = f"{name!r} is an account, and also a user with records"
        raise CommandError(f"{detail}. Pass --account or --records", ExitCode.USAGE)
    if not is_account and not is_user:
        detail = f"no user with the id {name!r} has records"
        if not wants_records:
            detail = f"no account is named {name!r}, and no user with that id has records"
        raise CommandError(detail, ExitCode.NOT_FOUND)
    return is_account


async def _write_entries(
    ledger: LedgerClient, account: str, wanted: StatementOptions, *, as_json: bool
) -> int:
    """Write an account's statement, and return its number of entries."""
    suffix = wanted.output.suffix.lower() if wanted.output else ""
    if wanted.form is None and suffix in _UNSUPPORTED_SUFFIXES:
        advice = "Use .xlsx or .csv, or print the statement from the explorer"
        raise CommandError(f"cannot write a statement as {suffix}. {advice}", ExitCode.USAGE)
    pages = ledger.statement(
        account,
        since=wanted.first,
        until=wanted.last,
        by=wanted.by,
        time_zone=wanted.time_zone,
        at_index=wanted.at_index,
        page_size=MAX_PAGE,
    )
    head, count = await anext(pages), 0  # create the file only after the first response
    title = tables.title_of(head, wanted.first, wanted.last)

    async def entries() -> AsyncIterator[StatementRow]:
        nonlocal count
        page: Statement | None = head
        while page is not None:
            for entry in page.rows:
                if wanted.kind in {None, entry.kind}:
                    count += 1
                    yield entry
            page = await anext(pages, None)

    async def rows() -> AsyncIterator[Sequence[tables.Cell]]:
        yield tables.balance_cells(head, title, is_opening=True)
        async for entry in entries():
            yield tables.account_cells(entry)
        yield tables.balance_cells(head, title, is_opening=False)

    with new_output(wanted.output) as stream:
        if as_json:
            async for entry in entries():
                stream.write(encode_exact(entry) + b"\n")
        elif wanted.form in {None, "table"}:
            stream.write(f"{printable(title)}\n".encode())
            await _write_rows(
                stream, _SHOWN, (_shown(row, head.by) async for row in rows()), wanted
            )
        else:
            await _write_rows(stream, tables.ACCOUNT_COLUMNS, rows(), wanted)
    return count


def _shown(row: Sequence[tables.Cell], by: str) -> list[tables.Cell]:
    """Select the cells of the table. Its `date` is the date or time by which it is sorted."""
    cells = dict(zip(tables.ACCOUNT_COLUMNS, row, strict=True))
    if not cells["transfer"]:
        cells["memo"] = ""  # the title is above the table
    if cells["forced"]:
        cells["status"] = f"{cells['status']}, forced"
    if by == "time":
        cells["date"] = cells["recorded"]
    return [cells[name] for name in _SHOWN]


async def _write_records(
    ledger: LedgerClient, user: str, wanted: StatementOptions, *, as_json: bool
) -> int:
    """Write a user's records, and return their number."""
    items = (_records_by_date if wanted.by == "date" else _records)(ledger, user, wanted)
    item, count = await anext(items, None), 0  # create the file only after the first response

    async def rest() -> AsyncIterator[HistoryItem]:
        nonlocal item, count
        while item is not None:
            count += 1
            yield item
            item = await anext(items, None)

    with new_output(wanted.output) as stream:
        if as_json:
            async for one in rest():
                stream.write(msgspec.json.encode(one) + b"\n")
        else:
            zone = wanted.zone
            rows = (tables.record_cells(one, zone) async for one in rest())
            wanted = replace(wanted, form=wanted.form or "csv")
            await _write_rows(stream, tables.RECORD_COLUMNS, rows, wanted)
    return count


def _records(
    ledger: LedgerClient, user: str, wanted: StatementOptions
) -> AsyncIterator[HistoryItem]:
    since, until = wanted.period()
    return ledger.transactions(
        user, order="asc", page_size=MAX_PAGE, since=since, until=until, kind=wanted.kind
    )


async def _records_by_date(
    ledger: LedgerClient, user: str, wanted: StatementOptions
) -> AsyncIterator[HistoryItem]:
    """Read the whole history, and sort the records of the period in memory."""
    (first, last), zone = wanted.period(needs_day=True), wanted.zone
    dated = []
    async for item in _records(ledger, user, replace(wanted, first=None, last=None)):
        day = tables.record_date(item, zone).isoformat()
        if (first or day) <= day <= (last or day):
            dated.append((day, item))
    for _, item in sorted(dated, key=lambda pair: pair[0]):
        yield item


async def _write_rows(
    stream: BinaryIO,
    columns: Sequence[str],
    rows: AsyncIterator[Sequence[tables.Cell]],
    wanted: StatementOptions,
) -> None:
    if wanted.form in SUFFIXES.values():
        await write_file(stream, columns, rows, wanted.form, "Statement")
        return
    table = TextTable(columns, right="amount balance held", to_file=wanted.output is not None)
    async for lines in table.stream(list(map(tables.cell_text, row)) async for row in rows):
        stream.write("".join(f"{line}\n" for line in lines).encode())


async def write_file(
    stream: BinaryIO,
    columns: Sequence[str],
    rows: AsyncIterator[Sequence[tables.Cell]],
    form: Format | None,
    sheet_name: str,
) -> None:
    """Write a table as CSV or as a workbook. Raises CommandError."""
    if form == "csv":
        stream.write(tables.BYTE_ORDER_MARK + tables.csv_line(columns))
        async for row in rows:
            stream.write(tables.csv_line(row))
        return
    with writing_workbook(stream) as (book, sheets):
        sheets.append(sheet := add_table(book, columns, sheet_name))
        async for row in rows:
            sheet.add(row)


@contextmanager
def writing_workbook(stream: BinaryIO) -> Iterator[tuple[Workbook, list[Sheet]]]:
    """Yield a new workbook, and a list to which the caller adds its sheets. Raises CommandError."""
    sheets: list[Sheet] = []
    with exit_on(WorkbookLimitError, code=ExitCode.USAGE), new_workbook(stream) as book:
        yield book, sheets
    if inexact := sum(one.inexact for one in sheets):
        print_note(
            f"wrote {counted(inexact, 'amount')} as text, which sums ignore, because a "
            f"spreadsheet would round numbers with more than {EXACT_DIGITS} digits"
        )


@contextmanager
def new_output(output: Path | None) -> Iterator[BinaryIO]:
    """Open stdout or a new file. The file is removed if writing fails."""
    if output is None:
        sys.stdout.flush()
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
        return
    with naming(output), new_file(output) as stream:
        yield stream


def check_days(options: dict[str, str | None]) -> None:
    """Raise CommandError for the first option whose value is not a day."""
    for option, text in options.items():
        with exit_on(ValueError, code=ExitCode.USAGE, prefix=f"{option}: "):
            if text is not None:
                parse_moment(text, needs_day=True)
