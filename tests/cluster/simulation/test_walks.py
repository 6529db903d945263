"""The random walks of the Raft core pass on the product, and detect planted defects.

`bitnexus simulate --replay SEED` repeats the walks of a seed, and writes the trace of a failure.
"""

import re

import pytest

from bitnexus.cluster.simulation.walks.recovery import Recovery
from bitnexus.cluster.simulation.walks.search import WALKS, run_walk, run_walks, shrink_walk
from bitnexus.consensus.leadership import Leadership, LeadershipTransfer
from bitnexus.consensus.log import Log
from bitnexus.consensus.progress import Progress
from bitnexus.consensus.raft import Raft
from tests.cluster.simulation.defects import DEFECTS, Defect, replaced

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
        first_seed=1,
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
        first_seed=7,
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


STALLED = "with only a majority connected"
STALLS = (
    Defect(
        "a voter that missed an addition is never rejoined",
        ((Recovery, "_rejoin", replaced(lambda _recovery: None)),),
        STALLED,
        first_seed=17,
    ),
    Defect(
        "fetching ends before the follower has received the request",
        ((Progress, "start_fetching", lambda right: lambda progress, _round: right(progress, 0)),),
        STALLED,
        first_seed=439,
    ),
    Defect(
        "a read replica never campaigns",
        ((Raft, "_may_campaign", ignoring_requested_votes),),
        STALLED,
        first_seed=9,
    ),
)


def first_failure(defect):
    seeds = range(defect.first_seed, defect.first_seed + defect.seeds)
    failures = (run_walks(seed).failed for seed in seeds)
    return next(failed for failed in failures if failed is not None)


@pytest.mark.parametrize(
    "seeds", [range(10), pytest.param(range(10, 200), marks=pytest.mark.thorough)], ids=str
)
def test_walks_pass_and_reach_every_kind_of_event(seeds):
    missing = set(EVENTS)
    for seed in seeds:
        for number, kind in enumerate(WALKS):
            walk = kind(f"{seed}/{number}", is_traced=bool(missing))
            walk.run(range(walk.STEPS))
            Recovery(walk).check()
            trace = "\n".join(walk.cluster.trace)
            missing = {event for event in missing if event not in trace}
    assert set() == missing


@pytest.mark.parametrize("defect", PLANTED + STALLS, ids=lambda defect: defect.name)
def test_walks_detect_a_planted_defect(defect):
    with defect.planted():
        assert re.search(defect.found_by, first_failure(defect).violation)


@pytest.mark.parametrize("defect", STALLS, ids=lambda defect: defect.name)
def test_the_majority_serves_without_the_planted_stall(defect):
    assert run_walks(defect.first_seed).failed is None


def test_a_minimized_walk_is_short_and_names_only_the_faults_of_its_trace():
    defect = KNOWN["a member votes twice in a term"]
    with defect.planted():
        failed = first_failure(defect)
        shrunk = shrink_walk(failed)
        assert shrunk == run_walk(shrunk.seed, shrunk.number, shrunk.steps, is_traced=True)
    assert len(shrunk.trace) < min(60, len(failed.trace))
    assert set(shrunk.faults) == set(re.findall("FAULT (.*?):", "\n".join(shrunk.trace)))


def test_a_member_that_is_added_again_after_a_truncation_gets_a_new_invitation():
    assert run_walk(500440, 1, range(WALKS[1].STEPS), is_traced=False) is None


def test_a_removed_member_that_never_started_need_not_serve():
    """The only voter has crashed before it saved the commit of that removal."""
    assert run_walk(940519, 3, range(WALKS[3].STEPS), is_traced=False) is None
