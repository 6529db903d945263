"""Each peer is started and measured for a second, and accepts the requests that it is sent.

PostgreSQL always runs, and the other peers run if their packages are installed.
"""

import asyncio
import sys
from dataclasses import replace
from functools import partial

import psycopg
import pytest

from bitnexus.cluster.bench.figures import Measure, Workload
from bitnexus.cluster.bench.payments import Application
from bitnexus.cluster.bench.plan import QUICK
from bitnexus.cluster.bench.stage import wait_until
from tests.stream_server import stream_server
from tools.bench import etcd, payments
from tools.bench.double_entry import DoubleEntry
from tools.bench.store import CONTENT, HOST, measure

PLAN = replace(QUICK, failovers=1)


async def measured(peer, directory, *workloads):
    """Measure a new peer, assert that the values are positive, and return what was measured.

    CPU time may be 0, because it is counted in ticks.
    """
    found = set()
    may_be_zero = {Measure.CPU_MS_PER_1000}
    async with peer.running(directory) as store:
        for workload in workloads:
            values, _ = await measure(store, workload, PLAN)
            assert {one for one in values if values[one] <= 0} <= may_be_zero
            found |= {(workload, one) for one in values}
    return found


MEASURED = {
    (Workload.SEQUENTIAL, Measure.P50_MS),
    (Workload.SEQUENTIAL, Measure.P99_MS),
    (Workload.SEQUENTIAL, Measure.CPU_MS_PER_1000),
}


@pytest.mark.postgres
@pytest.mark.asyncio
@pytest.mark.thorough
async def test_sql_double_entry_posts_balanced_transfers(tmp_path):
    async with DoubleEntry.running(tmp_path) as store:
        values, _ = await measure(store, Workload.TRANSFER_BATCHED, PLAN)
        with psycopg.connect(store.dsn) as connection:
            totals = connection.execute(
                "SELECT (SELECT sum(balance) FROM accounts), (SELECT count(*) FROM entries),"
                " count(*), bool_and(is_posted) FROM transfers"
            ).fetchone()
    assert values[Measure.PER_S] > 0
    assert (0, 2 * totals[2], True) == (totals[0], totals[1], totals[3])


@pytest.mark.postgres
@pytest.mark.asyncio
@pytest.mark.thorough
async def test_the_payment_mix_keeps_the_sql_books_balanced(tmp_path):
    async with DoubleEntry.running(tmp_path) as store:
        for application in (Application(processes=1, tasks=2), Application(processes=2)):
            await application.run(sys.executable, payments.__file__, 0.1, store.dsn)
        with psycopg.connect(store.dsn, options="-c search_path=payments") as connection:
            balance, held = connection.execute(
                "SELECT sum(balance), sum(held) FROM accounts"
            ).fetchone()
            reserved, follow_ups = connection.execute(
                "SELECT coalesce(sum(remaining) FILTER (WHERE deadline IS NOT NULL), 0),"
                " count(original) FROM transfers"
            ).fetchone()
    assert (balance, held) == (0, reserved)
    assert follow_ups > 0


@pytest.mark.asyncio
@pytest.mark.thorough
async def test_etcd_is_measured(tmp_path):
    """The workloads are sequential writes and a failover."""
    peer = etcd.Etcd
    if peer.version() is None:
        pytest.skip(peer.install)
    failovers = peer.failovers[:1]
    found = await measured(peer, tmp_path, Workload.SEQUENTIAL, *failovers)
    times = (Measure.P50_MS, Measure.WORST_MS)
    assert MEASURED | {(one, time) for one in failovers for time in times} == found


@pytest.mark.postgres
@pytest.mark.asyncio
@pytest.mark.thorough
async def test_postgres_waits_for_a_standby(tmp_path):
    """An insert blocks while no standby is running, so an acknowledgement implies replication."""
    async with DoubleEntry.running(tmp_path) as store:
        connect = partial(psycopg.AsyncConnection.connect, store.dsn, autocommit=True)
        async with await connect() as connection:
            transfer = "SELECT transfer(uuidv7(), 1, 2, 100)"
            await connection.execute(transfer)
            for name in DoubleEntry.standbys:
                await store.servers[name].stop()
            async with await connect() as other:
                insert = asyncio.ensure_future(other.execute(transfer))

                async def waits_for_a_standby():
                    assert not insert.done()
                    rows = await connection.execute(
                        "SELECT pg_cancel_backend(pid) FROM pg_stat_activity "
                        "WHERE wait_event = 'SyncRep'"
                    )
                    return await rows.fetchall() == [(True,)]

                what = "the insert to wait for a standby"
                await wait_until(waits_for_a_standby, what=what)
                await insert


@pytest.mark.asyncio
async def test_attempts_that_hang_do_not_keep_later_ones_waiting(tmp_path):
    """A failover starts 50 attempts a second, and a small connection pool would delay them."""
    attempts = 150
    arrived = asyncio.Barrier(attempts)

    async def serve(reader, writer):
        await reader.readuntil(b"{}")
        await arrived.wait()  # respond only after all requests have arrived
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\n{}")
        writer.close()

    members = etcd.Etcd(tmp_path)
    async with stream_server(serve, backlog=attempts) as server, asyncio.timeout(20):
        url = f"http://{HOST}:{server.sockets[0].getsockname()[1]}"
        responses = await asyncio.gather(
            *(members.call(url, "kv/put", {}) for _ in range(attempts))
        )
    await members.end()

    assert [{}] * attempts == responses


def test_etcd_requests_follow_its_protocol():
    """The bytes follow the field numbers of rpc.proto. Lengths above 127 take two bytes."""
    assert b"\x0a\x01k\x12\x02vv" == etcd.put_request(b"k", b"vv")
    assert b"\x0a\x01k\x12\xac\x02" + 300 * b"v" == etcd.put_request(b"k", 300 * b"v")
    assert b"\x00\x00\x00\x00\x03abc" == etcd.frame(b"abc")


def test_etcd_is_sent_a_transaction_of_a_hundred_keys():
    """Each put has its own key, because etcd rejects a duplicate key."""
    put = etcd.put_request(b"key 7", b"v")
    wrapped = b"\x12" + bytes([2 + len(put)]) + b"\x12" + bytes([len(put)]) + put
    request = etcd.txn_request(b"v", 100)

    assert 1 == request.count(wrapped)
    assert {1} == {request.count(etcd.put_request(b"key %d" % n, b"v")) for n in range(100)}
    assert CONTENT.encode() in etcd.txn_request(CONTENT.encode(), 1)
