"""The summary of an import: money in, money out, the closing balance and the balance check."""

from decimal import Decimal

from bitnexus.cluster.bookkeeping.imports.checking import Balances
from bitnexus.cluster.bookkeeping.imports.options import NO_COLUMN, FileOptions
from bitnexus.consensus.currencies import DECIMALS
from bitnexus.node.protocol.amounts import EXACT


class Totals:
    """The money in and the money out of a file's rows, per currency."""

    def __init__(self, balances: Balances, options: FileOptions) -> None:
        periods = balances.periods
        self.closing = f"{periods[0].closing:f}" if periods else "not stated in the file"
        if options.balance == NO_COLUMN and not periods:
            self.check = "not run, because it is turned off"
        elif balances.mismatch or balances.invalid_row:
            self.check = "failed"
        elif balances.is_confirmed:
            self.check = "the file's balances match its amounts"
        else:
            self.check = f"not run, because the file has {'only one' if periods else 'no'} balance"
        self._sums: dict[str, list[Decimal]] = {}

    def add(self, amount: Decimal, currency: str | None) -> None:
        """Count a row. A negative amount is money out."""
        zero = Decimal(0).scaleb(-(DECIMALS.get(currency or "") or 0))
        sums = self._sums.setdefault(currency or "", [zero, zero])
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
