"""`bitnexus operations`: records a JSON file of operations, or decides it in a dry run."""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import typer

from bitnexus.cluster.bookkeeping.imports.lookups import for_each
from bitnexus.cluster.cli.accounts.far_dates import question_dates
from bitnexus.cluster.cli.node_options import ClientOptions, with_options
from bitnexus.cluster.cli.write_options import WriteOptions
from bitnexus.cluster.errors import (
    CommandError,
    ExitCode,
    error_text,
    exit_code_of,
    with_available,
    worst_exit_code,
)
from bitnexus.cluster.files import reading
from bitnexus.cluster.output import counted, print_line, print_note, print_table, warn, write_json
from bitnexus.consensus.accounts.operations import Movement, decode_operation
from bitnexus.node.api.decoding.operation_decoder import RequestedList, read_operations
from bitnexus.node.client.errors import BatchError, LedgerClientError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Transfer
from bitnexus.node.protocol.input.operation_lists import AsyncOperations, Draft
from bitnexus.node.protocol.operation_results import AnyResult
from bitnexus.node.protocol.problem_kinds import ProblemError

_MAX_FILE_BYTES: Final = 16 << 20
_STATUS_TIMEOUT_S: Final = 2.0


@with_options(timeout=30.0)
def operations_command(
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE", help="The body of POST /operations, or - for standard input."
        ),
    ],
    *,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show what would happen, and record nothing.")
    ] = False,
    nodes: WriteOptions,
) -> None:
    """Record a JSON file of operations as an atomic group or an ordered batch.

    The file is {"atomic": true, "operations": [{"transfer": {...}}, {"capture": {...}}]}. In a
    batch, which omits "atomic": true, an item can also be a group: {"atomic": [...]}. If an
    operation is declined, also in a dry run, the command exits with code 29.
    """
    read = _read(file)
    is_dry_run = dry_run or read.is_dry_run
    if not is_dry_run:
        terms = (decode_operation(one.raw).terms for one in read.drafts)
        question_dates(one.date for one in terms if isinstance(one, Movement))

    def listed(ledger: LedgerClient) -> AsyncOperations:
        operations = (ledger.atomic if read.is_atomic else ledger.batch)(dry_run=is_dry_run)
        operations.drafts += (
            one._replace(signatures=()) if is_dry_run else one for one in read.drafts
        )
        return operations

    async def submit(ledger: LedgerClient) -> Sequence[AnyResult | LedgerClientError]:
        operations = listed(ledger)
        try:
            return await operations.submit(operations.finished())
        except BatchError as error:
            return error.outcomes

    if nodes.prepare is not None:
        nodes.save(nodes.call(lambda ledger: ledger.prepare(listed(ledger))))
    sent = datetime.now(UTC)
    results, index_before = nodes.call(partial(submit_after_status, submit, nodes))
    if not is_dry_run:
        note_repeats(results, index_before)
        warn_of_outdated(results, nodes, sent)
    print_results(results, nodes, read.drafts, is_dry_run=is_dry_run)


async def submit_after_status[Result](
    submit: Callable[[LedgerClient], Awaitable[Result]], nodes: ClientOptions, ledger: LedgerClient
) -> tuple[Result, int]:
    """Return the result of `submit`, and a block that was applied before it was sent, or else 0."""
    index = 0
    if not nodes.as_json:
        with suppress(LedgerClientError, TimeoutError):  # the write does not depend on this read
            async with asyncio.timeout(_STATUS_TIMEOUT_S):
                index = (await ledger.cluster()).applied_index
    return await submit(ledger), index


def note_repeats(results: Sequence[object], index_before: int) -> None:
    """Report the results whose blocks were applied before the request was sent."""
    blocks = [getattr(one, "index", None) for one in results]
    if repeats := [index for index in blocks if index is not None and index <= index_before]:
        print_note(
            f"{len(repeats)} of {counted(len(results), 'operation')} had been recorded earlier, "
            f"from block {min(repeats)} on. A repeat changes nothing"
        )


def warn_of_outdated(results: Sequence[object], nodes: ClientOptions, sent: datetime) -> None:
    """Warn about each transfer from before `sent` whose status has changed, as in a replay."""
    transfers = (one for one in results if isinstance(one, Transfer))
    earlier = [one for one in transfers if datetime.fromisoformat(one.timestamp) < sent]

    async def check(ledger: LedgerClient, result: Transfer) -> None:
        if (status := (await ledger.get_transfer(result.id)).status) != result.status:
            warn(f"{result.id} was recorded by an earlier request, and its status is now {status}")

    try:
        if earlier:
            nodes.call(lambda ledger: for_each(earlier, partial(check, ledger)))
    except CommandError as error:  # The operations are recorded, so the command must not fail.
        warn(f"the results appear to be from an earlier request, and may be outdated: {error}")


def print_results(
    results: Sequence[AnyResult | LedgerClientError],
    nodes: ClientOptions,
    drafts: Sequence[Draft],
    *,
    is_dry_run: bool = False,
) -> None:
    """Print each operation's result. Raises CommandError for any failure or decline."""
    if nodes.as_json:
        shown = [
            {"status": "failed", "detail": str(one)} if isinstance(one, Exception) else one
            for one in results
        ]
        write_json({"results": shown, "dry_run": is_dry_run})
    else:
        headers = ["#", "id", "kind", "status", "detail"]
        rows = [[str(position), *_row(one)] for position, one in enumerate(results)]
        typed = [draft.source.text or draft.source.key or "" for draft in drafts]
        if any(typed):
            headers.insert(1, "text id or key")
            for row, text in zip(rows, typed, strict=True):
                row.insert(1, text)
        print_table(headers, rows)
        if is_dry_run:
            print_line("This was a dry run. Nothing was recorded.")
    if failures := [result for result in results if isinstance(result, Exception)]:
        raise batch_error(failures, len(results))
    if declined := sum(getattr(one, "reason", None) is not None for one in results):
        detail = f"declined: {declined} of {counted(len(results), 'operation')}"
        raise CommandError(f"{detail} in a dry run" if is_dry_run else detail, ExitCode.DECLINED)


def batch_error(failures: Sequence[Exception], count: int) -> CommandError:
    """Return the error of a list of `count` operations, which describes its worst failure."""
    by_code = {exit_code_of(failure): failure for failure in reversed(failures)}
    code = worst_exit_code(by_code)
    text = error_text(by_code.get(code, failures[0]))
    return CommandError(f"{len(failures)} of {counted(count, 'operation')} failed: {text}", code)


def _row(result: AnyResult | LedgerClientError) -> tuple[str, str, str, str]:
    if isinstance(result, Exception):
        return "", "", "failed", str(result)
    moved = ", ".join(f"{one.account} {one.amount:f} {one.currency}" for one in result.postings)
    detail = (getattr(result, "detail", None) or moved).removeprefix("declined: ")
    detail = with_available(detail, result.available)
    status = f"{result.status}, forced" if result.forced else result.status
    return result.id, result.kind, status, detail


def _read(file: Path) -> RequestedList:
    with (
        reading(file),
        nullcontext(sys.stdin.buffer) if file == Path("-") else file.open("rb") as stream,
    ):
        body = stream.read(_MAX_FILE_BYTES + 1)
        if len(body) > _MAX_FILE_BYTES:
            raise CommandError(f"{file} is too large for a list of operations", ExitCode.INPUT)
        text = body.decode(json.detect_encoding(body))
    try:
        return asyncio.run(read_operations(text.encode()))
    except ProblemError as error:
        raise CommandError(f"{file}: {error.problem.detail}", ExitCode.INPUT) from None
