"""Concurrent calls to a replica, and a replica at its capacity."""

import pytest

from bitnexus.consensus.block import MAX_BLOCK_TRANSACTIONS, transaction_id
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.pending_submissions import WAITERS_PER_ID, Submission
from bitnexus.node.protocol.outcomes import Accepted, NodeReceipt, Refusal, RefusalReason, Wait
from tests.node.replica_network import ReplicaNetwork, transaction


def test_full_member_reports_that_it_is_full():
    """A leader counts its queue, and a follower counts its own waiting transactions."""
    network = ReplicaNetwork(limits=QueueLimits(transactions=2))
    leader = network.elect()
    follower = network.followers()[0]
    assert not leader.is_full
    for number in range(2):
        network.submit(leader, transaction(number))
        network.submit(follower, transaction(10 + number))
    assert (True, True) == (leader.is_full, follower.is_full)
    network.settle()
    assert (False, False) == (leader.is_full, follower.is_full)


def test_calls_that_wait_for_one_id_are_bounded(network):
    """Duplicates do not count toward the load, yet each is kept until its deadline."""
    replica = network.running[0]
    outcomes = network.submit(replica, transaction(1), wait=Wait.ACCEPTED)
    first = network.last_submission
    for _ in range(999):
        outcomes += network.submit(replica, transaction(1), wait=Wait.ACCEPTED)
    accepted, refused = outcomes[:WAITERS_PER_ID], outcomes[WAITERS_PER_ID:]
    assert {Accepted} == {type(one) for one in accepted}
    assert {RefusalReason.QUEUE_FULL} == {
        one.reason if isinstance(one, Refusal) else None for one in refused
    }
    replica.expire(first)
    retry = network.submit(replica, transaction(1))
    network.elect()
    assert [NodeReceipt] == [type(one) for one in retry]


def test_one_call_may_name_an_id_more_often_than_others_may_wait_for_it(network):
    """All positions of the call share one outcome, so refusing the last of them would be wrong."""
    outcomes = network.submit(network.running[0], *[transaction(1)] * (2 * WAITERS_PER_ID))
    network.elect()
    assert 2 * WAITERS_PER_ID == len(outcomes)
    assert {NodeReceipt} == {type(one) for one in outcomes}


def test_concurrent_new_calls_with_one_id_record_it_once(network, leader):
    answers = [[], [], []]
    leader.submit(
        *(
            Submission([transaction(number)], wait=Wait.COMMITTED, on_done=answer.extend)
            for number, answer in zip([1, 2, 1], answers, strict=True)
        )
    )
    network.settle()
    assert [[NodeReceipt], [NodeReceipt], [NodeReceipt]] == [
        [type(one) for one in each] for each in answers
    ]
    assert answers[0] == answers[2]
    assert [transaction_id(transaction(number)) for number in (1, 2)] == network.committed_ids(
        leader
    )


@pytest.mark.parametrize("count", [3, MAX_BLOCK_TRANSACTIONS + 1])
@pytest.mark.parametrize("leads", [True, False])
def test_abandoned_call_is_not_recorded_and_the_other_calls_complete(
    network, leader, count, *, leads
):
    member = leader if leads else network.followers()[0]
    heard = {}
    ended = []

    def hear(slot, outcomes):
        heard.update(enumerate(outcomes, slot))

    raws = [transaction(number) for number in range(count)]
    batch = Submission(raws, wait=Wait.COMMITTED, on_settled=hear, on_end=ended.append)
    member.expire(batch, 1)
    member.submit(batch)
    network.settle()
    unknown = heard.pop(1)
    assert isinstance(unknown, Refusal)
    assert {NodeReceipt} == {type(one) for one in heard.values()}
    assert count - 1 == len(heard) == len(network.committed_ids(leader))
    assert {batch} == set(ended)
