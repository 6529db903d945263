"""Resolves a peer's "host:port" address to the numeric endpoints that its links connect to.

libzmq could resolve names, but it does so on the I/O thread of all connections, where one slow name
server would block every peer. Names are therefore resolved on separate threads, repeatedly while a
link cannot connect. The last result stays in use until a lookup succeeds again, so a name server
outage breaks no connection.
"""

import asyncio
import ipaddress
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from bitnexus.node.config import join_address, split_address
from bitnexus.node.system.aio.zmq_loop import SocketHub, cause_of

type ResolveFunction = Callable[[str, int], tuple[str, ...]]

_LOOKUP_MS: Final = 100
_LOOKUP_MAX_MS: Final = 2_000
_MAX_LOOKUPS: Final = 32
"""The limit on concurrent lookups. It exceeds the peer count, as cancelled lookups keep running."""


def look_up(host: str, port: int) -> tuple[str, ...]:
    """Return a host's numeric IPv4 and IPv6 endpoints in order of preference. Blocks.

    Raises OSError if the name does not resolve, and ValueError if it is not a valid name.
    """
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return tuple(dict.fromkeys(join_address(str(place[0]), port) for *_, place in found))


class Resolver:
    """Resolves each host name on its own thread, so that a hanging lookup delays no other.

    The threads are daemons, because a hanging lookup cannot be interrupted, even at exit.
    """

    def __init__(self, hub: SocketHub, look_up: ResolveFunction) -> None:
        self._hub = hub
        self._look_up = look_up
        self._running = 0

    def ask(
        self, host: str, port: int, on_answer: Callable[[tuple[str, ...] | str], None]
    ) -> DnsQuery:
        """Start a lookup. `on_answer` receives the endpoints, or an error message, on the loop.

        It is never called before this method returns or after the query is cancelled.
        """
        lookup = DnsQuery(on_answer)
        if self._running >= _MAX_LOOKUPS:
            return self._refuse(lookup, "too many DNS lookups are in progress")
        thread = threading.Thread(
            target=self._run, args=(lookup, host, port), name="look-up", daemon=True
        )
        try:
            thread.start()
        except RuntimeError as error:  # out of threads, which fails only this lookup
            return self._refuse(lookup, str(error))
        self._running += 1
        return lookup

    def _refuse(self, lookup: DnsQuery, cause: str) -> DnsQuery:
        self._hub.call_later(0, partial(lookup.answer, cause))
        return lookup

    def _run(self, lookup: DnsQuery, host: str, port: int) -> None:
        answer: tuple[str, ...] | str
        try:
            answer = self._look_up(host, port)
        except (OSError, ValueError) as error:
            answer = cause_of(error)
        with suppress(RuntimeError):  # the event loop has been closed
            self._hub.loop.call_soon_threadsafe(
                self._hub.guard.run, partial(self._end, lookup, answer)
            )

    def _end(self, lookup: DnsQuery, answer: tuple[str, ...] | str) -> None:
        self._running -= 1
        lookup.answer(answer)


class DnsQuery:
    """A pending lookup that can be cancelled."""

    def __init__(self, on_answer: Callable[[tuple[str, ...] | str], None]) -> None:
        self._on_answer: Callable[[tuple[str, ...] | str], None] | None = on_answer

    def answer(self, answer: tuple[str, ...] | str) -> None:
        """Deliver the result, unless the query was cancelled."""
        if self._on_answer is not None:
            self._on_answer(answer)

    def cancel(self) -> None:
        """Discard the result when it arrives."""
        self._on_answer = None


class PeerAddress:
    """The endpoints of one peer's address, which is resolved again when a link cannot connect."""

    def __init__(
        self,
        hub: SocketHub,
        resolver: Resolver,
        address: str,
        *,
        on_endpoints: Callable[[], None],
        on_error: Callable[[str], None],
    ) -> None:
        """`on_endpoints` is called after a successful lookup, and `on_error` after a failure."""
        self._hub = hub
        self._resolver = resolver
        self._address = address
        self._on_endpoints = on_endpoints
        self._on_error = on_error
        self._name: tuple[str, int] | None = None
        self._lookup: DnsQuery | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._delay_ms = _LOOKUP_MS
        self._earliest_s = 0.0
        self.endpoints: tuple[str, ...] = ()
        self.error: str | None = None

    @property
    def changes(self) -> bool:
        """True if the address is a host name, so its endpoints can change."""
        return self._name is not None

    def open(self) -> None:
        """Start resolving the address. A numeric address is available immediately."""
        try:
            host, port = split_address(self._address, least_port=0)
        except ValueError as error:
            self._report_error(str(error))
            return
        if port == 0:
            self._report_error("port 0 is not a valid destination")
            return
        if _is_numeric(host):
            self.endpoints = (join_address(host, port),)
        else:
            self._name = host, port
            self.refresh()

    def refresh(self) -> None:
        """Resolve the name again, as soon as the backoff allows."""
        if self._name is None or self._lookup is not None or self._timer is not None:
            return
        delay_s = self._earliest_s - self._hub.loop.time()
        if delay_s > 0:
            self._timer = self._hub.call_later(delay_s, self._ask)
        else:
            self._ask()

    def reached(self) -> None:
        """Reset the backoff, because the peer was reached."""
        self._delay_ms = _LOOKUP_MS

    def close(self) -> None:
        """Stop resolving, and discard the result of a pending lookup."""
        if self._timer is not None:
            self._timer.cancel()
        if self._lookup is not None:
            self._lookup.cancel()

    def _ask(self) -> None:
        assert self._name is not None, "only host names can be resolved"
        self._timer = None
        self._lookup = self._resolver.ask(*self._name, self._on_answer)

    def _on_answer(self, answer: tuple[str, ...] | str) -> None:
        self._lookup = None
        self._earliest_s = self._hub.loop.time() + self._delay_ms / 1_000
        self._delay_ms = min(2 * self._delay_ms, _LOOKUP_MAX_MS)
        if isinstance(answer, str):
            self._report_error(answer)
            if not self.endpoints:
                self.refresh()  # otherwise the links refresh when they cannot connect
        else:
            self.endpoints = answer
            self.error = None
            self._on_endpoints()

    def _report_error(self, cause: str) -> None:
        self.error = cause
        self._on_error(cause)


def _is_numeric(host: str) -> bool:
    """Return True if `host` is an IP address without an IPv6 zone, which would need a lookup."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return "%" not in host
