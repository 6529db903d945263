"""Parses the parameters of a history query: user, time range, kind and cursor.

Dates are in UTC. A cursor is the base64url encoding of the position at which a page ended, plus a
checksum over that position and the user. The checksum detects an altered cursor or another user's
cursor. It guards against mistakes and is not a security measure.
"""

import base64
import binascii
import datetime as dt
import struct
import zlib
from typing import Final, NamedTuple

import msgspec

from bitnexus.consensus.block import MAX_KIND_BYTES, MAX_USER_ID_BYTES
from bitnexus.node.api.handlers.context import ApiRequest
from bitnexus.node.api.messages.problems import ProblemError, ProblemKind, fault_error, make_problem
from bitnexus.node.api.messages.query import Query, TextParam
from bitnexus.node.protocol.input.times import FORM, Moment, parse_moment
from bitnexus.node.protocol.outcomes import Selection
from bitnexus.node.runtime.node import Node
from bitnexus.storage.index.recent import MAX_POSITION, Place

_NUL: Final = "must not contain a NUL character"
FROM: Final = TextParam("from", f"The start of the time range, inclusive: {FORM}")
TO: Final = TextParam("to", f"The end of the time range, inclusive (a day counts in full): {FORM}")
_PLACE: Final = struct.Struct(">QI")
_CHECKSUM: Final = struct.Struct(">I")
_TEXT_LENGTH: Final = 22
_MAX_INDEX: Final = (1 << 40) - 1
"""The largest block index that the transaction index can store."""


class HistoryQuery(msgspec.Struct, frozen=True):
    """The validated parameters of a history or totals request."""

    user_id: str
    newest_first: bool
    after: Place | None
    period: TimeRange
    kind: str | None

    async def selection(self, node: Node) -> Selection:
        """Convert the time range and the cursor to a range of positions in the chain."""
        first_us, end_us = self.period
        low = high = None
        if first_us is not None and (first := await node.first_block_at(first_us)) > 0:
            low = Place(first - 1, MAX_POSITION)
        if end_us is not None:
            high = Place(await node.first_block_at(end_us), 0)
        begin, until = (high, low) if self.newest_first else (low, high)
        nearest = min if self.newest_first else max
        after = nearest((place for place in (begin, self.after) if place is not None), default=None)
        return Selection(self.user_id, self.newest_first, after, until, self.kind)


def parse_history_query(request: ApiRequest, *, newest_first: bool) -> HistoryQuery:
    """Parse the path and query of a history or totals request. Raises ProblemError."""
    user_id, query = request.path["user_id"], request.query
    _check_user_id(user_id)
    kind = query.text("kind")
    if kind is not None:
        check_text("query.kind", kind, MAX_KIND_BYTES)
    after = read_cursor(query.text("after"), user_id)
    return HistoryQuery(user_id, newest_first, after, parse_time_range(query), kind)


def _check_user_id(user_id: str) -> None:
    if not user_id:
        raise ProblemError(make_problem(ProblemKind.NOT_FOUND, "the user id in the path is empty"))
    # The index cannot store an id that has a NUL or is too long, so such a user has no history.
    check_text("path.user_id", user_id, MAX_USER_ID_BYTES)


def check_text(path: str, text: str, max_bytes: int) -> None:
    """Raise ProblemError if a parameter is empty, is too long or has a NUL character."""
    if not text:
        raise fault_error(ProblemKind.INVALID_REQUEST, path, "must not be empty")
    if "\0" in text:
        raise fault_error(ProblemKind.INVALID_REQUEST, path, _NUL)
    if len(text.encode()) > max_bytes:
        raise fault_error(ProblemKind.INVALID_REQUEST, path, f"has more than {max_bytes} bytes")


def read_cursor(text: str | None, user_id: str) -> Place | None:
    """Parse the `after` parameter of a list that belongs to `user_id`. Raises ProblemError."""
    if text is None:
        return None
    try:
        return decode_cursor(text, user_id)
    except CursorError as error:
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.after", str(error)) from None


class TimeRange(NamedTuple):
    """A half-open range in microseconds since the Unix epoch. None means unbounded."""

    first_us: int | None
    end_us: int | None


def parse_time_range(query: Query, zone: dt.tzinfo = dt.UTC) -> TimeRange:
    """Parse the `from` and `to` parameters. Raises ProblemError."""
    first, last = read_moment(query, "from", zone=zone), read_moment(query, "to", zone=zone)
    if first is not None and last is not None and first.first_us >= last.end_us:
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.to", "is before `from`")
    return TimeRange(first and first.first_us, last and last.end_us)


def read_moment(
    query: Query, name: str, *, needs_day: bool = False, zone: dt.tzinfo = dt.UTC
) -> Moment | None:
    """Parse a parameter that is a day or a time. Raises ProblemError."""
    text = query.literal(name)
    try:
        return None if text is None else parse_moment(text, needs_day=needs_day, zone=zone)
    except ValueError as error:
        raise fault_error(ProblemKind.INVALID_REQUEST, f"query.{name}", str(error)) from None


class CursorError(ValueError):
    """The cursor is malformed or belongs to another user."""


def encode_cursor(place: Place, user_id: str) -> str:
    """Encode a position in a user's history as a cursor."""
    raw = _PLACE.pack(place.index, place.position)
    checksum = _CHECKSUM.pack(zlib.crc32(user_id.encode(), zlib.crc32(raw)))
    return base64.urlsafe_b64encode(raw + checksum).decode("ascii").rstrip("=")


def decode_cursor(text: str, user_id: str) -> Place:
    """Decode a cursor to a position in a user's history. Raises CursorError."""
    if len(text) != _TEXT_LENGTH or not text.isascii():
        raise CursorError("is not a valid cursor")
    try:
        raw = base64.b64decode(text, altchars=b"-_", padded=False, ignorechars=b"")
    except binascii.Error as error:
        raise CursorError("is not a valid cursor") from error
    index, position = _PLACE.unpack(raw[: _PLACE.size])
    if index > _MAX_INDEX or position > MAX_POSITION:
        raise CursorError("is not a valid cursor")
    place = Place(index, position)
    # Re-encoding verifies the checksum and the unused bits of the last character.
    if encode_cursor(place, user_id) != text:
        raise CursorError("is not a valid cursor for this user or account")
    return place
