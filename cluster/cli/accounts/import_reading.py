"""Reads the bank statement of one account for a command that does not record its rows."""

from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from bitnexus.cluster.bookkeeping.imports.entries import Fault
from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.formats import open_table
from bitnexus.cluster.bookkeeping.imports.options import CONSTANT, TransferOptions, file_options
from bitnexus.cluster.bookkeeping.imports.questions import one_round, other_questions
from bitnexus.cluster.bookkeeping.imports.tables import Record, Skipped, Table
from bitnexus.cluster.bookkeeping.imports.transfers import Row, staged_record
from bitnexus.cluster.bookkeeping.recording.report import SHOWN_FAULTS, ImportReport, reading
from bitnexus.cluster.cli.import_input import Pipe, open_input
from bitnexus.cluster.cli.import_options import ReadRequest
from bitnexus.cluster.errors import ExitCode


class StatementFile(NamedTuple):
    """A statement that was read completely and has no invalid row."""

    rows: list[Row]
    """The rows that move money, in file order. Each amount is net of its `fee`."""
    skipped: list[Skipped]
    table: Table
    """Provides the bank's `balances`, the stated `days` and the open `questions`."""


def read_statement(
    file: Path, request: ReadRequest, account: str, *, as_json: bool = False
) -> StatementFile:
    """Read a file as `bitnexus import --account` does. Raises CommandError."""
    known = set(TransferOptions.__struct_fields__) - {"closing_balance"}
    flags = {name: value for name, value in asdict(request).items() if name in known}
    flags |= {"account": account, "user": CONSTANT + account, "kind": f"{CONSTANT}other"}
    options = file_options(flags, request.mapping, TransferOptions)
    faults: list[Fault] = []
    with open_input(file, is_whole=True) as stream:
        assert not isinstance(stream, Pipe), "the whole input was read"
        with reading(file), one_round(partial(open_table, stream, file.name), options):
            found = StatementFile([], [], table := open_table(stream, file.name, options))
            if not table.columns.has_amount:
                raise TableError("no column contains the amount. Pass `--amount COLUMN`")
            for item in table.read():
                if isinstance(item, Record):
                    fields = staged_record(table, item).payload | {
                        "line": item.row,
                        "fee": item.fee,
                    }
                    if (row := msgspec.convert(fields, Row)).amount:
                        found.rows.append(row)
                    else:
                        found.skipped.append(Skipped(item.row, "the amount is zero"))
                elif isinstance(item, Skipped):
                    found.skipped.append(item)
                elif len(faults) <= SHOWN_FAULTS:
                    faults.append(item)
    if faults:
        ImportReport(file, "row", as_json=as_json).refuse(
            faults, ExitCode.INPUT, other_questions(table)
        )
    return found
