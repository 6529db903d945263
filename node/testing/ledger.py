"""`MemoryLedger` and `AsyncMemoryLedger`: the real clients, connected to a node in memory."""

import os
import secrets
import threading
import weakref
from collections.abc import Coroutine, Iterable
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NoReturn, Self

from bitnexus.node.client.blocking import Ledger
from bitnexus.node.client.calls.session import Session
from bitnexus.node.client.errors import UsageError
from bitnexus.node.client.ledger import DEFAULT_ATTEMPT_TIMEOUT_S, DEFAULT_TIMEOUT_S, LedgerClient
from bitnexus.node.config import ConfigError
from bitnexus.node.keys.access import unsaved_client
from bitnexus.node.protocol.input.signing import SignerLike
from bitnexus.node.protocol.rights import Right
from bitnexus.node.protocol.token_types import BookingDays, booking_limit
from bitnexus.node.runtime.loop import MICROS_PER_SECOND
from bitnexus.node.testing.threads import loop_thread
from bitnexus.node.testing.transport import (
    MemoryCluster,
    MemoryTransport,
    NotInMemoryError,
    Token,
    refuse_administration,
)

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MAX_AHEAD_S: Final = 1_000 * 365 * 86_400
"""The limit on all advances together. It keeps block times and deadlines before the year 9999."""
calling_thread: Final[ContextVar[int | None]] = ContextVar("bitnexus_thread", default=None)
"""The thread of a blocking call. `explore` reads the call's line from that thread's stack."""


class AsyncMemoryLedger(LedgerClient):
    """A `LedgerClient` with its own empty ledger in memory, for unit tests."""

    def __init__(self, *, signer: SignerLike = None) -> None:
        """Create the ledger. This client has all rights, and `signer` signs its writes."""
        self._attach(MemoryCluster(), Token(), signer)

    def client(
        self,
        *,
        may: str | Iterable[str] | None = None,
        users: str | Iterable[str] = (),
        booking_days: BookingDays = None,
        signer: SignerLike = None,
    ) -> Self:
        """Return another client of the same ledger, for use on the same event loop.

        `may`, `users` and `booking_days` describe its token, as in `issue_token`. By default it has
        all rights. Raises UsageError.
        """
        other = object.__new__(type(self))
        other._attach(self._cluster, _token(may, users, booking_days), signer)
        return other

    async def advance(self, *, seconds: float) -> datetime:
        """Move the ledger's clock forward, expire the holds that are due, and return the time."""
        self._session.call()  # checks that the client is usable
        loop = self._cluster.node.loop
        most_s = _MAX_AHEAD_S - loop.clock.ahead_us // MICROS_PER_SECOND
        given: object = seconds  # a caller without type checks may pass anything
        if not isinstance(given, int | float) or not 0 <= seconds <= most_s:
            raise UsageError(f"seconds must be a number from 0 to {most_s}, not {seconds!r}")
        loop.clock.ahead_us += round(seconds * MICROS_PER_SECOND)
        loop.run()
        return _EPOCH + timedelta(microseconds=loop.wall_us())

    def fail_next_write(self, *, recorded: bool) -> None:
        """Make the next write of any client of this ledger end in UnknownOutcomeError.

        With `recorded`, the ledger processes the write and the response is lost. Otherwise the
        request is lost. A batch raises BatchError. Each call fails one more write.
        """
        self._cluster.failing_writes.append(recorded)

    async def upgrade_chain(self, *, to: int | None = None, timeout_s: float | None = None) -> int:
        """Return the chain's format, which is already the newest format and cannot change."""
        self._session.call()  # checks that the client is usable
        if to not in {None, self._cluster.node.chain_format}:
            return await super().upgrade_chain(to=to, timeout_s=timeout_s)
        return self._cluster.node.chain_format

    async def _change(self, method: str, path: str, *_: Any, **__: Any) -> NoReturn:  # noqa: ANN401 - unused
        refuse_administration(method, path)

    def _attach(self, cluster: MemoryCluster, token: Token, signer: SignerLike) -> None:
        self._cluster, transport = cluster, MemoryTransport(cluster, token)
        self._use(
            Session(transport.http, transport, DEFAULT_TIMEOUT_S, DEFAULT_ATTEMPT_TIMEOUT_S), signer
        )


class MemoryLedger(Ledger):
    """A `Ledger` with its own empty ledger in memory, for unit tests."""

    _client: AsyncMemoryLedger

    def __init__(self, *, signer: SignerLike = None) -> None:
        """Create the ledger. This client has all rights, and `signer` signs its writes."""
        self._wrap(AsyncMemoryLedger(signer=signer))

    def client(
        self,
        *,
        may: str | Iterable[str] | None = None,
        users: str | Iterable[str] = (),
        booking_days: BookingDays = None,
        signer: SignerLike = None,
    ) -> Self:
        """Return another client of the same ledger. See `AsyncMemoryLedger.client`."""
        other = object.__new__(type(self))
        other._wrap(
            self._client.client(may=may, users=users, booking_days=booking_days, signer=signer)
        )
        return other

    def advance(self, *, seconds: float) -> datetime:
        """Move the ledger's clock forward, expire the holds that are due, and return the time."""
        self._reach()
        return self._run(self._client.advance(seconds=seconds))

    def fail_next_write(self, *, recorded: bool) -> None:
        """Make the next write fail. See `AsyncMemoryLedger.fail_next_write`."""
        self._client.fail_next_write(recorded=recorded)

    def _run[Value](self, work: Coroutine[Any, Any, Value]) -> Value:
        calling_thread.set(threading.get_ident())
        return self._thread.call(work)

    def _discard(self, values: object) -> None:
        """Do nothing, because the loop closes its async generators when they are collected."""

    def _wrap(self, client: AsyncMemoryLedger) -> None:
        self._client, self._make = client, _refuse_fork
        self._pid, self._is_closed = os.getpid(), False
        self._thread = loop_thread(self._pid)
        weakref.finalize(self, self._thread.close_soon, client).atexit = False


def _token(may: str | Iterable[str] | None, users: str | Iterable[str], days: BookingDays) -> Token:
    """Create a token with these rights and this scope. Raises UsageError."""
    patterns = [users] if isinstance(users, str) else list(users)
    if may is None:
        if patterns or days is not None:
            limit = "users" if patterns else "booking_days"
            raise UsageError(f"a client with `{limit}` also needs `may`, the list of its rights")
        return Token()
    text = secrets.token_hex()
    try:
        rights = frozenset(map(Right, [may] if isinstance(may, str) else may))
    except ValueError as error:
        raise UsageError(f"may: {error}. The rights are {', '.join(Right)}") from None
    days = booking_limit(days, is_scoped=bool(patterns))
    try:
        return Token(text, unsaved_client("client", text, rights, patterns, days))
    except ConfigError as error:
        raise UsageError(f"{error.key}: {error.detail}") from None


def _refuse_fork() -> NoReturn:
    raise NotInMemoryError(
        "a MemoryLedger cannot be shared with a forked process: create one in each process"
    )
