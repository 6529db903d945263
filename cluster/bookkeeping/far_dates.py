"""Detects a booking date that is probably a typing error. The explorer has the same limits."""

import datetime as dt
from typing import Final

FUTURE_DAYS: Final = 365
PAST_DAYS: Final = 730


def far_date_text(day: str | None) -> str | None:
    """Describe a booking date that is years away. An invalid date is left to the validation."""
    try:
        days = (dt.date.fromisoformat(day or "") - dt.datetime.now(dt.UTC).date()).days
    except ValueError:
        return None
    if -PAST_DAYS < days < FUTURE_DAYS:
        return None
    years = abs(days) // 365
    distance = f"{years:,} year{'s' * (years > 1)} in the {'future' if days > 0 else 'past'}"
    return f"the booking date {day} is {distance}"
