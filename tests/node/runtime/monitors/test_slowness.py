"""The handover of a slow leader, with real meters and monitors on a fake clock."""

import heapq
import math
from collections import deque
from itertools import pairwise
from random import Random
from types import SimpleNamespace

import pytest

from bitnexus.consensus.membership.members import Member
from bitnexus.node.member.heartbeat_repeater import MAX_STALL_US
from bitnexus.node.peers.report import Report, decode_report, encode_report
from bitnexus.node.runtime.monitors.delay_meter import MAX_SAMPLE_PAUSE_S, DelayMeter
from bitnexus.node.runtime.monitors.slowness_monitor import SlownessMonitor

SLOW_DISK = {"sync_s": 0.051}
THROTTLED = {"stop_s": 0.09, "gap_s": 0.09}
"""The process stops for 90 ms of every 100 ms, which also interrupts each save."""
STALLING = {"stop_s": 0.7, "period_s": 0.705}
PERIODIC_JOB = {"stop_s": 0.9, "period_s": 4}
HEALTHY = {
    "sync_s": 0.001,
    "stop_s": 0,
    "gap_s": 0,
    "period_s": 0.1,
    "cpu": 0.1,
    "is_old": False,
    "full": "",
}


class Host:
    """One member, which also stands in for its Raft core."""

    def __init__(self, cluster, number):
        self.cluster, self.member, self.fault = cluster, number, {}
        self.entry = Member(f"node{number}", bytes([number]) * 32, "h:1", "h:2")
        self.report, self.cpu_s, self.sampled_s, self.checked_s = None, 0, 0, 0
        self.start()

    voters = property(lambda self: self.cluster.voters)
    term = property(lambda self: len(self.cluster.handovers))
    leadership = property(lambda self: self.cluster.leader == self.member or None)
    codes = property(lambda self: [alarm.code for alarm in self.monitor.alarms])

    @property
    def state(self):
        of_role = self.cluster.leader_fault if self.leadership else {}
        return SimpleNamespace(**HEALTHY | self.fault | of_role)

    def start(self):
        self.meter = DelayMeter(stall_us=150_000)
        self.max_stall_us = MAX_STALL_US
        self.monitor = SlownessMonitor(
            self.entry.name, self, reports=self.reports, transfer=self.cluster.transfer
        )

    def reports(self):
        others = (self.cluster.hosts[one] for one in self.voters if one != self.member)
        return {one.entry: one.report for one in others if one.report}

    def wake(self, now_s, late_s):
        state, monitor = self.state, self.monitor
        self.cpu_s += state.cpu * (now_s - self.sampled_s)
        self.sampled_s = now_s
        self.meter.record(now_s, late_s=late_s, cpu_s=self.cpu_s)
        if self.leadership and late_s > self.max_stall_us / 1e6 + self.cluster.election_timeout_s:
            self.cluster.transfer([(self.member + 1) % len(self.voters)])
        self.max_stall_us = monitor.limit_stall(self.meter)
        if now_s - self.checked_s >= 1:
            self.checked_s = now_s
            saves = deque([] if self.cluster.is_idle else [2 * state.sync_s + state.gap_s])
            monitor.check(now_s, self.meter.measure(saves, int(state.sync_s * 1e6 + now_s // 5)))
            new = {"delays": monitor.delays, "cooldown_s": monitor.cooldown_s}
            report = Report(
                0, 0, 0, 0, state.full, monitor.alarms, "", **{} if state.is_old else new
            )
            self.report = decode_report(encode_report(report))


class Cluster:
    def __init__(self, *faults, size=3, seed=0, election_timeout_s=math.inf):
        self.election_timeout_s = election_timeout_s
        self.random, self.voters = Random(seed), range(size)
        self.now_s, self.leader, self.leader_fault, self.is_idle = 0, 0, {}, False
        self.handovers, self.unelectable = [], ()
        self.hosts = [Host(self, number) for number in self.voters]
        self.timers = [(0, 0, number) for number in self.voters]
        self.run(5)
        for host, fault in zip(self.hosts, faults, strict=False):
            host.fault = fault

    def transfer(self, key):
        if key[0] not in self.unelectable:
            self.leader = key[0]
            self.handovers.append(self.now_s)

    def run(self, seconds):
        end_s = self.now_s + seconds
        while self.timers[0][0] < end_s:
            self.now_s, late_s, number = heapq.heappop(self.timers)
            host = self.hosts[number]
            host.wake(self.now_s, late_s)
            due_s, state = self.now_s + self.random.uniform(0, MAX_SAMPLE_PAUSE_S), host.state
            late_s = max(0.0005, state.stop_s - due_s % state.period_s)
            heapq.heappush(self.timers, (due_s + late_s, late_s, number))
        return self.leader, [host.codes for host in self.hosts]


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(
    ("fault", "code"),
    [
        (SLOW_DISK, "SLOWDISK"),
        (THROTTLED, "SLOWCPU"),
        ({"stop_s": 0.067, "cpu": 0.33}, "SLOWCPU"),
        (STALLING | {"cpu": 1}, "SLOWCPU"),
    ],
)
def test_slow_leader_hands_over_within_13_s_and_names_the_resource(fault, code, seed):
    cluster = Cluster(fault, seed=seed)
    assert (0, [[], [], []]) == cluster.run(6)
    assert (1, [[code], [], []]) == cluster.run(7)
    assert " of node0 " in cluster.hosts[0].monitor.alarms[0].text
    cluster.hosts[0].fault = {}
    assert (1, [[], [], []]) == cluster.run(16)


@pytest.mark.parametrize(
    "faults",
    [
        pytest.param([SLOW_DISK] * 3, id="all disks are slow"),
        pytest.param([THROTTLED] * 3, id="all are throttled"),
        pytest.param([STALLING] * 3, id="all stall"),
        pytest.param([SLOW_DISK] * 2, id="a majority is slow"),
        pytest.param([{"sync_s": 0.01}], id="slightly slower"),
        pytest.param([{"stop_s": 0.09, "cpu": 0.9}], id="saturated"),
        pytest.param([SLOW_DISK, {"is_old": True}], id="a voter reports no delays"),
        pytest.param([{"stop_s": 3, "period_s": 40}], id="rare stalls"),
    ],
)
def test_leader_stays_without_an_alarm(faults):
    assert (0, [[], [], []]) == Cluster(*faults).run(60)


def test_idle_node_measures_its_disk_with_test_writes():
    cluster = Cluster({}, SLOW_DISK)
    cluster.is_idle = True
    assert (0, [[], ["SLOWDISK"], []]) == cluster.run(20)
    cluster.hosts[1].fault = {}
    assert (0, [[], [], []]) == cluster.run(20)


def test_read_replica_may_be_slow():
    cluster = Cluster({}, {}, {}, SLOW_DISK, size=4)
    cluster.voters = range(3)
    assert (0, [[]] * 4) == cluster.run(20)


def test_successor_is_healthy():
    cluster = Cluster({}, THROTTLED, {"full": "NOSPACE"}, size=5)
    cluster.run(15)
    cluster.hosts[0].fault = {"sync_s": 0.2}
    assert 3 == cluster.run(15)[0]


def test_failed_transfer_starts_no_cooldown():
    cluster = Cluster(SLOW_DISK)
    cluster.unelectable = {1}
    assert [0, 2] == [cluster.run(18)[0], cluster.run(7)[0]]


@pytest.mark.parametrize("restarted", [0, 1])
def test_equal_cpu_quotas_cause_one_handover_in_ten_minutes(restarted):
    cluster = Cluster()
    cluster.leader_fault = THROTTLED
    cluster.run(30)
    cluster.hosts[restarted].start()
    cluster.run(600)
    first_s, second_s = cluster.handovers
    assert second_s - first_s >= 600


@pytest.mark.parametrize("seed", range(3))
def test_random_faults_never_cause_two_handovers_in_ten_minutes(seed):
    random = Random(seed)
    cluster = Cluster(size=random.choice((3, 5)), seed=seed)
    while cluster.now_s < 1_300:
        for host in cluster.hosts:
            host.fault = random.choice([{}, {}, {}, SLOW_DISK, THROTTLED, STALLING])
        cluster.run(random.uniform(1, 40))
    assert min(later - earlier for earlier, later in pairwise(cluster.handovers)) >= 600


@pytest.mark.parametrize("follower", [{}, {"is_old": True}])
def test_repeated_stalls_spend_the_budget_and_time_refills_it(follower):
    cluster = Cluster(STALLING, follower, follower)
    leader = cluster.hosts[0]
    assert MAX_STALL_US == leader.max_stall_us
    cluster.run(7)
    assert leader.max_stall_us < 150_000
    leader.fault = {}
    cluster.run(32)
    assert MAX_STALL_US == leader.max_stall_us


def test_stalls_that_all_members_share_are_always_covered():
    cluster = Cluster(STALLING, STALLING, STALLING)
    for _ in range(60):
        cluster.run(1)
        assert cluster.hosts[0].max_stall_us > 700_000


@pytest.mark.parametrize("seed", range(6))
def test_stalls_that_follow_the_leadership_cause_one_election_in_ten_minutes(seed):
    random = Random(seed)
    cluster = Cluster(size=random.choice((3, 5)), seed=seed, election_timeout_s=0.3)
    stop_s = random.uniform(0.6, 2.9)
    job = {"stop_s": stop_s, "period_s": stop_s / random.uniform(0.2, 0.4)}
    cluster.leader_fault = job if seed else PERIODIC_JOB
    cluster.run(750)
    first_s, second_s = cluster.handovers
    assert second_s - first_s >= 600


@pytest.mark.parametrize("first", [PERIODIC_JOB, SLOW_DISK])
@pytest.mark.parametrize(
    "stuck", [STALLING, {"stop_s": 2.5, "period_s": 3}, {"stop_s": 4, "period_s": 10}]
)
def test_stuck_leader_is_replaced_during_a_cooldown(first, stuck):
    cluster = Cluster(first, election_timeout_s=0.3)
    assert 1 == cluster.run(60)[0]
    cluster.hosts[0].fault = {}
    cluster.run(40)
    assert cluster.hosts[0].monitor.cooldown_s
    cluster.hosts[1].fault = stuck
    assert 2 == cluster.run(15)[0]


def test_election_after_one_long_pause_starts_no_cooldown():
    cluster = Cluster({"stop_s": 10, "period_s": 1000}, election_timeout_s=0.3)
    assert 1 == cluster.run(20)[0]
    cluster.hosts[1].fault = SLOW_DISK
    assert 1 != cluster.run(13)[0]
