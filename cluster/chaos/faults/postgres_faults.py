"""Faults of the cluster's PostgreSQL server: stops, pauses and table locks."""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import psycopg

from bitnexus.cluster.chaos.fault_context import Effect, FaultContext
from bitnexus.cluster.chaos.faults.process_faults import suspended
from bitnexus.cluster.chaos.scenario import Injection
from bitnexus.cluster.chaos.sites.site import DATABASE
from bitnexus.cluster.chaos.targets import SkippedError
from bitnexus.cluster.local.process import send_signal

_AGAIN_S: Final = 0.2
_CONNECT_S: Final = 2
_TABLES: Final = "bitnexus.checkpoint, bitnexus.blocks, bitnexus.transactions"
_LOCKED: Final = (
    "SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'relation' AND granted "
    "AND mode = 'AccessExclusiveLock'"
)


@asynccontextmanager
async def stop_postgres(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Send SIGQUIT to PostgreSQL repeatedly until the fault ends, forcing crash recovery."""
    _dsn(context)
    stopped: set[int] = set()

    def stop() -> bool:
        if (pid := context.site.pid(DATABASE)) is not None:
            send_signal(pid, signal.SIGQUIT)
            stopped.add(pid)
            context.site.stopped_servers.add(pid)
        return bool(stopped)

    async def during() -> None:
        async for _ in context.turns(_AGAIN_S, injection.for_s):
            stop()
        await context.prolong(injection, stop)

    yield Effect((DATABASE,), during=during, measure=lambda: {"servers_stopped": len(stopped)})


@asynccontextmanager
async def pause_postgres(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Suspend all PostgreSQL processes with SIGSTOP until the fault ends."""
    _dsn(context)
    async with suspended(context, injection, Effect((DATABASE,))) as effect:
        yield effect


@asynccontextmanager
async def lock_postgres(context: FaultContext, _: Injection) -> AsyncIterator[Effect]:
    """Lock the ledger's tables in ACCESS EXCLUSIVE mode until the fault ends.

    Overlapping faults share one connection, because a second lock would wait for the first.
    """
    holders = context.table_locks
    try:
        async with context.locking:
            connection = holders[0] if holders else await _connect(context)
            holders.append(connection)
    except psycopg.Error as error:
        raise SkippedError(f"PostgreSQL cannot be reached: {error}") from error
    try:
        try:
            await connection.execute(f"LOCK TABLE {_TABLES}")
            locked = (await connection.execute(_LOCKED)).rowcount
        except psycopg.Error as error:
            raise SkippedError(f"the tables cannot be locked: {error}") from error
        yield Effect((DATABASE,), counts={"tables_locked": locked})
    finally:
        holders.pop()
        if not holders:
            with contextlib.suppress(psycopg.Error):  # another fault may have stopped the server
                await connection.close()


async def wait_for_postgres(context: FaultContext, limit_s: float) -> None:
    """Wait until the ledger's tables are readable, unless another fault impairs PostgreSQL.

    Raise SkippedError after `limit_s` of effective time.
    """
    until_s = context.observer.effective_s + limit_s
    while not context.impaired[DATABASE]:
        try:
            async with await _connect(context) as connection:
                await connection.execute(f"SELECT FROM {_TABLES} LIMIT 0")
        except psycopg.Error as error:
            if context.observer.effective_s > until_s:
                detail = f"PostgreSQL is not ready after {limit_s:g} s: {error}"
                raise SkippedError(detail) from error
            await asyncio.sleep(_AGAIN_S)
        else:
            return


async def _connect(context: FaultContext) -> psycopg.AsyncConnection[Any]:
    return await psycopg.AsyncConnection.connect(
        _dsn(context), connect_timeout=_CONNECT_S, options=f"-c lock_timeout={_CONNECT_S}s"
    )


def _dsn(context: FaultContext) -> str:
    if context.site.dsn is None:
        raise SkippedError("this run does not use PostgreSQL")
    return context.site.dsn
