"""`bitnexus journal`: exports all accounts and transfers for hledger."""

from contextlib import aclosing, closing
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from bitnexus.cluster.bookkeeping.imports.lookups import read_rights
from bitnexus.cluster.bookkeeping.reports.all_transfers import all_transfers
from bitnexus.cluster.bookkeeping.reports.approvals import Approvals
from bitnexus.cluster.bookkeeping.reports.audit_trail import AuditTrail
from bitnexus.cluster.bookkeeping.reports.authors import Authors
from bitnexus.cluster.bookkeeping.reports.journal import Journal
from bitnexus.cluster.cli.accounts.statement import OutputOption, new_output
from bitnexus.cluster.cli.node_options import ClientOptions, with_options
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.files import naming, require_text_suffix
from bitnexus.cluster.output import counted, print_result, progress_bar, warn
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import TrialBalance


@with_options(timeout=30.0)
def journal(
    *,
    output: OutputOption = None,
    at_index: Annotated[
        int | None, typer.Option("--at-index", metavar="N", min=0, help="As of this block.")
    ] = None,
    mirrored: Annotated[
        bool,
        typer.Option("--mirrored", help="Reverse the signs, as in the totals of `trial-balance`."),
    ] = False,
    authors: Annotated[
        bool,
        typer.Option("--authors", help="Add each transfer's author, recording time and approvals."),
    ] = False,
    audit_log: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="FILE",
            help="A node's log, for authors that the chain lacks. Implies --authors. Repeatable.",
            show_default=False,
        ),
    ] = None,
    nodes: ClientOptions,
) -> None:
    """Export all accounts and transfers as an hledger journal, with balance assertions."""
    require_text_suffix(output, ".journal")
    if nodes.as_json and output is None:
        raise CommandError("--json prints a summary, so it requires --output", ExitCode.USAGE)
    with closing(Authors()) as logged:
        for file in audit_log or ():
            _read_log(file, logged)
        wanted = logged if authors or audit_log else None
        found = nodes.call(partial(_write, output, at_index, wanted, is_mirrored=mirrored))
    if missing := found.get("without_author"):
        warn(
            f"the author is unknown for {missing:,} of {counted(found['transfers'], 'transfer')}. "
            "The chain has authors only from format 4 on, and only for requests with a token. For "
            "older transfers, pass the logs of all nodes with --audit-log"
        )
    if output is not None:
        text = f"{counted(found['transfers'], 'transfer')}, {counted(found['accounts'], 'account')}"
        text = f"wrote {output}: {text}, as of block {found['read_index']}"
        print_result(found, text, as_json=nodes.as_json)


def _read_log(file: Path, logged: Authors) -> None:
    with naming(file), file.open(encoding="utf-8", errors="replace") as lines:
        if not logged.add(lines):
            warn(f"{file} has no audit line of a write. A log must be uncompressed UTF-8")
    if logged.dropped_lines:
        dropped = counted(logged.dropped_lines, "line")
        warn(f"the node dropped {dropped} of {file}, so some authors may be missing")


async def _write(
    output: Path | None,
    at_index: int | None,
    logged: Authors | None,
    ledger: LedgerClient,
    *,
    is_mirrored: bool,
) -> dict[str, int]:
    """Write the journal, with authors unless `logged` is None. Return the summary."""
    if (await read_rights(ledger)).users:
        detail = "a journal covers all accounts, so it needs a token without a scope"
        raise CommandError(detail, ExitCode.NOT_ALLOWED)
    balances = await ledger.trial_balance(at_index=at_index)
    index, count = balances.read_index, len(balances.accounts)
    trail = None
    approvals = None
    if logged is not None:
        locks = [lock async for lock in ledger.period_locks()]
        trail = AuditTrail(locks, logged)
        approvals = Approvals(ledger)
    with (
        new_output(output) as stream,
        closing(Journal(balances, trail, is_mirrored=is_mirrored)) as books,
    ):
        await _add_transfers(ledger, balances, books, approvals)
        if approvals is not None:
            await _add_approvals(books, approvals)
        stream.writelines(map(str.encode, books.entries()))
        summary = {"accounts": count, "transfers": books.count, "read_index": index}
        return summary | ({"without_author": books.count_without_author()} if trail else {})


async def _add_transfers(
    ledger: LedgerClient, balances: TrialBalance, books: Journal, approvals: Approvals | None
) -> None:
    with progress_bar("read transfers", total=balances.read_index) as move:
        async with aclosing(all_transfers(ledger, balances)) as parts:
            async for part in parts:
                books.add(part.transfers)
                if approvals is not None:
                    approvals.add(part.transfers, part.block)
                move(part.progress)


async def _add_approvals(books: Journal, approvals: Approvals) -> None:
    with progress_bar("read blocks", total=len(approvals.blocks)) as move:
        number = 0
        async for block in approvals.read_blocks():
            for position, tags in approvals.tags_in(block):
                books.add_tags(block.index, position, tags)
            number += 1
            move(number)
