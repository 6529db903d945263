"""`bitnexus import`: applies the options to each step of an import, and reports the results."""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.formats import open_for_undo, open_table
from bitnexus.cluster.bookkeeping.imports.options import (
    CONSTANT,
    RecordingOptions,
    TransferOptions,
    UndoOptions,
    file_options,
)
from bitnexus.cluster.bookkeeping.imports.questions import one_round
from bitnexus.cluster.bookkeeping.imports.undo import Imported
from bitnexus.cluster.bookkeeping.recording.report import ImportReport, reading
from bitnexus.cluster.bookkeeping.recording.transfer_import import TransferImport
from bitnexus.cluster.cli.accounts.import_undo import undo_import
from bitnexus.cluster.cli.import_checks import try_ledger
from bitnexus.cluster.cli.import_input import Pipe, open_input
from bitnexus.cluster.cli.import_options import TransfersRequest, check_closing_balance
from bitnexus.cluster.cli.node_options import with_options
from bitnexus.cluster.cli.write_options import SigningOptions
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.files import open_scratch_file
from bitnexus.node.client.ledger import LedgerClient


@with_options(timeout=30.0)
def import_command(
    file: Annotated[
        Path, typer.Argument(help="A CSV, TSV, CAMT.053, MT940 or OFX file, or a workbook.")
    ],
    *,
    request: TransfersRequest,
    nodes: SigningOptions,
) -> None:
    """Import a list of transfers, or the bank statement of an account, oldest row first.

    If a row is invalid, or balances do not confirm a statement, nothing is recorded. Recorded rows
    are skipped, so the same command resumes an interrupted import. --json prints one object per
    row.

    See docs/books/importing.md for examples, and docs/reference/spec/imports.md for the rules.
    """
    options = _options(request)
    if request.yes and not request.undo:
        raise CommandError("--yes applies only to --undo", ExitCode.USAGE)
    if request.keep_ids and request.again:
        detail = "--again cannot be combined with --keep-ids, because an id is recorded only once"
        raise CommandError(detail, ExitCode.USAGE)
    if (request.retry_declined or request.keep_ids) and not request.again:
        request = replace(request, rest=True)
    report = ImportReport(file, "row", as_json=nodes.as_json)
    with open_input(file, is_whole=True) as stream, open_scratch_file() as scratch:
        assert not isinstance(stream, Pipe), "the whole input was read"
        with reading(file), one_round(partial(open_table, stream, file.name), options):
            if request.undo:
                tables = open_for_undo(stream, file.name, options)
            else:
                tables = [open_table(stream, file.name, options)]
            readings: list[TransferImport] = []
            if len(tables) > 1:  # An undo needs only one valid reading.
                shared = ImportReport(file, "row", as_json=nodes.as_json, is_shared=True)
                for table in tables:
                    with suppress(CommandError, TableError):
                        readings.append(TransferImport(table, scratch, request, shared, options))
            readings = readings or [TransferImport(tables[0], scratch, request, report, options)]
        if request.undo:
            undo_import(nodes, request, report, partial(_find_imported, readings))
            return
        [rows] = readings
        if request.dry_run:
            rows.preview(try_ledger(nodes, rows.rehearse))
        else:
            nodes.call(rows.compare)
            if not (rows.declined or rows.moves_opening):
                rows.refuse_if_recorded()
            try:
                nodes.call(partial(rows.record, signatures=len(nodes.key_files or ())))
            except CommandError as error:
                detail = f"{error}; {rows.summary}; run the command again to resume"
                raise CommandError(detail, error.exit_code) from error
        rows.end()


async def _find_imported(readings: list[TransferImport], ledger: LedgerClient) -> Imported:
    """Return the transfers of the reading under which the file was recorded."""
    found = [await one.find_imported(ledger) for one in readings]
    return max(found, key=lambda one: (len(one.targets), one.reversed))


def _options(request: TransfersRequest) -> TransferOptions:
    """Merge the flags with the mapping file, and select the columns of both accounts."""
    flags = {name: getattr(request, name) for name in TransferOptions.__struct_fields__}
    shape = UndoOptions if request.undo else RecordingOptions
    options: TransferOptions = file_options(flags, request.mapping, shape)
    check_closing_balance(request.closing_balance)
    if request.closing_balance and options.account is None:
        raise CommandError("--closing-balance needs `--account NAME`", ExitCode.USAGE)
    if options.account is None and options.counter_account is None:
        user, kind = options.user or "to", options.kind or "from"
    elif (
        options.account
        and options.user is None
        and (options.kind is None) != (options.counter_account is None)
    ):
        user, kind = (
            CONSTANT + options.account,
            options.kind or f"{CONSTANT}{options.counter_account}",
        )
    else:
        advice = "or `--from COLUMN` if a column names the counter-account"
        detail = (
            f"for a bank statement, pass `--account NAME` and `--counter-account NAME`, {advice}"
        )
        raise CommandError(detail, ExitCode.USAGE)
    return msgspec.structs.replace(options, user=user, kind=kind)
