"""Checks the balance column of a table against its amounts, separately for each account."""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator
from decimal import Decimal
from functools import reduce
from itertools import compress, pairwise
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


class BalanceCheck(NamedTuple):
    """The running balance of rows that are sorted oldest first, newest first, or in any order."""

    steps: int
    """How many pairs of consecutive balances were compared."""
    related: int
    """How many of those pairs differ by the amounts between them, ignoring the sign."""
    direction: int
    """1 if the balances fit best with the oldest row first, -1 with it last, and else 0."""
    is_ordered: bool
    """True if the rows add up in file order or in reverse order."""
    mismatch: tuple[int, str] | None
    """The first row whose balance contradicts the amounts, and a description."""
    periods: list[Period]
    """The possible periods of one account whose rows add up, the likeliest first."""

    @property
    def is_unrelated(self) -> bool:
        """True if the balance never changes by a row's amount, even ignoring the sign."""
        return self.steps >= _UNRELATED_STEPS and not self.related


class _Step(NamedTuple):
    """The change from one stated balance to the next."""

    row: int
    before: Decimal
    after: Decimal
    change: Decimal
    implied: tuple[Decimal, Decimal]
    """The change that the amounts imply if the oldest row is first, and if it is last."""


def check_running(rows: Iterable[Movement], *, is_per_user: bool = False) -> BalanceCheck:
    """Check the running balance of each currency, or of each user and currency."""
    accounts: defaultdict[Hashable, list[Movement]] = defaultdict(list)
    for row in rows:
        accounts[(row.user, row.currency) if is_per_user else row.currency].append(row)
    steps = sorted(step for own in accounts.values() for step in _steps(own))
    related = sum(
        rounded(step.change.copy_abs()) in {rounded(sum_.copy_abs()) for sum_ in step.implied}
        for step in steps
        if step.change
    )
    forward, backward = (
        [step for step in steps if rounded(step.change) != rounded(step.implied[order])]
        for order in (0, 1)
    )
    direction = (len(forward) < len(backward)) - (len(backward) < len(forward))
    misses = backward if direction < 0 else forward
    mismatch, periods = None, []
    # With only two rows, a wrong order is indistinguishable from wrong signs.
    if misses and not (len(steps) > 1 and all(map(_is_chain, accounts.values()))):
        step = misses[0]
        computed = EXACT.add(step.before, step.implied[direction < 0])
        difference = EXACT.subtract(computed, step.after).copy_abs()
        text = f"the balance is {step.after:f}, but the amounts imply {computed:f}"
        mismatch = step.row, f"{text}. The difference is {difference:f}"
    elif len(accounts) == 1:
        (only,) = accounts.values()
        periods = _periods(only, fits=(not forward, not backward))
    return BalanceCheck(len(steps), related, direction, not misses, mismatch, periods)


def _stated(rows: list[Movement]) -> list[tuple[int, Decimal]]:
    """Return the position and the balance of each row that states a balance."""
    return [(at, row.balance) for at, row in enumerate(rows) if row.balance is not None]


def _steps(rows: list[Movement]) -> Iterator[_Step]:
    for (start, before), (end, after) in pairwise(_stated(rows)):
        implied = total_of(rows[start + 1 : end + 1]), EXACT.minus(total_of(rows[start:end]))
        yield _Step(rows[end].row, before, after, EXACT.subtract(after, before), implied)


def _loose_ends(rows: list[Movement]) -> list[Decimal]:
    """Return the balances before and after the rows that no other row ends or starts with."""
    counts: Counter[Decimal] = Counter()
    exact = {}
    for at, balance in _stated(rows):
        for end, count in ((balance, 1), (EXACT.subtract(balance, rows[at].amount), -1)):
            counts[key := rounded(end)] += count
            exact[key] = end
    return [exact[key] for key in (*(-counts).elements(), *counts.elements())]


def _is_chain(rows: list[Movement]) -> bool:
    """Return whether the rows add up in some order."""
    return len(_stated(rows)) == len(rows) and len(_loose_ends(rows)) <= len(Period._fields)


def _periods(rows: list[Movement], fits: tuple[bool, bool]) -> list[Period]:
    """`fits` is whether the rows add up if the oldest row is first, and if it is last."""
    if not (stated := _stated(rows)):
        return []
    if not any(fits):
        return [Period(*ends)] if (ends := _loose_ends(rows)) else []
    (first, top), (last, bottom) = stated[0], stated[-1]
    forward = Period(
        EXACT.subtract(top, total_of(rows[: first + 1])),
        EXACT.add(bottom, total_of(rows[last + 1 :])),
    )
    backward = Period(
        EXACT.subtract(bottom, total_of(rows[last:])), EXACT.add(top, total_of(rows[:first]))
    )
    periods = list(compress((forward, backward), fits))
    first_day, last_day = next((row.day for row in rows if row.day), ""), rows[-1].day or ""
    if first_day == last_day:
        return periods
    return periods[-1:] if first_day > last_day else periods[:1]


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
