"""Finds the rows of a table that were recorded with another date, direction, amount or fee.

A row's id depends on its date and amount. Version 0.3 chose both without asking, so answering a
question can change the ids of rows that are already recorded.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import BinaryIO
from uuid import UUID

from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.matching import Match, Matches
from bitnexus.cluster.bookkeeping.imports.restated import Restated
from bitnexus.cluster.bookkeeping.imports.staging import Staging
from bitnexus.cluster.bookkeeping.imports.tables import Record, Table
from bitnexus.cluster.bookkeeping.imports.transfers import Row, latest_attempts, staged_record
from bitnexus.node.client.ledger import LedgerClient


async def match_former_readings(
    ledger: LedgerClient,
    table: Table,
    scratch: BinaryIO,
    rows: Callable[[], Iterator[Row]],
    matches: Matches,
    restated: Restated,
) -> None:
    """Mark each such row as known if its amount is unchanged, and otherwise as a conflict."""
    for former in _readings(table, restated.currency):
        staging = Staging(scratch, table.options.source)
        records = (staged_record(former, one) for one in former.read() if isinstance(one, Record))
        try:
            if any(staging.load(records)):
                continue
        except TableError:
            continue  # No version can have recorded this reading.
        current = {row.line: (row.key, row.amount) for row in rows()}
        # A refund can have its charge's former key.
        keys = {key for key, _ in current.values()} | {row.key for row in restated.rows()}
        changed = (
            row
            for row in (Row.of(one.entry) for one in staging)
            if row.amount and row.line in current
            if current[row.line] != (row.key, row.amount) or row.line in matches.conflicts
            if row.key == current[row.line][0] or not (row.line in matches.known or row.key in keys)
        )
        attempts = await latest_attempts(ledger, changed)
        for row in (Row.of(one.entry) for one in staging if one.row in attempts):
            transfer = attempts[row.line].transfer
            if transfer.status == "posted" and row.equals(transfer):
                matches.conflicts.pop(row.line, None)
        for row in (row for row in rows() if row.line in attempts):
            transfer = attempts[row.line].transfer
            if transfer.status != "posted" or row.line in matches.conflicts:
                continue
            amount = {one.account: one.amount for one in transfer.postings}.get(row.account, 0)
            text = f"{transfer.date} | {amount} (block {transfer.index})"
            if amount != row.amount:
                matches.known.pop(row.line, None)
                text += ", read with other options. To reverse it, add `--undo` to that import"
            found = matches.known if amount == row.amount else matches.conflicts
            found[row.line] = Match(UUID(transfer.id).bytes, text)


async def misdated_rows(ledger: LedgerClient, table: Table, rows: Iterator[Row]) -> dict[int, str]:
    """Return the recorded date of each row that version 0.4 booked on the wrong day."""
    redated = {
        row.line: row for row in (rows if table.redated else ()) if row.line in table.redated
    }
    return {
        line: one.transfer.date
        for line, one in (await latest_attempts(ledger, redated.values())).items()
        if one.transfer.status == "posted" and one.transfer.date != redated[line].date
    }


def _readings(table: Table, currency: str | None) -> Iterator[Table]:
    """Yield each former reading with and without `--currency`."""
    for former in table.former_readings():
        yield former
        with suppress(TableError):
            if restated := former.restated(currency):
                yield restated
