"""The embedded node with real sockets, LMDB and index process, with one and three members."""

import asyncio
import math
import re
import socket
import uuid
from contextlib import AsyncExitStack

import msgspec
import pytest
from structlog.testing import capture_logs

from bitnexus.consensus.alarms import AlarmCode
from bitnexus.consensus.block import InvalidTransactionError, encode_transaction
from bitnexus.node.api.decoding.decode_limiter import FIRST_GUESS_BYTES, READING
from bitnexus.node.config import ConfigError
from bitnexus.node.keys.identity import create_identity
from bitnexus.node.member.loop_timer import IDLE_US
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.protocol.outcomes import (
    NodeFailedError,
    NoLeaderError,
    RefusalReason,
    RefusedError,
    TransactionState,
    Wait,
)
from bitnexus.node.runtime.loop import MemberLoop
from bitnexus.node.runtime.node import Node
from bitnexus.node.system.files.folder_lock import DataFolderInUseError
from bitnexus.storage.errors import BlockNotFoundError, StorageFailedError
from tests.node.real_nodes import cluster_folders, started_nodes
from tests.support.http_servers import http_api
from tests.support.manual import text_of
from tests.support.waiting import spin_until


@pytest.mark.asyncio
async def test_direct_call_records_and_returns_the_history(node):
    receipt = await node.record_transaction(user_id="ada", kind="note", payload={"n": 1})
    rows = await node.history("ada", after=None, limit=10, newest_first=True)
    block = await node.block(receipt.index)
    assert [(receipt.index, receipt.position)] == [row.place for row in rows]
    assert receipt.block_hash == block.hash
    assert rows[0].transaction == block.transactions[receipt.position]
    assert TransactionState.COMMITTED is (await node.receipt_status(receipt.id)).state


@pytest.mark.asyncio
async def test_every_member_accepts_transactions_and_serves_all_after_a_barrier(tmp_path):
    async with started_nodes(cluster_folders(tmp_path, 3)) as nodes:
        receipts = await asyncio.gather(
            *(
                node.record_transaction(user_id="ada", kind="note", payload={"n": n})
                for n, node in enumerate(nodes * 5)
            )
        )
        for node in nodes:
            assert await node.read_barrier(timeout_s=5) >= max(one.index for one in receipts)
            rows = await node.history("ada", after=None, limit=100, newest_first=False)
            assert sorted((one.index, one.position) for one in receipts) == [r.place for r in rows]
        status = nodes[0].status()
        assert {"leader": 1, "follower": 2} == {
            role: [one.role for one in status.members].count(role)
            for role in ("leader", "follower")
        }


@pytest.mark.asyncio
async def test_restart_resumes_the_chain_and_remembers_ids(tmp_path):
    """After a restart, a retry gets the original receipt and the history is complete."""
    config = cluster_folders(tmp_path, 1)[0]
    one = uuid.uuid4()
    async with Node(config) as node:
        first = await node.record_transaction(
            user_id="ada", kind="note", payload=1, transaction_id=one
        )
    async with Node(config) as node:
        again = await node.record_transaction(
            user_id="ada", kind="note", payload=1, transaction_id=one
        )
        assert first == again
        with pytest.raises(RefusedError, match="conflict"):
            await node.record_transaction(user_id="ada", kind="note", payload=2, transaction_id=one)
        rows = await node.history("ada", after=None, limit=10, newest_first=True)
        assert [(first.index, first.position)] == [row.place for row in rows]


@pytest.mark.asyncio
async def test_member_without_a_majority_reports_an_unknown_outcome(tmp_path):
    """It acknowledges no write and serves no linearizable read."""
    async with Node(cluster_folders(tmp_path, 3)[0]) as node:
        with pytest.raises(RefusedError) as refused:
            await node.record_transaction(user_id="ada", kind="n", payload=1, timeout_s=0.2)
        assert RefusalReason.UNKNOWN is refused.value.refusal.reason
        assert "may still be recorded. Retry with the same id" in refused.value.refusal.detail
        with pytest.raises(NoLeaderError):
            await node.read_barrier(timeout_s=0.2)
        assert not node.ready


