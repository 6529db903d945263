"""Clients that follow the nodes' recommendations spread under load and never oscillate."""

import os
from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from bitnexus.consensus.membership.changes import Membership
from bitnexus.consensus.membership.members import Member
from bitnexus.node.peers.report import decode_report, encode_report
from bitnexus.node.runtime.monitors import routing
from bitnexus.node.runtime.monitors.routing import RequestKind
from tests.node.runtime.monitors.fake_peers import IDS, REPORT, MonitorStage

WRITE, READ, LOCAL_READ = RequestKind
NAMES = ("node1", "node2", "node3")
COST_S = {WRITE: 0.0011, READ: 0.0003, LOCAL_READ: 0.0002}
"""The CPU time of a request in the node that receives it."""
BLOCK_S = (0.0007, 0.0004, 0.0004)
"""The CPU time of a payment in each node's replica."""
SLOW_DISK = replace(REPORT, alarms=("SLOWDISK: the disk of node2",))
PROBLEMS = {
    "silent": None,
    "full": replace(REPORT, shortage="NOSPACE"),
    "stalled": replace(REPORT, stalls=("index",)),
    "slow disk": SLOW_DISK,
    "throttled": replace(REPORT, alarms=("SLOWCPU: the event loop of node2",)),
    "other tokens": replace(REPORT, access_digest=b"b" * 32),
    "other version": replace(REPORT, version="0.2.9"),
}


class Cluster:
    """Three real monitors that exchange reports in virtual time. Each node has one core.

    node1 leads. Each client follows the headers, and sends requests of all `kinds` in turn.
    """

    def __init__(self, monkeypatch, kinds, *, clients=30, start=0, hosts="abc", seed=1):
        self.monkeypatch = monkeypatch
        self.kinds = kinds
        self.stages = [MonitorStage() for _ in NAMES]
        self.used_s = [0.0] * 3
        self.round_trip_s = [0.001] * 3
        self.silent = set()
        members = tuple(
            Member(name, key, f"{host}:1", f"{host}:2")
            for name, key, host in zip(NAMES, IDS, hosts, strict=True)
        )
        for stage, key in zip(self.stages, IDS, strict=True):
            stage.raft.member = key
            stage.raft.log.roster.latest = Membership(members)
            stage.connected = set(IDS) - {key}
            stage.own = replace(REPORT, access_digest=b"a" * 32)
        random = Random(seed)
        self.rankings = [random.sample(NAMES, 3) for _ in range(clients)]
        self.places = [start] * clients
        self.run(2, 0)

    def afflict(self, node, report):
        if report is None:
            self.silent.add(node)
        else:
            self.stages[node].own = decode_report(encode_report(report))

    def run(self, seconds, offered=100_000):
        """Offer requests of each kind per second. Return the last rate, and all clients' moves."""
        moves = 0
        for _ in range(seconds):
            rate = self._serve(offered)
            self._exchange_reports()
            moves += sum(self._follow(kind) for kind in self.kinds)
        return rate, moves

    def _serve(self, offered):
        shares = [self.places.count(node) / len(self.places) for node in range(3)]
        request_s = sum(COST_S[kind] for kind in self.kinds)
        writes = self.kinds.count(WRITE)
        costs_s = [writes * BLOCK_S[node] + request_s * shares[node] for node in range(3)]
        rate = min(offered, 1 / max(costs_s))
        for node, stage in enumerate(self.stages):
            self.used_s[node] += rate * costs_s[node]
            stage.replica.transactions_applied += writes * round(rate)
            for _ in range(self.kinds.count(READ) * round(rate * shares[node])):
                stage.routing.count_read()
        return rate

    def _exchange_reports(self):
        for stage, used_s in zip(self.stages, self.used_s, strict=True):
            self.monkeypatch.setattr(routing, "runnable_s", used_s.__float__)
            stage.sent.clear()
            stage.pass_time(1)
        for node in set(range(3)) - self.silent:
            for key, raw in self.stages[node].sent:
                receiver = self.stages[IDS.index(key)]
                echo_us = round((receiver.now_s - self.round_trip_s[node]) * 1e6)
                report = replace(decode_report(raw), echo_us=echo_us)
                receiver.monitor.receive(IDS[node], encode_report(report))

    def _follow(self, kind):
        before = list(self.places)
        for client, ranking in enumerate(self.rankings):
            if preferred := self.stages[before[client]].routing.view.preferred(kind):
                self.places[client] = NAMES.index(min(preferred, key=ranking.index))
        return sum(old != new for old, new in zip(before, self.places, strict=True))


@pytest.mark.parametrize(
    ("kinds", "start", "gain"),
    [([WRITE], 0, 1.5), ([READ], 0, 2.3), ([READ], 1, 2.3), ([READ, WRITE], 0, 1.5)],
    ids=["writers", "readers at the leader", "readers at a follower", "both"],
)
def test_spreading_raises_the_capacity_and_no_client_moves_twice(monkeypatch, kinds, start, gain):
    cluster = Cluster(monkeypatch, kinds, start=start)
    alone, moves = cluster.run(1)
    assert 0 == moves
    spread, moves = cluster.run(40)
    assert spread > gain * alone
    assert min(Counter(cluster.places).values()) >= 6
    assert 30 - cluster.places.count(start) == moves


