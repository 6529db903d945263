"""The options of the commands that read a file, such as `submit --file` and `import`."""

import re
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Final, Literal

import typer

from bitnexus.cluster.errors import CommandError, ExitCode

file_option: Final = partial(typer.Option, rich_help_panel="A file")


_of_table: Final = partial(typer.Option, rich_help_panel="A table (CSV, TSV or a workbook)")
_column: Final = partial(
    typer.Option, metavar="COLUMN", rich_help_panel="Columns of a table (a name, a number or none)"
)


ClosingBalance = Annotated[
    str | None,
    typer.Option(
        metavar="AMOUNT", help="The bank's balance, if the file has none. A debt is negative."
    ),
]


def check_closing_balance(text: str | None) -> None:
    """Raise CommandError if the value of `--closing-balance` is not an amount."""
    if text is not None and not re.fullmatch(r"[+-]?[0-9]{1,38}(\.[0-9]{1,38})?", text):
        raise CommandError("--closing-balance needs an amount such as -1234.50", ExitCode.USAGE)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadRequest:
    """The options that determine how a file is read."""

    amount: Annotated[str | None, _column(help="The amount. Money out is negative.")] = None
    debit: Annotated[str | None, _column(help="Money out, instead of --amount.")] = None
    credit: Annotated[str | None, _column(help="Money in, instead of --amount.")] = None
    sign: Annotated[
        str | None, _column("--sign-column", help="Whether the amount is a debit or a credit.")
    ] = None
    fee: Annotated[str | None, _column(help="A fee that the amount does not include.")] = None
    currency: Annotated[str | None, _column(help="The currency, or =CODE for all rows.")] = None
    date: Annotated[str | None, _column(help="The booking date.")] = None
    memo: Annotated[str | None, _column(help="The description.")] = None
    reference: Annotated[str | None, _column(help="The reference.")] = None
    balance: Annotated[
        str | None, _column(help="The running balance. none if the file has no balance.")
    ] = None
    status: Annotated[str | None, _column(help="Whether a payment is pending or failed.")] = None
    ignore_columns: Annotated[
        list[str] | None,
        _column(
            metavar="A,B",
            help="Columns that affect no amount or date, and are never recorded.",
        ),
    ] = None
    mapping: Annotated[
        Path | None,
        file_option(metavar="TOML", help="Read the file, table and column options from TOML."),
    ] = None
    encoding: Annotated[
        str | None,
        file_option(
            metavar="NAME",
            help="The text encoding, such as cp1252. (default: detect UTF-8, UTF-16 or UTF-32)",
        ),
    ] = None
    bank_account: Annotated[
        str | None,
        file_option(
            metavar="NUMBER", help="The account to read, if a CAMT, MT940 or OFX file has several."
        ),
    ] = None
    decimal: Annotated[
        Literal["comma", "point"] | None, _of_table(help="The decimal mark in amounts like 1.250.")
    ] = None
    units: Annotated[
        Literal["major", "minor"] | None,
        _of_table(help="Whether 1999 means 1999.00 (major) or 19.99 (minor, such as cents)."),
    ] = None
    dates: Annotated[
        Literal["day-first", "month-first", "year-first", "as-written"] | None,
        _of_table(help="How to read ambiguous dates such as 03/04/2026."),
    ] = None
    century_start: Annotated[
        int | None,
        _of_table(
            metavar="YEAR", min=1900, max=2100, help="The earliest year for two-digit years."
        ),
    ] = None
    unsigned: Annotated[
        Literal["debit", "credit"] | None,
        _of_table(help="How to treat unsigned amounts. Use debit for credit card charges."),
    ] = None
    debit_values: Annotated[
        str | None,
        _of_table(metavar="A,B", help="The --sign-column values or OFX types that mark a debit."),
    ] = None
    settled_values: Annotated[
        list[str] | None,
        _of_table(metavar="A,B", help="Further statuses of rows that moved money."),
    ] = None
    unsettled: Annotated[
        Literal["skip", "record"] | None,
        _of_table(help="What to do with rows that are not settled."),
    ] = None
    sheet: Annotated[str | None, _of_table(metavar="NAME", help="The worksheet to read.")] = None
    header_row: Annotated[
        int | None,
        _of_table(metavar="N", min=0, max=1000, help="The header row number, or 0 for none."),
    ] = None
    where: Annotated[
        list[str] | None,
        _of_table(
            metavar="COLUMN=VALUE",
            help="Read only the rows with this value, such as Currency=EUR. Can be repeated.",
        ),
    ] = None
    extra_cells: Annotated[
        Literal["join"] | None, _of_table(help="Append a row's extra cells to its last column.")
    ] = None
    balance_rows: Annotated[
        list[str] | None,
        _of_table(
            metavar="TEXT",
            help="The text of rows that state a balance or a total. Can be repeated.",
        ),
    ] = None
    skip_rows: Annotated[
        list[str] | None,
        _of_table(metavar="ROWS", help="Skip these rows, such as 2,15-17 or hidden."),
    ] = None
    keep_rows: Annotated[
        list[str] | None,
        _of_table(metavar="ROWS", help="Read these rows even if they look like totals."),
    ] = None
    new_rows: Annotated[
        list[str] | None,
        _of_table(metavar="ROWS", help="Confirm that these possible duplicates are new payments."),
    ] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class FileRequest(ReadRequest):
    """The options of the commands that record a file."""

    metadata_columns: Annotated[
        list[str] | None,
        _column(metavar="A,B", help="Further columns to record. They cannot be erased."),
    ] = None
    id_from: Annotated[
        str | None,
        file_option(
            metavar="FIELD",
            help="Derive each id from the user and this field, such as an invoice number.",
        ),
    ] = None
    source: Annotated[
        str | None,
        _of_table(metavar="NAME", help="The account name, if a user has several bank accounts."),
    ] = None
    similar: Annotated[
        Literal["skip", "record"] | None,
        _of_table(help="What to do with rows that nearly match a recorded transaction."),
    ] = None
    dry_run: Annotated[
        bool,
        file_option("--dry-run", help="Record nothing. Run all checks and show a preview."),
    ] = False
    rest: Annotated[
        bool,
        file_option(
            "--rest",
            help="Record only the missing rows, and exit with 0 if no row is missing. A table "
            "without dates or ids needs this option to resume.",
        ),
    ] = False
    again: Annotated[
        bool, file_option("--again", help="Record the whole file, even if it is already recorded.")
    ] = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ImportRequest(FileRequest):
    """The options of `submit --file`, except --user and --kind."""

    in_flight: Annotated[
        int,
        file_option(
            metavar="N",
            min=1,
            max=64,
            help="How many batches to send at once. Above 1, file order is not preserved.",
        ),
    ] = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class TransfersRequest(FileRequest):
    """The options of `import`. See `TransferOptions` for `user` and `kind`."""

    account: Annotated[
        str | None, typer.Option(metavar="NAME", help="The account of a bank statement.")
    ] = None
    counter_account: Annotated[
        str | None, typer.Option(metavar="NAME", help="The other account of each of its rows.")
    ] = None
    closing_balance: ClosingBalance = None
    fee_account: Annotated[
        str | None, typer.Option(metavar="NAME", help="The account that receives the fees.")
    ] = None
    kind: Annotated[
        str | None, _column("--from", help="The debited account, or =NAME. (default: from)")
    ] = None
    user: Annotated[
        str | None, _column("--to", help="The credited account, or =NAME. (default: to)")
    ] = None
    open_accounts: Annotated[
        bool, typer.Option("--open-accounts", help="Open the accounts that do not exist.")
    ] = False
    floor: Annotated[
        str | None,
        typer.Option(
            metavar="AMOUNT|none",
            help="The floor of the accounts that are opened. A list of transfers requires it. "
            "(default for a statement: none)",
        ),
    ] = None
    opening_from: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Transfer the file's opening balance from this account, if it is needed.",
        ),
    ] = None
    keep_ids: Annotated[
        bool,
        typer.Option("--keep-ids", help="Record each transfer under the id in its column `id`."),
    ] = False
    retry_declined: Annotated[
        bool, typer.Option("--retry-declined", help="Submit declined rows again, under new ids.")
    ] = False
    undo: Annotated[
        bool,
        typer.Option(
            "--undo", help="Preview and reverse the transfers that this command recorded."
        ),
    ] = False
    yes: Annotated[bool, typer.Option("--yes", help="With --undo, do not ask.")] = False
