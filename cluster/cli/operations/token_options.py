"""The options that describe a new token, for the access file or for the chain."""

import re
from datetime import UTC, datetime, timedelta
from typing import Annotated

import typer

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.node.protocol.rights import Right
from bitnexus.node.protocol.token_types import MAX_BOOKING_DAYS, BookingDays

MayOption = Annotated[list[Right], typer.Option(help="A right to grant. May be repeated.")]
UserOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="ID",
        help="Scope the token to this account or user id, or to a prefix that ends with *. "
        "May be repeated.",
        show_default=False,
    ),
]
AllAccountsOption = Annotated[
    bool,
    typer.Option(
        "--all-accounts",
        help="Let the token debit every account. The rights pay and transfer need this or --user.",
    ),
]
AnyIdOption = Annotated[
    bool,
    typer.Option(
        "--any-id",
        help="With --user: accept derived ids without an idempotency key. "
        "The token can then probe and claim other users' transaction ids.",
    ),
]
ExpiresOption = Annotated[
    str | None,
    typer.Option(
        metavar="WHEN",
        help="When the token stops working: 90d, 12h, 2027-03-01 (00:00 UTC) or an RFC 3339 "
        "time. (default: never)",
        show_default=False,
    ),
]
BookingDaysOption = Annotated[
    str | None,
    typer.Option(
        metavar="DAYS|any",
        help="Allow only booking dates within this many days of today in UTC. 1 covers today in "
        "every time zone. (default: 1 with --user, otherwise any)",
        show_default=False,
    ),
]


def parse_booking_days(text: str | None) -> BookingDays:
    """Parse the value of --booking-days. Raises CommandError."""
    if text is None:
        return None
    if text == "any":
        return "any"
    if re.fullmatch(r"[0-9]{1,5}", text) and int(text) <= MAX_BOOKING_DAYS:
        return int(text)
    detail = f"--booking-days must be a number from 0 to {MAX_BOOKING_DAYS}, or any, not {text!r}"
    raise CommandError(detail, ExitCode.USAGE)


def parse_expiry(text: str) -> datetime:
    """Parse the value of --expires. Raises CommandError if it is invalid or in the past."""
    now = datetime.now(UTC)
    try:
        if duration := re.fullmatch(r"([0-9]+)([dh])", text):
            end = now + timedelta(hours=int(duration[1]) * (24 if duration[2] == "d" else 1))
        else:
            is_date = re.fullmatch(r"\d{4}-\d\d-\d\d", text)
            end = datetime.fromisoformat(f"{text}T00:00Z" if is_date else text)
        if end.tzinfo is not None:
            if end.astimezone(UTC) <= now:
                raise CommandError(f"--expires: {text!r} is in the past.", ExitCode.USAGE)
            return end
    except ValueError, OverflowError:
        pass
    detail = (
        f"--expires: {text!r} is not a valid duration or time. "
        "Use a form such as 90d, 12h, 2027-03-01 or 2027-03-01T12:00:00Z."
    )
    raise CommandError(detail, ExitCode.USAGE)


def scope_text(users: list[str] | None, booking_days: int | None, *, strict_ids: bool) -> str:
    """Describe a token's limits for a table."""
    scope = "all" if users is None else ", ".join(map(repr, users))
    if strict_ids:
        scope += " (strict ids)"
    if booking_days is not None:
        scope += f" (booking days: {booking_days})"
    return scope
