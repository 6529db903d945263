"""Finds the booking dates that make a valid proof misleading, like `node/web/date_warnings.js`.

The sender of a transfer chooses its booking date. If the same money moves back and forth, and only
one direction is dated in a period, the period shows a balance that never existed. Each function
returns its warnings as messages by code.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bitnexus.consensus.accounts.amounts import format_units
from bitnexus.node.protocol.input.times import time_text

if TYPE_CHECKING:
    from collections.abc import Collection


def day_of(timestamp_us: int) -> str:
    """Return the UTC date of a block's time."""
    return time_text(timestamp_us).partition("T")[0]


def balance_warning(
    dated: Collection[int], recorded: Collection[int], currency: str, decimals: int
) -> dict[str, str]:
    """Warn if a balance by booking date is outside the range of the recorded balances."""
    for extreme, side in (max, "above"), (min, "below"):
        shown, bound = extreme(dated), extreme(recorded)
        if extreme(shown, bound) != bound:
            amount, limit = (f"{format_units(one, decimals)} {currency}" for one in (shown, bound))
            return {
                "balance_never_held": f"The account never had a balance of {amount}. That figure "
                f"results only from booking dates. The recorded balance was never {side} {limit}."
            }
    return {}


def held_warning(dated: int, recorded: int, currency: str, decimals: int) -> dict[str, str]:
    """Warn if the highest held amount by booking date exceeds the highest recorded held amount."""
    if dated <= recorded:
        return {}
    amount, limit = (f"{format_units(one, decimals)} {currency}" for one in (dated, recorded))
    return {
        "amount_never_reserved": f"Holds never reserved {amount} at one time. That figure results "
        f"only from booking dates. The recorded held amount was never above {limit}."
    }


def period_warning(day: str | None, last_us: int) -> dict[str, str]:
    """Warn if a period includes `day`, and that day is after the proof's last block."""
    if (day or "") <= (last := day_of(last_us)):
        return {}
    return {
        "future_period": f"The period includes {day}, but the proof's last block is from {last} "
        "(UTC). The proof does not show what the account held on a later day."
    }


def transfer_warning(date: str | None, last_us: int) -> dict[str, str]:
    """Warn if a transfer's booking date is after the last block that the proof shows."""
    if (date or "") <= (last := day_of(last_us)):
        return {}
    return {
        "future_transfer": f"A transfer is dated {date}, but it was already recorded by {last} "
        "(UTC). The sender chose that booking date."
    }