@pytest.mark.asyncio
async def test_the_node_counts_the_undecoded_bodies_of_a_server_until_it_stops(node):
    core = node._parts.core

    def counts():
        return core.loop._driver.submissions._admission.arriving(), core.replica._decoding()

    async with http_api(node) as server, AsyncExitStack() as slots:
        to_read = server.service.api.bodies.to_read
        for _ in range(READING):
            await slots.enter_async_context(to_read(1))
        waiting = asyncio.create_task(slots.enter_async_context(to_read(600 * FIRST_GUESS_BYTES)))
        await asyncio.sleep(0)
        assert (600, 600 + READING) == counts()
        await server.stop()
        assert (0, 0) == counts()
        waiting.cancel()


@pytest.mark.asyncio
async def test_a_direct_call_is_refused_under_overload(node, monkeypatch):
    """Calls over the ports get the same check before their bodies are read."""
    monkeypatch.setattr(MemberLoop, "is_overloaded", property(lambda _loop: True))
    with pytest.raises(RefusedError) as refused:
        await node.record_transaction(user_id="ada", kind="note", payload=1)
    assert RefusalReason.QUEUE_FULL is refused.value.refusal.reason


@pytest.mark.asyncio
async def test_a_peer_that_cannot_be_connected_to_is_an_alarm(tmp_path, monkeypatch):
    """An unresolvable member name neither prevents the start nor affects the other members."""
    known = socket.getaddrinfo

    def resolve(host, *args, **kinds):
        if host == "gone.test":
            raise socket.gaierror(socket.EAI_NONAME, "no such name")
        return known(host, *args, **kinds)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    *configs, gone = cluster_folders(tmp_path, 3, hosts=("127.0.0.1", "127.0.0.1", "gone.test"))
    async with started_nodes(configs) as nodes:
        receipt = await nodes[0].record_transaction(user_id="ada", kind="note", payload=1)
        await spin_until(lambda: all(node.alarms for node in nodes))
        address = next(
            one.member.peer for one in nodes[0].status().members if one.member.name == gone.name
        )
        alarm = f"cannot connect to peer {address}: no such name"
        assert [(alarm,)] * 2 == [node.status().alarms for node in nodes]
        assert 1 == nodes[0].metrics["alarms"]
        assert await nodes[1].read_barrier(timeout_s=5) >= receipt.index


@pytest.mark.asyncio
async def test_halted_node_logs_the_reason_once_and_is_not_ready(tmp_path):
    async with Node(cluster_folders(tmp_path, 1)[0]) as node:
        await node.read_barrier(timeout_s=5)
        assert (None, True) == (node.obstacle, node.ready)
        with capture_logs() as logs:
            node._parts.core.raft.alarm = AlarmCode.CORRUPT.alarm("planted")
            assert ("CORRUPT: planted", False) == (node.obstacle, node.ready)
            await spin_until(lambda: bool(logs))
            for _ in range(3):
                node._parts.core.loop._driver._pump_once()
    said = {"event": "takes_no_part", "log_level": "error", "reason": "CORRUPT: planted"}
    assert [said] == [one for one in logs if one["event"] == "takes_no_part"]


@pytest.mark.asyncio
async def test_stop_gives_waiting_clients_an_unknown_outcome(tmp_path):
    node = Node(cluster_folders(tmp_path, 3)[0])
    await node.start()
    call = asyncio.create_task(node.record_transaction(user_id="ada", kind="n", payload=1))
    await asyncio.sleep(0)
    await node.stop()
    with pytest.raises(RefusedError, match="unknown"):
        await call
    with pytest.raises(NodeFailedError):
        await node.record_transaction(user_id="ada", kind="n", payload=1)


@pytest.mark.asyncio
async def test_failed_save_stops_the_node_and_acknowledges_nothing(tmp_path, monkeypatch):
    """A failed save is never retried. The caller gets "unknown", and the owner gets the cause."""
    node = Node(cluster_folders(tmp_path, 1)[0])
    await node.start()
    await node.record_transaction(user_id="ada", kind="n", payload=1)

    def fail(**_):
        raise StorageFailedError(tmp_path, OSError(5, "Input/output error"))

    monkeypatch.setattr(node._parts.stores.chain, "save", fail)
    with pytest.raises(RefusedError, match="unknown"):
        await node.record_transaction(user_id="ada", kind="n", payload=2)
    with pytest.raises(NodeFailedError, match="Input/output error"):
        await node.wait_ended()
    assert not node._parts.core.loop._driver.is_running, (
        "a leader whose disk failed must fall silent"
    )
    await node.stop()


