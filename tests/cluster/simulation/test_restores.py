"""Members restart from older disks with the real guard, and the simulator finds a faulty guard."""

from dataclasses import replace
from itertools import cycle

import pytest

from bitnexus.cluster.simulation.faults import SimulatedFault as Fault
from bitnexus.consensus.confirmation import Confirmation
from bitnexus.consensus.messages import StateReply, StateRequest
from bitnexus.consensus.raft import Raft
from bitnexus.node.recovery.copies import guard
from bitnexus.node.recovery.copies.guard import Finding, Guard, Standing
from tests.cluster.simulation.defects import planted
from tests.cluster.simulation.search import Narrowed, assert_reached, find_violation, run, seeds_of

LOST = "Leader Completeness|State Machine Safety|differs from the committed|is durable on"


def restores(nodes):
    seconds = 20.0 if nodes == 1 else 4.0
    return Narrowed(0, nodes, seconds, "restores", 1, faults={Fault.OLDER_DISK: 120.0})


def test_restores_of_clusters_of_each_size_lose_nothing():
    wanted = {
        "nodes confirmed",
        "steps of a pending node",
        "rolled-back nodes halted",
        "reads of a node that a copy is ahead of",
    }
    sizes = enumerate(cycle((3, 2, 5, 1)))
    assert_reached(wanted, (replace(restores(nodes), seed=seed) for seed, nodes in sizes))


def needs_a_copy_to_doubt(right):
    def init(self, replica, sources, **given):
        right(self, replica, sources, **given)
        if not sources:
            replica.raft.confirmation = None

    return init


def counts_while_pending(right):
    def step(self, source, message):
        confirmation = self.confirmation
        if not isinstance(message, StateRequest | StateReply):
            self.confirmation = None
        right(self, source, message)
        self.confirmation = confirmation

    return step


def starts_open(right):
    def init(self, replica, sources, **given):
        right(self, replica, sources, **given)
        replica.is_sealing_paused = False

    return init


def one_copy_suffices(right):
    def decide(facts):
        agreeing = tuple(one for one in facts.sources if one.finding is Finding.NOTHING)
        is_pending = facts.standing is Standing.UNCONFIRMED
        return right(facts._replace(sources=agreeing) if agreeing and is_pending else facts)

    return decide


def recovery_pays_without_its_copy(right):
    def decide(facts):
        readable = tuple(one for one in facts.sources if one.finding is not Finding.UNKNOWN)
        return right(facts._replace(sources=readable) if facts.is_recovered else facts)

    return decide


def requires_unused_copies(right):
    def init(self, replica, sources, **given):
        required = [one._replace(is_required=True, may_be_empty=False) for one in sources]
        right(self, replica, required, **given)

    return init


def skips_the_read(right):
    def compared(self, name, comparison):
        right(self, name, comparison)
        if self.needs_read(name):
            self.read_applied(name)

    return compared


def replaced_by(value):
    return lambda _right: value


DEFECTS = {
    "a copied voter counts if no copy is configured": (
        3,
        f"{LOST}|lost blocks that it acknowledged",
        (Guard, "__init__", needs_a_copy_to_doubt),
    ),
    "a pending node votes": (3, LOST, (Raft, "step", counts_while_pending)),
    "an old backup confirms a node": (1, LOST, (guard, "decide", one_copy_suffices)),
    "a recovered node pays without its copy": (
        1,
        LOST,
        (guard, "decide", recovery_pays_without_its_copy),
    ),
    "the guard starts open": (1, "before it had compared", (Guard, "__init__", starts_open)),
    "a moved node waits for a new repository": (
        1,
        "starves|no read at some node",
        (Guard, "__init__", requires_unused_copies),
    ),
    "a lagging node halts": (3, "alarm: ROLLEDBACK", (Guard, "compared", skips_the_read)),
    "a voter joins without the other voters": (
        3,
        LOST,
        (Confirmation, "absent", replaced_by(frozenset())),
    ),
}


@pytest.mark.parametrize("name", DEFECTS)
def test_a_planted_defect_is_found(name):
    nodes, violation, plant = DEFECTS[name]
    scenario = restores(nodes)
    scenario = replace(scenario, faults=scenario.faults | {Fault.CRASH_ONE: 20.0})
    with planted(plant):
        find_violation(violation, map(run, seeds_of(scenario)))
