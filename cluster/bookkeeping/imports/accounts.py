"""Reads the accounts that an import of transfers names, and checks that its rows fit them."""

from collections.abc import AsyncIterator, Iterable
from typing import Final

from bitnexus.cluster.bookkeeping.imports.lookups import decline_of, in_batches
from bitnexus.cluster.bookkeeping.imports.transfers import Row
from bitnexus.consensus.accounts.amounts import canonical_amount, to_units
from bitnexus.consensus.currencies import DECIMALS
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Account
from bitnexus.node.protocol.input.operation_lists import OperationList

NO_CURRENCY: Final = "UNKNOWN"
"""Stands in for a row's currency until the accounts are read."""


class ImportAccounts:
    """The accounts of one import. An account outside the token's scope is not listed."""

    def __init__(self) -> None:
        self.existing: dict[str, Account] = {}
        self.missing: list[str] = []
        self.currencies: dict[str, str] = {}

    async def read(self, ledger: LedgerClient, names: Iterable[str]) -> None:
        """Look up the accounts."""
        wanted = sorted(names)
        self.existing = await ledger.get_accounts(wanted)
        self.missing = [name for name in wanted if name not in self.existing]
        self.currencies = {name: one.currency for name, one in self.existing.items()}

    async def open_missing(self, ledger: LedgerClient, floor: str | None) -> AsyncIterator[str]:
        """Open the missing accounts, and yield their names. Raises DeclinedError."""

        def add(batch: OperationList, name: str) -> None:
            batch.open_account(name, currency=self.currencies[name], floor=floor)

        async for name, result in in_batches(ledger, self.missing, add):
            if result.reason is not None:
                raise decline_of(result)
            yield name

    def currency_of(self, row: Row) -> str:
        """Return the currency of a row's accounts."""
        return self.currencies.get(row.account) or self.currencies.get(row.other, NO_CURRENCY)

    def misfit(self, row: Row) -> str | None:
        """Return why a row does not fit its accounts. A missing account gets the row's currency."""
        names, accounts = row.accounts, self.existing
        currency = row.currency or next(filter(None, map(self.currencies.get, names)), None)
        if currency is None:
            return "the currency is unknown. Pass `--currency =EUR` or another code"
        for name in names:
            if (own := self.currencies.setdefault(name, currency)) != currency:
                return f"the amount is in {currency}, but account {name!r} is in {own}"
            decimals = accounts[name].decimals if name in accounts else DECIMALS.get(currency)
            if decimals is None and name in self.missing:
                return f"{currency} has no standard decimals, so open account {name!r} first"
            for amount in (row.amount, row.fee) if decimals is not None else ():
                if to_units(canonical_amount(f"{amount:f}"), decimals or 0) is None:
                    return f"{amount:f} has more than the {decimals} decimals of account {name!r}"
        return None
