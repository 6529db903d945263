"""A cluster of three replicas in virtual time, and its leader."""

import pytest

from tests.node.replica_network import ReplicaNetwork


@pytest.fixture
def network():
    """A started cluster without a leader."""
    return ReplicaNetwork()


@pytest.fixture
def leader(network):
    """The elected leader."""
    return network.elect()
