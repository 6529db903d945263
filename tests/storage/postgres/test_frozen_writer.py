"""Which holders of the writer lock are terminated, with a real PostgreSQL and virtual time."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial
from itertools import count

import pytest

from bitnexus.storage.postgres.connection import connect
from bitnexus.storage.postgres.frozen_writer import FROZEN_S, FrozenWriterWatch
from bitnexus.storage.postgres.schema import LOCK_KEY, CheckpointError
from tests.storage.postgres.copies import as_node, execute
from tests.support.waiting import until

pytestmark = [pytest.mark.postgres, pytest.mark.asyncio]


@asynccontextmanager
async def watched_holder(database, watcher_dsn=None):
    """Yield a connection that holds the lock, and a check whose clock advances by `FROZEN_S`."""
    async with await connect(watcher_dsn or database) as other:
        holder = await connect(database)
        try:
            await holder.execute("BEGIN")
            await holder.execute("SELECT pg_advisory_xact_lock(%s, %s)", LOCK_KEY)
            await server_waits(database, holder, "ClientRead")
            watch, clock = FrozenWriterWatch(other), count(step=FROZEN_S)
            yield holder, lambda: watch.terminate_if_frozen(next(clock))
        finally:
            await holder.close()
            await other.execute("SELECT pg_advisory_xact_lock(%s, %s)", LOCK_KEY)


async def server_waits(database, holder, event):
    query = "SELECT 1 FROM pg_stat_activity WHERE (pid, wait_event) = (%s, %s)"
    await until(lambda: execute(database, query, holder.info.backend_pid, event))


async def test_holder_is_terminated_only_after_its_statements_have_stopped(database):
    async with watched_holder(database) as (holder, check):
        for _ in range(3):
            await holder.execute("SELECT 1")
            await server_waits(database, holder, "ClientRead")
            assert None is await check()
        assert holder.info.backend_pid == await check()


async def test_slow_copy_is_not_terminated(database):
    progress = "SELECT 1 FROM pg_stat_progress_copy WHERE bytes_processed = %s"
    async with watched_holder(database) as (holder, check):
        await holder.execute("CREATE TEMPORARY TABLE lines (line text)")
        async with holder.cursor().copy("COPY lines FROM STDIN") as copy:
            for size_bytes in (5, 10, 15):
                await copy.write("line\n")
                holder.pgconn.flush()
                await until(partial(execute, database, progress, size_bytes))
                await server_waits(database, holder, "ClientRead")
                assert None is await check()


async def test_holder_that_waits_for_the_server_is_not_terminated(database):
    async with watched_holder(database) as (holder, check):
        statement = asyncio.create_task(holder.execute("SELECT pg_sleep(3600)"))
        await server_waits(database, holder, "PgSleep")
        assert [None, None, None] == [await check() for _ in range(3)]
        statement.cancel()
        await asyncio.wait({statement})


async def test_role_that_may_not_terminate_the_holder_reports_the_remedy(database):
    async with as_node(database) as dsn:
        execute(database, 'GRANT pg_read_all_stats TO "a node\'s"')
        async with watched_holder(database, dsn) as (holder, check):
            await check()
            remedy = rf"SELECT pg_terminate_backend\({holder.info.backend_pid}\)"
            with pytest.raises(CheckpointError, match=remedy):
                await check()


async def test_role_that_may_not_read_the_sessions_keeps_waiting(database):
    async with as_node(database) as dsn:
        execute(database, "REVOKE SELECT ON pg_stat_activity FROM PUBLIC")
        async with watched_holder(database, dsn) as (_, check):
            assert await check() is None
