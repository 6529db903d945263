"""Finds the booking dates that make a valid proof misleading, like `node/web/date_warnings.js`.

The sender of a transfer chooses its booking date. If the same money moves back and forth, and only
one direction is dated in a period, the period shows a balance that never existed. Each function
returns its warnings as messages by code.
"""

from collections.abc import Collection
from typing import Final

from bitnexus.consensus.accounts.amounts import format_units
from bitnexus.node.protocol.input.times import time_text

LATE_DAYS: Final = 45
"""An entry for the first day of a month is not late if the month is closed by the 15th."""
_LATE_US: Final = LATE_DAYS * 86_400_000_000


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


def funds_warning(day: str | None, last_us: int) -> dict[str, str]:
    """Warn if a proof whose balance no entry supports is for a day before its last block."""
    if day is None or day >= day_of(last_us):
        return {}
    return {
        "funds_not_proved": f"The proof does not show that the account had this balance on {day}. "
        "The figure results from booking dates, and the proof lists no transfer. For a proof of "
        "funds, request a proof by recording time."
    }


def transfer_warning(date: str | None, last_us: int) -> dict[str, str]:
    """Warn if a transfer's booking date is after the last block that the proof shows."""
    if (date or "") <= (last := day_of(last_us)):
        return {}
    return {
        "future_transfer": f"A transfer is dated {date}, but it was already recorded by {last} "
        "(UTC). The sender chose that booking date."
    }


def decision_warnings(date: str | None, timestamp_us: int) -> dict[str, str]:
    """Warn if one transfer's booking date is after its block, or long before its block."""
    late = LateEntries(None, None, balance_only=False)
    late.add(date, timestamp_us)
    return transfer_warning(date, timestamp_us) | late.warning()


class LateEntries:
    """Counts the entries that were recorded long after the dates on which they affect a period.

    Each entry is compared with its own date, so that a longer period cannot hide it. An entry
    before the period is compared with the first day, on which it affects the opening balance.
    """

    def __init__(self, first: str | None, last: str | None, *, balance_only: bool) -> None:
        self._last = last or "~"
        self._first = self._last if balance_only else first or ""
        self._count = self._latest_us = 0

    def add(self, date: str | None, timestamp_us: int) -> None:
        """Count an entry if it is late. `date` is None if the entry is not a transfer."""
        due = day_of(max(timestamp_us - _LATE_US, 0))
        if date is not None and date <= self._last and max(date, self._first) < due:
            self._count += 1
            self._latest_us = max(self._latest_us, timestamp_us)

    def warning(self) -> dict[str, str]:
        """Warn if any entry was late."""
        if not self._count:
            return {}
        entries = "1 entry was" if self._count == 1 else f"{self._count} entries were"
        return {
            "recorded_late": f"{entries} recorded more than {LATE_DAYS} days after the booking "
            f"date, as late as {day_of(self._latest_us)} (UTC). The sender chooses the booking "
            "date. Migrated or corrected books are a legitimate cause."
        }
