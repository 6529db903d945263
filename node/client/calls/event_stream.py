"""The client side of `GET /events`: streams committed blocks, with failover between nodes.

Each block is delivered once, and its previous hash is checked. A filtered stream skips blocks, so
the node checks the hash on each connect instead. `EventReader` parses WHATWG `text/event-stream`,
except for byte order marks, NUL in an id and bare carriage returns, which nodes never send.
"""

import re
from collections.abc import AsyncGenerator, Mapping
from functools import partial
from time import monotonic
from typing import Final, NamedTuple, Protocol

import msgspec

from bitnexus.node.client.errors import PositionError, UsageError
from bitnexus.node.client.policy.failover import Call, Failure
from bitnexus.node.client.policy.messages import ReadError, Request
from bitnexus.node.client.policy.outcomes import problem_of, refusal
from bitnexus.node.client.transport.http11 import Connection
from bitnexus.node.protocol.problem_kinds import TYPE_PREFIX, ProblemKind
from bitnexus.node.protocol.shapes import BlockDetail, BlockSummary
lazy from bitnexus.node.client.calls.session import Session


class _Block(Protocol):
    @property
    def index(self) -> int: ...
    @property
    def hash(self) -> str: ...


_POSITION_LOST: Final = TYPE_PREFIX + ProblemKind.POSITION_LOST
_EVENTS: Final = "/api/v1/ledger/events"
_BLANK_LINE: Final = re.compile(rb"\n\r?\n")
_STEADY_S: Final = 9.0
"""A stream that lasts this long counts as healthy, even if it delivered no block."""
_SILENCE_S: Final = 7.0
"""The idle timeout before the client fails over. Nodes send a keep-alive at least every 5 s."""
MAX_EVENT_BYTES: Final = 32 << 20
"""The maximum size of an event, which exceeds the JSON size of any valid block."""


class StreamError(ValueError):
    """The received data is not a valid event stream."""


class StreamEvent(NamedTuple):
    """One server-sent event. `data` is None if the event has only an id."""

    id: str
    kind: str
    data: bytes | None


class EventReader:
    """An incremental parser for one event stream. It does no I/O."""

    def __init__(self, *, max_bytes: int = MAX_EVENT_BYTES) -> None:
        self._max_bytes = max_bytes
        self._buffer = bytearray()
        self._id = ""

    def feed(self, received: bytes) -> list[StreamEvent]:
        """Parse received bytes and return the completed events. Raises StreamError."""
        events = []
        searched = max(0, len(self._buffer) - 2)  # a long event arrives in many parts
        self._buffer += received
        while end := _BLANK_LINE.search(self._buffer, searched):
            events.append(self._parse(bytes(self._buffer[: end.start()])))
            del self._buffer[: end.end()]
            searched = 0
        if len(self._buffer) > self._max_bytes:
            raise StreamError(f"an event has more than {self._max_bytes} bytes")
        return list(filter(None, events))

    def _parse(self, text: bytes) -> StreamEvent | None:
        lines = (line.removesuffix(b"\r").partition(b":") for line in text.split(b"\n"))
        fields = [(name, value.removeprefix(b" ")) for name, _, value in lines]
        data, last = [value for name, value in fields if name == b"data"], dict(fields)
        if not data and b"id" not in last:
            return None
        try:
            self._id = last[b"id"].decode() if b"id" in last else self._id
            kind = last.get(b"event", b"").decode() or "message"
        except UnicodeDecodeError as error:
            raise StreamError("the event stream is not valid UTF-8") from error
        return StreamEvent(self._id, kind, b"\n".join(data) if data else None)


