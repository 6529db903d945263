"""Posts a request to the receiver, directly or through a proxy, and returns the response's head.

The connection uses a blocking socket on its own thread, because an asyncio socket discards a 413 if
the receiver closes the connection during the upload. httpcore provides only the socket and TLS,
because its HTTP layer would almost double a webhook's cost. The client's `Connection` speaks HTTP.
"""

import asyncio
import base64
import ssl
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from queue import SimpleQueue
from typing import Final, NamedTuple

import httpcore
import httpx

from bitnexus.node.client.policy.messages import ReadError
from bitnexus.node.client.transport.http11 import READ_BYTES, Connection
from bitnexus.node.protocol.outgoing import check_secret_transport, public_context

REQUEST_TIMEOUT_S: Final = 30.0
_MAX_TIMEOUT_S: Final = 240.0
_BODY_TIMEOUT_S: Final = 0.2
_MAX_BODY_BYTES: Final = 64 << 10
_KEEP_ALIVE_S: Final = 5.0
"""An idle connection is not used after this time, because a firewall may have dropped it."""
_FAILURES: Final = (
    httpcore.NetworkError,
    httpcore.ProtocolError,
    httpcore.ProxyError,
    httpcore.TimeoutException,
    ReadError,
    OSError,
    UnicodeError,
)


class NoResponseError(Exception):
    """A request received no valid HTTP response. The message contains no URL."""


class ResponseHead(NamedTuple):
    """A response without its body. The names of the headers are in lower case."""

    status: int
    headers: dict[str, str]


class Endpoint:
    """A receiver's URL and the connection to it. Either URL may contain a user and a password."""

    def __init__(self, url: httpx.URL, proxy: httpx.URL | None = None) -> None:
        """Raise PlainHttpError if a password would be exposed on any hop."""
        if url.userinfo:
            check_secret_transport(url.scheme, url.host)
        if proxy is not None and (proxy.userinfo or (url.userinfo and url.scheme == "http")):
            check_secret_transport(proxy.scheme, proxy.host)
        self._url = url
        self._proxy = proxy
        self._timeout_s = REQUEST_TIMEOUT_S
        """It doubles after each timeout, because a slow receiver would otherwise never finish."""
        self._tls = public_context()
        self._tls.set_alpn_protocols(["http/1.1"])
        self._connection: _Connection | None = None
        self._target = url.raw_path.decode()
        self._headers = {"host": url.netloc.decode(), "accept": "*/*"}
        self._headers |= _credentials("authorization", url)
        if proxy is not None and url.scheme == "http":
            self._target = f"http://{url.netloc.decode()}{self._target}"
            self._headers |= _credentials("proxy-authorization", proxy)

    def close(self) -> None:
        """Close the connection as soon as its thread has finished the current request."""
        if self._connection is not None:
            self._connection.requests.put(None)
            self._connection = None

    async def post(self, headers: dict[str, str], body: bytes) -> ResponseHead:
        """Send a request, and return the head of its response. Raises NoResponseError."""
        timeout_s, began = self._timeout_s, time.monotonic()
        if self._connection is None:
            self._connection = _Connection(self._url, self._proxy, self._tls)
        head: Future[ResponseHead] = Future()
        head.set_running_or_notify_cancel()
        try:
            fields = {**self._headers, **headers, "content-length": str(len(body))}
            data = _request_head(f"POST {self._target}", fields) + body
            self._connection.requests.put(_Request(data, timeout_s, head))
            async with asyncio.timeout(timeout_s):
                response = await asyncio.wrap_future(head)
        except (TimeoutError, httpcore.ReadTimeout, httpcore.WriteTimeout) as error:
            self.close()
            self._timeout_s = min(2 * timeout_s, _MAX_TIMEOUT_S)
            raise NoResponseError(f"no response within {timeout_s:g} s") from error
        except _FAILURES as error:
            raise NoResponseError(f"{type(error).__name__} {error}".rstrip()) from error
        self._timeout_s = max(REQUEST_TIMEOUT_S, min(timeout_s, 2 * (time.monotonic() - began)))
        return response


class _Request(NamedTuple):
    data: bytes
    timeout_s: float
    head: Future[ResponseHead]


