"""Finds the entries of an account that were imported from another account's statement.

A transfer between two own accounts appears in both statements, often on different days.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from bitnexus.cluster.bookkeeping.imports.transfers import MARK_KEY, STATEMENT_KEY, mark_of
from bitnexus.node.client.errors import RejectedError

if TYPE_CHECKING:
    from bitnexus.node.client.ledger import LedgerClient
    from bitnexus.node.protocol.account_types import Transfer


class OtherImports:
    """The imports that changed `account`, but did not read a statement of that account."""

    def __init__(self, ledger: LedgerClient, account: str) -> None:
        self._ledger, self._account = ledger, account
        self._searched: dict[tuple[str, str], bool] = {}
        """The results of `_has_other_rows`, by mark and counter-account."""

    async def include(self, transfer: Transfer) -> bool:
        """Return whether such an import is known to have recorded a transfer of the account."""
        if not isinstance(mark := mark_of(transfer), str):
            return False
        if STATEMENT_KEY in transfer.metadata:
            return bool(transfer.metadata[STATEMENT_KEY] != self._account)
        for other in {one.account for one in transfer.postings} - {self._account}:
            if (mark, other) not in self._searched:
                self._searched[mark, other] = await self._has_other_rows(mark, other)
            if self._searched[mark, other]:
                return True
        return False

    async def _has_other_rows(self, mark: str, other: str) -> bool:
        """Return whether one page of a search has a transfer of the import without the account.

        This is the only evidence for a list, and for a statement that 0.9 or earlier imported.
        """
        with suppress(RejectedError):  # The token may not be scoped to the other account.
            page = await self._ledger.activity_page(account=other, metadata={MARK_KEY: mark})
            names = ({one.account for one in found.postings} for found in page.transfers)
            return any(self._account not in accounts for accounts in names)
        return False
