"""Records the new rows and the opening balance of an import of transfers."""

from collections.abc import AsyncIterator, Iterable
from typing import Final

import msgspec

from bitnexus.cluster.bookkeeping.imports.accounts import ImportAccounts
from bitnexus.cluster.bookkeeping.imports.entries import ImportEntry as Entry
from bitnexus.cluster.bookkeeping.imports.entries import batches
from bitnexus.cluster.bookkeeping.imports.transfer_matching import TransferMatcher
from bitnexus.cluster.bookkeeping.imports.transfers import STATEMENT_KEY, Attempt, Row
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Transfer
from bitnexus.node.protocol.input.account_requests import NewTransfer

_BATCH_BYTES: Final = 256 << 10
"""Staged rows of this size fit into an ordered batch of 1 MiB. Signed batches are smaller."""


class TransferRecorder:
    """Sends each row as its next attempt, with the `mark` by which `--undo` finds it."""

    def __init__(
        self,
        matcher: TransferMatcher,
        accounts: ImportAccounts,
        mark: str,
        copy: int,
        *,
        is_statement: bool,
        is_scoped: bool,
    ) -> None:
        self._matcher, self._accounts, self._mark, self._copy = matcher, accounts, mark, copy
        self._is_statement = is_statement
        self._is_scoped = is_scoped

    def request(self, entry: Entry) -> NewTransfer:
        """Return the transfer that records a row."""
        row, matcher = Row.of(entry), self._matcher
        if self._is_statement:
            row.metadata = {**(row.metadata or {}), STATEMENT_KEY: row.account}
        last = matcher.declined.get(row.line) or matcher.undone.get(row.line)
        new = row.transfer(self._accounts.currency_of(row), self._mark)
        if matcher.sends_id(row, self._copy):
            return msgspec.structs.replace(new, id=row.id)
        return row.identified(new, last.number + 1 if last else 0, is_scoped=self._is_scoped)

    async def record_rows(
        self, ledger: LedgerClient, entries: Iterable[Entry], signatures: int
    ) -> AsyncIterator[dict[int, Transfer]]:
        """Record ordered batches, and yield their results by row. Updates the declined rows."""
        declined = self._matcher.declined
        for batch in batches(entries, _BATCH_BYTES // (1 + signatures)):
            transfers = await ledger.transfers(map(self.request, batch))
            results = dict(zip((one.line for one in batch), transfers, strict=True))
            for line, transfer in results.items():
                earlier = declined.pop(line, None)
                if transfer.status == "declined":
                    declined[line] = Attempt(earlier.number + 1 if earlier else 0, transfer)
            yield results

    async def record_opening(self, ledger: LedgerClient, row: Row, version: int | None) -> None:
        """Record or cancel an opening balance, so that a concurrent import cannot repeat it."""
        new = row.transfer(self._accounts.currencies[row.account], mark=self._mark)
        await ledger.transfer(
            *(new.source, new.target, new.amount, new.currency),
            date=new.date,
            memo=new.memo,
            metadata=new.metadata,
            if_version={row.account: version or (await ledger.account(row.account)).version},
        )
