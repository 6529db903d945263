"""A member may sleep until `wake_us`, because earlier ticks change nothing."""

from contextlib import contextmanager
from random import Random

import pytest

from bitnexus.cluster.simulation.walks.chains import transaction
from bitnexus.cluster.simulation.walks.recovery import Recovery
from bitnexus.cluster.simulation.walks.timed import TimedWalk
from tests.consensus.raft_network import Network


class ClockedNetwork(Network):
    """A network that updates a member's clock before each event, as a node does."""

    @contextmanager
    def event(self, name):
        """Advances the member's clock, then runs the event."""
        self.advance(name)
        with super().event(name) as raft:
            yield raft


class ExtraTicksNetwork(ClockedNetwork):
    """A network that sends each member extra ticks between events."""

    ticks = 0

    def _next_event(self):
        due_us, event = super()._next_event()
        random = Random(f"{self.seed} {due_us}")

        def tick_and_go_on():
            for name in self.up:
                raft = self[name]
                for _ in range(3):
                    tick_idly(self, raft, random.randrange(raft._now_us, due_us + 1))
            event()

        return due_us, tick_and_go_on


def tick_idly(network, raft, now_us):
    """Ticks a member before anything is due, and asserts that it has no output."""
    if raft._now_us < now_us < raft.wake_us():
        raft.tick(now_us, now_us + raft._wall_us - raft._now_us)
        assert not raft.ready(), "it said that nothing was due"
        network.ticks += 1


def run_scenario(seed, kind):
    """Runs a random scenario in which each member's output is collected immediately."""
    walk = TimedWalk(seed)
    walk.delays.busy = 0.0
    walk.cluster.__class__ = kind
    walk.run(range(walk.STEPS))
    Recovery(walk).check()
    return walk.cluster


@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(3, 12))]
)
def test_ticks_before_anything_is_due_change_nothing(seed):
    """Messages, saves and elections happen at the same times with and without extra ticks."""
    restless = run_scenario(seed, ExtraTicksNetwork)
    assert restless.ticks > 100
    assert run_scenario(seed, ClockedNetwork).trace == restless.trace


def test_has_timed_out_matches_the_election_timeout():
    """This holds for a follower's contact with its leader, and for the reverse."""
    network = Network(3)
    network.elect("a")
    for name, silent_us in {
        "a": network.config.election_max_us,
        "b": network["b"].wake_us() - network.now_us,
    }.items():
        end_us = network.now_us + silent_us
        assert not network[name].has_timed_out(end_us - 1)
        assert network[name].has_timed_out(end_us)


def test_idle_leader_sends_heartbeats_half_as_often():
    """The normal interval applies while a block is in flight."""
    network = Network(3)
    network.elect("a")
    config = network.config
    assert (2 * config.heartbeat_us, 3 * config.idle_heartbeat_us) == (
        config.idle_heartbeat_us,
        config.election_min_us,
    )
    network.now_us = network["a"].wake_us()
    network.tick("a")
    assert network.now_us + config.idle_heartbeat_us == network["a"].wake_us()
    network.propose("a", transaction(1))
    network.now_us = network["a"].wake_us()
    network.tick("a")
    assert network.now_us + config.heartbeat_us == network["a"].wake_us()
