"""Adds the right name to the error for a guessed keyword argument or attribute of the package.

A guess always fails, because an alias would be a second interface.
"""

from __future__ import annotations

import functools
import re
from typing import TYPE_CHECKING, Final, ParamSpec, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

_Parameters = ParamSpec("_Parameters")
_Value = TypeVar("_Value")

_KEYWORDS: Final = {
    "source": "from_ from_account source_account src sender payer debit_account",
    "target": "to to_account target_account dest destination recipient payee credit_account",
    "account": "name account_id account_name",
    "id": "idempotency_key request_id external_id",
    "memo": "description note comment",
    "date": "booking_date effective_date",
    "hold_s": "hold pending expires_in",
    "floor": "min_balance",
    "ceiling": "max_balance",
    "at": "as_of date on",
    "since": "from_ from_date start start_date",
    "until": "to to_date end end_date at as_of",
    "urls": "url base_url host node nodes",
    "token": "api_key api_token",
    "timeout_s": "timeout",
}
"""The guesses for each parameter."""
_OVERDRAFTS: Final = frozenset({"overdraft", "allow_negative", "allow_overdraft"})
_FLOOR: Final = 'Use a negative `floor`, such as "-100.00", or `floor=None` for no limit'

_IMPORTS: Final = {
    "(sync_?)?(bitnexus_?)?(ledger_?)?client|bitnexus(ledger)?|connect(ion)?|ledger": (
        "Use `from bitnexus import Ledger`, or `LedgerClient` in async code"
    ),
    "async(in)?memoryledger": "Use `from bitnexus.testing import AsyncMemoryLedger`",
    "async.*(client|ledger)|aio": "Use `from bitnexus import LedgerClient`",
    "(in)?(memory|fake|mock|test)(ledger|client)": (
        "Use `from bitnexus.testing import MemoryLedger`"
    ),
    "insufficient(funds|balance)(error)?|declined?": (
        "Use `from bitnexus import DeclinedError`, and check the error's `reason`"
    ),
    "(bitnexus|api|client)?(error|exception)s?": (
        "Use `from bitnexus import LedgerClientError`, the base class of the client's errors"
    ),
    "accountnotfound(error)?|notfound": "Use `from bitnexus import NotFoundError`",
    "models|types": "Import result types directly, as in `from bitnexus import Account`",
    "money|amount": "Amounts are strings or instances of `decimal.Decimal`",
    "payment|hold|refund": "The result is a transfer. Use `from bitnexus import Transfer`",
}
"""The advice for each pattern of names in the package `bitnexus`, in lower case."""


def import_advice(name: str) -> str | None:
    """Return the advice for a name that the package `bitnexus` lacks, if it is a usual guess."""
    matches = (text for pattern, text in _IMPORTS.items() if re.fullmatch(pattern, name.lower()))
    return next(matches, None)


def check_keywords(function: Callable[..., object], keywords: Iterable[str]) -> None:
    """Raise TypeError with advice if a failed call of `function` had an unknown keyword.

    The first error can be a consequence: after `from_account=`, a transfer lacks its source.
    """
    from inspect import signature

    from bitnexus.node.protocol.input.operations import Details

    parameters = signature(function).parameters
    names = [name for name in parameters if name != "self"]
    if "details" in names:
        names[-1:] = Details.__annotations__
    elif any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        return  # the function passes its keywords on, or checks them itself
    for keyword in keywords:
        if keyword not in names:
            meant = [name for name in names if keyword in _KEYWORDS.get(name, "").split()]
            advice = f"Use `{meant[0]}`" if meant else f"It accepts {', '.join(names) or 'none'}"
            if keyword in _OVERDRAFTS and "floor" in names:  # the same amount has the wrong sign
                advice = _FLOOR
            called = function.__qualname__ if function.__name__ == "__init__" else function.__name__
            message = f"{called}() got an unexpected keyword argument {keyword!r}"
            raise TypeError(f"{message}. {advice}") from None


def with_keyword_hints(function: Callable[_Parameters, _Value]) -> Callable[_Parameters, _Value]:
    """Apply `check_keywords` to the failed calls of a function."""

    @functools.wraps(function)
    def call(*args: _Parameters.args, **kwargs: _Parameters.kwargs) -> _Value:
        try:
            return function(*args, **kwargs)
        except TypeError:
            check_keywords(function, kwargs)
            raise

    return call
