"""Adds the right name to the error for a guessed method, keyword argument or import.

A guess always fails, because an alias would be a second interface. Type checkers do not see the
hook for methods, so they still report every unknown name.
"""

from __future__ import annotations

import functools
import re
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

_Parameters = ParamSpec("_Parameters")
_Value = TypeVar("_Value")

_READ: Final = "(get_|list_|fetch_|read_|find_|show_|load_|retrieve_|lookup_|search_|check_)?"
_CREATE: Final = "(create_|add_|new_|make_|open_|post_|record_|place_|submit_|send_|issue_)"
_UNDO: Final = "(cancel|undo|revert|rollback|delete|remove)"

_METHODS: Final = {
    f"{_CREATE}(account|wallet)s?|open": "To open an account, call `open_account`",
    f"{_CREATE}?(refund|reversal|chargeback)(_.+)?|reverse_.+": (
        "To refund all or part of a transfer, call `reverse`"
    ),
    f"{_CREATE}(transfer|payment|entry|journal_entry)|{_CREATE}?(payment|deposit|withdrawal)|"
    "(pay|send|move|transfer|post|book|charge|withdraw|debit|credit)(_money|_funds)?": (
        "To move money from one account to another, call `transfer`"
    ),
    "(create|add|new|make|post|submit|send)_transaction|submit|record": (
        "To move money, call `transfer`. To store a plain record, call `record_transaction`"
    ),
    f"{_CREATE}?(hold|authorization|reservation)|authori[sz]e|reserve": (
        "To reserve money, call `transfer` with `hold_s`"
    ),
    "(settle|confirm)(_.+)?|capture_.+": "To post a hold, call `capture`",
    f"release(_.+)?|void_.+|{_UNDO}_hold": "To release a hold, call `void`",
    f"{_UNDO}(_transfer|_payment|_transaction)?": (
        "To undo a posted transfer, call `reverse`. To release a hold, call `void`"
    ),
    "(close|delete|remove)_account": "To close an account, call `update_account` with `closed`",
    "(un)?(freeze|block|lock|suspend)_account|(un)?freeze": (
        "To freeze or unfreeze an account, call `update_account` with `frozen`"
    ),
    "(edit|change|modify)_account|update|set_(floor|ceiling|limit|metadata)": (
        "To change an account, call `update_account`"
    ),
    "close_(period|month|year|books)": "To close a period, call `lock_period`",
    f"{_READ}(account_|available_)?balance(_of|_at)?|{_READ}(account|wallet)": (
        "To read an account and its `balance`, call `account`"
    ),
    f"{_READ}(all_)?(balances|accounts)": (
        "To list accounts, call `accounts`. To read accounts by name, call `get_accounts`"
    ),
    f"{_READ}(account_|transaction_|transfer_)?(history|entries|transactions|postings)": (
        "To list an account's changes, call `entries` or `statement`"
    ),
    f"{_READ}(all_)?(transfers|payments|journal|activity)|search": (
        "To list or search transfers, call `activity`"
    ),
    f"{_READ}(transfer|payment|transaction)": "To read a transfer by its id, call `get_transfer`",
    f"{_READ}statements?": "To read a statement, call `statement`",
    f"{_READ}holds": "To list an account's open holds, call `holds`",
    f"{_READ}(trial_balance|balance_sheet|report)": "To sum all balances, call `trial_balance`",
    "begin|commit|group": "To record several operations together, use a `with` block of `atomic`",
    "subscribe|watch|listen|stream|follow": "To follow new transfers, call `filtered_events`",
    f"{_READ}(status|health|info)|ping|connect": "To check the connection, call `cluster`",
}
"""The advice for each pattern of method names. The first matching pattern applies."""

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


class MethodHints:
    """A base class whose error for an unknown method names the method to call."""

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> object:
            message = f"{type(self).__name__!r} object has no attribute {name!r}"
            if advice := _method_advice(type(self), name):
                # Without `name`, Python does not append a similar name with another meaning.
                raise AttributeError(f"{message}. {advice}", name=None)
            raise AttributeError(message)


def import_advice(name: str) -> str | None:
    """Return the advice for a name that the package `bitnexus` lacks, if it is a usual guess."""
    return _first_match(_IMPORTS, name.lower())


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


def _method_advice(kind: type[Any], name: str) -> str | None:
    """Return the advice for a guess, unless it recommends a method that `kind` lacks."""
    snake_case = re.sub("(?<=[a-z])(?=[A-Z])", "_", name).lower()
    if snake_case != name and hasattr(kind, snake_case):
        return f"Call `{snake_case}`"
    advice = _first_match(_METHODS, snake_case)
    methods = re.findall(r"(?:call|block of) `(\w+)`", advice or "")
    return advice if methods and hasattr(kind, methods[0]) else None


def _first_match(table: dict[str, str], name: str) -> str | None:
    return next((advice for pattern, advice in table.items() if re.fullmatch(pattern, name)), None)