class BlockStream[EventShape: _Block]:
    """A stream of committed blocks that fails over between nodes."""

    def __init__(
        self,
        session: Session,
        first: int | None,
        timeout_s: float | None,
        shape: type[EventShape],
        *,
        previous_hash: str | None = None,
        filters: Mapping[str, str] | None = None,
        repeats_previous: bool = False,
    ) -> None:
        """Create the stream. `filters` are the query parameters for `FilteredBlock` streams.

        With `repeats_previous`, a filtered stream starts at the block that has `previous_hash`.
        """
        _check_arguments(first, filters or {})
        if previous_hash is not None and not first:
            raise UsageError("previous_hash requires a from_index of 1 or more")
        self._session = session
        self._next = first - 1 if first and repeats_previous else first
        self._after_hash = first
        """The index after the block that has `_last_hash`."""
        self._timeout_s = timeout_s
        self._shape = shape
        self._is_filtered = filters is not None
        self._parameters = filters or {"transactions": "true" if shape is BlockDetail else "false"}
        self._last_hash = previous_hash

    async def blocks(self) -> AsyncGenerator[EventShape]:
        """Yield the blocks in order, reconnecting to another node after a failure."""
        http, call = self._session.http, self._session.call(self._timeout_s)
        accepted_by: set[str] = set()  # since the last stream that worked
        while True:
            connection, reader = await self._connect(call), EventReader()
            began, before, incarnation = monotonic(), self._last_hash, http.pin.incarnation
            detail = "the stream has ended"
            try:
                while part := await http.read_part(connection, _SILENCE_S):
                    http.require_current(incarnation, ReadError)
                    http.pool.pause(connection)
                    for event in reader.feed(part):
                        if (block := self._read(event)) is not None:
                            yield block
                    http.pool.paused.discard(connection)
            except (ReadError, StreamError) as error:
                detail = str(error)
            finally:
                http.pool.paused.discard(connection)
                connection.stream.close()
            if self._last_hash != before or monotonic() - began > _STEADY_S:
                accepted_by.clear()
            if connection.url not in accepted_by:
                # The timeout limits the search for a node. A node needs seconds to detect that it
                # is cut off, which must not use up the time for the other nodes.
                call.renew(monotonic())
            accepted_by.add(connection.url)
            call.retry(Failure(f"{connection.url}: {detail}", may_be_recorded=False), monotonic())

    async def _connect(self, call: Call) -> Connection:
        """Open the stream at the current position."""
        http, request = self._session.http, self._request()
        streams: list[Connection] = []
        work = partial(http.send, request, call=call, streams=streams)
        try:
            response = await http.run(call, work, is_read=True)
            for connection in streams:
                if connection.url == response.url:
                    streams.remove(connection)
                    return connection
        finally:
            for loser in streams:
                loser.stream.close()
        problem = problem_of(response)
        raise PositionError(problem.detail) if problem.type == _POSITION_LOST else refusal(problem)

    def _request(self) -> Request:
        parameters = dict(self._parameters)
        headers = {}
        if self._is_filtered and self._last_hash is not None:
            # Other streams receive every block, so they check the hash themselves.
            parameters |= {"from": str(self._after_hash), "previous_hash": self._last_hash}
            if self._next and self._next != self._after_hash:
                headers["last-event-id"] = str(self._next - 1)
        elif self._next is not None and self._next > 0:
            headers["last-event-id"] = str(self._next - 1)
        elif self._next is not None:
            parameters["from"] = "0"
        return Request("GET", _EVENTS, parameters=parameters, headers=headers)

    def _read(self, event: StreamEvent) -> EventShape | None:
        """Decode an event and check that its block is the next one. Raises StreamError."""
        if event.kind not in {"message", "progress"}:
            raise _end_error(event)
        if event.data is None:
            if self._next is None and event.id.isascii() and event.id.isdigit():
                self._next = int(event.id) + 1
            return None
        try:
            block = msgspec.json.decode(event.data, type=self._shape)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise StreamError(f"an event is not a valid block: {error}") from error
        expected = block.index if self._next is None else self._next
        if self._is_filtered:
            expected = max(expected, block.index)
        if (event.id, block.index) != (str(expected), expected):
            raise StreamError(f"received block {block.index}, but expected block {expected}")
        if isinstance(block, BlockSummary) and self._last_hash not in {None, block.previous_hash}:
            raise PositionError(
                f"block {block.index} does not continue the subscriber's chain: its previous "
                f"hash is {block.previous_hash}, not {self._last_hash}. The ledger was "
                "restored from a backup, or the node belongs to another cluster"
            )
        self._next = self._after_hash = block.index + 1
        self._last_hash = block.hash
        return block


def _end_error(event: StreamEvent) -> PositionError | StreamError:
    """Convert the final event of a stream to an error."""
    try:
        reason = msgspec.json.decode(event.data or b"", type=_Reason)
    except msgspec.DecodeError, UnicodeDecodeError:
        return StreamError(f"the stream ended with {event.kind[:40]!r}")
    return (PositionError if reason.type == _POSITION_LOST else StreamError)(reason.detail)


class _Reason(msgspec.Struct):
    detail: str
    type: str = ""


def _check_arguments(first: object, filters: Mapping[str, object]) -> None:
    """Raise UsageError for an invalid first index or filter value."""
    if first is not None and (not isinstance(first, int) or first < 0):
        raise UsageError(f"from_index must be an integer of 0 or more, not {first!r}")
    for name, text in filters.items():
        # The URL would contain the `str()` of another type, which silently matches nothing.
        if not isinstance(text, str) or text.encode(errors="replace").decode() != text:
            raise UsageError(f"{name} must be a string of valid UTF-8, not {text!r}")
