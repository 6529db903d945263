"""The checkpointer against a real PostgreSQL that is killed, unavailable, shared or replaced."""

import asyncio
import contextlib
import os
import signal
from functools import partial
from pathlib import Path
from random import Random

import psycopg
import pytest
from structlog.testing import capture_logs

from bitnexus.cluster.local.postgres import EmbeddedPostgres
from bitnexus.node.runtime.copies import checkpointer as module
from bitnexus.node.runtime.copies.checkpointer import (
    ALARM_RETRY_S,
    GATHER_S,
    LAST_RETRY_S,
    RATE_S,
    STAND_BY_S,
    Checkpointer,
)
from bitnexus.node.runtime.reporting.status import checkpoint_metrics, checkpoint_status
from bitnexus.storage.errors import DamagedBlockError
from bitnexus.storage.postgres import checkpoint
from bitnexus.storage.postgres.checkpoint import CheckpointStore
from bitnexus.storage.postgres.schema import LOCK_KEY
from tests.node.runtime.checkpointers import (
    FakeSleep,
    all_of,
    compared,
    copy_all,
    make_checkpointer,
    running,
    take_over_from_frozen_writer,
)
from tests.postgres_fixture import Chain
from tests.storage.postgres.copies import as_node
from tests.support.waiting import until

pytestmark = pytest.mark.postgres


@pytest.mark.asyncio
async def test_checkpointer_creates_its_tables_and_follows_the_chain_from_genesis(database, chain):
    chain.grow(blocks=5)
    checkpointer = make_checkpointer(database, chain)
    async with running(checkpointer):
        await until(lambda: checkpointer.lag == 0)
        await chain.commit(blocks=3)
        assert 3 == checkpointer.lag
        await until(lambda: checkpointer.lag == 0)
    assert all_of(chain) == await compared(database, chain)
    assert (8, 25) == (checkpointer.checkpointed_index, checkpointer.rows)
    assert (None, None) == (checkpointer.last_error, checkpointer.alarm)


@pytest.mark.asyncio
async def test_large_backlog_is_copied_in_bounded_transactions(database, chain, monkeypatch):
    monkeypatch.setattr(module, "BATCH_ROWS", 100)
    chain.grow(blocks=10, transactions=40)
    chain.grow(blocks=1, transactions=150)
    chain.grow(blocks=1, transactions=40)
    checkpointer = make_checkpointer(database, chain)
    await copy_all(checkpointer)
    with psycopg.connect(database) as connection:
        rows = connection.execute(
            "SELECT sum(transaction_count) FROM bitnexus.blocks GROUP BY xmin::text ORDER BY 1"
        ).fetchall()
    # Genesis is in the first batch, and a block above the batch size gets its own batch.
    assert [40, 80, 80, 80, 80, 81, 150] == [row[0] for row in rows]


@pytest.mark.asyncio
async def test_checkpointer_waits_for_the_repair_of_a_damaged_block(database, chain, monkeypatch):
    """The repair is quick and has its own alarm, so the 30-second backoff does not apply."""
    chain.grow(blocks=5)
    pace, read = FakeSleep(), chain.committed_blocks

    async def fail(first, max_bytes):
        raise DamagedBlockError(first, "rot")

    monkeypatch.setattr(chain, "committed_blocks", fail)
    checkpointer = make_checkpointer(database, chain, pace)
    async with running(checkpointer):
        await until(lambda: checkpointer.errors >= 9)
        assert "block 0 is damaged" in (checkpointer.last_error or "")
        assert checkpointer.alarm is None
        monkeypatch.setattr(chain, "committed_blocks", read)
        await until(lambda: checkpointer.lag == 0)
    assert max(pace.slept) <= LAST_RETRY_S


@pytest.mark.asyncio
async def test_blocks_accumulate_during_the_pause(database, chain):
    """Each SQL transaction costs an fsync, so the checkpointer pauses once it has caught up."""
    pace = FakeSleep()
    checkpointer = make_checkpointer(database, chain, pace)
    async with running(checkpointer):
        await until(lambda: checkpointer.lag == 0)
        await chain.commit(blocks=1)
        await until(lambda: checkpointer.lag == 0 and not checkpointer.is_writer)
    assert [GATHER_S, GATHER_S] == pace.slept


