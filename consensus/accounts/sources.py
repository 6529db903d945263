"""Divides a transfer among its sources, and finds the amount of a transfer "up to" a bound.

The arithmetic is in *steps*: the units of the listed account that has the fewest decimals. Every
share is therefore exact in every listed account.
"""

from collections.abc import Sequence

from bitnexus.consensus.accounts import checks
from bitnexus.consensus.accounts.amounts import format_units
from bitnexus.consensus.accounts.checks import Books, Changes, Declined
from bitnexus.consensus.accounts.operations import Draw
from bitnexus.consensus.accounts.results import AccountState, DeclineReason


def parties(draw: Draw, books: Books) -> Changes:
    """Return the sources with a change of -1, and then the target with +1.

    Every source counts as debited for signatures and freezes, even if it gives nothing.
    """
    signs = [*((source, -1) for source in draw.sources), (draw.target, 1)]
    changes = [(checks.existing(name, books), sign) for name, sign in signs]
    for account, _ in changes:
        if account.currency != draw.currency:
            raise Declined(DeclineReason.CURRENCY_MISMATCH, account.name)
    return changes


def shares(draw: Draw, accounts: Sequence[AccountState]) -> Changes:
    """Return the change of each account. `accounts` are the sources, and then the target."""
    *sources, target = accounts
    coarsest, step = _step_sizes(accounts)
    at_least = 1 if draw.at_least is None else checks.units_of(draw.at_least, coarsest)
    up_to = None if draw.up_to is None else checks.units_of(draw.up_to, coarsest)

    # None is no limit.
    supplies = [_steps(one.available, one.floor, step[one.name]) for one in sources]
    supply = None if None in supplies else sum(filter(None, supplies))
    room = _steps(target.controls.ceiling, target.balance, step[target.name])
    if supply is not None and supply < at_least:
        last = sources[-1]
        available = format_units(last.available, last.decimals) if len(sources) == 1 else None
        raise Declined(DeclineReason.INSUFFICIENT_FUNDS, last.name, available=available)
    if room is not None and room < at_least:
        raise Declined(DeclineReason.CEILING_EXCEEDED, target.name)
    limits = [limit for limit in (up_to, supply, room) if limit is not None]
    if not limits:
        raise Declined(DeclineReason.UNBOUNDED)
    return _divide(min(limits), accounts, supplies, step)


def forced_shares(amount: str, accounts: Sequence[AccountState]) -> Changes:
    """Return the changes like `shares`, except that the last source gives what the others lack."""
    coarsest, step = _step_sizes(accounts)
    supplies = [
        _steps(source.available, source.floor, step[source.name]) for source in accounts[:-2]
    ]
    return _divide(checks.units_of(amount, coarsest), accounts, [*supplies, None], step)


def _step_sizes(accounts: Sequence[AccountState]) -> tuple[AccountState, dict[str, int]]:
    """Return the account with the fewest decimals, and the units of a step in each account."""
    coarsest = min(accounts, key=lambda account: account.decimals)
    step = {account.name: 10 ** (account.decimals - coarsest.decimals) for account in accounts}
    return coarsest, step


def _divide(
    total: int, accounts: Sequence[AccountState], supplies: list[int | None], step: dict[str, int]
) -> Changes:
    """Take `total` steps from the sources in order, and from each source at most its supply."""
    *sources, target = accounts
    needed = total
    changes = []
    for source, limit in zip(sources, supplies, strict=True):
        share = needed if limit is None else min(needed, limit)
        changes.append((source, -share * step[source.name]))
        needed -= share
    return [*changes, (target, total * step[target.name])]


def _steps(high: int | None, low: int | None, step: int) -> int | None:
    """Count the whole steps from `low` up to `high`. Return None if either is missing."""
    return None if high is None or low is None else max(high - low, 0) // step