@pytest.mark.asyncio
async def test_broken_invariant_stops_the_node(tmp_path, monkeypatch):
    """An internal exception must never be just logged and ignored."""
    node = Node(cluster_folders(tmp_path, 1)[0])
    await node.start()

    def broken():
        raise AssertionError("planted")

    monkeypatch.setattr(node._parts.core.replica, "pump", broken)
    with pytest.raises(NodeFailedError, match="planted"):
        await node.wait_ended()
    await node.stop()


@pytest.mark.asyncio
async def test_death_of_the_index_process_stops_the_node(tmp_path):
    """A node must not serve requests without its index."""
    node = Node(cluster_folders(tmp_path, 1)[0])
    await node.start()
    process = node._parts.stores.indexer._child.process
    process.kill()
    with pytest.raises(NodeFailedError):
        await node.wait_ended()
    await node.stop()


@pytest.mark.asyncio
async def test_invalid_and_reserved_transactions_are_refused_and_not_recorded(node):
    """The direct call validates as the HTTP API does."""
    for kind, payload in (("membership", {}), ("genesis", {}), ("note", float("nan"))):
        with pytest.raises(InvalidTransactionError):
            await node.record_transaction(user_id="ada", kind=kind, payload=payload)
    await node.record_transaction(user_id="ada", kind="note", payload=1)
    assert 1 == node.metrics["transactions_applied_total"]


@pytest.mark.parametrize("identifier", ["", b"", 0])
@pytest.mark.asyncio
async def test_an_id_is_a_uuid_or_none(tmp_path, identifier):
    """An empty id would be replaced with a new id on each retry."""
    node = Node(cluster_folders(tmp_path, 1)[0])
    with pytest.raises(InvalidTransactionError, match="must be a UUID"):
        await node.record_transaction(user_id="ada", kind="n", payload=1, transaction_id=identifier)


@pytest.mark.asyncio
async def test_caller_may_modify_its_list_during_a_call(node):
    """The caller may clear the list for the next batch while this batch is in flight."""
    for number in range(3):
        batch = [
            encode_transaction(
                transaction_id=uuid.uuid4().bytes, user_id="ada", kind="n", payload=payload
            )
            for payload in range(3)
        ]
        call = asyncio.create_task(node.submit(batch, timeout_s=5))
        await asyncio.sleep(0)
        batch.clear()
        if number == 1:
            call.cancel()
        (outcomes,) = await asyncio.gather(call, return_exceptions=True)
        assert isinstance(outcomes, asyncio.CancelledError if number == 1 else list)
    assert node.failed is None


@pytest.mark.asyncio
async def test_accepted_commits_later_without_a_waiter(node):
    await node.read_barrier(timeout_s=5)
    raw = encode_transaction(transaction_id=bytes(15) + b"\x01", user_id="ada", kind="n", payload=1)
    before = node.applied_index
    await node.submit([raw], wait=Wait.ACCEPTED, timeout_s=5)
    await node._parts.core.loop.wait_applied(before)
    (outcome,) = await node.submit([raw], timeout_s=math.inf)
    assert before + 1 == outcome.index
    assert [] == await node.submit([], timeout_s=5)


@pytest.mark.asyncio
async def test_alert_rules_use_existing_metrics(tmp_path):
    """An alert on a missing metric would never fire."""
    rules = text_of("alerts.yml")
    wanted = set(re.findall(r"\bbitnexus_\w+", rules))
    config = msgspec.structs.replace(
        cluster_folders(tmp_path, 1)[0],
        postgres_dsn="host=/nowhere",
        backup_repository=str(tmp_path / "backups"),
    )
    async with Node(config) as node:
        buckets = [f"{name}_bucket" for name in (*node.latencies, "peer_round_trip_seconds")]
        of_api = "http_answers_total", "build_info", "alarm_active", "token_expiry_unix_s"
        names = (*node.metrics, *buckets, *of_api)
    assert wanted <= {f"bitnexus_{name}" for name in names}


