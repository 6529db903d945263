"""Groups balances by the `:`-separated parts of account names."""

from __future__ import annotations

from decimal import Decimal
from typing import TYPE_CHECKING

import msgspec

from bitnexus.node.amounts import EXACT

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bitnexus.node.account_types import Account


class Group(msgspec.Struct, frozen=True):
    """The sum of the account `name`, if it exists, and of all accounts below that name."""

    name: str
    currency: str
    balance: Decimal


def groups_of(accounts: Iterable[Account], depth: int | None = None) -> list[Group]:
    """Return the accounts and their parents down to `depth`, each parent before its children."""
    sums: dict[tuple[tuple[str, ...], str], Decimal] = {}
    for one in accounts:
        parts = tuple(one.account.split(":")[:depth])
        for length in range(1, len(parts) + 1):
            key = parts[:length], one.currency
            sums[key] = EXACT.add(sums.get(key, 0), one.balance)
    return [Group(":".join(key[0]), key[1], sums[key]) for key in sorted(sums)]
