"""Tells whether a JSON number is recorded with the value that was written.

A number with a point or an exponent becomes a 64-bit float, which keeps 15 decimal digits and often
16, but not all: `99999999999999.99` becomes `99999999999999.98`. Such a number is refused, since a
ledger must not change an amount. Whole numbers stay whole numbers, and have limits of their own.
Relies on
`consensus.block` for the place of a transaction's id.
"""

from __future__ import annotations

import json
import re
from decimal import Decimal
from typing import TYPE_CHECKING, Final

from bitnexus.consensus.block import TRANSACTION_ID_BYTES

if TYPE_CHECKING:
    from collections.abc import Sequence

_SHORT_DIGITS: Final = 15
"""Any number of so many significant digits is its float's shortest form, unless it is tiny."""
_KINDS_OF_BYTES: Final = bytes.maketrans(b"123456789.E", b"0000000000e")
_LONG_NUMBER: Final = b"0" * (_SHORT_DIGITS + 1)
_TINY_NUMBER: Final = b"e-000"
_FLOAT_MARK: Final = b"\xcb"
"""What a 64-bit float begins with in msgpack."""
_AFTER_ID: Final = 3 + TRANSACTION_ID_BYTES
_MAX_SHOWN: Final = 40


class ChangedNumberError(ValueError):
    """A number that would be recorded with another value; the message says what to do."""


def is_exact(number: str) -> bool:
    """Whether the float that a JSON number becomes stands for the value that was written.

    It does where the text is the float's shortest or 17-digit form, which is how programs write a
    float, or equals the float. The number must be in a float's range.
    """
    value = float(number)
    if value == 0:
        mantissa = re.split("[eE]", number)[0]
        return not mantissa.strip("-0.")
    written = Decimal(number)
    return written in (Decimal(repr(value)), Decimal(f"{value:.16e}"), Decimal(value))


def may_change(text: bytes) -> bool:
    """Whether numbers in a JSON text may be changed: it has many digits together, or tiny numbers.

    Nearly no text has, and to tell so takes a fraction of the time that decoding it takes.
    """
    kinds = text.translate(_KINDS_OF_BYTES)
    return _LONG_NUMBER in kinds or _TINY_NUMBER in kinds


def have_floats(transactions: Sequence[bytes]) -> bool:
    """Whether canonical transactions may hold a float; False is a proof."""
    for raw in transactions:  # noqa: SIM110 - any() takes twice as long, on the hot path
        if raw.find(_FLOAT_MARK, _AFTER_ID) >= 0:
            return True
    return False


def are_exact(text: bytes) -> bool:
    """Whether all numbers of a valid JSON text are recorded with the values that were written."""
    try:
        check_numbers(text)
    except ChangedNumberError:
        return False
    return True


def check_numbers(text: bytes) -> None:
    """Raise ChangedNumberError for the first number that would be changed; `text` is valid JSON."""
    if may_change(text):
        json.loads(text.decode(), parse_float=_check_number, parse_int=str)


def advice(number: str) -> str:
    """Say what becomes of a number that is not exact, and how to write it."""
    short = number if len(number) <= _MAX_SHOWN else number[:_MAX_SHOWN] + "..."
    return f"{short} would be recorded as {float(number)!r}: write it as text, in quotes"


def _check_number(number: str) -> None:
    if not is_exact(number):
        raise ChangedNumberError(advice(number))
