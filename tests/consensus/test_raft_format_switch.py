"""The switch to a newer chain format: when it is sealed, undone and rejected."""

from dataclasses import replace

import pytest

from bitnexus.cluster.simulation.walks.delivery import SECOND_US
from bitnexus.consensus.block import InvalidBlockError
from bitnexus.consensus.ready import Role
from tests.consensus.raft_network import Network


@pytest.fixture
def network():
    network = Network(3)
    network.elect("a")
    network.run(SECOND_US)
    return network


def switch(network):
    with network.event("a"):
        return network["a"].switch_format(2)


def formats(network):
    return [network[name].log.roster.format_at(network[name].log.last_index) for name in "abc"]


def test_a_repeated_request_seals_one_switch(network):
    before = network["a"].log.last_index
    assert [switch(network), switch(network)] == [(), ()]
    network.run(SECOND_US)
    assert formats(network) == [2, 2, 2]
    assert network["b"].log.roster.change_indexes == [before + 1] == [network["b"].log.last_index]


def test_a_second_switch_to_the_same_format_is_invalid(network):
    switch(network)
    second = network["a"].propose((), version=2)
    with pytest.raises(InvalidBlockError, match="already has format 2"):
        network["a"].log.roster.verify(second)


def test_a_switch_to_an_older_format_is_invalid(network):
    network["a"].propose((), version=3)
    back = network["a"].propose((), version=2)
    with pytest.raises(InvalidBlockError, match="already has format"):
        network["a"].log.roster.verify(back)


def test_a_truncated_switch_is_undone(network):
    network.cut = {("a", "b"), ("a", "c"), ("b", "a"), ("c", "a")}
    switch(network)
    assert formats(network) == [2, 1, 1]
    network.run(2 * SECOND_US)
    network.cut.clear()
    network.run(2 * SECOND_US)
    assert formats(network) == [1, 1, 1]


def test_a_member_that_was_just_limited_rejects_the_switch(network):
    switch(network)
    network.crash("c")
    network.config = replace(network.config, max_chain_format=1)
    network.start("c")
    network.run(2 * SECOND_US)
    assert formats(network) == [2, 2, 1]
    assert network.role("a") is Role.LEADER
    assert "max_chain_format is 1" in network["c"].rejections.unresolved.detail


def test_sealer_of_a_rejected_block_is_not_elected_again(network):
    """It has the longest log, and the cluster could commit nothing in its next term either."""
    for name in "bc":
        network.crash(name)
    index = network["a"].log.last_index + 1
    switch(network)
    network.config = replace(network.config, max_chain_format=1)
    for name in "bc":
        network.start(name)
    network.settle()
    network.crash("a")
    network.start("a")
    network.stand("a")
    network.settle()
    assert network.leader is None
    assert network.run(2 * SECOND_US, lambda: network.commit_index >= index)
    assert network.leader != "a"
