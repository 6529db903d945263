"""Summarizes the transactions that an import would record."""

from collections import deque
from decimal import Decimal
from typing import Final

import msgspec

from bitnexus.node.protocol.amounts import EXACT, amount_of
from bitnexus.node.protocol.shapes import NewTransaction

_SHOWN_AT_EACH_END: Final = 3


class Preview:
    """The first and last transactions, the period and the sum per currency."""

    def __init__(self, unit: str) -> None:
        """`unit` is `row` for a table and `line` for JSON."""
        self.count = 0
        self._unit = unit
        self._first: list[tuple[int, NewTransaction]] = []
        self._last: deque[tuple[int, NewTransaction]] = deque(maxlen=_SHOWN_AT_EACH_END)
        self._days: set[str] = set()
        self._sums: dict[str | None, Decimal] = {}
        self._without_amount = 0

    def add(self, number: int, transaction: NewTransaction) -> None:
        """Add the next transaction, with its row or line number."""
        self.count += 1
        is_first = len(self._first) < _SHOWN_AT_EACH_END
        (self._first if is_first else self._last).append((number, transaction))
        payload = transaction.payload
        if (amount := amount_of(payload)) is None:
            self._without_amount += 1
        else:
            before = self._sums.get(amount.currency, Decimal(0))
            self._sums[amount.currency] = EXACT.add(before, amount.value)
        day = payload.get("date") if isinstance(payload, dict) else None
        if isinstance(day, str) and day[4:5] == day[7:8] == "-":
            self._days.add(day[: len("YYYY-MM-DD")])

    def sample(self) -> list[str]:
        """Return one line of text for each of the first and last transactions."""
        first, last = (
            [
                f"{self._unit} {number}: {one.user_id}  {one.kind}  "
                + msgspec.json.encode(one.payload).decode()
                for number, one in part
            ]
            for part in (self._first, self._last)
        )
        return [*first, *["..."] * (self.count > len(first) + len(last)), *last]

    def period(self) -> str | None:
        """Return the first and the last date, if the transactions have dates."""
        return f"{min(self._days)} to {max(self._days)}" if self._days else None

    def sums(self) -> str | None:
        """Return the sum per currency, and how many transactions the sums omit."""
        if not self._sums:
            return None
        ordered = sorted(self._sums.items(), key=lambda pair: pair[0] or "")
        text = ", ".join(f"{value:f} {currency or '(no currency)'}" for currency, value in ordered)
        if self._without_amount:
            text += f"; {self._without_amount:,} left out because they have no exact amount"
        return text
