"""Opens connections. It keeps no addresses, because a restore can move a name to another site.

A lookup cannot be interrupted, so it gets its own thread. In a thread pool, the lookups of one
hanging name would block the other nodes' names and the application's own work.
"""

import _thread
import os
import sys
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from time import monotonic
from types import ModuleType
from typing import Any, Final, Protocol
lazy import socket
lazy import ssl
lazy from pathlib import Path

from bitnexus.node.client.policy.failover import Attempt
from bitnexus.node.client.policy.messages import ConnectError
from bitnexus.node.client.policy.urls import origin_of
from bitnexus.node.client.transport.http11 import Stream
from bitnexus.node.protocol.input.texts import plain_text
from bitnexus.node.protocol.outgoing import TRUST_VARIABLE, cluster_context

MAX_IN_FLIGHT: Final = 100
"""The limit on a client's concurrent reads, and the separate limit on its concurrent writes."""
NEXT_ADDRESS_S: Final = 0.25
"""The Happy Eyeballs delay before the next address of a host is tried (RFC 8305)."""
SHARED_S: Final = 1.0
"""Connections share an unanswered lookup for this long, which limits a hanging name's threads."""
_BYTES_ACKED: Final = slice(120, 128)
"""The position of `tcpi_bytes_acked` in Linux's `struct tcp_info`."""
_NO_TLS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
"""OpenSSL's error codes for a server that responds in plain HTTP instead of TLS."""


class Driver(Protocol):
    """Runs a call's attempts as tasks."""

    is_blocking: bool

    def check_use(self) -> None:
        """Raise UsageError if the caller cannot use this driver."""

    def spawn(self, work: Coroutine[Any, Any, object]) -> Any:  # noqa: ANN401 - the driver's task
        """Create a task, which starts in `wait` at the latest."""

    async def wait(self, tasks: Collection[Any], timeout_s: float) -> dict[Any, Any]:
        """Wait until a task ends. Return the result or the RequestError of each ended task."""

    async def cancel(self, tasks: Collection[Any]) -> None:
        """End tasks."""

    async def acquire(self, timeout_s: float, *, is_read: bool) -> Callable[[], None] | None:
        """Wait for one of MAX_IN_FLIGHT slots. Return its release, or None after the timeout."""

    async def compute[Value](self, function: Callable[..., Value], *args: object) -> Value:
        """Run a function that may block, such as a signer."""

    async def sleep(self, seconds: float) -> None:
        """Suspend the calling task."""

    async def connect(self, addresses: list[Any], host: str, tls: ssl.SSLContext | None) -> Stream:
        """Connect the calling task to the first address that accepts. Raises OSError."""

    async def close(self) -> None:
        """Close the streams that are in use."""


class TrustStore:
    """The TLS context for a CA file, or for the system's CAs, which can be rotated."""

    def __init__(self, ca_file: str | None = None) -> None:
        """Raise ValueError if the file is unusable, because OpenSSL would trust nothing."""
        name = ca_file or os.environ.get(TRUST_VARIABLE) or None
        self._path = Path(plain_text(os.fspath(name))).absolute() if name else None
        self._reloaded: bytes | None = None
        try:
            self.context = cluster_context(name)
        except OSError as error:
            named_by = "ca_file" if ca_file else TRUST_VARIABLE
            raise ValueError(f"{named_by}: {name}: {error.strerror}") from error

    def reload(self) -> None:
        """Load the CA file again if it has changed. Keep the current CAs if it is unusable."""
        with suppress(OSError):
            # Reading a pipe would block, and parsing a large bundle delays the event loop.
            if self._path is None or not self._path.is_file():
                return
            if (content := self._path.read_bytes()) != self._reloaded:
                self.context = cluster_context(self._path)
                self._reloaded = content


class _Lookup:
    """Resolves a name in a new thread of the operating system, also under gevent."""

    def __init__(self, host: str, port: int) -> None:
        self.began = monotonic()
        self.answer: list[Any] | ConnectError | None = None
        try:
            unpatched(_thread, "start_new_thread")(self._run, (host, port))
        except RuntimeError:  # the interpreter is shutting down
            self._run(host, port)

    def _run(self, host: str, port: int) -> None:
        try:
            self.answer = unpatched(socket, "getaddrinfo")(host, port, type=socket.SOCK_STREAM)
        except (OSError, ValueError) as error:
            self.answer = ConnectError(str(error))


class Connector:
    """Opens the connections of one client."""

    def __init__(self, driver: Driver, tls: TrustStore | None) -> None:
        self._driver = driver
        self._tls = tls
        self._lookups: dict[str, _Lookup] = {}

    async def connect(self, attempt: Attempt) -> Stream:
        """Open a stream to an attempt's URL. Raises ConnectError."""
        origin, attempt.awaited = origin_of(attempt.url), "a DNS answer"
        addresses, attempt.awaited = await self._resolve(attempt.url), "a connection"
        tls = self._tls.context if self._tls and origin.scheme == "https" else None
        try:
            return await self._driver.connect(addresses, origin.host, tls)
        except OSError as error:
            if self._driver.is_blocking and is_from_signal_handler(error):
                raise
            if self._tls is not None and isinstance(error, ssl.SSLCertVerificationError):
                self._tls.reload()
            is_plain = any(word in str(error) for word in _NO_TLS)
            advice = "; the node may not use TLS: try an http:// URL" if is_plain else ""
            raise ConnectError(f"{error}{advice}") from error

    async def _resolve(self, url: str) -> list[Any]:
        _, host, port, *_ = origin_of(url)
        if host.replace(".", "").isdigit():
            return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, port))]
        lookup = self._lookups.get(url)
        if lookup is None or lookup.answer is not None or monotonic() > lookup.began + SHARED_S:
            lookup = self._lookups[url] = _Lookup(host, port)
        # Polling needs no lock and no wake-up, which a signal or a fork could leave broken.
        while lookup.answer is None:
            await self._driver.sleep(min(0.02, 0.0005 + (monotonic() - lookup.began) / 8))
        if isinstance(lookup.answer, ConnectError):
            raise ConnectError(*lookup.answer.args)
        return lookup.answer


def acknowledged_bytes(own: Any) -> int:  # noqa: ANN401 - each event loop has its socket type
    """Return `tcpi_bytes_acked` of an open TCP socket on Linux, and otherwise 0."""
    try:
        if sys.platform == "linux":
            info = own.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.stop)
            return int.from_bytes(info[_BYTES_ACKED], sys.byteorder)
    except OSError as error:
        if is_from_signal_handler(error):
            raise
    return 0


def is_from_signal_handler(error: OSError) -> bool:
    """Return True if an error around a socket call was not raised by that call.

    The errors of a socket have an errno. A handler's error can have an errno too, but its traceback
    then has a function whose argument is the interrupted frame. Other functions in the traceback
    prove nothing, because a library can wrap the socket's methods.
    """
    entry = error.__traceback__
    while entry is not None and entry.tb_next is not None:
        caller, entry = entry.tb_frame, entry.tb_next
        for value in entry.tb_frame.f_locals.values():
            arguments = value if type(value) is tuple else (value,)  # a handler can take `*args`
            if any(argument is caller for argument in arguments):
                return True
    return error.errno is None


def unpatched(module: ModuleType, name: str) -> Any:  # noqa: ANN401 - any attribute
    """Return an attribute of a standard module, as it is without gevent's patches."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey.get_original(module.__name__, name) if monkey else getattr(module, name)
