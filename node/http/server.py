"""The HTTP server of one node: it listens, looks after all connections each second, and stops."""

from __future__ import annotations

import asyncio
import resource
import time
from typing import TYPE_CHECKING, Final

from bitnexus.node.api.events import DEFAULT_STREAMS, LEADER_TIMEOUT_S
from bitnexus.node.config import join_address
from bitnexus.node.http.authentication import Authentication
from bitnexus.node.http.connection import HttpConnection
from bitnexus.node.http.handshakes import HandshakeLimiter
from bitnexus.node.http.listening import Acceptor, listen
from bitnexus.node.http.service import Service
from bitnexus.node.http.sources import SourceResolver
from bitnexus.node.limits.buffer_limits import unread_beyond

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Iterable, Mapping

    from bitnexus.node.access import Client
    from bitnexus.node.http.credentials import Credentials
    from bitnexus.node.http.service import ServedConnection
    from bitnexus.node.runtime.node import Node

STOP_TIMEOUT_S: Final = 5.0
"""How long a stop waits for answers that are under way; then they hear "unknown"."""
UNREAD_TOTAL_BYTES: Final = 64 << 20
"""Answers that may wait for clients that do not read, in all: a page may have megabytes."""

_LOOK_S: Final = 1.0
"""How long it takes to look at all connections."""
_PARTS: Final = 10
_FEW: Final = 100
"""So many are looked at in one turn: an idle node wakes up for it once."""
_CLOSE_TIMEOUT_S: Final = 1.0
_MAX_CONNECTIONS: Final = 4096
_MAX_ENCRYPTED: Final = 1024
"""By TLS each takes 0.7 MB, of which uvloop's buffers are the most."""


