"""The random walks of the Raft core pass on the product, and detect planted defects.

`bitnexus simulate --replay SEED` repeats the walks of a seed, and writes the trace of a failure.
"""

import re

import pytest

from bitnexus.cluster.simulation.walks.recovery import Recovery
from bitnexus.cluster.simulation.walks.search import WALKS, run_walk, run_walks, shrink_walk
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
        "not contiguous|do not agree|unsaved",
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
        "a leader never steps down",
        ((Raft, "_keeps_leadership", replaced(lambda *_: True)),),
        "after the links to the leader were cut",
    ),
    Defect(
        "the longer log wins", KNOWN["the longer log wins, whatever its terms"].plants, "outdated"
    ),
    Defect("a vote counts twice", KNOWN["a vote that arrives twice counts twice"].plants, "votes"),
    Defect(
        "no no-op", KNOWN["a new leader seals no block of its term"].plants, "no read|do not agree"
    ),
)


def first_failure(defect):
    failures = (run_walks(seed).failed for seed in range(defect.seeds))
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


@pytest.mark.parametrize("defect", PLANTED, ids=lambda defect: defect.name)
def test_walks_detect_a_planted_defect(defect):
    with defect.planted():
        assert re.search(defect.found_by, first_failure(defect).violation)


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
