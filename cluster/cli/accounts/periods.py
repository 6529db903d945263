"""`bitnexus lock-period`."""

from typing import Annotated

import typer

from bitnexus.cluster.cli.accounts.accounts import IdOptions
from bitnexus.cluster.cli.accounts.far_dates import question_dates
from bitnexus.cluster.cli.ledger_values import typed_suffix
from bitnexus.cluster.cli.node_options import ClientOptions, with_options
from bitnexus.cluster.cli.write_options import WriteOptions
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.output import (
    print_line,
    print_note,
    print_result,
    print_table,
    warn,
    write_json,
)
from bitnexus.node.client.errors import LedgerClientError
from bitnexus.node.protocol.account_types import PeriodLock
from bitnexus.node.protocol.input.identifiers import IdSource
lazy from bitnexus.node.client.ledger import LedgerClient


@with_options(timeout=30.0)
def lock_period(
    through: Annotated[
        str | None,
        typer.Argument(
            metavar="DAY|none", help="The last booking date to lock, before today in UTC."
        ),
    ] = None,
    *,
    reopen: Annotated[
        bool, typer.Option("--reopen", help="Allow a DAY before that of the lock in force.")
    ] = False,
    ids: IdOptions,
    nodes: WriteOptions,
) -> None:
    """Decline every later transfer whose booking date is DAY or earlier.

    none lifts the lock. Without DAY, the command lists the locks, newest first. The first is in
    force.
    """
    if through is None:
        if reopen or nodes.key_files or nodes.prepare or any(ids.arguments().values()):
            raise CommandError("specify the DAY to lock, or none", ExitCode.USAGE)
        nodes.call(lambda ledger: _list_locks(ledger, nodes))
        return
    question_dates([through])
    lock = nodes.write("lock_period", through.lower(), reopen=reopen, **ids.arguments())
    print_lock(lock, nodes, ids.source)


async def _list_locks(ledger: LedgerClient, nodes: ClientOptions) -> None:
    locks = [lock async for lock in ledger.period_locks()]
    if nodes.as_json:
        for lock in locks:
            write_json(lock)
    elif locks:
        columns = ["through", "time", "block", "id", *["author"] * any(one.author for one in locks)]
        rows = [
            (one.through or "none", one.timestamp, str(one.index), one.id, one.author or "")
            for one in locks
        ]
        print_table(columns, [row[: len(columns)] for row in rows], right="block")
    else:
        print_line("no period has been locked")


def print_lock(lock: PeriodLock, nodes: ClientOptions, source: IdSource) -> None:
    """Print the lock that is in force after a write. With --json, print the write's own result."""
    current, note = nodes.call(lambda ledger: _compare_with_history(ledger, lock))
    suffix = typed_suffix(source) if current.id == lock.id else ""
    print_result(lock, _lock_text(current) + suffix, as_json=nodes.as_json)
    if current.through != lock.through:
        warn(
            f"this request was recorded in block {lock.index}, and a later lock has replaced it: "
            f"{_lock_text(current)}. To apply it again, use a new --id or --key"
        )
    if note:
        print_note(note)


def _lock_text(lock: PeriodLock) -> str:
    text = f"booking dates through {lock.through} are" if lock.through else "no booking date is"
    return f"{text} locked as of block {lock.index}"


async def _compare_with_history(
    ledger: LedgerClient, lock: PeriodLock
) -> tuple[PeriodLock, str | None]:
    """Return the lock in force, and a note if `lock` reopened dates."""
    try:
        async for one in ledger.period_locks():
            if (one.index, one.position) > (lock.index, lock.position):
                return one, None
            if (one.through or "") > (lock.through or ""):
                return lock, (
                    f"this reopened booking dates through {one.through}. To lock them again, run "
                    f"`bitnexus lock-period {one.through}`"
                )
            if one.id != lock.id:
                break
    except LedgerClientError as error:  # The lock is recorded, so the command must not fail.
        return lock, f"could not check whether this lock is in force or reopened any dates: {error}"
    return lock, None
