"""Groups balances by the `:`-separated parts of account names."""

from collections.abc import Iterable, Sequence
from decimal import Decimal
from functools import reduce
from typing import Final

import msgspec

from bitnexus.node.protocol.amounts import EXACT

_AMOUNTS: Final = ("balance", "opening", "money_in", "money_out")


class Group(msgspec.Struct, frozen=True, omit_defaults=True):
    """The sum of the account `name`, if it exists, and of all accounts below that name."""

    name: str
    currency: str
    balance: Decimal
    opening: Decimal | None = None
    money_in: Decimal | None = None
    money_out: Decimal | None = None
    own: Group | None = None
    """The account `name` alone, if the report also lists accounts below it."""


def groups_of(accounts: Iterable[Group], depth: int | None = None) -> list[Group]:
    """Return the accounts and their parents down to `depth`, each parent before its children."""
    members: dict[tuple[tuple[str, ...], str], list[Group]] = {}
    for one in accounts:
        parts = tuple(one.name.split(":")[:depth])
        for length in range(1, len(parts) + 1):
            members.setdefault((parts[:length], one.currency), []).append(one)
    groups = []
    for (parts, _), below in sorted(members.items(), key=lambda item: item[0]):
        name, has_children = ":".join(parts), len(below) > 1 and len(parts) != depth
        own = next((one for one in below if one.name == name), None) if has_children else None
        groups.append(_sum(name, below, own))
    return groups


def totals_at(accounts: Iterable[Group], depth: int) -> list[Group]:
    """Sum the accounts by the first `depth` parts of their names. Each is in exactly one total."""
    members: dict[tuple[tuple[str, ...], str], list[Group]] = {}
    for one in accounts:
        members.setdefault((tuple(one.name.split(":")[:depth]), one.currency), []).append(one)
    return [_sum(":".join(key[0]), members[key], None) for key in sorted(members)]


def sums_by_currency(accounts: Iterable[Group]) -> list[Group]:
    """Return the sum of all accounts in each currency, as groups with an empty name."""
    return totals_at(accounts, 0)


def _sum(name: str, accounts: Sequence[Group], own: Group | None) -> Group:
    amounts = {
        field: reduce(EXACT.add, (getattr(one, field) for one in accounts))
        for field in _AMOUNTS
        if getattr(accounts[0], field) is not None
    }
    return Group(name, accounts[0].currency, **amounts, own=own)
