"""Divides an amount in proportion to weights, without losing or creating a unit."""

from collections.abc import Sequence
from decimal import Decimal

from bitnexus.consensus.accounts.amounts import MAX_DECIMALS, format_units, to_atoms, to_units
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.protocol.input.operations import AmountLike, amount_text


def split(amount: AmountLike, weights: Sequence[AmountLike], decimals: int) -> list[Decimal]:
    """Return one share per weight, with `decimals` decimals. The shares sum to `amount`.

    Each share is rounded toward zero. The units that are left go to the shares with the largest
    remainders, and to the earlier share in a tie. Raises InvalidTransactionError.
    """
    if type(decimals) is not int or not 0 <= decimals <= MAX_DECIMALS:
        raise InvalidTransactionError("decimals", f"must be an integer from 0 to {MAX_DECIMALS}")
    total = to_units(amount_text("amount", amount), decimals)
    if total is None:
        raise InvalidTransactionError("amount", f"has more than {decimals} decimals")
    if isinstance(weights, str | bytes) or not isinstance(weights, Sequence):
        raise InvalidTransactionError("weights", f"must be a list, not {type(weights).__name__}")
    parts = [to_atoms(amount_text(f"weights[{at}]", one)) for at, one in enumerate(weights)]
    whole = sum(parts)
    if not whole or min(parts) < 0:
        raise InvalidTransactionError("weights", "must not be negative, and one must be positive")
    exact = [divmod(abs(total) * part, whole) for part in parts]
    shares = [share for share, _ in exact]
    by_remainder = sorted(range(len(exact)), key=lambda at: -exact[at][1])
    for at in by_remainder[: abs(total) - sum(shares)]:
        shares[at] += 1
    return [Decimal(format_units(share if total > 0 else -share, decimals)) for share in shares]
