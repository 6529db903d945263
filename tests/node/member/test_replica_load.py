"""When calls come together, or a member has no room for more."""

import pytest

from bitnexus.consensus.block import MAX_BLOCK_TRANSACTIONS, transaction_id
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.pending_submissions import WAITERS_PER_ID, Submission
from bitnexus.node.outcomes import Accepted, Receipt, Refusal, RefusalReason, Wait
from tests.node.replica_network import ReplicaNetwork, transaction


def test_a_full_member_says_so():
    """A leader by its queue, a follower by what waits at it; one free place is room."""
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


def test_only_so_many_calls_wait_for_one_id(network):
    """Repeats take no room that is counted; each is held for its time, though it has its answer."""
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
    assert [Receipt] == [type(one) for one in retry]


def test_one_call_may_name_an_id_more_often_than_others_may_wait_for_it(network):
    """All of its slots have one fate: "not taken by this call" would be a lie for the last ones."""
    outcomes = network.submit(network.running[0], *[transaction(1)] * (2 * WAITERS_PER_ID))
    network.elect()
    assert 2 * WAITERS_PER_ID == len(outcomes)
    assert {Receipt} == {type(one) for one in outcomes}


def test_new_calls_that_come_together_share_an_id(network, leader):
    """All of them are new to the chain, and yet not queued as they stand: it is recorded once."""
    answers = [[], [], []]
    leader.submit(
        *(
            Submission([transaction(number)], wait=Wait.COMMITTED, on_done=answer.extend)
            for number, answer in zip([1, 2, 1], answers, strict=True)
        )
    )
    network.settle()
    assert [[Receipt], [Receipt], [Receipt]] == [[type(one) for one in each] for each in answers]
    assert answers[0] == answers[2]
    assert [transaction_id(transaction(number)) for number in (1, 2)] == network.committed_ids(
        leader
    )


@pytest.mark.parametrize("count", [3, MAX_BLOCK_TRANSACTIONS + 1])
@pytest.mark.parametrize("leads", [True, False])
def test_one_of_many_callers_may_leave_before_all_is_offered(network, leader, count, *, leads):
    """What it sent is not recorded; the others have their answers, in however many blocks."""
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
    assert {Receipt} == {type(one) for one in heard.values()}
    assert count - 1 == len(heard) == len(network.committed_ids(leader))
    assert {batch} == set(ended)