@pytest.mark.asyncio
async def test_the_rate_is_a_mean_over_the_last_seconds(database, chain):
    """The rate returns to zero when copying stops."""
    now_s = 100.0
    chain.grow(blocks=5, transactions=30)
    checkpointer = Checkpointer(
        database, chain, cluster_id=chain.cluster_id, random=Random(1), now=lambda: now_s
    )
    assert 0 == checkpointer.rows_per_second
    await copy_all(checkpointer)
    assert 151 == checkpointer.rows
    assert 15 == checkpointer.rows_per_second
    now_s += RATE_S
    assert 15 == checkpointer.rows_per_second
    now_s += 0.1
    assert 0 == checkpointer.rows_per_second


@pytest.mark.asyncio
async def test_metrics_report_progress_rate_and_errors(database, chain):
    """Most of the metrics are absent without a DSN."""
    chain.grow(blocks=4)
    checkpointer = make_checkpointer(database, chain)
    await copy_all(checkpointer)
    await chain.commit(blocks=2)
    repair = SleepUntilRepaired()
    lost = Checkpointer(
        database, Chain("other"), cluster_id=bytes(32), random=Random(1), sleep=repair.sleep
    )
    async with running(lost):
        await until(lambda: lost.alarm is not None)
    copied = {"checkpointed_index": 4, "checkpoint_lag_blocks": 2, "checkpoint_rows_total": 13}
    well = {"checkpoint_errors_total": 0, "checkpoint_failing": 0}
    rate = {"checkpoint_rows_per_second": 1}
    assert copied | well | rate == checkpoint_metrics(checkpointer)
    numbers = checkpoint_metrics(lost)
    assert (1, 1) == (numbers["checkpoint_errors_total"], numbers["checkpoint_failing"])
    assert {"checkpointed_index": -1} == checkpoint_metrics(None)


def has_copied(checkpointer, rows):
    """Return whether the checkpointer has copied beyond that index."""
    return checkpointer.rows > rows


def children_of(pid):
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text(encoding="ascii")
    return [int(child) for child in children.split()]


async def kill_server(server):
    """Kill every process of a server with SIGKILL, as a power cut would."""
    pid = server.pid
    for each in (pid, *children_of(pid)):
        with contextlib.suppress(ProcessLookupError):
            os.kill(each, signal.SIGKILL)
    assert -signal.SIGKILL == await server.wait()


@pytest.mark.asyncio
async def test_each_row_is_there_once_however_often_postgres_is_killed(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "BATCH_ROWS", 1_000)
    server = EmbeddedPostgres(tmp_path / "postgres", stop_timeout_s=0)
    chain = Chain()
    pace = FakeSleep()
    dsn = await server.start()
    checkpointer = make_checkpointer(dsn, chain, pace)
    try:
        async with running(checkpointer):
            for copied_rows in (0, 6_000, 12_000):
                await chain.commit(blocks=30, transactions=300)
                await until(partial(has_copied, checkpointer, copied_rows))
                assert checkpointer.lag > 0, "killed too late to prove anything"
                await kill_server(server)
                await until(lambda: checkpointer.last_error is not None)
                assert dsn == await server.start()
            await until(lambda: checkpointer.lag == 0)
        assert all_of(chain) == await compared(dsn, chain)
    finally:
        await server.stop()
    assert checkpointer.last_error is None
    assert LAST_RETRY_S >= max(pace.slept)


