"""Small clusters under seeded random faults, in virtual time.

Clusters of three and five members lose, delay, duplicate and reorder messages, suffer one-way and
two-way partitions, save slowly, and crash before, during and after saves. Meanwhile they seal
blocks, serve reads, transfer leadership and change their membership. `Network` checks every
invariant after every event. Then all faults end, and the members must agree on one head within five
virtual seconds. A failure prints its seed. To reproduce it:

    BITNEXUS_RAFT_SEEDS=4711:1 pytest tests/consensus/test_raft_random.py

The variable is `first:count`. Without it, fixed ranges of seeds are run.
"""

import os
from collections import Counter

import pytest

from bitnexus.consensus.membership.changes import ChangeKind
from tests.consensus.raft_random import RandomRun

SEEDS = (range(1, 26), pytest.param(range(26, 101), marks=pytest.mark.thorough))


def run_seed(seed):
    """Runs one seed. A failure shows the seed and the end of the trace."""
    life = RandomRun(seed)
    try:
        life.live()
        life.repair()
    except AssertionError as error:
        end = "\n".join(life.network.trace[-60:])
        raise AssertionError(f"seed {seed}: {error}\n{end}") from error
    return life.network


def _seeds():
    asked = os.environ.get("BITNEXUS_RAFT_SEEDS")
    if asked is None:
        return SEEDS
    first, _, count = asked.partition(":")
    return [range(int(first), int(first) + int(count))]


@pytest.mark.timeout(0)  # the caller chooses the number of seeds
@pytest.mark.parametrize("seeds", _seeds(), ids=str)
def test_random_faults(seeds):
    """No seed violates an invariant, loses a committed block, or prevents progress."""
    networks = [run_seed(seed) for seed in seeds]
    changes = sum((network.committed_changes() for network in networks), Counter[ChangeKind]())
    kinds = {ChangeKind.ADD, ChangeKind.PROMOTE, ChangeKind.REMOVE}
    assert len(networks) < 25 or kinds == changes.keys(), "too calm"
