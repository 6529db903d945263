"""A node starts from its account snapshot, or discards it and still has the right balances."""

import asyncio
import errno
import os
import shutil
import signal
from collections import Counter
from types import SimpleNamespace

import pytest
import pytest_asyncio
from msgspec.structs import replace
from structlog.testing import capture_logs

from bitnexus.consensus.accounts import table
from bitnexus.consensus.accounts.results import AccountState, encode_result
from bitnexus.consensus.alarms import AlarmCode
from bitnexus.node.protocol.outcomes import NodeFailedError
from bitnexus.node.runtime.disk import account_snapshots
from bitnexus.node.runtime.node import Node
from bitnexus.storage.index.account_snapshot import (
    SNAPSHOT_FILE,
    Coverage,
    InvalidSnapshotError,
    SnapshotWriter,
    read_snapshot,
)
from tests.node.real_nodes import cluster_folders

NAMES = [f"user-{number}" for number in range(12)]
KEYS = {"secret": b"s" * 32, "cluster_id": b"c" * 32}
COVERAGE = Coverage(3, 4, b"h" * 32, 1, 2)


# The file


def write_file(path):
    """Write a snapshot with one account in each generation, and return its bytes."""
    writer = SnapshotWriter(path, **KEYS)
    for generation, name in enumerate(NAMES[:2]):
        one = table.AccountTable()
        one.put(name, encode_result(AccountState(name, "EUR", 2, 1, 0, 7, 0, 0, 0, False)))
        writer.write(generation, *one.chunks())
    writer.finish(COVERAGE)
    return path.read_bytes()


def test_every_truncation_and_every_changed_byte_is_detected(tmp_path):
    whole = write_file(path := tmp_path / SNAPSHOT_FILE)
    tables, coverage = read_snapshot(path, **KEYS)
    assert COVERAGE == coverage
    assert [[True, False], [False, True]] == [[bool(t.get(n)) for n in NAMES[:2]] for t in tables]
    assert 0o600 == path.stat().st_mode & 0o777
    for at, byte in enumerate(whole):
        for wrong in (whole[:at], whole[:at] + bytes([byte ^ 1]) + whole[at + 1 :], whole + b"\0"):
            path.write_bytes(wrong)
            with pytest.raises(InvalidSnapshotError):
                read_snapshot(path, **KEYS)


def test_a_frame_is_valid_only_at_its_place_in_its_file(tmp_path):
    path = tmp_path / SNAPSHOT_FILE
    whole, other = write_file(path), write_file(path)
    size = whole.index(b"user-1") - whole.index(b"user-0")
    start = whole.index(b"\xc6\0\0\0") - 5
    head, first, second = whole[:start], whole[start:][:size], whole[start + size :][:size]
    last = whole[start + 2 * size :]
    for frames in ([second], [first], [second, first], [first, other[start + size :][:size]]):
        path.write_bytes(b"".join([head, *frames, last]))
        with pytest.raises(InvalidSnapshotError, match="fails authentication"):
            read_snapshot(path, **KEYS)


@pytest.mark.parametrize("key", KEYS)
def test_a_file_of_another_node_or_cluster_is_rejected(tmp_path, key):
    write_file(path := tmp_path / SNAPSHOT_FILE)
    with pytest.raises(InvalidSnapshotError, match="another node or cluster"):
        read_snapshot(path, **KEYS | {key: b"x" * 32})


# A node


