"""The summary of an import: money in, money out, the closing balance and the balance check."""

from collections import defaultdict
from decimal import Decimal
from typing import Final

from bitnexus.node.protocol.amounts import EXACT

BALANCES_MATCH: Final = "the file's balances match its amounts"
ONE_BALANCE: Final = "not run, because the file has only one balance"


class Totals:
    """The money in and the money out of a file's rows, per currency."""

    def __init__(self) -> None:
        self.closing = "not stated in the file"
        self.check = "not run, because the file has no running balance"
        self._sums: defaultdict[str, list[Decimal]] = defaultdict(lambda: [Decimal(0)] * 2)

    def add(self, amount: Decimal, currency: str | None) -> None:
        """Count a row. A negative amount is money out."""
        sums = self._sums[currency or ""]
        sums[amount < 0] = EXACT.add(sums[amount < 0], amount.copy_abs())

    def lines(self) -> list[str]:
        """Return the four lines of the summary."""
        money_in, money_out = (
            ", ".join(
                # Both sums of a currency show the same number of decimals.
                f"{EXACT.add(sums[side], EXACT.multiply(sums[not side], 0)):f} {currency}".strip()
                for currency, sums in sorted(self._sums.items())
            )
            for side in (False, True)
        )
        return [
            f"money in: {money_in or 0}",
            f"money out: {money_out or 0}",
            f"closing balance: {self.closing}",
            f"balance check: {self.check}",
        ]