class _Connection:
    """A thread that sends the queued requests over one socket. None ends the thread."""

    def __init__(self, url: httpx.URL, proxy: httpx.URL | None, tls: ssl.SSLContext) -> None:
        self.requests: SimpleQueue[_Request | None] = SimpleQueue()
        self._url = url
        self._proxy = proxy
        self._tls = tls
        self._stream: _Stream | None = None
        self._reusable_until = 0.0
        # An executor's thread would delay the exit after SIGTERM until the receiver responds.
        threading.Thread(target=lambda: asyncio.run(self._run()), daemon=True).start()

    async def _run(self) -> None:
        while request := self.requests.get():
            try:
                stream = await self._open()
                stream.deadline_s = time.monotonic() + request.timeout_s
                http = Connection("", stream)
                head = await http.begin(request.data)
            except _FAILURES as error:
                self._disconnect()
                request.head.set_exception(error)
                continue
            request.head.set_result(ResponseHead(head.status, dict(head.headers)))
            stream.deadline_s = time.monotonic() + _BODY_TIMEOUT_S
            if await _discard_body(http):
                self._reusable_until = time.monotonic() + _KEEP_ALIVE_S
            else:
                self._disconnect()
        self._disconnect()

    async def _open(self) -> _Stream:
        """Return the idle connection if the receiver has not closed it, or else a new one."""
        is_fresh = time.monotonic() < self._reusable_until
        if self._stream and is_fresh and await self._stream.is_quiet():
            return self._stream
        self._disconnect()
        url, proxy = self._url, self._proxy
        first = proxy or url
        self._stream = _Stream(first)
        if first.scheme == "https":
            self._stream.start_tls(self._tls, first)
        if proxy is not None and url.scheme == "https":
            await _open_tunnel(self._stream, url, proxy)
            self._stream.start_tls(self._tls, url)
        return self._stream

    def _disconnect(self) -> None:
        if self._stream is not None:
            self._stream.close()
            self._stream = None


class _Stream:
    """An `http11.Stream` that blocks its thread. It supports TLS inside a proxy's TLS."""

    def __init__(self, url: httpx.URL) -> None:
        self.deadline_s = time.monotonic() + REQUEST_TIMEOUT_S
        """The end of all reads and writes, because a response can be endless."""
        host = url.raw_host.decode()
        self._socket = httpcore.SyncBackend().connect_tcp(host, _port(url), REQUEST_TIMEOUT_S)

    def start_tls(self, tls: ssl.SSLContext, url: httpx.URL) -> None:
        self._socket = self._socket.start_tls(tls, url.raw_host.decode(), REQUEST_TIMEOUT_S)

    def write(self, data: bytes) -> None:
        with suppress(httpcore.WriteError):  # the receiver may have responded early
            self._socket.write(data, self._left_s())

    async def read(self) -> bytes:
        return self._socket.read(READ_BYTES, self._left_s())

    async def is_quiet(self) -> bool:
        return not self._socket.get_extra_info("is_readable")

    def acknowledged_bytes(self) -> int:
        return 0

    def close(self) -> None:
        self._socket.close()

    def _left_s(self) -> float:
        if (left_s := self.deadline_s - time.monotonic()) <= 0:
            raise httpcore.ReadTimeout
        return left_s


async def _discard_body(http: Connection) -> bool:
    """Read a body if it is small and quick. Return True if the connection is reusable."""
    size_bytes = 0
    with suppress(*_FAILURES):
        while size_bytes <= _MAX_BODY_BYTES:
            if not (part := await http.read_part()):
                return http.is_reusable
            size_bytes += len(part)
    return False


async def _open_tunnel(stream: _Stream, url: httpx.URL, proxy: httpx.URL) -> None:
    address = url.netloc.decode() if url.port else f"{url.netloc.decode()}:{_port(url)}"
    fields = {"host": address} | _credentials("proxy-authorization", proxy)
    request = _request_head(f"CONNECT {address}", fields)
    status = (await Connection("", stream).begin(request)).status
    if not httpx.codes.is_success(status):
        raise httpcore.ProxyError(f"{status} {httpx.codes.get_reason_phrase(status)}")


def _request_head(start: str, fields: dict[str, str]) -> bytes:
    lines = [f"{start} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items())]
    if not all(map(str.isprintable, lines)):  # a webhook's id comes from a node
        raise httpcore.LocalProtocolError("a header contains a control character")
    return "\r\n".join([*lines, "", ""]).encode("ascii")


def _credentials(header: str, url: httpx.URL) -> dict[str, str]:
    if not url.userinfo:
        return {}
    return {header: "Basic " + base64.b64encode(f"{url.username}:{url.password}".encode()).decode()}


def _port(url: httpx.URL) -> int:
    return url.port or {"http": 80, "https": 443}[url.scheme]
