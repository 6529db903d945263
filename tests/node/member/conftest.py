"""A cluster of three replicas in virtual time, with or without accounts."""

from contextlib import ExitStack

import pytest

from tests.node.member.replica_bank import Bank
from tests.node.replica_network import ReplicaNetwork


@pytest.fixture
def network():
    """A started cluster without a leader."""
    return ReplicaNetwork()


@pytest.fixture
def leader(network):
    """The elected leader."""
    return network.elect()


@pytest.fixture
def make_bank(tmp_path):
    with ExitStack() as stack:
        yield lambda **options: Bank(**options).begin(tmp_path, stack)


@pytest.fixture
def bank(make_bank):
    return make_bank()
