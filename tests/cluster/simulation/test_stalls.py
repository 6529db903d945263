"""A stalled leader repeats its heartbeats for 3 s. Every other failure is detected as before."""

from unittest import mock

import pytest

from bitnexus.cluster.simulation.faults import Scenario
from bitnexus.cluster.simulation.world import World, simulate
from bitnexus.consensus.alarms import AlarmCode
from bitnexus.consensus.leadership import Leadership, RaftConfig
from bitnexus.consensus.messages import Heartbeat
from bitnexus.node.member.heartbeat_repeater import MAX_STALL_US, HeartbeatRepeater

SECOND_US = 1_000_000
FAILOVER_US = RaftConfig().election_max_us + RaftConfig().election_min_us
"""One election timeout, and one retry after a split vote."""
SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(2, 30))]


def led_world(seed):
    world = World(Scenario(seed, nodes=3, seconds=60.0, profile="calm"), readable=False)
    for machine in world.machines:
        machine.start()
    world.queue.run_until(2 * SECOND_US + 13_000 * seed)
    return world, next(one for one in world.machines if one.running.raft.leadership)


def failover_us(world, leader, within_us):
    """Return the time until another member leads, or None."""
    others, began_us = [one for one in world.machines if one is not leader], world.queue.now_us

    def is_replaced():
        return any(one.running.raft.leadership for one in others)

    world.queue.run_until(began_us + within_us, stop=is_replaced)
    return world.queue.now_us - began_us if is_replaced() else None


@pytest.mark.parametrize("seed", SEEDS)
def test_leader_keeps_its_office_through_a_stall_of_3_s(seed):
    world, leader = led_world(seed)
    leadership, blocks = leader.running.raft.leadership, len(world.watch.committed)
    leader.stall(3 * SECOND_US)
    assert failover_us(world, leader, 5 * SECOND_US) is None
    assert leadership is leader.running.raft.leadership
    assert len(world.watch.committed) > blocks


@pytest.mark.parametrize("seed", SEEDS)
def test_leader_that_stays_stalled_is_replaced(seed):
    world, leader = led_world(seed)
    leader.stall(60 * SECOND_US)
    assert failover_us(world, leader, MAX_STALL_US + RaftConfig().stall_us + FAILOVER_US)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("fault", ["pause", "partition", "halt", "stop"])
def test_a_stall_does_not_delay_the_failover_after_another_fault(seed, fault):
    world, leader = led_world(seed)
    leader.stall(60 * SECOND_US)
    assert failover_us(world, leader, SECOND_US) is None
    {
        "pause": lambda: leader.pause(60 * SECOND_US),
        "partition": lambda: world.network.cut((leader.number, other) for other in range(3)),
        "halt": lambda: leader.running.raft.halt(AlarmCode.CORRUPT.alarm("planted")),
        "stop": leader.driver.stop,
    }[fault]()
    assert failover_us(world, leader, FAILOVER_US)


@pytest.mark.parametrize("seed", SEEDS)
def test_leader_without_a_stall_budget_is_replaced_like_a_paused_leader(seed):
    world, leader = led_world(seed)
    leader.driver.repeater.max_stall_us = 0
    leader.stall(3 * SECOND_US)
    assert failover_us(world, leader, RaftConfig().stall_us + FAILOVER_US)


def test_a_stall_after_a_read_repeats_the_heartbeats_of_all_followers():
    world, leader = led_world(0)
    world.clients.probe_reads([leader])
    world.queue.run_until(world.queue.now_us + 5_000)
    leader.stall(3 * SECOND_US)
    world.queue.run_until(world.queue.now_us + 2 * SECOND_US)
    assert {leader.member} == {machine.running.raft.leader for machine in world.machines}


def test_a_leader_that_runs_repeats_nothing():
    world, leader = led_world(0)
    for _ in range(300):
        world.queue.run_until(world.queue.now_us + 7_000)
        assert not leader.driver.repeater.take_due()[0]


def test_simulator_finds_a_repeated_heartbeat_that_confirms_a_later_read():
    """The planted repeater numbers its copies as new rounds, and the leader accepts the echoes."""
    take_due, on_reply = HeartbeatRepeater.take_due, Leadership._on_heartbeat_reply

    def with_next_round(self):
        due, wait_us = take_due(self)
        later = [Heartbeat(old.term, old.commit_index, old.round + 9, 0) for *_, old in due]
        return [one._replace(message=new) for one, new in zip(due, later, strict=True)], wait_us

    def without_limit(self, source, reply, now_us):
        on_reply(self, source, reply, now_us)
        self.followers[source].echoed_round = max(self.followers[source].echoed_round, reply.round)

    def read_at_a_deposed_leader():
        world, leader = led_world(0)
        leader.stall(5 * SECOND_US)
        world.queue.run_until(world.queue.now_us + 2 * SECOND_US)
        others = [number for number in range(3) if number != leader.number]
        world.network.cut(one for n in others for one in ((n, leader.number), (leader.number, n)))
        world.queue.run_until(world.queue.now_us + 2_900_000)
        world.clients.probe_reads([leader])
        world.queue.run_until(world.queue.now_us + SECOND_US)

    read_at_a_deposed_leader()
    with (
        mock.patch.object(HeartbeatRepeater, "take_due", with_next_round),
        mock.patch.object(Leadership, "_on_heartbeat_reply", without_limit),
        pytest.raises(AssertionError, match="a stale read"),
    ):
        read_at_a_deposed_leader()


@pytest.mark.parametrize("seed", SEEDS)
def test_random_stalls_among_other_faults_break_no_invariant(seed):
    workload = ("records", "mixed")[seed % 2]
    scenario = Scenario(seed, nodes=3, seconds=12.0, profile="stalls", workload=workload)
    assert simulate(scenario).violation is None
