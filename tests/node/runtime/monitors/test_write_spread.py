"""Clients spread over the nodes while the leader's event loop is the limit, in virtual time."""

import os
import random
from collections import Counter

import msgspec
import pytest
from msgspec.structs import replace

from bitnexus.consensus.membership.changes import Membership
from bitnexus.consensus.membership.members import Member
from bitnexus.node.client import leader
from bitnexus.node.client.http import Response
from bitnexus.node.client.retrying import NodePicker
from bitnexus.node.runtime.monitors import members_watch, write_spread
from tests.node.runtime.monitors.fake_peers import IDS, REPORT, MonitorStage

pytestmark = pytest.mark.asyncio

NAMES = ("node1", "node2", "node3")
REQUEST_S, BLOCK_S = 0.0011, (0.0007, 0.0004, 0.0004)
"""The CPU time of a payment in the node that receives it, and in each node's replica."""


class Cluster(MonitorStage):
    """The real monitor of the leader node1 and real clients. Each node has one core."""

    def __init__(self, monkeypatch, *, workers=30, hosts="abc"):
        self.used_s, self.reports, self.round_trip_s = 0.0, [REPORT, REPORT], [0.001, 0.001]
        monkeypatch.setattr(members_watch, "runnable_s", lambda: self.used_s)
        monkeypatch.setattr(leader, "monotonic", lambda: self.now_s)
        monkeypatch.setattr(leader, "os", type("os", (), {"urandom": random.Random(1).randbytes}))
        super().__init__()
        members = [
            Member(name, key, f"{host}:1", f"{host}:2")
            for name, key, host in zip(NAMES, IDS, hosts, strict=True)
        ]
        self.raft.log.roster.latest = Membership(tuple(members))
        self.clients = [NodePicker(3, attempt_timeout_s=1) for _ in range(workers)]
        self._finders = [leader.LeaderFinder(one, self._status) for one in self.clients]

    @property
    def places(self):
        return [one.current for one in self.clients]

    async def _status(self, node):
        listed = () if node else self.watch.write_nodes
        status = {"node": NAMES[node], "leader": "node1", "write_nodes": listed}
        return Response("http://node", 200, {}, msgspec.json.encode(status))

    async def run(self, seconds, offered=10_000):
        """Offer payments per second. Return the last rate, and the moves of all clients."""
        moves = 0
        for _ in range(seconds):
            before = self.places
            costs_s = [BLOCK_S[n] + REQUEST_S * before.count(n) / len(before) for n in range(3)]
            rate = min(offered, 1 / max(costs_s))
            self.used_s += rate * costs_s[0]
            self.replica.transactions_applied += round(rate)
            self.pass_time(1)
            for key, report, took_s in zip(IDS[1:], self.reports, self.round_trip_s, strict=True):
                if report is not None:
                    timed = replace(report, echo_us=round((self.now_s - took_s) * 1e6))
                    self.watch.receive(key, members_watch.encode_report(timed))
            for finder in self._finders:
                finder.note_write()
                await finder._search
            moves += sum(one != other for one, other in zip(before, self.places, strict=True))
        return rate, moves


async def test_spreading_raises_the_capacity_and_no_client_oscillates(monkeypatch):
    cluster = Cluster(monkeypatch)
    alone, moves = await cluster.run(1)
    assert 0 == moves
    spread, moves = await cluster.run(120)
    assert spread > 1.5 * alone
    assert min(Counter(cluster.places).values()) >= 6
    assert 30 - cluster.places.count(0) == moves


@pytest.mark.parametrize("workers", [1, 2, 30])
async def test_the_relief_of_the_leader_does_not_end_the_spreading(monkeypatch, workers):
    cluster = Cluster(monkeypatch, workers=workers)
    _, moves = await cluster.run(120, offered=430)
    assert 0 < workers - cluster.places.count(0) == moves


@pytest.mark.parametrize("offered", [0, 10, 400])
async def test_clients_stay_at_a_leader_that_is_not_busy(monkeypatch, offered):
    cluster = Cluster(monkeypatch)
    await cluster.run(1)  # a short burst does not count
    assert (offered, 0) == await cluster.run(60, offered)


@pytest.mark.parametrize("offered", [0, 300])
async def test_clients_return_to_the_leader_after_the_load(monkeypatch, offered):
    cluster = Cluster(monkeypatch)
    await cluster.run(10)
    await cluster.run(8, offered)
    assert {0} == set(cluster.places)


@pytest.mark.parametrize(
    "report",
    [
        None,
        replace(REPORT, shortage="NOSPACE"),
        replace(REPORT, stalls=("index",)),
        replace(REPORT, alarms=("SLOWDISK: the disk of node2",)),
        replace(REPORT, alarms=("SLOWCPU: the event loop of node2",)),
        replace(REPORT, access_digest=b"b" * 32),
        replace(REPORT, version="0.2.9"),
    ],
    ids=["silent", "full", "stalled", "slow disk", "throttled", "other tokens", "other version"],
)
async def test_clients_leave_a_follower_with_a_problem(monkeypatch, report):
    cluster = Cluster(monkeypatch)
    cluster.own = replace(REPORT, access_digest=b"a" * 32)
    await cluster.run(6)
    before, cluster.reports[0] = cluster.places, report
    _, moves = await cluster.run(6)
    assert ({0, 2}, before.count(1)) == (set(cluster.places), moves)


async def test_a_follower_that_has_lagged_gets_no_clients_for_a_while(monkeypatch):
    cluster = Cluster(monkeypatch)
    cluster.raft.log.commit_index = 5
    cluster.reports[1] = replace(REPORT, applied_index=5)
    await cluster.run(6)
    cluster.reports[0] = cluster.reports[1]
    await cluster.run(25)
    assert {0, 2} == set(cluster.places)
    await cluster.run(10)
    assert {0, 1, 2} == set(cluster.places)


async def test_a_distant_follower_and_one_on_the_leaders_host_get_no_clients(monkeypatch):
    cluster = Cluster(monkeypatch, hosts="aac")
    cluster.round_trip_s[1] = 0.02
    assert 0 == (await cluster.run(20))[1]


async def test_a_read_replica_gets_no_clients(monkeypatch):
    cluster = Cluster(monkeypatch)
    roster = cluster.raft.log.roster
    roster.latest = Membership(roster.latest.members, learners=frozenset(IDS[1:2]))
    await cluster.run(6)
    assert {0, 2} == set(cluster.places)


async def test_a_client_avoids_a_follower_from_which_it_has_failed_over(monkeypatch):
    cluster = Cluster(monkeypatch)
    await cluster.run(6)
    client = cluster.clients[cluster.places.index(1)]
    client.leave(1)
    await cluster.run(55)
    assert 1 != client.current
    await cluster.run(10)
    assert 1 == client.current


async def test_the_runnable_time_includes_the_wait_for_a_processor(tmp_path, monkeypatch):
    monkeypatch.setattr(write_spread, "_SCHEDSTAT", tmp_path / "schedstat")
    assert 0 < write_spread.runnable_s() <= sum(os.times()[:2]) + 1
    (tmp_path / "schedstat").write_text("250000000 500000000 17\n")
    assert 0.75 == write_spread.runnable_s()