@pytest.mark.asyncio
async def test_blocks_beyond_the_chain_are_not_found(node):
    assert node.cluster_id == (await node.block(0)).hash
    for index in (-1, node.applied_index + 10):
        with pytest.raises(BlockNotFoundError):
            await node.block(index)


@pytest.mark.asyncio
async def test_second_node_on_a_data_directory_is_refused(tmp_path):
    """The first node keeps running."""
    config = cluster_folders(tmp_path, 1)[0]
    async with Node(config) as node:
        with pytest.raises(DataFolderInUseError):
            await Node(config).start()
        await node.record_transaction(user_id="ada", kind="n", payload=1)


@pytest.mark.asyncio
async def test_identity_that_is_no_member_is_refused(tmp_path):
    """A node whose key is not in genesis fails with a one-line error."""
    config = cluster_folders(tmp_path, 2)[0]
    (config.data_dir / "identity.key").unlink()
    create_identity(config.data_dir / "identity.key")
    with pytest.raises(ConfigError, match="does not belong to a cluster member"):
        await Node(config).start()


@pytest.mark.asyncio
async def test_stop_during_start_ends_the_start(tmp_path):
    """The start fails and releases all resources."""
    config = cluster_folders(tmp_path, 1)[0]
    node = Node(config)
    starting = asyncio.create_task(node.start())
    await asyncio.sleep(0)
    await node.stop()
    with pytest.raises(NodeFailedError, match="stopped during startup"):
        await starting
    async with Node(config) as again:
        await again.record_transaction(user_id="ada", kind="n", payload=1)


@pytest.mark.asyncio
async def test_failure_during_start_ends_the_start(tmp_path):
    node = Node(cluster_folders(tmp_path, 1)[0], beside=lambda: node.fail(OSError("planted")))
    with pytest.raises(NodeFailedError):
        await node.start()
    assert not node.is_running


@pytest.mark.asyncio
async def test_retries_of_old_transactions_are_answered_from_disk(node):
    """The receipt of an evicted block is read in a thread, and has the original content."""
    one = uuid.uuid4()
    first = await node.record_transaction(user_id="ada", kind="note", payload=1, transaction_id=one)
    node._parts.core.raft.log._recent.clear()
    again = await node.record_transaction(user_id="ada", kind="note", payload=1, transaction_id=one)
    assert first == again
    assert first == (await node.receipt_status(one.bytes)).receipt


@pytest.mark.asyncio
async def test_blocks_are_not_read_for_callers_who_gave_up(node, monkeypatch):
    """Timed-out retries of old transactions must not keep the reader busy."""
    receipt = await node.record_transaction(user_id="ada", kind="note", payload=1)
    raw = (await node.block(receipt.index)).transactions[receipt.position]
    node._parts.core.raft.log._recent.clear()
    read = []
    monkeypatch.setattr(node._parts.stores.chain, "block", read.append)
    gave_up = Submission([raw], wait=Wait.COMMITTED, on_done=lambda _outcomes: None)
    node._parts.core.replica.submit(gave_up)
    (asked,) = node._parts.core.replica.pump().recorded
    node._parts.core.replica.expire(gave_up)
    loop = node._parts.core.loop
    assert (None, {}) == loop._reads._read_block(receipt.index, [asked])
    assert [] == read


@pytest.mark.asyncio
async def test_timed_out_reads_leave_nothing_behind(tmp_path):
    """A member without a leader releases the reads whose callers timed out."""
    async with Node(cluster_folders(tmp_path, 3)[0]) as node:
        for _ in range(20):
            with pytest.raises(NoLeaderError):
                await node.read_barrier(timeout_s=0.001)
        assert 1 == len(node._parts.core.replica._barriers)  # the read that decides readiness


@pytest.mark.asyncio
async def test_loop_stall_is_reported_once(node):
    """A timer that is half a second late remains the longest stall until it has been read."""
    await node.read_barrier(timeout_s=10.0)
    node._parts.core.loop._driver.timer._due_us -= 500_000 + IDLE_US  # it was not due yet
    node._parts.core.loop._driver.timer._call()

    assert node.metrics["loop_stall_worst_us"] >= 400_000
    assert node.metrics["loop_stall_worst_us"] < 400_000