@pytest.mark.parametrize("seed", range(30))
def test_no_client_moves_twice_under_a_steady_load(monkeypatch, seed):
    """The relief of the leader must not end the spreading, even if its last client leaves."""
    random = Random(seed)
    kinds = random.choice([[WRITE], [READ], [WRITE, READ], [WRITE] + [READ] * 60])
    cluster = Cluster(monkeypatch, kinds, clients=random.choice([1, 2, 10]), seed=seed)
    capacity = 1 / sum(COST_S[kind] + BLOCK_S[0] * (kind is WRITE) for kind in kinds)
    _, moves = cluster.run(25, capacity * random.uniform(0.76, 1.5))
    assert [NAMES.index(ranking[0]) for ranking in cluster.rankings] == cluster.places
    assert len(cluster.places) - cluster.places.count(0) == moves


@pytest.mark.parametrize(
    ("kinds", "start", "offered"),
    [([WRITE], 0, 0), ([WRITE], 0, 400), ([READ], 0, 2_400), ([READ], 1, 2_400)],
)
def test_clients_stay_at_a_node_that_is_not_busy(monkeypatch, kinds, start, offered):
    cluster = Cluster(monkeypatch, kinds, start=start)
    cluster.run(1)  # a short burst does not count
    assert (offered, 0) == cluster.run(20, offered)


def test_local_readers_stay_at_a_busy_node(monkeypatch):
    cluster = Cluster(monkeypatch, [READ])
    cluster.run(2)
    assert () == cluster.stages[0].routing.view.preferred(LOCAL_READ)


@pytest.mark.parametrize("offered", [0, 300])
def test_writers_return_to_the_leader_after_the_load(monkeypatch, offered):
    cluster = Cluster(monkeypatch, [WRITE])
    cluster.run(10)
    assert NAMES == cluster.stages[0].routing.write_nodes
    cluster.run(8, offered)
    assert {0} == set(cluster.places)
    assert () == cluster.stages[0].routing.write_nodes


def test_the_usual_readers_of_a_follower_do_not_keep_the_leader_busy(monkeypatch):
    cluster = Cluster(monkeypatch, [WRITE])
    for offered in [0] * 3 + [1_000] * 5 + [10] * 8:
        for _ in range(2_000):
            cluster.stages[1].routing.count_read()
        cluster.run(1, offered)
    assert {0} == set(cluster.places)


@pytest.mark.parametrize("problem", PROBLEMS)
def test_writers_leave_a_follower_with_a_problem(monkeypatch, problem):
    cluster = Cluster(monkeypatch, [WRITE])
    cluster.run(6)
    before = cluster.places.count(1)
    cluster.afflict(1, PROBLEMS[problem])
    _, moves = cluster.run(6)
    assert {0, 2} == set(cluster.places)
    assert before == moves


@pytest.mark.parametrize("problem", PROBLEMS)
def test_no_reader_is_sent_to_a_follower_with_a_problem(monkeypatch, problem):
    cluster = Cluster(monkeypatch, [READ])
    cluster.afflict(1, PROBLEMS[problem])
    cluster.run(4, 0)
    cluster.run(6)
    assert {0, 2} == set(cluster.places)


@pytest.mark.parametrize("kind", [READ, LOCAL_READ])
def test_readers_leave_a_slow_follower_at_once(monkeypatch, kind):
    cluster = Cluster(monkeypatch, [kind], start=1)
    cluster.afflict(1, SLOW_DISK)
    assert 30 == cluster.run(1, 10)[1]


def test_a_lagging_follower_loses_its_readers_and_gets_none_for_a_while(monkeypatch):
    cluster = Cluster(monkeypatch, [READ], start=1)
    current = replace(cluster.stages[0].own, commit_index=5, applied_index=5)
    for node in 0, 2:
        cluster.stages[node].own = current
        cluster.stages[node].replica.applied_index = 5
    assert 0 == cluster.run(2, 10)[1]  # the blocks may have been committed a moment ago
    assert 30 == cluster.run(1, 10)[1]
    cluster.stages[1].own = current
    cluster.stages[1].replica.applied_index = 5
    cluster.run(25)
    assert {0, 2} == set(cluster.places)
    cluster.run(10)
    assert {0, 1, 2} == set(cluster.places)


@pytest.mark.parametrize("kind", [WRITE, READ])
def test_a_distant_follower_and_a_follower_on_the_leaders_host_get_no_clients(monkeypatch, kind):
    cluster = Cluster(monkeypatch, [kind], hosts="aac")
    cluster.round_trip_s[2] = 0.02
    cluster.stages[0].tracker.connected_again(IDS[2])
    assert 0 == cluster.run(10)[1]


def test_a_busy_read_replica_keeps_its_readers_and_gets_no_others(monkeypatch):
    cluster = Cluster(monkeypatch, [READ])
    cluster.places[:15] = [1] * 15
    for stage in cluster.stages:
        roster = stage.raft.log.roster
        roster.latest = Membership(roster.latest.members, learners=frozenset(IDS[1:2]))
    cluster.run(6)
    assert {1} == set(cluster.places[:15])
    assert {0, 2} == set(cluster.places[15:])


def test_a_change_of_leader_takes_effect_before_the_next_check(monkeypatch):
    follower = Cluster(monkeypatch, [WRITE]).stages[1]
    assert ("node1",) == follower.routing.view.preferred(WRITE)
    follower.raft.leader = None
    assert () == follower.routing.view.preferred(WRITE)
    follower.raft.leader = IDS[2]
    assert ("node3",) == follower.routing.view.preferred(WRITE)


def test_the_runnable_time_includes_the_wait_for_a_processor(tmp_path, monkeypatch):
    monkeypatch.setattr(routing, "_SCHEDSTAT", tmp_path / "schedstat")
    assert 0 < routing.runnable_s() <= sum(os.times()[:2]) + 1
    (tmp_path / "schedstat").write_text("250000000 500000000 17\n")
    assert 0.75 == routing.runnable_s()