@pytest.mark.asyncio
async def test_each_row_is_copied_once_despite_cancellations(database, monkeypatch):
    """A node that dies leaves only complete SQL transactions, and the next run resumes."""
    monkeypatch.setattr(module, "BATCH_ROWS", 50)
    chain = Chain()
    chain.grow(blocks=400, transactions=10)
    random = Random(5)
    checkpointer = make_checkpointer(database, chain)
    for _ in range(40):
        async with running(checkpointer):
            for _ in range(random.randrange(250)):
                await asyncio.sleep(0)
    assert checkpointer.lag > 0, "it was done before it was cancelled often"
    await copy_all(checkpointer)
    assert all_of(chain) == await compared(database, chain)


@pytest.mark.asyncio
async def test_of_several_nodes_one_writes_at_a_time(database, monkeypatch):
    """Three nodes share one database, and each row is copied once."""
    monkeypatch.setattr(module, "BATCH_ROWS", 50)
    chain = Chain()
    pace = FakeSleep()
    nodes = [make_checkpointer(database, chain, pace) for _ in range(3)]
    writers = []
    copying = 0
    copy_blocks = checkpoint._copy_blocks

    async def counted(cursor, blocks):
        nonlocal copying
        copying += 1
        writers.append(copying)
        try:
            await copy_blocks(cursor, blocks)
        finally:
            copying -= 1

    monkeypatch.setattr(checkpoint, "_copy_blocks", counted)
    async with running(*nodes):
        for _ in range(10):
            await chain.commit(blocks=10, transactions=10)
            await until(lambda: all(node.lag == 0 for node in nodes))
    assert {1} == set(writers)
    assert STAND_BY_S in pace.slept
    assert all_of(chain) == await compared(database, chain)
    assert all_of(chain).transactions == sum(node.rows for node in nodes)


class StuckChain(Chain):
    """A chain whose reads block at a given index."""

    def __init__(self, *, stuck_at):
        super().__init__()
        self.reached = asyncio.Event()
        self._stuck_at = stuck_at

    async def committed_blocks(self, first, max_bytes):
        """Hang at the gate index."""
        if first >= self._stuck_at:
            self.reached.set()
            await asyncio.Event().wait()
        return (await super().committed_blocks(first, max_bytes))[:1]


@pytest.mark.asyncio
async def test_stuck_writer_does_not_block_other_nodes(database, chain):
    """It holds no lock between its transactions, so the next node resumes from its position."""
    stuck = StuckChain(stuck_at=3)
    stuck.grow(blocks=6)
    chain.grow(blocks=6)
    first = make_checkpointer(database, stuck)
    second = make_checkpointer(database, chain)
    async with running(first):
        await stuck.reached.wait()
        async with running(second):
            await until(lambda: second.lag == 0)
    assert (2, 6) == (first.checkpointed_index, second.checkpointed_index)
    assert all_of(chain) == await compared(database, chain)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "place",
    [(checkpoint, "_copy_transactions"), (psycopg.AsyncCopy, "write")],
    ids=["between statements", "inside COPY"],
)
async def test_writer_that_freezes_with_the_lock_is_replaced(database, chain, monkeypatch, place):
    async with as_node(database) as dsn:
        await take_over_from_frozen_writer(dsn, chain, monkeypatch, *place)


@pytest.mark.asyncio
async def test_checkpointer_stands_by_while_a_node_of_an_older_release_copies(database, chain):
    """The older node holds the lock for its whole connection, which is not an error."""
    chain.grow(blocks=3)
    pace = FakeSleep()
    checkpointer = make_checkpointer(database, chain, pace)
    async with await psycopg.AsyncConnection.connect(database, autocommit=True) as older:
        await older.execute("SELECT pg_advisory_lock(%s, %s)", LOCK_KEY)
        async with running(checkpointer):
            await until(lambda: pace.slept.count(STAND_BY_S) > 4)
            assert (-1, False) == (checkpointer.checkpointed_index, checkpointer.is_writer)
            await older.close()
            await until(lambda: checkpointer.lag == 0)
    assert 0 == checkpointer.errors
    assert all_of(chain) == await compared(database, chain)


