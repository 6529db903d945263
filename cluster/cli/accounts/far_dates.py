"""Questions a booking date that is probably a typing error. The explorer has the same limits."""

from __future__ import annotations

import datetime as dt
import sys
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.output import confirm, print_note
from bitnexus.node.process.errors import CommandError, ExitCode

if TYPE_CHECKING:
    from collections.abc import Iterable

FUTURE_DAYS: Final = 365
PAST_DAYS: Final = 730


def far_date_text(day: str | None, *, allows_past: bool = False) -> str | None:
    """Describe a booking date that is years away. An invalid date is left to the validation."""
    try:
        days = (dt.date.fromisoformat(day or "") - dt.datetime.now(dt.UTC).date()).days
    except ValueError:
        return None
    if days < FUTURE_DAYS and (allows_past or -days < PAST_DAYS):
        return None
    years = abs(days) // 365
    distance = f"{years:,} year{'s' * (years > 1)} in the {'future' if days > 0 else 'past'}"
    return f"the booking date {day} is {distance}"


def question_dates(days: Iterable[str | None]) -> None:
    """Ask about the first far date on a terminal. A script gets a note. Raises CommandError."""
    if (text := next(filter(None, map(far_date_text, days)), None)) is None:
        return
    if not (sys.stdin and sys.stdin.isatty() and sys.stderr.isatty()):
        print_note(text)
        return
    if not confirm(f"{text[0].upper()}{text[1:]}. Use it anyway?"):
        raise CommandError(f"nothing was recorded, because {text}", ExitCode.USAGE)
