"""A node with a stalled dependency raises an alarm, fails readiness and transfers leadership."""

import asyncio
import itertools
import os
import signal
import threading
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from bitnexus.consensus.membership.changes import ChangeError, ChangeRefusal
from bitnexus.node.member import replica
from bitnexus.node.runtime.monitors import disk_space, member_monitor, stall_monitor
from bitnexus.node.runtime.monitors.stall_monitor import STALL_CHECKS, Dependency, StallMonitor
from bitnexus.node.runtime.node import Node
from bitnexus.node.runtime.parts import monitors
from bitnexus.node.system.log import LogQueue
from tests.node.probes import leader_of, record, verdict_of
from tests.node.real_nodes import cluster_folders, start_all
from tests.node.system.pipes import fill
from tests.support.waiting import spin_until


def monitor_of(progress, *, refusing=()):
    """A monitor of one dependency, and the targets of its transfers."""
    targets = []

    def transfer(target):
        if target in refusing:
            raise ChangeError(ChangeRefusal.NOT_CAUGHT_UP, "too far behind")
        targets.append(target)

    members = [SimpleNamespace(name=name, public_key=name) for name in "bc"]
    dependencies = [Dependency("index", progress)]
    return StallMonitor(dependencies, successors=lambda _: members, transfer=transfer), targets


def test_idle_or_slow_dependency_is_not_stalled():
    checks = itertools.count()
    for progress in (lambda: None, lambda: next(checks) // STALL_CHECKS):
        monitor, targets = monitor_of(progress)
        for _ in range(5 * STALL_CHECKS):
            monitor.check()
            assert ((), []) == (monitor.alarms, targets)


def test_transfer_skips_a_refused_member_and_pauses_between_attempts():
    monitor, targets = monitor_of(lambda: 7, refusing="b")
    for _ in range(1 + STALL_CHECKS + stall_monitor.TRANSFER_PAUSE_CHECKS):
        monitor.check()
    assert ["c", "c"] == targets
    assert monitor.alarms[0].text.startswith(
        "STALLED: the index process has made no progress for 20 s"
    )


@pytest.fixture
def manual_checks(monkeypatch):
    """Only the test runs checks, so that no result depends on the speed of the machine."""
    monkeypatch.setattr(StallMonitor, "run", lambda _: asyncio.Event().wait())
    monkeypatch.setattr(member_monitor, "CHECK_INTERVAL_S", 0.1)


def check(node, count=STALL_CHECKS + 1, *, only="index"):
    """Runs checks back to back. Other dependencies would have no time to make progress."""
    node._parts.monitors.stalls._dependencies = [
        one for one in node._parts.monitors.stalls._dependencies if one.name == only
    ]
    for _ in range(count):
        node._parts.monitors.stalls.check()


async def check_with_responsive_index(node):
    for _ in range(STALL_CHECKS + 1):
        reports = node._parts.stores.indexer.reports
        check(node, 1)
        await spin_until(lambda: node._parts.stores.indexer.reports > reports)  # noqa: B023 - awaited at once


def freeze_index(stack, node):
    os.kill(node._parts.stores.indexer.process_id, signal.SIGSTOP)
    stack.callback(os.kill, node._parts.stores.indexer.process_id, signal.SIGCONT)


@pytest.mark.asyncio
@pytest.mark.usefixtures("manual_checks")
async def test_leader_with_a_frozen_index_transfers_leadership_until_all_are_frozen(tmp_path):
    async with AsyncExitStack() as stack:
        nodes = await start_all(stack, cluster_folders(tmp_path, 3))
        await spin_until(lambda: leader_of(nodes) and "in sync" in verdict_of(leader_of(nodes)))
        first = leader_of(nodes)
        others = [node for node in nodes if node is not first]
        await check_with_responsive_index(first)
        assert () == first.alarms

        freeze_index(stack, first)
        await spin_until(lambda: check(first) or leader_of(others))
        assert first.unready_reason.startswith("STALLED: the index process")
        assert (False, 1) == (first.ready, first.metrics["dependencies_stalled"])
        await spin_until(
            lambda: f"{first.config.name} has a stalled index" in verdict_of(others[0])
        )
        await record(others[0])

        for node in others:
            freeze_index(stack, node)
            check(node)
        await spin_until(lambda: all(verdict_of(node).count("stalled") == 3 for node in nodes))
        await spin_until(lambda: leader_of(nodes) and leader_of(nodes)._parts.core.raft.may_propose)
        leader = leader_of(nodes)
        await record(leader)  # a voter has responded, so a transfer would be possible
        check(leader)
        assert leader._parts.core.raft.may_propose

        os.kill(first._parts.stores.indexer.process_id, signal.SIGCONT)
        await spin_until(lambda: check(first, 1) or first.ready)


@pytest.mark.asyncio
@pytest.mark.usefixtures("manual_checks")
async def test_responsive_index_is_stalled_only_if_its_backlog_blocks_writes(node, monkeypatch):
    await record(node)
    await spin_until(lambda: node._parts.stores.indexer.applied_index == node.applied_index)
    await check_with_responsive_index(node)
    assert node.ready
    monkeypatch.setattr(replica, "RECENT_TRANSACTIONS", 0)
    await check_with_responsive_index(node)
    assert ["index"] == list(node._parts.monitors.stalls.stalls)


@pytest.mark.asyncio
@pytest.mark.usefixtures("manual_checks")
@pytest.mark.parametrize("hanging", ["save", "test write"])
async def test_hanging_disk_fails_readiness(node, monkeypatch, hanging):
    await record(node)
    entered, released = threading.Event(), threading.Event()
    owner, name = (
        (node._parts.stores.chain, "save") if hanging == "save" else (disk_space, "sync_time_us")
    )
    original = getattr(owner, name)

    def hang(*arguments, **keywords):
        entered.set()
        released.wait()
        return original(*arguments, **keywords)

    monkeypatch.setattr(owner, name, hang)
    node._parts.core.disk_space._probe_due_s = 0
    write = asyncio.create_task(record(node))
    try:
        await spin_until(entered.is_set)
        check(node, only="disk")
        assert node.unready_reason.startswith("DISKFAULT: the disk has not responded")
    finally:
        released.set()
    await write
    await spin_until(lambda: check(node, 1, only="disk") or node.ready)


@pytest.mark.asyncio
@pytest.mark.usefixtures("manual_checks")
async def test_blocked_log_fails_readiness_and_writes_continue(tmp_path, monkeypatch):
    reading, writing = os.pipe()
    fill(writing)
    queue = LogQueue(writing, max_characters=10)
    monkeypatch.setattr(monitors, "current_queue", lambda: queue)
    async with Node(cluster_folders(tmp_path, 1)[0]) as node:
        queue.write("line\n" * 5)
        await spin_until(lambda: queue.progress is not None)
        await record(node)
        check(node, only="log")
        assert node.unready_reason.startswith("STALLED: a write to the log")
        assert 3 == node.metrics["log_lines_dropped_total"]
        os.read(reading, 1 << 20)
        await spin_until(lambda: check(node, 1, only="log") or node.ready)
    assert queue.drain(timeout_s=60)
    os.close(reading)
    os.close(writing)
