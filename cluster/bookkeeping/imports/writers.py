"""Finds the entries of an account that were imported from another account's statement.

A transfer between two own accounts appears in both statements, often on different days. Only
`STATEMENT_KEY` proves which statement an import read, so only that key may omit a row.
"""

from contextlib import suppress

from bitnexus.cluster.bookkeeping.imports.transfers import MARK_KEY, STATEMENT_KEY, mark_of
from bitnexus.node.client.errors import RejectedError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Transfer


def is_from_other_statement(transfer: Transfer, account: str) -> bool:
    """Return whether a transfer's metadata names the statement of another account."""
    return bool(mark_of(transfer) and transfer.metadata.get(STATEMENT_KEY, account) != account)


class OtherImports:
    """The imports without `STATEMENT_KEY` that have rows of both `account` and other accounts.

    Such an import was a list of transfers, or another account's statement in 0.9 or earlier.
    """

    def __init__(self, ledger: LedgerClient, account: str) -> None:
        self._ledger, self._account = ledger, account
        self._searched: dict[tuple[str, str], bool] = {}
        """The results of `_has_other_rows`, by mark and counter-account."""

    async def include(self, transfer: Transfer) -> bool:
        """Return whether such an import is known to have recorded a transfer of the account."""
        if not isinstance(mark := mark_of(transfer), str) or STATEMENT_KEY in transfer.metadata:
            return False
        for other in {one.account for one in transfer.postings} - {self._account}:
            if (mark, other) not in self._searched:
                self._searched[mark, other] = await self._has_other_rows(mark, other)
            if self._searched[mark, other]:
                return True
        return False

    async def _has_other_rows(self, mark: str, other: str) -> bool:
        """Return whether one page of a search has a transfer of the import without the account."""
        with suppress(RejectedError):  # The token may not be scoped to the other account.
            page = await self._ledger.activity_page(account=other, metadata={MARK_KEY: mark})
            names = ({one.account for one in found.postings} for found in page.transfers)
            return any(self._account not in accounts for accounts in names)
        return False
