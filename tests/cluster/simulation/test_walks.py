"""The random walks of the Raft core pass on the product, and detect planted defects.

`bitnexus simulate --replay SEED` repeats the walks of a seed, and writes the trace of a failure.
"""

import re
from itertools import count
from unittest import mock

import pytest

from bitnexus.cluster.simulation.known_signatures import remember_signatures
from bitnexus.cluster.simulation.walks import search as walk_search
from bitnexus.cluster.simulation.walks.chains import NAMES
from bitnexus.cluster.simulation.walks.delivery import SECOND_US
from bitnexus.cluster.simulation.walks.recovery import Recovery
from bitnexus.cluster.simulation.walks.search import WALKS, run_walk, run_walks, shrink_walk
from bitnexus.cluster.simulation.walks.short import ShortWalk
from bitnexus.cluster.simulation.walks.untimed import UntimedWalk
from bitnexus.cluster.simulation.walks.walk import Walk
from bitnexus.consensus.leadership import Leadership, LeadershipTransfer
from bitnexus.consensus.log import Log
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.progress import Progress
from bitnexus.consensus.raft import Raft
from tests.cluster.simulation.defects import DEFECTS, Defect, planted, replaced
from tests.cluster.simulation.search import MAX_RUNS, find_violation, search

EVENTS = (
    ": add ",
    ": promote ",
    ": remove ",
    "hands over",
    "truncates from",
    "fetches blocks",
    "BlocksReply",
    "refuses the save",
    "unknown peer",
    "crashes",
)
KNOWN = {defect.name: defect for defect in DEFECTS}
PLANTED = (
    Defect(
        "a refused save is not repeated",
        ((Log, "cancel_save", replaced(lambda _log: None)),),
        "contiguous|must link|do not agree|unsaved",
    ),
    Defect(
        "a disk check does not release the held blocks",
        ((Raft, "set_disk_full", replaced(lambda _raft, **_: None)),),
        "has saved only through",
    ),
    Defect(
        "a follower fetches forever",
        ((Progress, "stop_fetching", replaced(lambda *_: None)),),
        r"tracks \w as \(fetching, match \d+, next \d+",
    ),
    Defect(
        "a transfer never ends",
        (
            (Leadership, "_send_timeout_now", replaced(lambda *_, **__: [])),
            (LeadershipTransfer, "__init__", lambda right: lambda *given: right(*given[:2], 2**62)),
        ),
        r"^[^:]*: a leadership transfer does not end.* is transferring the leadership to \w",
    ),
    Defect(
        "a leader never steps down",
        ((Raft, "_keeps_leadership", replaced(lambda *_: True)),),
        "after the links to the leader were cut",
    ),
    Defect(
        "the longer log wins", KNOWN["the longer log wins, whatever its terms"].plants, "outdated"
    ),
    Defect(
        "a vote counts twice",
        KNOWN["a vote that arrives twice counts twice"].plants,
        "votes",
    ),
    Defect(
        "no no-op", KNOWN["a new leader seals no block of its term"].plants, "no read|do not agree"
    ),
)


def ignoring_requested_votes(right):
    def may_campaign(raft):
        raft._is_vote_needed = False
        return right(raft)

    return may_campaign


class NarrowedWalk(ShortWalk):
    SIZES = (3,)

    def settle(self):
        Walk.begin(self)
        self.cluster.run(5 * SECOND_US, until=self._is_settled)

    def await_successor(self, former):
        self.cluster.run(5 * SECOND_US, until=lambda: self.cluster.leader not in {former, None})


class MissedChanges(NarrowedWalk):
    def begin(self):
        self.settle()
        self._change_without_member()


