"""Recognizes columns of amounts by the arithmetic between them, whatever their names are."""

from collections.abc import Mapping, Sequence
from decimal import Decimal
from itertools import pairwise, permutations
from typing import Final

from bitnexus.cluster.bookkeeping.imports.amounts import magnitude, split_amount
from bitnexus.cluster.bookkeeping.imports.balances import rounded
from bitnexus.cluster.bookkeeping.imports.errors import CellError
from bitnexus.cluster.bookkeeping.imports.options import DecimalMark
from bitnexus.node.protocol.amounts import EXACT

type Numbers = Sequence[Decimal | None]

MAX_COMPARED_COLUMNS: Final = 12
"""Columns are compared in pairs and triples, so only this many take part."""
_MIN_STEPS: Final = 2


def number(cell: str, mark: DecimalMark | None) -> Decimal | None:
    """Return the signed value of a cell, or None. The result is evidence and is never recorded."""
    if (written := split_amount(cell)) is None:
        return None
    try:
        value = magnitude(cell, written, written.mark or mark or _grouping_mark(written.digits))
    except CellError:
        return None
    return value.copy_negate() if written.sign in {"-", "DR"} else value


def roles_by_balance(columns: Mapping[int, Numbers]) -> dict[str, int] | None:
    """Return the amount (or debit and credit) and the balance, if only one choice adds up."""
    amounts: list[tuple[dict[str, int], Numbers]] = [
        ({"amount": at}, values) for at, values in columns.items()
    ]
    for debit, credit in permutations(columns, 2):
        if are_exclusive(columns[debit], columns[credit]):
            pairs = zip(columns[debit], columns[credit], strict=True)
            net = [_size(into) if into else _size(out).copy_negate() for out, into in pairs]
            amounts.append(({"debit": debit, "credit": credit}, net))
    found = [
        {**roles, "balance": at}
        for roles, values in amounts
        for at in columns.keys() - roles.values()
        if _is_running(values, columns[at])
    ]
    return found[0] if len(found) == 1 else None


def are_exclusive(one: Numbers, other: Numbers) -> bool:
    """Return whether both columns have values, but never in the same row."""
    return any(one) and any(other) and not any(map(all, zip(one, other, strict=True)))


def repeats(values: Numbers, amounts: Sequence[Decimal]) -> bool:
    """Return whether every value is zero or equals its row's amount, ignoring the sign."""
    pairs = zip(values, amounts, strict=True)
    return all(_size(value) == _size(amount) for value, amount in pairs if value)


def is_gross_and_fee(gross: Numbers, fees: Numbers, amounts: Sequence[Decimal]) -> bool:
    """Return whether the amounts are what remains of `gross` after `fees`."""
    rows = [
        (whole or Decimal(0), fee, net)
        for whole, fee, net in zip(gross, fees, amounts, strict=True)
    ]
    charged = [net < whole for whole, fee, net in rows if fee]
    return 2 * sum(charged) > len(charged) and all(
        rounded(_size(EXACT.subtract(whole, net))) == rounded(_size(fee))
        for whole, fee, net in rows
    )


def _is_running(amounts: Numbers, balances: Numbers) -> bool:
    """Return whether most changes of the balance equal an amount, in either row order."""
    rows = [
        (one, end) for one, end in zip(amounts, balances, strict=True) if one and end is not None
    ]
    for ordered in (rows, rows[::-1]):
        steps = sum(
            rounded(EXACT.add(before, amount)) == rounded(after)
            for (_, before), (amount, after) in pairwise(ordered)
        )
        if steps >= _MIN_STEPS and 2 * steps > len(list(filter(None, balances))) - 1:
            return len({amount for amount, _ in rows}) > 1  # A row number also rises by 1.
    return False


def _grouping_mark(digits: str) -> DecimalMark:
    """Return the decimal mark under which an ambiguous `1.250` or `1,250` is 1250."""
    return "comma" if "." in digits else "point"


def _size(value: Decimal | None) -> Decimal:
    return Decimal(0) if value is None else value.copy_abs()


def debt(cell: str, mark: DecimalMark | None) -> Decimal | None:
    """Return the balance in a cell that shows what is owed. `CR` and `DR` keep their meaning."""
    value, written = number(cell, mark), split_amount(cell)
    if value is None or written is None or written.sign in {"CR", "DR"}:
        return value
    return value.copy_negate()
