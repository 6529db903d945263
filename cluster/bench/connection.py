"""A minimal blocking HTTP client, so that a client library's overhead is not measured.

Call it from a thread. It requires responses with a Content-Length header, which nodes send.
"""

import socket
from dataclasses import dataclass
from typing import Final, Self
from urllib.parse import urlsplit

from bitnexus.cluster.bench.figures import BenchError

_HEAD_END: Final = b"\r\n\r\n"
_STATUS: Final = slice(9, 12)
"""Position of the status code in `HTTP/1.1 200 OK`."""
_LENGTH: Final = b"\r\ncontent-length:"
_READ_BYTES: Final = 1 << 18


@dataclass(frozen=True, slots=True)
class Response:
    status: int
    body: bytes


def make_get(url: str) -> bytes:
    parts = urlsplit(url)
    target = parts.path + (f"?{parts.query}" if parts.query else "")
    return f"GET {target} HTTP/1.1\r\nHost: {parts.netloc}\r\n\r\n".encode("ascii")


def make_post(url: str, body: bytes) -> bytes:
    parts = urlsplit(url)
    target = parts.path + (f"?{parts.query}" if parts.query else "")
    head = (
        f"POST {target} HTTP/1.1\r\nHost: {parts.netloc}\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
    )
    return f"{head}\r\n".encode("ascii") + body


def split_response(data: bytes | bytearray) -> tuple[Response, int] | None:
    """Return the first response in `data` and its length in bytes, or None if it is incomplete.

    Raises:
        BenchError: the response has no Content-Length.
    """
    end = data.find(_HEAD_END)
    if end < 0:
        return None
    head = data[: end + 2].lower()
    start = head.find(_LENGTH)
    if start < 0:
        raise BenchError("the response has no Content-Length header")
    start += len(_LENGTH)
    body = end + len(_HEAD_END)
    whole = body + int(head[start : head.index(b"\r\n", start)])
    if len(data) < whole:
        return None
    return Response(int(data[_STATUS]), bytes(memoryview(data)[body:whole])), whole


class Connection:
    """A TCP connection to the server of a URL. Use it as a context manager."""

    def __init__(self, url: str, *, timeout_s: float = 60.0) -> None:
        parts = urlsplit(url)
        assert parts.hostname is not None
        assert parts.port is not None
        self._address, self._timeout_s = (parts.hostname, parts.port), timeout_s
        self._socket = self._connect()

    def _connect(self) -> socket.socket:
        connected = socket.create_connection(self._address, timeout=self._timeout_s)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connected

    def reconnect(self) -> None:
        """Replace the connection. A server closes it after it refuses a large, unread request."""
        self._socket.close()
        self._socket = self._connect()

    def exchange(self, request: bytes) -> Response:
        """Send a request and return its response. Raises OSError or BenchError."""
        self._socket.sendall(request)
        data = bytearray()
        while (found := split_response(data)) is None:
            if not (part := self._socket.recv(_READ_BYTES)):
                raise BenchError("the server closed the connection before responding")
            data += part
        assert found[1] == len(data), "unexpected data after the response"
        return found[0]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()
