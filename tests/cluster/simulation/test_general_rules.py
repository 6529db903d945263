"""The default command finds bugs from other projects' histories, without a narrowed scenario."""

from itertools import count

import pytest

from bitnexus.cluster.simulation.walks.search import run_walks
from bitnexus.cluster.simulation.world import simulate
from bitnexus.consensus.raft import Raft
from bitnexus.node.member.reads import ReadBarriers
from bitnexus.node.member.resends import Resends
from bitnexus.node.member.submissions import Submissions
from tests.cluster.simulation.defects import Defect, replaced
from tests.cluster.simulation.search import default_runs, find_violation


def never_repeats_reads(right):
    return lambda self, *, timeout_us: right(self, timeout_us=timeout_us << 32)


def ignores_term_of_sender(right):
    return lambda self, _term, first, blocks: right(self, self.term, first, blocks)


def counts_any_block_as_progress(right):
    def settle_block(self, block, ids, now_us):
        self.resends.note_progress(now_us)
        return right(self, block, ids, now_us)

    return settle_block


def counts_any_write_as_progress(right):
    def add(self, ids, now_us):
        self.note_progress(now_us)
        right(self, ids, now_us)

    return add


IN_WALKS = (
    Defect(
        "a voter whose removal is uncommitted never campaigns",
        ((Raft, "_may_vote", replaced(lambda raft: raft.member in raft.voters)),),
        "do not agree on a leader",
    ),
    Defect(
        "a member that fetches blocks ignores the sender's higher term",
        ((Raft, "take_fetched", ignores_term_of_sender),),
        "before any leader had",
    ),
)
IN_SIMULATIONS = (
    Defect(
        "a lost read request is never repeated",
        ((ReadBarriers, "__init__", never_repeats_reads),),
        r"a request starves \(the read",
    ),
    Defect(
        "the blocks of other clients postpone a resend",
        ((Submissions, "settle_block", counts_any_block_as_progress),),
        r"a request starves \(the write",
    ),
    Defect(
        "later writes postpone a resend",
        ((Resends, "add", counts_any_write_as_progress),),
        r"a request starves \(the write",
    ),
)


@pytest.mark.parametrize("defect", IN_WALKS, ids=lambda defect: defect.name)
def test_default_walks_find_a_defect(defect):
    with defect.planted():
        find_violation(defect.found_by, (run_walks(seed).failed for seed in count()))


@pytest.mark.parametrize("defect", IN_SIMULATIONS, ids=lambda defect: defect.name)
def test_default_simulations_find_a_defect(defect):
    with defect.planted():
        find_violation(defect.found_by, map(simulate, default_runs()))
