"""HTTP/1.1 on one connection, and a pool of idle connections.

A response may come through a reverse proxy, so its body may have a Content-Length, be chunked, or
end with the connection (RFC 9112 §6). A general HTTP library costs more than a whole call.
"""

import re
from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache
from math import inf
from time import monotonic
from typing import Final, Protocol

import msgspec

from bitnexus.node.client.policy.failover import Attempt
from bitnexus.node.client.policy.messages import ReadError, Response

type Connect = Callable[[Attempt], Awaitable[Stream]]
"""Opens a stream to an attempt's URL. Raises ConnectError."""

READ_BYTES: Final = 1 << 16
_MAX_HEAD_BYTES: Final = 100 << 10
_KEEP_ALIVE_S: Final = 60.0
"""The idle timeout. It is shorter than the server's, so that no request races with a close."""
_PROGRESS_BYTES: Final = 1 << 10
"""A slower trickle of a request or a response does not count as progress."""
_NO_BODY: Final = frozenset({204, 304})
_OK: Final = 200
_ECHO: Final = "\0"
"""Replaces the request's id in the head of a response, so that consecutive heads are equal."""
_TLS_ALERT: Final = b"\x15\x03"
"""The first bytes that a TLS server sends in response to a plain HTTP request."""
_CUT_SHORT: Final = "the connection closed before the response was complete"
_LINE_END: Final = re.compile(rb"\n")
_HEAD_END: Final = re.compile(rb"\n\r?\n")
"""A line may end without CR (RFC 9112 §2.2), as in a hand-written webhook receiver."""
_CHUNK_SIZE: Final = re.compile(r"\s*([0-9a-fA-F]{1,15})\s*(?:;|$)")
_LENGTH: Final = re.compile(r"([0-9]{1,18})(?:\s*,\s*\1)*")
"""A proxy may join equal lengths (RFC 9110 §8.6)."""
_STATUS: Final = re.compile(r"HTTP/([1-9]\.[0-9]) ([0-9]{3})(?!\S)")


class Stream(Protocol):
    """The bytes of one connection. A signal handler's exception passes through all methods."""

    def write(self, data: bytes, /) -> None:
        """Start to send. Do not wait, because a server may reject a request without reading it."""

    def read(self) -> Awaitable[bytes]:
        """Return the next bytes, or b"" at the end. Raises ReadError."""

    async def is_quiet(self) -> bool:
        """Return True if the connection is open and has no unread bytes."""

    def acknowledged_bytes(self) -> int:
        """Return the number of bytes that the peer has received, or 0 if it is unknown."""

    def close(self) -> None:
        """Close the connection immediately."""


class _Head(msgspec.Struct, frozen=True):
    status: int
    headers: Mapping[str, str]
    size_bytes: float
    """The size of the body, which is infinite if it ends with the connection."""
    is_chunked: bool
    may_stay: bool


class Connection:
    """One HTTP connection to `url`. Its methods raise ReadError."""

    def __init__(self, url: str, stream: Stream) -> None:
        self.url = url
        self.stream = stream
        self.used_at = inf
        """The time of the latest request, or of the return to the pool."""
        self._buffer = b""
        self._left_bytes: float = 0
        """The unread size of the body or of its current chunk."""
        self._is_chunked = False
        self.is_reusable = False
        """False if the next response could be confused with the rest of the latest response."""
        self._acknowledged_bytes, self._checked_at = 0, -inf

    def check_upload(self, attempt: Attempt) -> None:
        """Record the request's progress in `attempt`, with the time of the previous check."""
        count = self.stream.acknowledged_bytes()
        if count >= self._acknowledged_bytes + _PROGRESS_BYTES:
            attempt.heard_at = max(attempt.heard_at, self._checked_at)
            self._acknowledged_bytes = count
        self._checked_at = monotonic()

    async def send(
        self, request: bytes, request_id: str, attempt: Attempt, *, is_streamed: bool
    ) -> Response:
        """Return the response to a request. With `is_streamed`, the body of a 200 stays unread."""
        head = await self.begin(request, request_id)
        if is_streamed and head.status == _OK:
            body, self.is_reusable = b"", False
        elif head.size_bytes == len(self._buffer) and not head.is_chunked:
            body, self._buffer, self._left_bytes = self._buffer, b"", 0
        else:
            body = await self._read_body(attempt)
        returned_id = head.headers.get("x-request-id", "").replace(_ECHO, request_id)
        return Response(self.url, head.status, head.headers, body, returned_id)

    async def begin(self, request: bytes, request_id: str = _ECHO) -> _Head:
        """Send a request, and return the head of its response. `read_part` returns the body."""
        self.used_at = monotonic()
        self.stream.write(request)
        while True:
            head = _parse_head((await self._read_until(_HEAD_END)).replace(request_id, _ECHO))
            if head.status >= _OK:
                break
        self._left_bytes, self._is_chunked = head.size_bytes, head.is_chunked
        self.is_reusable = head.may_stay
        return head

    async def read_part(self) -> bytes:
        """Return the next part of the body, or b"" at its end."""
        if self._is_chunked and not self._left_bytes:
            await self._begin_chunk()
        if not self._left_bytes:
            return b""
        data = self._buffer or await self.stream.read()
        if not data and self._left_bytes != inf:
            raise ReadError(_CUT_SHORT)
        size_bytes = int(min(self._left_bytes, len(data)))
        self._buffer, self._left_bytes = data[size_bytes:], self._left_bytes - size_bytes
        return data[:size_bytes]

    async def _read_body(self, attempt: Attempt) -> bytes:
        """Return the whole body, and record its progress in `attempt`."""
        parts, new_bytes = [], 0
        while part := await self.read_part():
            parts.append(part)
            if (new_bytes := new_bytes + len(part)) >= _PROGRESS_BYTES:
                attempt.heard_at, new_bytes = monotonic(), 0
        self.is_reusable &= not self._buffer
        return b"".join(parts)

    async def _begin_chunk(self) -> None:
        line = (await self._read_until(_LINE_END)).strip() or await self._read_until(_LINE_END)
        if not (found := _CHUNK_SIZE.match(line)):
            raise ReadError("the response has an invalid chunk")
        self._left_bytes = int(found[1], 16)
        if not self._left_bytes:
            self._is_chunked = False
            try:
                while (await self._read_until(_LINE_END)).strip():
                    pass
            except ReadError:  # the body is complete without its trailers
                self.is_reusable = False

    async def _read_until(self, separator: re.Pattern[bytes]) -> str:
        """Consume the next separator, and return the text before it."""
        data = self._buffer or await self.stream.read()
        while not (found := separator.search(data, 0, _MAX_HEAD_BYTES)):
            if len(data) >= _MAX_HEAD_BYTES:
                raise ReadError(f"the response has a header of more than {_MAX_HEAD_BYTES} bytes")
            if data.startswith(_TLS_ALERT):
                raise ReadError("the node uses TLS: use an https:// URL")
            if not (received := data and await self.stream.read()):
                raise ReadError(_CUT_SHORT)
            data += received
        self._buffer = data[found.end() :]
        return data[: found.start()].decode("latin-1")


