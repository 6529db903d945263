"""Adds up amounts by kind and currency, and never rounds.

A node adds up a user's transactions, a client the pages of a long history. Relies on `node.amounts`
for what an amount is.
"""

from __future__ import annotations

from decimal import Decimal
from typing import TYPE_CHECKING, Final

from bitnexus.node.amounts import EXACT, amount_of
from bitnexus.node.api.shapes import Total

if TYPE_CHECKING:
    from collections.abc import Iterable

_NOTHING: Final = Decimal(0)


class Totals:
    """Sums, and how many transactions are in them."""

    def __init__(self) -> None:
        self.without_amount = 0
        """Transactions that are in no sum."""
        self._sums: dict[tuple[str, str | None], tuple[Decimal, int]] = {}

    def __len__(self) -> int:
        """How many sums there are."""
        return len(self._sums)

    def add(self, kind: str, payload: object) -> None:
        """Take one transaction."""
        amount = amount_of(payload)
        if amount is None:
            self.without_amount += 1
        else:
            self._add(kind, amount.currency, amount.value, 1)

    def merge(self, totals: Iterable[Total], without_amount: int) -> None:
        """Take what was added up elsewhere."""
        self.without_amount += without_amount
        for one in totals:
            self._add(one.kind, one.currency, Decimal(one.amount), one.transactions)

    def listed(self) -> list[Total]:
        """Return all sums, by kind and then by currency."""
        keys = sorted(self._sums, key=lambda key: (key[0], key[1] or ""))
        return [
            Total(kind=kind, currency=currency, amount=f"{value:f}", transactions=count)
            for kind, currency in keys
            for value, count in (self._sums[kind, currency],)
        ]

    def _add(self, kind: str, currency: str | None, value: Decimal, count: int) -> None:
        known, transactions = self._sums.get((kind, currency), (_NOTHING, 0))
        self._sums[kind, currency] = EXACT.add(known, value), transactions + count