class LostPromotion(NarrowedWalk):
    STEPS = 0

    def begin(self):
        """Promote a read replica in one log, and give it a later block than the other voters."""
        cluster = self.cluster
        self.settle()
        self._add_read_replica()
        former, replica = cluster.leader, NAMES[3]
        self.partition({former})
        cluster.change(former, ChangeKind.PROMOTE, replica)
        self.await_successor(former)
        self.partition({cluster.leader, replica})
        cluster.run(SECOND_US // 4)


class ConflictingTail(NarrowedWalk):
    STEPS = 0

    def begin(self):
        """Leave a former leader with blocks that conflict with blocks before the window."""
        cluster = self.cluster
        cluster.window_blocks = 2
        self.latency_us = 17_000
        self.settle()
        former = cluster.leader
        self.partition({former})
        for _ in range(6):
            self.write_at(former)
        self.await_successor(former)
        for _ in range(3):
            self.write_at(cluster.leader)
        cluster.run(SECOND_US // 2)


class RepeatedMessages(UntimedWalk):
    SIZES = (5,)
    STEPS = 100

    def weights(self):
        return {self.campaign: 1, self.duplicate: 8, self.finish_save: 2}


KINDS = {"the longer log wins": ConflictingTail, "a vote counts twice": RepeatedMessages}
"""The walks for the defects that few of the usual walks expose."""
STALLS = {
    "a voter that missed an addition is never rejoined": (
        MissedChanges,
        (Recovery, "_rejoin", replaced(lambda _recovery: None)),
    ),
    "fetching ends before the follower has received the request": (
        ConflictingTail,
        (Progress, "start_fetching", lambda right: lambda progress, _round: right(progress, 0)),
    ),
    "a read replica never campaigns": (
        LostPromotion,
        (Raft, "_may_campaign", ignoring_requested_votes),
    ),
}
"""For each stall of a bare majority, the kind of walk that exposes it, and its plant."""


def failed_walk(seed, *kinds):
    with mock.patch.object(walk_search, "WALKS", kinds):
        return run_walks(seed).failed


def first_failure(defect):
    kinds = [KINDS[defect.name]] if defect.name in KINDS else WALKS
    return find_violation(defect.found_by, (failed_walk(seed, *kinds) for seed in count()))


@pytest.mark.parametrize(
    "seeds", [range(10), pytest.param(range(10, 200), marks=pytest.mark.thorough)], ids=str
)
def test_walks_pass_and_reach_every_kind_of_event(seeds):
    missing = set(EVENTS)

    def completes(seed):
        for number, kind in enumerate(WALKS):
            walk = kind(f"{seed}/{number}", is_traced=bool(missing))
            with remember_signatures():
                walk.run(range(walk.STEPS))
                Recovery(walk).check()
            trace = "\n".join(walk.cluster.trace)
            missing.difference_update(event for event in EVENTS if event in trace)
        return not missing

    for seed in seeds:
        completes(seed)
    if missing:
        search(count(seeds.stop), completes)


@pytest.mark.parametrize("defect", PLANTED, ids=lambda defect: defect.name)
def test_walks_detect_a_planted_defect(defect):
    with defect.planted():
        first_failure(defect)


@pytest.mark.parametrize("stall", STALLS)
def test_a_bare_majority_stalls_only_with_the_planted_defect(stall):
    kind, plant = STALLS[stall]
    with planted(plant):
        failures = (failed_walk(seed, kind) for seed in count())
        failed = find_violation("with only a majority connected", failures)
    assert failed_walk(failed.seed, kind) is None


def test_a_minimized_walk_is_short_and_names_only_the_faults_of_its_trace():
    defect = KNOWN["a member votes twice in a term"]
    with defect.planted():
        failures = filter(None, (run_walks(seed).failed for seed in range(MAX_RUNS)))
        long_failures = (failed for failed in failures if len(failed.trace) >= 60)
        shrunk = search(map(shrink_walk, long_failures), lambda walk: len(walk.trace) < 60)
        assert shrunk == run_walk(shrunk.seed, shrunk.number, shrunk.steps, is_traced=True)
    assert set(shrunk.faults) == set(re.findall("FAULT (.*?):", "\n".join(shrunk.trace)))
