"""Networks with permanently broken links elect a stable leader and keep it.

In 2020 a switch at Cloudflare cut one link between three etcd members for hours, and they deposed
one leader after another. Pre-vote and check-quorum (dissertation §9.6 and §6.2) let such a cluster
settle: ten virtual seconds after the cut, one leader keeps its term for five seconds and commits.
"""

from itertools import combinations

import pytest

from bitnexus.cluster.simulation.walks.chains import transaction
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, SECOND_US
from bitnexus.consensus.ready import Role
from tests.consensus.raft_network import Network

RUNS = [
    *((0, is_busy) for is_busy in (True, False)),
    *(pytest.param(seed, True, marks=pytest.mark.thorough) for seed in range(1, 20)),
    *(pytest.param(seed, False, marks=pytest.mark.thorough) for seed in range(1, 5)),
]
"""Seeds, and whether there is load. In an idle cluster, a cut-off member's log stays current."""
MESHED = {frozenset(link) for link in ("ab", "ac", "bc", "bd", "ce")}
"""The links of five members: three are fully connected, and two have one link each."""


def only(links):
    """Returns the cuts that leave only these links of five members up."""
    down = [pair for pair in combinations("abcde", 2) if frozenset(pair) not in links]
    return {link for pair in down for link in (pair, pair[::-1])}


CUTS = {
    "three, one link cut": (3, {("a", "b"), ("b", "a")}),
    "five, three of them meshed": (5, only(MESHED)),
}


def leadership(network):
    """Returns the leader and its term."""
    leader = network.leader
    return (leader, network[leader].term) if leader else None


def settles(network, *, is_busy):
    """Whether one leader keeps its term and commits for five of the next fifteen seconds."""
    end_us = network.now_us + 15 * SECOND_US
    since_us, present = network.now_us, leadership(network)
    while network.now_us < end_us:
        committed = network.commit_index
        for name in network.up:
            if is_busy and network.role(name) is Role.LEADER:
                network.propose(name, transaction(network.now_us))
        network.run(SECOND_US // 2)
        works = network.commit_index > committed or not is_busy
        if leadership(network) != present or not works or present is None:
            since_us, present = network.now_us, leadership(network)
        if network.now_us - since_us >= 5 * SECOND_US:
            return True
    return False


@pytest.mark.parametrize("case", CUTS)
@pytest.mark.parametrize(("seed", "is_busy"), RUNS)
def test_cut_from_the_start(case, seed, *, is_busy):
    """A leader is elected despite the cut, and stays."""
    size, cut = CUTS[case]
    network = Network(size, seed=seed)
    network.cut = set(cut)
    assert settles(network, is_busy=is_busy)


@pytest.mark.parametrize("case", CUTS)
@pytest.mark.parametrize(("seed", "is_busy"), RUNS)
def test_cut_under_a_leader(case, seed, *, is_busy):
    """A leader that reaches a majority stays, and any other leader is soon replaced."""
    size, cut = CUTS[case]
    for leader in "abcde"[:size]:
        network = Network(size, seed=seed)
        network.elect(leader)
        network.propose(leader, transaction(0))
        network.run(100 * MILLISECOND_US)
        network.cut = set(cut)
        assert settles(network, is_busy=is_busy), f"after {leader}"
        assert leader in "de" or (leader, 1) == leadership(network)
