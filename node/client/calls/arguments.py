"""Validates the arguments of the client's methods, and converts them for a request."""

from __future__ import annotations

from contextlib import contextmanager
from datetime import UTC, date, datetime
from typing import TYPE_CHECKING, Final, Literal, TypeAlias
from uuid import UUID

import msgspec

from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.client.errors import InvalidContentError, NotFoundError, UsageError
from bitnexus.node.client.policy.urls import quote
from bitnexus.node.protocol.input.identifiers import (
    describe_id,
    id_to_bytes,
    to_hash,
    warn_if_ambiguous,
)
from bitnexus.node.protocol.input.texts import plain_text

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bitnexus.node.protocol.input.identifiers import HashLike, IdLike

LEDGER_PATH: Final = "/api/v1/ledger/"
_ENDLESS_S: Final = 1e9

Order = Literal["desc", "asc"]
Moment: TypeAlias = date | str
"""A date, a datetime, or either as text in the format of the HTTP API."""
Consistency = Literal["linearizable", "local"]


class validating(msgspec.Struct):  # noqa: N801 - named like `contextlib.suppress`
    """A context that converts a validation error to the client's InvalidContentError."""

    prefix: str = ""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: object, _trace: object) -> None:
        if isinstance(error, InvalidTransactionError):
            raise InvalidContentError(self.prefix + error.field, error.detail) from None


def as_seconds(name: str, value: object) -> float:
    """Return a timeout as a finite number. Raises UsageError."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise UsageError(f"{name} must be a number of seconds, not {value!r:.80}")
    if not value > 0:  # also rejects NaN
        raise UsageError(f"{name}: a timeout must be greater than 0 s")
    return min(value, _ENDLESS_S)


def as_hash(name: str, given: HashLike) -> bytes:
    """Convert the hash or key called `name` to bytes. Raises UsageError."""
    try:
        return to_hash(given)
    except ValueError as error:
        raise UsageError(f"{name} {error}") from None


def period_query(since: Moment | None, until: Moment | None) -> dict[str, str]:
    """Return the query parameters `from` and `to`. Raises UsageError."""
    return query_of(**{"from": moment_text(since), "to": moment_text(until)})


def texts_query(**texts: object) -> dict[str, str]:
    """Return the query parameters for the strings that are not None. Raises UsageError."""
    return {name: as_text(name, text) for name, text in texts.items() if text is not None}


def query_of(**values: object) -> dict[str, str]:
    """Return the query parameters for the values that are not None."""
    return {name: plain_text(value) for name, value in values.items() if value is not None}


def as_text(name: str, value: object) -> str:
    """Return the argument called `name`. Raises UsageError if it is not a string."""
    if not isinstance(value, str):
        raise UsageError(f"{name} must be a string, not {value!r}")
    return plain_text(value)


def as_uuid(given: IdLike) -> UUID:
    """Convert a UUID or a text id to a UUID. Raises UsageError."""
    warn_if_ambiguous(given)
    return UUID(bytes=as_id_bytes(given))


def as_id_bytes(given: IdLike) -> bytes:
    """Convert a UUID or a text id to 16 bytes. Raises UsageError."""
    try:
        return id_to_bytes(given)
    except ValueError as error:
        raise UsageError(f"a transaction id {error}") from None


@contextmanager
def looking_up(given: IdLike) -> Iterator[UUID]:
    """Yield the UUID of an id. A NotFoundError names a text id, which the node never receives."""
    wanted = as_uuid(given)
    try:
        yield wanted
    except NotFoundError as error:
        detail = error.problem.detail.replace(str(wanted), describe_id(given))
        raise NotFoundError(msgspec.structs.replace(error.problem, detail=detail)) from None


def moment_text(moment: Moment | None) -> str | None:
    """Format a date or time for the API. A string is passed unchanged. Raises UsageError."""
    if moment is None or isinstance(moment, str):
        return moment
    if isinstance(moment, datetime) and moment.utcoffset() is None:
        raise UsageError(
            f"{moment!r} has no time zone: use an aware datetime, such as datetime.now(UTC)"
        )
    if not isinstance(moment, date):
        raise UsageError(f"{moment!r} is not a date or datetime")
    if isinstance(moment, datetime):
        try:
            moment = moment.astimezone(UTC)
        except OverflowError as error:
            raise UsageError(f"{moment!r} is outside the years 1 to 9999 in UTC") from error
    return moment.isoformat()


def path_segment(text: str | bytes) -> str:
    """Percent-encode one path segment, including `.` and `..`, which servers would resolve."""
    try:
        encoded = quote(text.decode() if isinstance(text, bytes) else str.__str__(text))
    except TypeError as error:
        raise UsageError(f"a name must be text, not {text!r:.80}") from error
    except UnicodeError as error:
        raise UsageError(f"{text!r} cannot be encoded as UTF-8") from error
    return encoded.replace(".", "%2E") if text in {".", ".."} else encoded