class HttpServer:
    """Serves one node in the loop that starts it."""

    def __init__(  # noqa: PLR0913 - all but three are given by their names
        self,
        node: Node,
        host: str,
        port: int,
        *,
        on_failure: Callable[[BaseException], None] | None = None,
        on_fault: Callable[[BaseException], None] | None = None,
        more_metrics: Callable[[], Mapping[str, int]] = dict,
        max_streams: int = DEFAULT_STREAMS,
        leader_timeout_s: float = LEADER_TIMEOUT_S,
        credentials: Credentials | None = None,
        allowed_hosts: Iterable[str] = (),
        trusted_proxies: Iterable[str] = (),
        cors_origins: Iterable[str] = (),
    ) -> None:
        """Nothing is opened before `start`; port 0 lets the system choose.

        `more_metrics` gives numbers to show beside the node's own, `max_streams` is how many may
        follow the chain. Without `credentials` everybody is let in, over plain HTTP; on loopback
        `Host` must then name this machine, or be one of `allowed_hosts`. `trusted_proxies` are
        those whose `X-Forwarded-For` counts, see `sources`. `on_failure` hears that
        the server as a whole cannot go on; `on_fault` of every fault of our own in answering one
        request, which is logged and answered with 500 all the same. Event streams end after
        `leader_timeout_s` without a leader. Web pages of `cors_origins` may call the API.
        """
        self.host = host
        self.port = port
        self._node = node
        self._on_failure = on_failure
        self._credentials = credentials
        self._acceptor: Acceptor | None = None
        self._looking: asyncio.Task[None] | None = None
        files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        most = _MAX_CONNECTIONS if self._tls() is None else _MAX_ENCRYPTED
        # A quarter of the process's descriptors: the client port may have half, the node the rest.
        self._max_connections = min(most, files // 4)
        self.service = Service(
            node,
            Authentication(
                host,
                allowed_hosts=allowed_hosts,
                realm=node.status().cluster_id.hex(),
                clients=self._clients,
            ),
            max_connections=self._max_connections,
            sources=SourceResolver(trusted_proxies),
            scheme="http" if self._tls() is None else "https",
            on_fault=on_fault,
            more_metrics=more_metrics,
            # Whoever follows the chain must leave room for whoever writes to it.
            max_streams=min(max_streams, self._max_connections // 2),
            leader_timeout_s=leader_timeout_s,
            cors_origins=cors_origins,
        )

    @property
    def connections(self) -> set[ServedConnection]:
        """Those that are there now."""
        return self.service.connections

    @property
    def url(self) -> str:
        """Where the server is reached, without a slash at the end."""
        scheme = "http" if self._tls() is None else "https"
        return f"{scheme}://{join_address(self.host, self.port)}"

    async def start(self) -> None:
        """Bind and listen; `port` is then the one listened on. Raises ListenError."""
        assert self._acceptor is None
        listener = listen("HTTP", self.host, self.port)
        self.port = listener.getsockname()[1]
        self.service.responses.set_time(time.time())
        connect = None
        if self._tls() is not None:
            limit = self._max_connections // 2
            connect = HandshakeLimiter(self._tls, self.service, limit=limit).connect
        self._acceptor = Acceptor(
            listener, lambda _address: HttpConnection(self.service), connect=connect
        )
        self._looking = asyncio.get_running_loop().create_task(self._look_each_second())
        self._looking.add_done_callback(self._on_looking_end)

    async def stop(self) -> None:
        """Take no new connection, finish what is under way within STOP_TIMEOUT_S, and close."""
        acceptor, looking = self._acceptor, self._looking
        if acceptor is None or looking is None:
            return
        self._acceptor = self._looking = None
        looking.cancel()
        acceptor.close()
        await acceptor.wait_closed()
        self.service.api.events.stop()
        connections = list(self.connections)
        answers = [answer for one in connections if (answer := one.stop()) is not None]
        if answers:
            await asyncio.wait(answers, timeout=STOP_TIMEOUT_S)
            for connection in connections:
                connection.answer_stopping()
        await self._close_connections()
        self.service.reading.close()

    def look(self, now: float, part: int = 0, parts: int = 1) -> None:
        """Look at every connection, or at one part, and at the files that say who is let in.

        To look at thousands takes milliseconds. Whoever comes or goes moves others, so one may be
        missed now and then; a second later it is seen.
        """
        connections = list(self.connections)
        for connection in connections[part::parts]:
            connection.look(now)
        if part:
            return
        self.service.responses.set_time(time.time())
        self._renew()
        for connection in unread_beyond(connections, UNREAD_TOTAL_BYTES):
            connection.transport.abort()

    async def _close_connections(self) -> None:
        """Close once what is written has been sent; a client that does not read is cut off."""
        connections = list(self.connections)
        for connection in connections:
            if not connection.transport.is_closing():
                connection.transport.close()
        if connections:
            gone = [connection.gone for connection in connections]
            await asyncio.wait(gone, timeout=_CLOSE_TIMEOUT_S)
        for connection in connections:
            if not connection.gone.done():
                connection.transport.abort()

    async def _look_each_second(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            parts = _PARTS if len(self.connections) > _FEW else 1
            for part in range(parts):
                await asyncio.sleep(_LOOK_S / parts)
                self.look(loop.time(), part, parts)

    def _on_looking_end(self, looking: asyncio.Task[None]) -> None:
        """Only `stop` ends it; anything else is a fault of our own."""
        if looking.cancelled():
            return
        fault = looking.exception()
        assert fault is not None
        if self._on_failure is None:
            raise fault
        self._on_failure(fault)

    def _clients(self) -> Mapping[bytes, Client] | None:
        return None if self._credentials is None else self._credentials.clients

    def _tls(self) -> ssl.SSLContext | None:
        return None if self._credentials is None else self._credentials.tls

    def _renew(self) -> None:
        """Let in whom the files name now, and nobody else any more."""
        if self._credentials is None:
            return
        has_others = self._credentials.refresh()
        self._node.credentials_alarm = self._credentials.alarm
        self._node.access_digest = self._credentials.access_digest
        if has_others:
            self.service.forget_clients()
            self.service.api.events.cut_all()
