"""Validates the arguments of the client's methods, and converts them for a request."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Final, Literal, TypedDict
from uuid import UUID

import msgspec

from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.client.errors import InvalidContentError, NotFoundError, UsageError
from bitnexus.node.client.policy.urls import quote
from bitnexus.node.protocol.input.identifiers import (
    HashLike,
    IdLike,
    describe_id,
    id_to_bytes,
    to_hash,
    warn_if_ambiguous,
)
from bitnexus.node.protocol.input.operations import AmountLike, amount_text
from bitnexus.node.protocol.input.texts import plain_text

LEDGER_PATH: Final = "/api/v1/ledger/"
_ENDLESS_S: Final = 1e9

type Order = Literal["desc", "asc"]
type Moment = date | str
"""A date, a datetime, or either as text in the format of the HTTP API."""
type Consistency = Literal["linearizable", "local"]
type MetadataValue = str | int | float | bool | Decimal


class SearchFilters(TypedDict, total=False):
    """The conditions that a transfer must meet. All bounds are inclusive, and None is no bound."""

    metadata: Mapping[str, MetadataValue] | None
    """Top-level values of the transfer's metadata, or of an accepted follow-up's original."""
    min_amount: AmountLike | None
    max_amount: AmountLike | None
    currency: str | None
    """One posting must have this currency, and an absolute amount between the two bounds."""
    since: Moment | None
    until: Moment | None
    """`since` and `until` are booking dates."""
    memo: str | None
    """A part of the memo, in any letter case."""
    forced: bool | None
    """Whether the transfer's own request had `force`."""


class validating(msgspec.Struct):  # noqa: N801 - named like `contextlib.suppress`
    """A context that converts a validation error to the client's InvalidContentError."""

    prefix: str = ""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: object, _trace: object) -> None:
        if isinstance(error, InvalidTransactionError):
            raise InvalidContentError(self.prefix + error.field, error.detail) from None


@contextmanager
def checking_arguments(prefix: str = "") -> Iterator[None]:
    """Convert the ValueError or TypeError of an invalid argument to UsageError."""
    try:
        yield
    except (TypeError, ValueError) as error:
        raise UsageError(f"{prefix}{error}") from None


def as_seconds(name: str, value: object) -> float:
    """Return a timeout as a finite number. Raises UsageError."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise UsageError(f"{name} must be a number of seconds, not {value!r:.80}")
    if not value > 0:  # also rejects NaN
        raise UsageError(f"{name}: a timeout must be greater than 0 s")
    return min(value, _ENDLESS_S)


def as_hash(name: str, given: HashLike) -> bytes:
    """Convert the hash or key called `name` to bytes. Raises UsageError."""
    with checking_arguments(f"{name} "):
        return to_hash(given)


def period_query(since: Moment | None, until: Moment | None) -> dict[str, str]:
    """Return the query parameters `from` and `to`. Raises UsageError."""
    return query_of(**{"from": moment_text(since), "to": moment_text(until)})


def texts_query(**texts: object) -> dict[str, str]:
    """Return the query parameters for the strings that are not None. Raises UsageError."""
    return {name: as_text(name, text) for name, text in texts.items() if text is not None}


def page_query(
    consistency: str, min_index: int | None, limit: int, after: str | None = None
) -> dict[str, str]:
    """Return the query parameters that all lists have."""
    return query_of(limit=limit, after=after, consistency=consistency, min_index=min_index)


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
    if not isinstance(moment, date):
        raise UsageError(f"{moment!r} is not a date or datetime")
    if not isinstance(moment, datetime):
        return moment.isoformat()
    if moment.utcoffset() is None:
        advice = "use an aware datetime, such as datetime.now(UTC)"
        raise UsageError(f"{moment!r} has no time zone: {advice}")
    try:
        return moment.astimezone(UTC).isoformat()
    except OverflowError as error:
        raise UsageError(f"{moment!r} is outside the years 1 to 9999 in UTC") from error


def path_segment(text: str | bytes) -> str:
    """Percent-encode one path segment, including `.` and `..`, which servers would resolve."""
    try:
        encoded = quote(text.decode() if isinstance(text, bytes) else str.__str__(text))
    except TypeError as error:
        raise UsageError(f"a name must be text, not {text!r:.80}") from error
    except UnicodeError as error:
        raise UsageError(f"{text!r} cannot be encoded as UTF-8") from error
    return encoded.replace(".", "%2E") if text in {".", ".."} else encoded


def filter_query(filters: SearchFilters) -> dict[str, str]:
    """Return the query parameters of the filters. Raises UsageError."""
    if unknown := filters.keys() - SearchFilters.__annotations__.keys():
        known = ", ".join(SearchFilters.__annotations__)
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}. The filters are {known}")
    query = period_query(filters.get("since"), filters.get("until"))
    low, high = filters.get("min_amount"), filters.get("max_amount")
    query |= _bounds_query(min_amount=low, max_amount=high)
    query |= texts_query(currency=filters.get("currency"), memo=filters.get("memo"))
    if (forced := filters.get("forced")) is not None:
        if type(forced) is not bool:
            raise UsageError(f"forced: must be a bool, not {forced!r:.40}")
        query["forced"] = "true" if forced else "false"
    return query | _metadata_query(filters.get("metadata"))


def accounts_query(
    prefix: str,
    match: str | None,
    low: AmountLike | None,
    high: AmountLike | None,
    metadata: object,
) -> dict[str, str]:
    """Return the query parameters that select accounts. Raises UsageError."""
    query = _bounds_query(min_balance=low, max_balance=high) | _metadata_query(metadata)
    return query | {"prefix": as_text("prefix", prefix)} | texts_query(match=match)


def _bounds_query(**bounds: AmountLike | None) -> dict[str, str]:
    with validating():
        return {name: amount_text(name, one) for name, one in bounds.items() if one is not None}


def _metadata_query(metadata: object) -> dict[str, str]:
    """Return the parameters `metadata.KEY` for a mapping or None. Raises UsageError."""
    if not isinstance(metadata, Mapping | None):
        raise UsageError(f"metadata must be a dict such as {{'invoice': 1042}}, not {metadata!r}")
    return {
        path_segment("metadata." + as_text("a key of metadata", key)): _value_text(key, value)
        for key, value in (metadata or {}).items()
    }


def _value_text(key: str, value: object) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, Decimal):
        return f"{value:f}"  # as a write stores it
    if isinstance(value, int | float):
        return msgspec.json.encode(value).decode()
    raise UsageError(f"metadata[{key!r}] must be a string, a number or a boolean, not {value!r}")
