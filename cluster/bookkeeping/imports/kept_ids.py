"""Reads a table's column `id`, and finds the transfers that `import --keep-ids` recorded under it.

A row always has its derived keys too, and both kinds of id are looked up with and without the
option. Adding or omitting the option therefore never records a row twice.
"""

from collections.abc import Iterable
from itertools import accumulate

import msgspec

from bitnexus.cluster.bookkeeping.imports.errors import CellError, TableError
from bitnexus.cluster.bookkeeping.imports.lookups import Rights
from bitnexus.cluster.bookkeeping.imports.series import series_key
from bitnexus.cluster.bookkeeping.imports.tables import Record, Table
from bitnexus.cluster.bookkeeping.imports.transfer_lookup import Clue, Payment
from bitnexus.cluster.bookkeeping.imports.transfers import (
    Attempt,
    Row,
    latest_attempts,
    mark_of,
    merge_attempt,
    read_attempts,
)
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Transfer
from bitnexus.node.protocol.input.identifiers import IdSource, id_to_bytes
from bitnexus.node.protocol.input.references import id_of_reference, is_uuid8
from bitnexus.node.protocol.input.uuid7 import uuid_text


class IdColumn:
    """The column `id` of a table, in any letter case. `name` is None if there is no such column."""

    def __init__(self, table: Table, *, is_kept: bool) -> None:
        """Find the column. Raises TableError if its ids must be kept, but it is missing."""
        self.is_kept = is_kept
        self.name = max((one for one in table.columns.names if one.lower() == "id"), default=None)
        self._rows: dict[bytes, int] = {}
        if is_kept and self.name is None:
            raise TableError("--keep-ids needs a column named `id`. Rename the column of ids")

    def read(self, record: Record) -> str | None:
        """Return a row's id if it is valid. Raises CellError if an id cannot be kept."""
        if self.name is None:
            return None
        text = str(record.identifier or record.payload.get(self.name, "")).strip()
        try:
            first = self._rows.setdefault(id_to_bytes(text), record.row)
        except ValueError as error:
            if self.is_kept:
                raise CellError(f"{self.name}: {error}") from error
            return None
        if self.is_kept and first != record.row:
            raise CellError(f"row {first} has the same id")
        return text if first == record.row else None


def may_use_id(rights: Rights, identifier: str) -> bool:
    """Return whether a token's scope allows it to send an id."""
    if IdSource.of(identifier, None).text is None:
        return not (rights.users and is_uuid8(id_to_bytes(identifier)))
    return any(map(rights.allows, accumulate(identifier.split(":"), "{}:{}".format)))


async def add_kept_attempts(
    ledger: LedgerClient, rows: Iterable[Row], attempts: dict[int, Attempt], *, is_kept: bool
) -> set[int]:
    """Merge the transfers with the file's ids into `attempts`. Return the lines of those ids.

    Unless `is_kept`, an id such as "1" can belong to anything, so only an imported transfer that
    resembles the row counts. If `is_kept`, a transfer that `--id-from id` recorded counts too.
    """
    spent: set[int] = set()
    keyed = [
        (uuid_text(id_to_bytes(row.id)), row)
        for row in rows
        if row.id and not _is_in_effect(attempts.get(row.line))
    ]
    found = await read_attempts(ledger, {key: _clue(key, row) for key, row in keyed})
    rekeyed = []
    for key, row in keyed:
        kept = found.get(key)
        if kept and (is_kept or (mark_of(kept.transfer) and _resembles(row, kept.transfer))):
            spent.add(row.line)
            merge_attempt(attempts, row.line, kept)
        own_key = series_key(id_of_reference(row.account, row.id or ""))
        if is_kept and own_key != row.key and not _is_in_effect(attempts.get(row.line)):
            rekeyed.append(
                msgspec.structs.replace(row, key=own_key, id=None, has_derived_key=False)
            )
    for line, attempt in (await latest_attempts(ledger, rekeyed)).items():
        if _is_in_effect(attempt):
            spent.add(line)
            attempts[line] = attempt
    return spent


def _clue(uuid: str, row: Row) -> Clue:
    payment = Payment(row.debited, id=IdSource.of(row.id, None).text or uuid)
    return Clue(row.accounts, row.date, is_certain=False, payment=payment)


def _is_in_effect(attempt: Attempt | None) -> bool:
    return attempt is not None and attempt.is_in_effect


def _resembles(row: Row, transfer: Transfer) -> bool:
    """Return whether a transfer equals a row, or may have paid an earlier version of the row."""
    shares_account = any(one.account in row.accounts for one in transfer.postings)
    return row.equals(transfer) or (shares_account and not transfer.reason)
