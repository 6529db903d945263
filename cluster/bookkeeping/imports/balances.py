"""Checks the balance column of a table against its amounts, separately for each account."""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from decimal import Decimal
from functools import reduce
from typing import Final, NamedTuple

from bitnexus.node.protocol.amounts import EXACT

_DECIMALS: Final = 8
"""Balances are compared at this precision, because a workbook computes them in floating point."""
_UNRELATED_STEPS: Final = 5
"""A column is not a running balance if this many changes or more all differ from the amounts."""


class Period(NamedTuple):
    """The balances before and after the rows of a statement, with all their decimals."""

    opening: Decimal
    closing: Decimal


class Movement(NamedTuple):
    """The part of a valid row that the balances can confirm. `amount` is net of any fee."""

    row: int
    day: str | None
    user: str
    amount: Decimal
    currency: str | None
    balance: Decimal | None


@dataclass(slots=True)
class _Account:
    balance: Decimal | None = None
    amount: Decimal = Decimal(0)
    """The amount in the most recent row that states a balance."""
    between: Decimal = Decimal(0)
    """The sum of the amounts in the rows after the most recent stated balance."""
    ends: Counter[Decimal] = field(default_factory=Counter)
    """Counts +1 for the balance after each row and -1 for the balance before it. Whatever the row
    order, all balances cancel out except the opening and the closing balance."""
    exact: dict[Decimal, Decimal] = field(default_factory=dict)
    """The unrounded value of each key of `ends`."""
    total: Decimal = Decimal(0)
    first: tuple[Decimal, Decimal] | None = None
    """The opening balance if the oldest row is first, and the closing balance if it is last."""
    days: tuple[str, str] = ("", "")
    """The dates of the first and the last row."""


class BalanceCheck:
    """Checks the running balance of rows sorted oldest first, newest first, or in any order."""

    def __init__(self) -> None:
        self.steps = 0
        """How many pairs of consecutive balances were compared."""
        self._accounts: defaultdict[Hashable, _Account] = defaultdict(_Account)
        self._has_gaps = False
        self.related = 0
        """How many of those pairs differ by the amounts between them, ignoring the sign."""
        self._misses = [0, 0]
        """The mismatch counts, assuming oldest-first and newest-first order respectively."""
        self._first_miss: list[tuple[int, str] | None] = [None, None]

    def add(
        self,
        row: int,
        account_key: Hashable,
        amount: Decimal,
        balance: Decimal | None,
        day: str | None = None,
    ) -> None:
        """Add the next row. `balance` is the balance after the row, if the row states it."""
        account = self._accounts[account_key]
        if balance is not None and account.first is None:
            before = EXACT.subtract(balance, EXACT.add(account.total, amount))
            account.first = before, EXACT.add(balance, account.total)
        account.total = EXACT.add(account.total, amount)
        account.days = account.days[0] or day or "", day or ""
        if balance is None:
            account.between = EXACT.add(account.between, amount)
            self._has_gaps = True
            return
        for end, count in ((balance, 1), (EXACT.subtract(balance, amount), -1)):
            key = rounded(end)
            account.ends[key] += count
            account.exact[key] = end
            if not account.ends[key]:
                del account.ends[key], account.exact[key]
        if account.balance is not None:
            self.steps += 1
            change = EXACT.subtract(balance, account.balance)
            forward = EXACT.add(account.between, amount)
            backward = EXACT.minus(EXACT.add(account.between, account.amount))
            sizes = rounded(forward.copy_abs()), rounded(backward.copy_abs())
            self.related += bool(change) and rounded(change.copy_abs()) in sizes
            for direction, expected in enumerate((forward, backward)):
                if rounded(change) != rounded(expected):
                    self._misses[direction] += 1
                    computed = EXACT.add(account.balance, expected)
                    detail = f"the balance is {balance:f}, but the amounts imply {computed:f}"
                    detail += (
                        f". The difference is {EXACT.subtract(computed, balance).copy_abs():f}"
                    )
                    self._first_miss[direction] = self._first_miss[direction] or (row, detail)
        account.balance, account.amount, account.between = balance, amount, Decimal(0)

    @property
    def is_unrelated(self) -> bool:
        """True if the balance never changes by a row's amount, even ignoring the sign."""
        return self.steps >= _UNRELATED_STEPS and not self.related

    @property
    def is_ordered(self) -> bool:
        """True if the rows add up in file order or in reverse order."""
        return 0 in self._misses

    @property
    def direction(self) -> int:
        """1 if the balances fit best with the oldest row first, -1 with it last, and else 0."""
        forward, backward = self._misses
        return (forward < backward) - (backward < forward)

    def periods(self) -> list[Period]:
        """Return the possible periods of a table of one account, the likeliest first."""
        accounts = list(self._accounts.values())
        if len(accounts) != 1 or (account := accounts[0]).first is None:
            return []
        assert account.balance is not None, "a row states a balance"
        before_last = EXACT.subtract(account.balance, EXACT.add(account.amount, account.between))
        both = (
            Period(account.first[0], EXACT.add(account.balance, account.between)),
            Period(before_last, account.first[1]),
        )
        ordered = [one for one, misses in zip(both, self._misses, strict=True) if not misses]
        first_day, last_day = account.days
        if first_day != last_day:
            ordered = ordered[-1:] if first_day > last_day else ordered[:1]
        ends = [account.exact[key] for key in sorted(account.ends, key=account.ends.__getitem__)]
        return ordered or ([Period(ends[0], ends[-1])] if ends else [])

    def mismatch(self) -> tuple[int, str] | None:
        """Return the first row whose balance contradicts the amounts, and a description."""
        is_chain = not self._has_gaps and all(
            sum(map(abs, account.ends.values())) <= len(("opening", "closing"))
            for account in self._accounts.values()
        )
        # With only two rows, a wrong order is indistinguishable from wrong signs.
        if is_chain and self.steps > 1:
            return None
        return self._first_miss[self._misses.index(min(self._misses))]


def check_running(rows: Iterable[Movement], *, is_per_user: bool = False) -> BalanceCheck:
    """Check the running balance of each currency, or of each user and currency."""
    check = BalanceCheck()
    for row in rows:
        key = (row.user, row.currency) if is_per_user else row.currency
        check.add(row.row, key, row.amount, row.balance, row.day)
    return check


def total_of(rows: Iterable[Movement]) -> Decimal:
    """Return the sum of the amounts."""
    return exact_sum(row.amount for row in rows)


def turnover(rows: list[Movement]) -> tuple[Decimal, Decimal]:
    """Return the money in and the money out, both without a sign."""
    money_in = total_of(row for row in rows if row.amount > 0)
    return money_in, EXACT.subtract(money_in, total_of(rows))


def exact_sum(amounts: Iterable[Decimal]) -> Decimal:
    """Add amounts without rounding."""
    return reduce(EXACT.add, amounts, Decimal(0))


def rounded(value: Decimal) -> Decimal:
    """Round a balance to the precision at which balances are compared."""
    return Decimal(f"{value:.{_DECIMALS}f}")
