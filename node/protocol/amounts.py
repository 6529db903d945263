"""Extracts the exact monetary amount from a payload, as specified in docs/concepts/records.md.

`amount` is decimal text or an integer in the main unit of `currency`. `amount_cents` is an integer
in its minor unit. A float is not an exact amount. `node/web/money.js` and the query in
docs/examples/records.sql implement the same rule.
"""

import re
from decimal import Context, Decimal, Inexact, InvalidOperation
from typing import Final, NamedTuple, TypeGuard

from bitnexus.consensus.currencies import DECIMALS

MAX_CURRENCY_LETTERS: Final = 64
"""The maximum length of a currency. A longer string is not treated as a currency."""
_DECIMAL: Final = re.compile(r"[+-]?[0-9]{1,40}(?:\.[0-9]{1,40})?")
EXACT: Final = Context(prec=120, traps=[Inexact, InvalidOperation])
"""A decimal context with enough precision that sums are never rounded."""


class Amount(NamedTuple):
    """An exact amount, and its currency if the payload has one."""

    value: Decimal
    currency: str | None


def amount_of(payload: object) -> Amount | None:
    """Return the exact amount in a payload, or None if it has none."""
    if not isinstance(payload, dict):
        return None
    currency = payload.get("currency")
    if not (currency is None or (isinstance(currency, str) and _is_short(currency))):
        return None
    value = _exact(payload.get("amount"))
    if value is None:
        cents = payload.get("amount_cents")
        if not _is_whole(cents):
            return None
        value = Decimal(cents).scaleb(-DECIMALS.get((currency or "").upper(), 2), EXACT)
    return Amount(value, currency)


def _exact(amount: object) -> Decimal | None:
    if isinstance(amount, str):
        return Decimal(amount) if _DECIMAL.fullmatch(amount) else None
    return Decimal(amount) if _is_whole(amount) else None


def _is_whole(value: object) -> TypeGuard[int]:
    return isinstance(value, int) and not isinstance(value, bool)


def _is_short(currency: str) -> bool:
    return len(currency) <= MAX_CURRENCY_LETTERS
