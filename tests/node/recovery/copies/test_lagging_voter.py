"""A copy that is ahead delays an unconfirmed voter, unless another voter's log has its blocks."""

from unittest.mock import Mock

import pytest

from bitnexus.cluster.simulation.walks.chains import transaction
from bitnexus.cluster.simulation.walks.delivery import SECOND_US
from bitnexus.node.recovery.copies.compare import proof_of
from bitnexus.node.recovery.copies.copy import Ahead, Point
from bitnexus.node.recovery.copies.guard import Guard, Source, Standing
from tests.consensus.raft_network import copy_of, led_network, restore

REPOSITORY = "backup_repository"


@pytest.mark.parametrize("has_payment", [True, False])
def test_longer_log_of_a_deposed_leader_does_not_stand_in_for_a_copy(has_payment):
    network = led_network()
    old = {name: copy_of(network, name) for name in "bc"}
    first = network.propose("a", transaction(1))
    network.settle()
    for number in range(2, 7):
        network.propose("a", transaction(number))
        network.finish_saves()
    network.crash("a")
    network.drop("a")
    network.elect("b")
    payment = network.propose("b", transaction(7))
    network.settle()
    if has_payment:
        old["c"] = copy_of(network, "c")
    network.drop()
    for name, chain in old.items():
        restore(network, name, chain)
    network.start("a")
    network.fetch = lambda *_: False
    assert network.run(10 * SECOND_US, lambda: network["b"].may_join_voters)

    network["b"].require_confirmation = Mock()  # `restore` has called it
    guard = Guard(
        Mock(raft=network["b"]),
        [Source(REPOSITORY, is_required=True)],
        standing=Standing.UNCONFIRMED,
        is_recovered=False,
        has_transactions_from=lambda _first: False,
    )
    end = Point(payment.index, payment.hash)
    guard.compared(REPOSITORY, Ahead(first.index, end, proof_of(first), last_term=payment.term))
    guard.update()
    assert has_payment != network["b"].is_silent
