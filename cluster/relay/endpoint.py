"""Posts a request to the receiver, directly or through a proxy, and returns the response's head.

The connection uses a blocking socket on its own thread, because an asyncio socket discards a 413 if
the receiver closes the connection during the upload. httpcore provides only the socket and TLS,
because its HTTP layer costs several times as much as the rest of a webhook.
"""

from __future__ import annotations

import asyncio
import base64
import re
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from queue import SimpleQueue
from typing import TYPE_CHECKING, Final, NamedTuple

import httpcore
import httptools
import httpx

if TYPE_CHECKING:
    import ssl

REQUEST_TIMEOUT_S: Final = 30.0
_MAX_TIMEOUT_S: Final = 240.0
_BODY_TIMEOUT_S: Final = 0.2
_MAX_BODY_BYTES: Final = 64 << 10
_MAX_HEAD_BYTES: Final = 100 << 10
_KEEP_ALIVE_S: Final = 5.0
"""An idle connection is not used after this time, because a firewall may have dropped it."""
_HEAD_END: Final = re.compile(rb"\n\r?\n")
_STATUS_LINE: Final = re.compile(r"HTTP/\d\.\d (\d{3})(?!\S)")
_FAILURES: Final = (
    httpcore.NetworkError,
    httpcore.ProtocolError,
    httpcore.ProxyError,
    httpcore.TimeoutException,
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
        self._url = url
        self._proxy = proxy
        self._timeout_s = REQUEST_TIMEOUT_S
        """It doubles after each timeout, because a slow receiver would otherwise never finish."""
        # SSL_CERT_FILE usually names only the cluster's CA, so the public CAs are trusted too.
        self._tls = httpx.create_ssl_context(trust_env=False)
        self._tls.load_default_certs()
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
        self._stream: httpcore.NetworkStream | None = None
        self._reusable_until = 0.0
        # An executor's thread would delay the exit after SIGTERM until the receiver responds.
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        while request := self.requests.get():
            try:
                stream = self._open()
                with suppress(httpcore.WriteError):  # the receiver may have responded early
                    stream.write(request.data, request.timeout_s)
                head, received = _read_head(stream, request.timeout_s)
            except _FAILURES as error:
                self._disconnect()
                request.head.set_exception(error)
                continue
            request.head.set_result(head)
            if _ResponseEnd().is_reusable(stream, received):
                self._reusable_until = time.monotonic() + _KEEP_ALIVE_S
            else:
                self._disconnect()
        self._disconnect()

    def _open(self) -> httpcore.NetworkStream:
        """Return the idle connection if the receiver has not closed it, or else a new one."""
        is_fresh = time.monotonic() < self._reusable_until
        if self._stream and is_fresh and not self._stream.get_extra_info("is_readable"):
            return self._stream
        self._disconnect()
        url, proxy = self._url, self._proxy
        first = proxy or url
        host = first.raw_host.decode()
        self._stream = httpcore.SyncBackend().connect_tcp(host, _port(first), REQUEST_TIMEOUT_S)
        if first.scheme == "https":
            self._stream = self._stream.start_tls(self._tls, host, REQUEST_TIMEOUT_S)
        if proxy is not None and url.scheme == "https":
            _open_tunnel(self._stream, url, proxy)
            host = url.raw_host.decode()
            self._stream = self._stream.start_tls(self._tls, host, REQUEST_TIMEOUT_S)
        return self._stream

    def _disconnect(self) -> None:
        if self._stream is not None:
            self._stream.close()
            self._stream = None


class _ResponseEnd:
    """Finds the end of a response. An invalid response only costs the connection."""

    def __init__(self) -> None:
        self._parser = httptools.HttpResponseParser(self)
        self._keeps_alive: bool | None = None

    def is_reusable(self, stream: httpcore.NetworkStream, received: bytes) -> bool:
        """Discard the rest of a response that begins with `received`, if it is small and quick."""
        deadline_s, size_bytes = time.monotonic() + _BODY_TIMEOUT_S, 0
        with suppress(httptools.HttpParserError, httptools.HttpParserUpgrade, *_FAILURES):
            while received and size_bytes <= _MAX_BODY_BYTES and time.monotonic() <= deadline_s:
                self._parser.feed_data(received)
                if self._keeps_alive is not None:
                    return self._keeps_alive
                received = stream.read(_MAX_BODY_BYTES, _BODY_TIMEOUT_S)
                size_bytes += len(received)
        return False

    def on_message_complete(self) -> None:
        self._keeps_alive = self._parser.should_keep_alive()


def _open_tunnel(stream: httpcore.NetworkStream, url: httpx.URL, proxy: httpx.URL) -> None:
    address = url.netloc.decode() if url.port else f"{url.netloc.decode()}:{_port(url)}"
    fields = {"host": address} | _credentials("proxy-authorization", proxy)
    stream.write(_request_head(f"CONNECT {address}", fields), REQUEST_TIMEOUT_S)
    status = _read_head(stream, REQUEST_TIMEOUT_S)[0].status
    if not httpx.codes.is_success(status):
        raise httpcore.ProxyError(f"{status} {httpx.codes.get_reason_phrase(status)}")


def _read_head(stream: httpcore.NetworkStream, timeout_s: float) -> tuple[ResponseHead, bytes]:
    """Skip any interim responses. Return the final head, and the received bytes from its start."""
    received = b""
    while True:
        while (end := _HEAD_END.search(received)) is None:
            if len(received) > _MAX_HEAD_BYTES:
                raise httpcore.RemoteProtocolError("the response's headers are too large")
            if not (more := stream.read(_MAX_HEAD_BYTES, timeout_s)):
                raise httpcore.RemoteProtocolError("the connection closed without a response")
            received += more
        first, *lines = received[: end.start()].decode("latin-1").split("\n")
        if (found := _STATUS_LINE.match(first)) is None:
            raise httpcore.RemoteProtocolError("the response has no valid status line")
        if not httpx.codes.is_informational(status := int(found[1])):
            fields = (line.partition(":") for line in lines)
            headers = {name.lower(): value.strip() for name, _, value in fields}
            return ResponseHead(status, headers), received
        received = received[end.end() :]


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