class Ledger:
    """A single node's data directory, and the balances that it must have."""

    def __init__(self, config):
        self.config, self.file = config, config.index_dir / SNAPSHOT_FILE
        self.balances = Counter()

    def copy(self, directory):
        shutil.copytree(self.config.data_dir, directory)
        other = Ledger(replace(self.config, data_dir=directory))
        other.balances = self.balances.copy()
        return other

    async def pay(self, node, source, target, amount):
        await node.transfer(NAMES[source], NAMES[target], amount, "JPY")
        self.balances.update({NAMES[source]: -amount, NAMES[target]: amount})

    async def run(self, *payments):
        async with Node(self.config) as node:
            for payment in payments:
                await self.pay(node, *payment)

    async def restart(self):
        """Check the balances after a start. Return why the snapshot was discarded, or None."""
        with capture_logs() as logs:
            async with Node(self.config) as node:
                cached = {name: node.account_at_hand(name) for name in NAMES}
                await self.pay(node, 0, 1, 1)
                found = {name: (await node.account(name)).balance for name in NAMES}
        assert {name: self.balances[name] for name in NAMES} == found
        reasons = [one["reason"] for one in logs if one["event"] == "account_snapshot_discarded"]
        assert all(cached.values()) != bool(reasons)
        return reasons[0] if reasons else None


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(account_snapshots, "MIN_ACCOUNTS", 1)
    monkeypatch.setattr(account_snapshots, "POLL_S", 0.01)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def template(tmp_path_factory):
    ledger = Ledger(
        *cluster_folders(tmp_path_factory.mktemp("template"), 1, initial_chain_format=3)
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(account_snapshots, "MIN_ACCOUNTS", 1)
        async with Node(ledger.config) as node:
            for name in NAMES:
                await node.open_account(name, currency="JPY", floor=None)
            await ledger.pay(node, 2, 3, 50)
    return ledger


@pytest.fixture
def ledger(template, tmp_path):
    return template.copy(tmp_path / "node")


@pytest.mark.asyncio
async def test_a_stopped_node_starts_with_all_accounts_and_reads_none(ledger):
    assert await ledger.restart() is None
    async with Node(ledger.config) as node:
        assert node._parts.core.replica.books.applied._has_all_accounts


@pytest.mark.asyncio
async def test_the_blocks_after_an_older_snapshot_are_replayed(ledger):
    older = ledger.file.read_bytes()
    await ledger.run((3, 4, 20), (4, 5, 5))
    ledger.file.write_bytes(older)
    assert await ledger.restart() is None


@pytest.mark.asyncio
async def test_a_snapshot_far_behind_the_chain_is_discarded(ledger, monkeypatch):
    older = ledger.file.read_bytes()
    await ledger.run(*[(3, 4, 20)] * 5)
    ledger.file.write_bytes(older)
    monkeypatch.setattr(account_snapshots, "MIN_INTERVAL", 10)
    assert "too far behind" in await ledger.restart()


@pytest.mark.asyncio
@pytest.mark.parametrize(("blocks", "reason"), [(0, "starts from block"), (3, "another hash")])
async def test_a_snapshot_of_an_abandoned_history_is_discarded(ledger, tmp_path, blocks, reason):
    restored = ledger.copy(tmp_path / "restored")
    await ledger.run((3, 4, 20))
    await restored.run(*[(5, 6, 9)] * blocks)
    shutil.copy(ledger.file, restored.file)
    assert reason in await restored.restart()


@pytest.mark.asyncio
async def test_an_edited_snapshot_is_discarded(ledger):
    whole = ledger.file.read_bytes()
    assert b"\xa250" in whole
    ledger.file.write_bytes(whole.replace(b"\xa250", b"\xa299"))
    assert "fails authentication" in await ledger.restart()


@pytest.mark.asyncio
async def test_a_periodic_snapshot_during_writes_survives_a_crash(ledger, monkeypatch):
    """Two accounts change after each chunk, and the next start finds no final snapshot."""
    monkeypatch.setattr(table, "CHUNK_BYTES", 200)
    monkeypatch.setattr(account_snapshots, "MIN_INTERVAL", 50)
    monkeypatch.setattr(account_snapshots, "MAX_REPLAYED_INTERVALS", 1_000)
    write, loop, saved = SnapshotWriter.write, asyncio.get_running_loop(), asyncio.Event()

    def write_and_pay(writer, kind, payload):
        write(writer, kind, payload)
        if kind == 0:  # the numbers grow, so the states move within the table
            payment = ledger.pay(node, 4, 11, 10 ** (10 + writer._frames))
            asyncio.run_coroutine_threadsafe(payment, loop).result()

    def close(_writer):
        loop.call_soon_threadsafe(saved.set)
        monkeypatch.setattr(account_snapshots, "MIN_INTERVAL", 1_000)

    async with Node(ledger.config) as node:
        await ledger.pay(node, 0, 1, 1)
        with monkeypatch.context() as patch:
            patch.setattr(SnapshotWriter, "write", write_and_pay)
            patch.setattr(SnapshotWriter, "close", close)
            await ledger.pay(node, 6, 7, 1)
            await saved.wait()
        periodic = ledger.file.read_bytes()
        keys = {
            "secret": node._parts.core.bootstrap.identity.index_secret,
            "cluster_id": node.cluster_id,
        }
        _, coverage = read_snapshot(ledger.file, **keys)
        assert (
            coverage.first_index < coverage.last_index <= node._parts.stores.indexer.applied_index
        )
    ledger.file.write_bytes(periodic)
    assert await ledger.restart() is None


@pytest.mark.asyncio
async def test_both_generations_are_restored_and_evicted_accounts_are_read(ledger):
    async with Node(ledger.config) as node:
        books = node._parts.core.replica.books.applied
        books.max_cached = 3
        for source in (0, 2, 4, 6):
            await ledger.pay(node, source, source + 1, 5)
        sizes = list(map(len, books.cache))
    assert 0 < min(sizes) < sum(sizes) < len(NAMES)
    async with Node(ledger.config) as node:
        assert sizes == list(map(len, node._parts.core.replica.books.applied.cache))
        await ledger.pay(node, 10, 0, 5)
        for name in NAMES:
            assert ledger.balances[name] == (await node.account(name)).balance


@pytest.mark.asyncio
@pytest.mark.parametrize("is_foreseen", [True, False])
async def test_a_full_disk_keeps_the_previous_snapshot(ledger, monkeypatch, is_foreseen):
    def fail(_descriptor):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    before = ledger.file.read_bytes()
    with capture_logs() as logs, monkeypatch.context() as patch:
        if is_foreseen:
            usage = SimpleNamespace(free=ledger.config.reserve_bytes)
            patch.setattr(account_snapshots, "shutil", SimpleNamespace(disk_usage=lambda _: usage))
        else:
            full = SimpleNamespace(**vars(os) | {"fsync": fail})
            patch.setattr("bitnexus.storage.index.account_snapshot.os", full)
        await ledger.run((3, 4, 20))
    assert "account_snapshot_not_saved" in [one["event"] for one in logs]
    assert [before] == [one.read_bytes() for one in ledger.file.parent.glob(f"{SNAPSHOT_FILE}*")]
    assert await ledger.restart() is None


@pytest.mark.asyncio
async def test_a_killed_index_process_leaves_a_usable_snapshot(ledger):
    """Without a snapshot, the node would scan its whole chain for the accounts."""
    async with Node(ledger.config) as node:
        os.kill(node._parts.stores.indexer.process_id, signal.SIGSTOP)
        await ledger.pay(node, 4, 5, 7)
        os.kill(node._parts.stores.indexer.process_id, signal.SIGKILL)
        with pytest.raises(NodeFailedError):
            await node.wait_ended()
    assert not any(node._parts.core.replica.books.applied.cache), "a restart needs the memory"
    assert not any(one.prefix for one in node._parts.stores.index._ids._loaded.values())
    assert await ledger.restart() is None


@pytest.mark.asyncio
async def test_a_node_that_found_corruption_deletes_its_snapshot(ledger):
    async with Node(ledger.config) as node:
        node._parts.core.loop.halt(AlarmCode.CORRUPT.alarm("a test"))
    assert not ledger.file.exists()
