"""Finds the entries that were in transit when a statement began, without the previous statement.

Such an entry is either older than the period and had not reached the bank, or is in the period and
was already on an earlier statement. Together they equal the difference of the opening balances.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import combinations
from math import comb
from typing import Final

from bitnexus.cluster.bookkeeping.reconcile.items import Item, Window
from bitnexus.cluster.bookkeeping.reconcile.matcher import Match

_MAX_COMBINATIONS: Final = 500
"""Among many more combinations, some would have the right sum by chance."""


def carried_over(
    entries: list[Item], matches: list[Match], window: Window, gap: int
) -> set[Item] | None:
    """Return the entries that explain `gap`, the ledger's opening balance less the bank's.

    Returns None unless there is one simplest explanation.
    """
    first, last, days = window
    matched = {one for found in matches if found.outcome != "ambiguous" for one in found.entries}
    cleared = {one for one in matched if one.day < first}
    unmatched = {one.transfer: one for one in entries if one not in matched and one.day <= last}
    candidates = [
        one
        for one in unmatched.values()
        if (one.day < first + days or one.day <= last - days)
        and not _cancels(one, unmatched.get(one.partner), first)
    ]
    # Usually the bank or the ledger lags by whole days.
    edges = range(min(first, last - days + 1), first + days + 1)
    assumptions = [
        cleared | {one for one in candidates if min(edge, first) <= one.day < max(edge, first)}
        for edge in sorted(edges, key=lambda edge: abs(edge - first))
    ]
    for assumed in assumptions:
        if _effect(assumed, first) == gap:
            return assumed
    near = [one for one in entries if one in cleared]
    near += (one for one in candidates if one.day >= first - days)
    searches = [(near, 1), (candidates, 1)]
    for size in range(2, len(near) + 1):
        if comb(len(near), size) > _MAX_COMBINATIONS:
            break
        searches.append((near, size))
    for pool, size in searches:
        for assumed in (assumptions[-1], cleared):
            if found := _exceptions(assumed, pool, size, gap, first):
                return assumed.symmetric_difference(found[0]) if len(found) == 1 else None
    return None


def _exceptions(
    assumed: set[Item], pool: list[Item], size: int, gap: int, first: int
) -> list[tuple[Item, ...]]:
    """Return the distinct ways to reach `gap` by adding or removing `size` entries."""
    missing = gap - _effect(assumed, first)
    change = {one: _effect([one], first) * (-1 if one in assumed else 1) for one in pool}
    ways = (way for way in combinations(pool, size) if sum(change[one] for one in way) == missing)
    distinct = {frozenset(Counter(one.content for one in way).items()): way for way in ways}
    return list(distinct.values())


def _effect(entries: Iterable[Item], first: int) -> int:
    return sum(one.amount if one.day < first else -one.amount for one in entries)


def _cancels(entry: Item, partner: Item | None, first: int) -> bool:
    """Return whether an entry is part of a reversed pair, other than its only earlier half."""
    return partner is not None and not entry.day < first <= partner.day