@pytest.mark.asyncio
async def test_standby_waits_while_the_copy_grows(database, chain):
    """The standby leaves the lock alone, although it is free between the writer's transactions."""
    chain.grow(blocks=6)
    pace = FakeSleep()
    checkpointer = make_checkpointer(database, chain, pace)
    async with await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as other:
        await other.ensure_schema()
        checkpointer.checkpointed_index = -1
        for_other = iter(chain.blocks[:5])

        async def sleep(seconds):
            pace.slept.append(seconds)
            block = next(for_other, None)
            if block is not None:
                await other.append([block])

        checkpointer._sleep = sleep
        await checkpointer._stand_by(other)
    assert [STAND_BY_S] * 6 == pace.slept
    assert (4, 2) == (checkpointer.checkpointed_index, checkpointer.lag)


class OvertakenChain(Chain):
    """A chain that a writer without the lock copies during a read."""

    async def committed_blocks(self, first, max_bytes):
        """Return blocks that have already been copied in the meantime."""
        blocks = await super().committed_blocks(first, max_bytes)
        if first == 1:
            await self.rival.append(blocks)
        return blocks


@pytest.mark.asyncio
async def test_overtaken_writer_resumes_from_the_new_cursor(database):
    """No alarm is raised, because the other writer copied the same blocks."""
    chain, pace = OvertakenChain(), FakeSleep()
    checkpointer = make_checkpointer(database, chain, pace)
    async with await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as rival:
        chain.rival = rival
        async with running(checkpointer):
            await until(lambda: checkpointer.lag == 0)
            await chain.commit(blocks=2)
            await until(lambda: checkpointer.lag == 0)
            await chain.commit(blocks=2)
            await until(lambda: checkpointer.lag == 0)
    assert all_of(chain) == await compared(database, chain)
    assert 1 + 6 == checkpointer.rows
    assert ALARM_RETRY_S not in pace.slept


@pytest.mark.asyncio
async def test_idle_writer_releases_the_lock(database, chain):
    """A partitioned member must not prevent the others from copying."""
    checkpointer = make_checkpointer(database, chain)
    async with running(checkpointer):
        await until(lambda: checkpointer.lag == 0 and not checkpointer.is_writer)
        async with await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as store:
            assert await store.try_lock()


class SleepUntilRepaired:
    """Skips delays, except the delay after an alarm."""

    def __init__(self):
        self.done = asyncio.Event()

    async def sleep(self, seconds):
        """Return immediately, or wait for `done` after an alarm."""
        if seconds == ALARM_RETRY_S:
            await self.done.wait()
        await asyncio.sleep(0)


@pytest.mark.asyncio
@pytest.mark.parametrize("more", [0, 2])
async def test_another_chain_in_the_database_raises_the_alarm(database, more):
    """The checkpointer changes nothing, and resumes automatically once the database is repaired."""
    other, chain = Chain(seed=8), Chain(seed=9)
    other.grow(blocks=3)
    chain.grow(blocks=3 + more)
    before = make_checkpointer(database, other)
    await copy_all(before)

    repair = SleepUntilRepaired()
    checkpointer = Checkpointer(
        database, chain, cluster_id=chain.cluster_id, random=Random(1), sleep=repair.sleep
    )
    async with running(checkpointer):
        await until(lambda: checkpointer.alarm is not None)
        assert checkpointer.alarm.text.startswith("PostgreSQL differs from the chain at block 3: ")
        assert (0, False) == (checkpointer.rows, checkpointer.is_writer)
        assert all_of(other) == await compared(database, other)
        with psycopg.connect(database) as connection:
            connection.execute("DROP SCHEMA bitnexus CASCADE")
        repair.done.set()
        await until(lambda: checkpointer.lag == 0 and checkpointer.alarm is None)
    assert all_of(chain) == await compared(database, chain)


@pytest.mark.asyncio
async def test_another_cluster_in_the_database_raises_the_alarm(database, chain):
    first = make_checkpointer(database, chain)
    second = make_checkpointer(database, Chain("other"))
    await copy_all(first)
    async with running(second):
        await until(lambda: second.alarm is not None)
    assert second.alarm.text.startswith("the database belongs to cluster ")
    assert all_of(chain) == await compared(database, chain)


