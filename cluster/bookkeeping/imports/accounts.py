"""Reads the accounts that an import of transfers names, and checks that its rows fit them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from bitnexus.cluster.bookkeeping.imports.lookups import for_each
from bitnexus.consensus.accounts.amounts import canonical_amount, to_units
from bitnexus.consensus.currencies import DECIMALS
from bitnexus.node.client.errors import NotFoundError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bitnexus.cluster.bookkeeping.imports.transfers import Row
    from bitnexus.node.client.ledger import LedgerClient
    from bitnexus.node.protocol.account_types import Account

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

        async def look_up(name: str) -> None:
            try:
                self.existing[name] = await ledger.account(name)
            except NotFoundError:
                self.missing.append(name)

        await for_each(names, look_up)
        self.missing.sort()
        self.currencies = {name: one.currency for name, one in self.existing.items()}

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
