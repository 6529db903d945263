"""Sums amounts by kind and currency without rounding.

The node sums a user's transactions, and the client merges the pages of a long history.
"""

from collections.abc import Iterable
from decimal import Decimal
from typing import Final

from bitnexus.node.protocol.amounts import EXACT, amount_of
from bitnexus.node.protocol.shapes import Total

_NOTHING: Final = Decimal(0)


class Totals:
    """Running totals and transaction counts by kind and currency."""

    def __init__(self) -> None:
        self.without_amount = 0
        """The number of transactions without an exact amount."""
        self._sums: dict[tuple[str, str | None], tuple[Decimal, int]] = {}

    def __len__(self) -> int:
        """Return the number of combinations of kind and currency."""
        return len(self._sums)

    def add(self, kind: str, payload: object) -> None:
        """Add one transaction's amount."""
        amount = amount_of(payload)
        if amount is None:
            self.without_amount += 1
        else:
            self._add(kind, amount.currency, amount.value, 1)

    def merge(self, totals: Iterable[Total], without_amount: int) -> None:
        """Add the totals of another page."""
        self.without_amount += without_amount
        for one in totals:
            self._add(one.kind, one.currency, Decimal(one.amount), one.transactions)

    def listed(self) -> list[Total]:
        """Return the totals, sorted by kind and then by currency."""
        keys = sorted(self._sums, key=lambda key: (key[0], key[1] or ""))
        return [
            Total(kind=kind, currency=currency, amount=f"{value:f}", transactions=count)
            for kind, currency in keys
            for value, count in (self._sums[kind, currency],)
        ]

    def _add(self, kind: str, currency: str | None, value: Decimal, count: int) -> None:
        known, transactions = self._sums.get((kind, currency), (_NOTHING, 0))
        self._sums[kind, currency] = EXACT.add(known, value), transactions + count
