"""Parses request lines, header fields and chunked bodies, without I/O.

The request line and the header block are parsed separately, so that the caller can cache each.
Malformed input raises ProblemError, after which the connection cannot be parsed any further.
"""

import re
from http import HTTPStatus
from typing import Final

import httptools
import msgspec

from bitnexus.node.api.messages.headers import body_too_large
from bitnexus.node.api.messages.problems import TYPE_PREFIX, ProblemError, ProblemKind, make_problem
from bitnexus.node.protocol.shapes import Problem

MAX_HEAD_BYTES: Final = 64 * 1024
"""The size limit for the request line, header fields, chunk extensions and trailer fields."""
HEAD_END: Final = b"\r\n\r\n"
CHUNKS_PER_STEP: Final = 256
"""How many chunks one call decodes: about half a millisecond of event-loop time."""

_VERSIONS: Final = frozenset({b"1.1", b"1.0"})
_LINE_END: Final = b"\r\n"
_TEXT: Final = rb"[^\x00-\x20\x7f-\xff"
_LINE: Final = re.compile(
    rb"([A-Z][A-Z-]*) "
    rb"(?:[Hh][Tt][Tt][Pp][Ss]?://(%b/?#]*))?(%b?#]*)(?:\?(%b#]*))?(?:#%b]*)? "
    rb"HTTP/([0-9]\.[0-9])" % (_TEXT, _TEXT, _TEXT, _TEXT)
)
"""Method, authority, path, query and version (RFC 9112 §3)."""
_CHUNK_LINE: Final = re.compile(rb"([0-9A-Fa-f]{1,16})[ \t]*(?:;[^\r\n]*)?")
_CHUNK_SIZE_DIGITS: Final = 16
_HEAD_TOO_LARGE: Final = Problem(
    type=TYPE_PREFIX + "head-too-large",
    title="Request header fields too large",
    status=int(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE),
    detail=f"request line, headers, chunk extensions and trailers exceed {MAX_HEAD_BYTES} bytes",
)
_NO_TUNNEL: Final = Problem(
    type=TYPE_PREFIX + "upgrade-unsupported",
    title="Tunneling not supported",
    status=int(HTTPStatus.NOT_IMPLEMENTED),
    detail="CONNECT is not supported: this server is not a proxy",
)


class RequestLine(msgspec.Struct, frozen=True):
    """A parsed request line. `authority` is set only if the target is an absolute URL."""

    method: str
    path: bytes
    query: bytes
    authority: bytes | None
    is_http_1_0: bool
    """True for HTTP/1.0."""


class HeaderFields(msgspec.Struct, frozen=True):
    """Parsed header fields with lower-case names. `body_bytes` is 0 for a chunked body."""

    headers: tuple[tuple[bytes, bytes], ...]
    body_bytes: int
    is_chunked: bool
    connection: frozenset[bytes]
    """The options of `Connection`, in lower case."""

    def values(self, name: bytes) -> list[bytes]:
        """Return the values of all header fields with this name."""
        return [value for key, value in self.headers if key == name]


class _Events:
    def __init__(self) -> None:
        self.headers: list[tuple[bytes, bytes]] = []
        self.is_complete = False

    def on_header(self, name: bytes, value: bytes) -> None:
        # White space around a value is not part of it (RFC 9110 §5.5).
        name, value = name.lower(), value.strip(b" \t")
        if name == b"content-length":
            value = value.lstrip(b"0") or b"0"  # `int` rejects thousands of digits
        self.headers.append((name, value))

    def on_headers_complete(self) -> None:
        self.is_complete = True


def parse_line(line: bytes) -> RequestLine:
    """Parse a request line without its CRLF. Raises ProblemError."""
    match = _LINE.fullmatch(line)
    if match is None:
        raise not_http()
    method, authority, path, query, version = match.groups(b"")
    if version not in _VERSIONS:
        raise ProblemError(make_problem(ProblemKind.VERSION, "use HTTP/1.1 or HTTP/1.0"))
    if method == b"CONNECT":
        raise ProblemError(_NO_TUNNEL)
    is_http_1_0 = version == b"1.0"
    return RequestLine(
        method.decode(), path or b"/", query, authority or None, is_http_1_0=is_http_1_0
    )


