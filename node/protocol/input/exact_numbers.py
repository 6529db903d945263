"""Checks that recording a JSON number does not change its value.

A number with a decimal point or an exponent becomes a 64-bit float, which preserves 15 or 16
digits: `99999999999999.99` becomes `99999999999999.98`. Such a number is rejected, because a ledger
must not change an amount. Integers are stored as integers and have their own limits.
"""

import json
import re
from collections.abc import Sequence
from decimal import Decimal
from typing import Final

from bitnexus.consensus.block import TRANSACTION_ID_BYTES

_SHORT_DIGITS: Final = 15
"""A normal 64-bit float preserves any number with at most this many significant digits."""
_KINDS_OF_BYTES: Final = bytes.maketrans(b"123456789.E", b"0000000000e")
_LONG_NUMBER: Final = b"0" * (_SHORT_DIGITS + 1)
_TINY_NUMBER: Final = re.compile(rb'e-000++(?![-"a-z])')
"""An exponent of at least three digits. Many UUIDs have such text, but continue differently."""
_FLOAT_MARK: Final = b"\xcb"
"""The msgpack type byte of a 64-bit float."""
_AFTER_ID: Final = 3 + TRANSACTION_ID_BYTES
_MAX_SHOWN: Final = 40


class ChangedNumberError(ValueError):
    """A number would lose precision as a 64-bit float."""


def is_exact(number: str) -> bool:
    """Return whether a JSON number survives conversion to a 64-bit float.

    A number survives if it equals the float's exact value, shortest form or 17-digit form. Programs
    print floats in the last two forms. The number must be within the range of a float.
    """
    value = float(number)
    if value == 0:
        mantissa = re.split("[eE]", number)[0]
        return not mantissa.strip("-0.")
    written = Decimal(number)
    return written in (Decimal(repr(value)), Decimal(f"{value:.16e}"), Decimal(value))


def may_change(text: bytes) -> bool:
    """Return whether JSON has a long run of digits or a tiny number, which may lose precision.

    This pre-check is much faster than decoding, and is false for almost all input.
    """
    kinds = text.translate(_KINDS_OF_BYTES)
    return _LONG_NUMBER in kinds or _TINY_NUMBER.search(kinds) is not None


def have_floats(transactions: Sequence[bytes]) -> bool:
    """Return whether canonical transactions may contain a float. False positives are possible."""
    for raw in transactions:  # noqa: SIM110 - any() takes twice as long, on the hot path
        if raw.find(_FLOAT_MARK, _AFTER_ID) >= 0:
            return True
    return False


def are_exact(text: bytes) -> bool:
    """Return whether every number in a valid JSON text can be recorded without precision loss."""
    try:
        check_numbers(text)
    except ChangedNumberError:
        return False
    return True


def check_numbers(text: bytes) -> None:
    """Raise ChangedNumberError for the first number in valid JSON that would lose precision."""
    if may_change(text):
        json.loads(text.decode(), parse_float=_check_number, parse_int=str)


def precision_error(number: str) -> str:
    """Return the error message for a number that would lose precision."""
    short = number if len(number) <= _MAX_SHOWN else number[:_MAX_SHOWN] + "..."
    return f"{short} would be recorded as {float(number)!r}: send it as a quoted string"


def _check_number(number: str) -> None:
    if not is_exact(number):
        raise ChangedNumberError(precision_error(number))
