"""Derives the keys that a table's rows have if `--currency =CODE` is added or omitted.

A row's key depends on its currency only if the file or the option states that currency. The option
is required for a new account and optional afterwards, so a row can be recorded under either key.
"""

from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from decimal import Decimal
from functools import cached_property
from typing import BinaryIO

from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.staging import Staging
from bitnexus.cluster.bookkeeping.imports.tables import Record, Table
from bitnexus.cluster.bookkeeping.imports.transfers import (
    Attempt,
    Row,
    latest_attempts,
    staged_record,
)
from bitnexus.node.client.ledger import LedgerClient


class Restated:
    """The other reading of a table whose accounts are in `currency`. It is read on demand."""

    def __init__(
        self, table: Table, scratch: BinaryIO, currency: str | None, fee_account: str | None
    ) -> None:
        self.currency = currency
        self._table = table
        self._scratch = scratch
        self._fee_account = fee_account

    @cached_property
    def staging(self) -> Staging:
        """The rows that move money. There are none if no import can have used this reading."""
        staging = Staging(self._scratch, self._table.options.source)
        with suppress(TableError):
            table = self._table.restated(self.currency)
            if table is not None and not any(staging.load(self._records(table))):
                return staging
        return Staging(self._scratch, None)

    def rows(self, copy: int = 0) -> Iterator[Row]:
        """Yield the rows with the keys of this reading."""
        return (Row.of(staged.entry) for staged in self.staging.rows(copy))

    async def attempts(
        self, ledger: LedgerClient, own_rows: Iterable[Row], known: Container[int], copy: int = 0
    ) -> dict[int, Attempt]:
        """Look up the rows whose lines are not `known` under the keys that `own_rows` lack."""
        amounts = {row.line: (row.key, row.changes) for row in own_rows}
        own_keys = {key for key, _ in amounts.values()}
        rows = (
            row
            for row in self.rows(copy)
            if row.line in amounts and row.line not in known
            if row.key not in own_keys and row.changes == amounts[row.line][1]
        )
        return await latest_attempts(ledger, rows)

    def _records(self, table: Table) -> Iterator[Record]:
        for record in table.read():
            if isinstance(record, Record):
                staged = staged_record(table, record, self._fee_account)
                if Decimal(staged.payload["amount"]) or "fee" in staged.payload:
                    yield staged