class Pool:
    """The idle connections of a client. `list.pop` is atomic, so threads need no lock."""

    def __init__(self, connect: Connect) -> None:
        self.is_closed = False
        self.paused: set[Connection] = set()
        """The connections of the event streams that no thread is reading."""
        self._connect = connect
        self._idle: dict[str, list[Connection]] = {}

    async def acquire(self, attempt: Attempt) -> Connection:
        """Return the most recently used connection that is still open, or a new connection."""
        while connection := self._pop(attempt.url):
            is_fit = False
            try:
                is_recent = connection.used_at > monotonic() - _KEEP_ALIVE_S
                is_fit = is_recent and await connection.stream.is_quiet()
            finally:  # the caller may be cancelled meanwhile
                if not is_fit:
                    connection.stream.close()
            if is_fit:
                return connection
        return Connection(attempt.url, await self._connect(attempt))

    def release(self, connection: Connection) -> None:
        """Take back a connection after a complete and expected response."""
        if not connection.is_reusable:
            connection.stream.close()
            return
        connection.used_at = monotonic()
        self._idle.setdefault(connection.url, []).append(connection)
        if self.is_closed:  # checked last, because another thread can close the client
            self.close()

    def pause(self, connection: Connection) -> None:
        """Let `close` close a stream. To resume, remove it from `paused` and check `is_closed`."""
        self.paused.add(connection)
        if self.is_closed:
            self.close()

    def discard(self, connection: Connection) -> None:
        """Close a connection after any failure or interruption."""
        connection.stream.close()
        self.close_idle(connection.url, connection.used_at)

    def close_idle(self, url: str, before: float = inf) -> None:
        """Close the connections that were last used before a time. A gateway may have lost them."""
        for connection in reversed(list(iter(lambda: self._pop(url), None))):
            if connection.used_at <= before:
                connection.stream.close()
            else:
                self._idle[url].append(connection)

    def close(self) -> None:
        """Close the idle and the paused connections, and each other connection after its use."""
        self.is_closed = True
        for connection in self.paused.copy():
            connection.stream.close()
        for url in list(self._idle):
            self.close_idle(url)

    def _pop(self, url: str) -> Connection | None:
        try:
            return self._idle[url].pop()
        except LookupError:
            return None


@lru_cache(maxsize=64)
def _parse_head(text: str) -> _Head:
    status_line, *lines = text.split("\n")
    if not (found := _STATUS.match(status_line)):
        raise ReadError(f"the response is not HTTP/1.1: {status_line.rstrip()[:40]!r}")
    status, headers = int(found[2]), dict[str, str]()
    for line in lines:
        name, _, value = line.partition(":")
        name = name.strip().lower()
        if name != "x-request-id" or name not in headers:  # the node's id precedes a proxy's id
            headers[name] = value.strip()
    options = headers.get("connection", "").lower()
    may_stay = "close" not in options and (found[1] != "1.0" or "keep-alive" in options)
    has_body = status >= _OK and status not in _NO_BODY
    if not has_body or "chunked" in headers.get("transfer-encoding", "").lower():
        return _Head(status, headers, 0, is_chunked=has_body, may_stay=may_stay)
    if (length := headers.get("content-length")) is None:
        return _Head(status, headers, inf, is_chunked=False, may_stay=False)
    if not (found := _LENGTH.fullmatch(length)):
        raise ReadError("the response has an invalid Content-Length")
    return _Head(status, headers, int(found[1]), is_chunked=False, may_stay=may_stay)