def parse_fields(block: bytes) -> HeaderFields:
    """Parse a header block, including the CRLF before it and the empty line after it.

    Raises ProblemError.
    """
    events = _Events()
    parser = httptools.HttpRequestParser(events)
    try:
        parser.feed_data(b"POST / HTTP/1.1" + block[:-1])
        if events.is_complete:
            raise not_http()
        parser.feed_data(block[-1:])
    except httptools.HttpParserUpgrade:
        pass  # A server may ignore Upgrade (RFC 9110 §7.8).
    except httptools.HttpParserError:
        raise not_http() from None
    if not events.is_complete:
        raise not_http()
    headers = tuple(events.headers)
    lengths = [int(value) for name, value in headers if name == b"content-length"]
    options = b",".join(value for name, value in headers if name == b"connection").lower()
    codings = [value for name, value in headers if name == b"transfer-encoding"]
    if codings and codings[-1].rpartition(b",")[2].strip().lower() != b"chunked":
        raise not_http()  # the length of the body is unknown (RFC 9112 §6.3)
    return HeaderFields(
        headers=headers,
        body_bytes=lengths[0] if lengths else 0,
        is_chunked=bool(codings),
        connection=frozenset(option.strip() for option in options.split(b",")),
    )


def check_beginning(data: bytes) -> None:
    """Raise ProblemError if `data` cannot be the start of an HTTP request."""
    try:
        httptools.HttpRequestParser(_Events()).feed_data(data)
    except httptools.HttpParserUpgrade:
        return
    except httptools.HttpParserError:
        raise not_http() from None


def not_http() -> ProblemError:
    """Build the 400 error for a malformed HTTP request."""
    detail = "Invalid HTTP request received."
    return ProblemError(make_problem(ProblemKind.INVALID_REQUEST, detail))


def head_too_large() -> ProblemError:
    """Build the 431 error for a request that exceeds MAX_HEAD_BYTES."""
    return ProblemError(_HEAD_TOO_LARGE)


class ChunkedBody:
    """Incrementally decodes a chunked request body (RFC 9112 §7.1)."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._body = bytearray()
        self._extension_bytes = 0
        self.is_complete = False

    @property
    def size_bytes(self) -> int:
        """The number of body bytes decoded so far."""
        return len(self._body)

    @property
    def body(self) -> bytes:
        """The body decoded so far."""
        return bytes(self._body)

    def take(self, data: bytes | bytearray) -> int:
        """Decode up to CHUNKS_PER_STEP complete chunks of `data`. Return the bytes consumed.

        Raises ProblemError for malformed input, or as soon as a chunk header exceeds the limit.
        """
        start = 0
        for _ in range(CHUNKS_PER_STEP):
            line_end = data.find(_LINE_END, start, start + MAX_HEAD_BYTES)
            if line_end < 0:
                if len(data) - start >= MAX_HEAD_BYTES:
                    raise head_too_large()
                break
            line = _CHUNK_LINE.fullmatch(data, start, line_end)
            if line is None:
                raise not_http()
            size = int(line[1], 16)
            if size == 0:
                return start + self._take_trailer(data[line_end:], line_end - start)
            if self.size_bytes + size > self._limit_bytes:
                raise body_too_large(self._limit_bytes)
            body_end = line_end + len(_LINE_END) + size
            end = body_end + len(_LINE_END)
            if not _LINE_END.startswith(data[body_end:end]):
                raise not_http()
            if len(data) < end:
                return start
            self._body += data[body_end - size : body_end]
            self._extension_bytes += max(0, line_end - start - _CHUNK_SIZE_DIGITS)
            if self._extension_bytes > MAX_HEAD_BYTES:
                raise head_too_large()
            start = end
        return start

    def _take_trailer(self, data: bytes | bytearray, line_bytes: int) -> int:
        """Validate and discard the trailer fields. `data` starts at the last chunk line's CRLF.

        Return the bytes consumed including that chunk line, or 0 if the trailer is incomplete.
        """
        end = data.find(HEAD_END, 0, MAX_HEAD_BYTES)
        if end < 0:
            if len(data) >= MAX_HEAD_BYTES:
                raise head_too_large()
            return 0
        end += len(HEAD_END)
        if end > len(HEAD_END):
            parse_fields(bytes(data[:end]))
        self.is_complete = True
        return line_bytes + end
