"""The servers that are registered with a node, from which the node reads their load and access."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from bitnexus.consensus.alarms import Alarm, AlarmCode


class Server(Protocol):
    """The state of a server that its node reads."""

    credentials_alarm: Alarm | None
    closed_reason: str
    """The reason why the server refuses all clients, or an empty string."""
    access_digest: bytes
    """The digest that the node reports to the other members, or empty without an access file."""

    @property
    def arriving(self) -> int:
        """The estimated number of transactions that wait to be decoded."""

    @property
    def decoding(self) -> int:
        """`arriving` plus the transactions that are being decoded."""


class Servers:
    """The running servers of one node. An embedded node may have none."""

    def __init__(self) -> None:
        self._running: list[Server] = []

    @contextmanager
    def register(self, server: Server) -> Iterator[None]:
        """Include a server for the duration of the `with` block."""
        self._running.append(server)
        try:
            yield
        finally:
            self._running.remove(server)

    def arriving(self) -> int:
        """Return the sum of `Server.arriving`."""
        total = 0
        for server in self._running:  # each submit calls this, and a generator is slower
            total += server.arriving
        return total

    def decoding(self) -> int:
        """Return the sum of `Server.decoding`."""
        return sum(server.decoding for server in self._running)

    @property
    def alarms(self) -> list[Alarm]:
        """The alarms about the servers' credentials."""
        alarms = [alarm for server in self._running if (alarm := server.credentials_alarm)]
        if self.closed_reason:
            alarms.append(AlarmCode.ACCESS.alarm(self.closed_reason))
        return alarms

    @property
    def closed_reason(self) -> str:
        """The reason why a server refuses all clients, or an empty string."""
        return next((server.closed_reason for server in self._running if server.closed_reason), "")

    @property
    def access_digest(self) -> bytes:
        """The digest of the first server that has an access file, or else empty."""
        return next((server.access_digest for server in self._running if server.access_digest), b"")