@pytest.mark.asyncio
async def test_checkpointer_catches_up_after_each_database_outage(tmp_path_factory):
    # The DSN outlasts `stop` only if the directory is short enough for a socket's path.
    server = EmbeddedPostgres(tmp_path_factory.mktemp("pg"), stop_timeout_s=10)
    dsn = await server.start()
    await server.stop()
    chain, pace = Chain(), FakeSleep()
    chain.grow(blocks=3)
    checkpointer = make_checkpointer(dsn, chain, pace)
    try:
        async with running(checkpointer):
            await until(lambda: len(pace.slept) > 20)
            assert checkpointer.last_error is not None
            assert checkpointer.alarm is None
            # The delays grow, have jitter and are bounded.
            assert 0.1 >= pace.slept[0]
            assert pace.slept[0] < pace.slept[3] < LAST_RETRY_S
            assert LAST_RETRY_S / 2 <= min(pace.slept[10:])
            assert LAST_RETRY_S >= max(pace.slept)
            assert len(set(pace.slept[10:])) > 5

            assert dsn == await server.start()
            await until(lambda: checkpointer.lag == 0)
            await server.stop()
            await chain.commit(blocks=2)
            await until(lambda: checkpointer.last_error is not None)
            await server.start()
            await until(lambda: checkpointer.lag == 0)
        assert all_of(chain) == await compared(dsn, chain)
    finally:
        await server.stop()


@pytest.mark.asyncio
async def test_refusal_by_the_database_raises_the_alarm(database, chain):
    """A role without CREATE privileges needs an operator, because retries cannot help."""
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute("DROP ROLE IF EXISTS reader")
        connection.execute("CREATE ROLE reader LOGIN")
    checkpointer = make_checkpointer(f"{database} user=reader", chain)
    async with running(checkpointer):
        await until(lambda: checkpointer.alarm is not None)
    assert "permission denied" in checkpointer.alarm.text


@pytest.mark.asyncio
async def test_invalid_host_name_is_reported_and_does_not_stop_the_node(chain):
    checkpointer = make_checkpointer("host=a..b dbname=ledger", chain)
    async with running(checkpointer) as [task]:
        await until(lambda: checkpointer.errors > 2 or task.done())
        assert not task.done()
    assert "host name is invalid" in (checkpointer.last_error or "")


@pytest.mark.parametrize("dsn", ["host=h password=it's Q7Z9", "postgresql://u:a@Q7Z9/b@h/d"])
@pytest.mark.asyncio
async def test_no_password_is_in_the_status_or_the_log(chain, dsn):
    """An invalid connection string is reported with its cause, and needs an operator."""
    with capture_logs() as logged:
        checkpointer = make_checkpointer(dsn, chain)
        async with running(checkpointer):
            await until(lambda: checkpointer.alarm is not None)
    status = checkpoint_status(checkpointer)
    assert "the PostgreSQL connection string cannot be read: " in status.last_error
    assert ["checkpoint_alarm"] == [entry["event"] for entry in logged]
    assert "Q7Z" not in f"{status} {checkpointer.alarm} {logged}"


class IdleChain(Chain):
    """A chain that never grows, and whose waits time out as a node's do."""

    async def wait_committed(self, beyond):
        """Time out without a new block."""
        del beyond
        await asyncio.sleep(0)
        return self.commit_index


@pytest.mark.asyncio
async def test_database_outage_is_detected_while_the_ledger_is_idle(tmp_path):
    server = EmbeddedPostgres(tmp_path / "postgres", stop_timeout_s=0)
    chain = IdleChain()
    chain.grow(blocks=2)
    dsn = await server.start()
    checkpointer = make_checkpointer(dsn, chain)
    try:
        async with running(checkpointer):
            await until(lambda: checkpointer.lag == 0)
            await kill_server(server)
            await until(lambda: checkpointer.last_error is not None)
            await server.start()
            await until(lambda: checkpointer.last_error is None)
    finally:
        await server.stop()
