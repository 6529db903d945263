"""A replica records exactly once across retries, forwarding, failover and restarts."""

import pytest

from bitnexus.consensus.alarms import AlarmCode
from bitnexus.consensus.block import encode_transaction
from bitnexus.consensus.messages import (
    Append,
    AppendReply,
    BlocksRequest,
    Forward,
    ForwardRefusal,
    Heartbeat,
)
from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.member.replica import SEALS_PER_PUMP
from bitnexus.node.member.resends import RESEND_US
from bitnexus.node.member.sealing_pace import SMALL_PIPELINE_BLOCKS
from bitnexus.node.protocol.outcomes import Accepted, NodeReceipt, Refusal, RefusalReason, Wait
from tests.node.replica_network import ReplicaNetwork, ids, transaction


def refusal_reasons(outcomes):
    """Return the reasons of outcomes that must all be refusals."""
    return [outcome.reason for outcome in outcomes if isinstance(outcome, Refusal)]


def test_receipt_names_the_place_in_the_chain(network, leader):
    """A receipt's index, position, hash and time are those of the block on every member."""
    outcomes = network.submit(leader, transaction(1), transaction(2))
    network.settle()
    network.run_for(100_000)
    for replica in network.running:
        block = network.chain_of(replica)[-1]
        places = enumerate(ids(1, 2))
        expected = [
            NodeReceipt(i, block.index, n, block.hash, block.timestamp_us) for n, i in places
        ]
        assert expected == outcomes


def test_concurrent_calls_get_their_own_outcomes(network, leader, monkeypatch):
    """They share one lookup, and an abandoned call is skipped."""
    network.submit(leader, transaction(1))
    network.settle()
    answers = [[], [], []]
    calls = [
        Submission([transaction(n), transaction(m)], wait=Wait.COMMITTED, on_done=answer.extend)
        for (n, m), answer in zip([(2, 1), (3, 4), (5, 2)], answers, strict=True)
    ]
    leader.expire(calls[1])
    looked_up = []
    places = leader._lookup.places

    def look_up(wanted):
        looked_up.append(wanted)
        return places(wanted)

    monkeypatch.setattr(leader._lookup, "places", look_up)
    leader.submit(*calls)
    network.settle()
    assert [ids(2, 1, 5, 2)] == looked_up
    receipts = [[one.id for one in answer if isinstance(one, NodeReceipt)] for answer in answers]
    assert [ids(2, 1), [], ids(5, 2)] == receipts
    assert [RefusalReason.UNKNOWN] * 2 == refusal_reasons(answers[1])
    assert ids(1, 2, 5) == network.committed_ids(leader)


def test_forwards_are_never_forwarded(network):
    """A non-leader drops and counts a forward, so forwarding cannot loop."""
    network.elect()
    one, other = network.followers()
    one.receive(other.raft.member, Forward(1, (transaction(1),)))
    network.settle()
    assert one.dropped["forward to no leader"] == 1
    assert [] == network.committed_ids(one)


def test_retry_gets_the_original_receipt_from_any_member(network, leader):
    first = network.submit(leader, transaction(1))
    network.run_for(100_000)
    again = [network.submit(replica, transaction(1)) for replica in network.running]
    network.settle()
    assert [first] * 3 == again
    assert ids(1) == network.committed_ids(leader)


def test_same_id_with_other_content_is_refused_and_not_recorded(network, leader):
    network.submit(leader, transaction(1, "first"))
    network.run_for(100_000)
    answers = [network.submit(replica, transaction(1, "second")) for replica in network.running]
    network.settle()
    assert [[RefusalReason.CONFLICT]] * 3 == [refusal_reasons(a) for a in answers]
    assert transaction(1, "first") == network.chain_of(leader)[-1].transactions[0]


def test_a_member_whose_clients_are_answered_does_not_wake_to_resend(network, leader):
    for number, replica in enumerate((leader, network.followers()[0])):
        outcomes = network.submit(replica, transaction(number))
        assert replica._submissions.resends.due_us < NEVER_US
        network.run_for(100_000)
        assert isinstance(outcomes[0], NodeReceipt)
        assert replica._submissions.resends.due_us == NEVER_US


def test_a_lost_forward_is_resent_though_a_later_one_was_answered(network):
    network.elect()
    follower = network.followers()[0]
    network.held = lambda message: isinstance(message, Forward)
    lost = network.submit(follower, transaction(1))
    network.settle()
    network.held = lambda _message: False
    later = network.submit(follower, transaction(2))
    network.run_for(100_000)
    assert ([], [NodeReceipt]) == (lost, list(map(type, later)))
    network.run_for(RESEND_US)
    assert isinstance(lost[0], NodeReceipt)


def test_a_batch_shares_its_block_with_one_that_was_being_decoded(network, leader):
    network.submit(leader, transaction(0))
    network.settle()
    leader._decoding = lambda: 600
    network.submit(leader, *map(transaction, range(1, 601)))
    network.settle()
    leader._decoding = lambda: 0
    network.submit(leader, *map(transaction, range(601, 1_201)))
    network.run_for(100_000)
    assert 1_200 == len(network.chain_of(leader)[-1].transactions)


def test_conflict_with_an_uncommitted_transaction_waits_for_its_outcome(network, leader):
    """Neither call is refused until one of the two contents commits."""
    network.held = lambda message: isinstance(message, AppendReply)
    first = network.submit(leader, transaction(1, "first"))
    second = network.submit(network.followers()[0], transaction(1, "second"))
    network.settle()
    assert ([], []) == (first, second)
    network.held = lambda _message: False
    network.run_for(RESEND_US)
    assert isinstance(first[0], NodeReceipt)
    assert [RefusalReason.CONFLICT] == refusal_reasons(second)


def test_one_call_may_name_an_id_twice(network, leader):
    """Both positions get the same receipt, and the transaction is recorded once."""
    outcomes = network.submit(leader, transaction(1), transaction(1))
    network.settle()
    assert outcomes[0] == outcomes[1]
    assert ids(1) == network.committed_ids(leader)


def test_transaction_survives_the_leader_that_took_it(network, leader):
    """The follower resends the transaction to the next leader, which records it once."""
    follower = network.followers()[0]
    network.held = lambda message: isinstance(message, Append)
    outcomes = network.submit(follower, transaction(1))
    network.settle()
    network.crash(leader.raft.member)
    network.held = lambda _message: False
    network.elect()
    network.run_for(100_000)
    assert isinstance(outcomes[0], NodeReceipt)
    assert ids(1) == network.committed_ids(network.leader)


def test_deposed_leader_offers_its_clients_transactions_to_the_next(network):
    """The successor records what the partitioned leader sealed but could not commit."""
    old = network.elect()
    network.isolate(old.raft.member)
    outcomes = network.submit(old, transaction(1))
    network.run_for(2_000_000)
    assert [] == outcomes
    network.heal()
    network.run_for(3_000_000)
    assert isinstance(outcomes[0], NodeReceipt)
    assert ids(1) == network.committed_ids(network.leader)


def test_new_leader_does_not_reseal_an_id_in_its_tail(network, leader):
    """An id in an uncommitted block of an earlier term must not be recorded twice."""
    network.held = lambda message: isinstance(message, AppendReply)
    network.submit(leader, transaction(1))
    network.settle()
    network.crash(leader.raft.member)
    for replica in network.running:
        network.submit(replica, transaction(1))
    network.held = lambda _message: False
    network.elect()
    network.run_for(2 * RESEND_US)
    assert ids(1) == network.committed_ids(network.leader)


def test_restart_of_all_remembers_every_id(network):
    """A retry after a full restart gets the original receipt."""
    first = network.submit(network.elect(), transaction(1))
    network.run_for(100_000)
    for member in network.hosts:
        network.crash(member)
    for member in network.hosts:
        network.start(member)
    leader = network.elect()
    network.run_for(100_000)
    again = network.submit(leader, transaction(1))
    network.settle()
    assert first == again


def test_expired_submission_is_unknown_and_may_still_commit(network, leader):
    """The transaction commits once, later, and a retry gets its receipt."""
    network.isolate(leader.raft.member)
    outcomes = network.submit(leader, transaction(1))
    network.settle()
    leader.expire(network.last_submission)
    assert [RefusalReason.UNKNOWN] == refusal_reasons(outcomes)
    network.heal()
    network.run_for(RESEND_US)
    again = network.submit(network.leader, transaction(1))
    network.settle()
    assert isinstance(again[0], NodeReceipt)
    assert ids(1) == network.committed_ids(network.leader)


def test_expiry_of_one_caller_leaves_the_others_waiting(network, leader):
    """Both callers wait for the same id."""
    network.isolate(leader.raft.member)
    network.submit(leader, transaction(1))
    early = network.last_submission
    late = network.submit(leader, transaction(1))
    leader.expire(early)
    assert [] == late
    network.heal()
    network.run_for(RESEND_US)
    assert isinstance(late[0], NodeReceipt)
    assert 0 == leader.load.waiting


def test_accepted_is_answered_at_once_and_committed_later(network, leader):
    outcomes = network.submit(leader, transaction(1), wait=Wait.ACCEPTED)
    assert [Accepted(ids(1)[0])] == outcomes
    assert leader.is_pending(ids(1)[0])
    network.settle()
    assert not leader.is_pending(ids(1)[0])
    assert ids(1) == network.committed_ids(leader)


def test_full_queue_refuses_at_the_leader_and_through_a_follower():
    """A refused transaction is not recorded later."""
    network = ReplicaNetwork(limits=QueueLimits(transactions=2))
    leader = network.elect()
    network.held = lambda message: isinstance(message, AppendReply | Append)
    for number in range(SMALL_PIPELINE_BLOCKS):
        network.submit(leader, transaction(100 + number))
        network.settle()
    network.submit(leader, transaction(1), transaction(2))
    here = network.submit(leader, transaction(3))
    there = network.submit(network.followers()[0], transaction(4))
    network.settle()
    assert [RefusalReason.QUEUE_FULL] * 2 == refusal_reasons(here + there)
    network.held = lambda _message: False
    network.run_for(3 * RESEND_US)
    assert ids(100, 101, 1, 2) == network.committed_ids(network.leader)


def test_forward_to_a_leader_whose_disk_just_filled_is_committed_by_the_next(network, leader):
    """The leader starts its transfer only at the next heartbeat."""
    network.run_for(200_000)
    leader.raft.set_disk_full(is_disk_full=True)
    outcomes = network.submit(network.followers()[0], transaction(1))
    network.settle()
    network.run_for(500_000)
    assert [NodeReceipt] == list(map(type, outcomes))
    assert network.leader is not leader


def test_follower_refuses_when_its_own_queue_is_full():
    """Without a leader, a member's own waiting transactions are bounded too."""
    network = ReplicaNetwork(limits=QueueLimits(transactions=2))
    replica = network.running[0]
    outcomes = network.submit(replica, transaction(1), transaction(2))
    refused = network.submit(replica, transaction(3))
    assert [] == outcomes
    assert [RefusalReason.QUEUE_FULL] == refusal_reasons(refused)


def test_refusal_of_a_second_offer_is_not_final(network, leader):
    """An earlier offer may have been sealed, so the client must not receive "full"."""
    follower = network.followers()[0]
    network.held = lambda message: isinstance(message, Forward)
    outcomes = network.submit(follower, transaction(1))
    network.run_for(RESEND_US + 100_000)
    for forward in [message for message in network.lost if isinstance(message, Forward)]:
        follower.receive(
            leader.raft.member, ForwardRefusal(forward.number, (ids(1)[0],), is_disk_full=False)
        )
    assert [] == outcomes
    network.held = lambda _message: False
    network.run_for(4 * RESEND_US)
    assert isinstance(outcomes[0], NodeReceipt)


@pytest.mark.parametrize("has_known_id", [False, True])
def test_refusal_is_not_final_for_a_write_that_a_former_leader_has_sealed(
    network, leader, has_known_id
):
    """The next leader lacks the block and refuses the write, but the block commits later.

    With a known id in the request, the leader queues each write separately.
    """
    network.submit(leader, transaction(2))
    network.run_for(100_000)
    network.isolate(leader.raft.member)
    outcomes = network.submit(leader, transaction(1), transaction(2 if has_known_id else 3))
    network.held = lambda message: isinstance(message, Append)
    network.run_for(2_000_000)
    successor = network.leader
    successor._intake.mempool.has_room = lambda *_: False
    network.heal()
    network.run_for(200_000)
    assert successor.raft.member == leader.raft.leader
    network.crash(successor.raft.member)
    network.held = lambda _message: False
    network.run_for(2_000_000)
    assert ids(1)[0] in network.committed_ids(leader)
    assert isinstance(outcomes[0], NodeReceipt)


def test_late_refusal_does_not_answer_a_later_call(network, leader):
    """The refusal of a timed-out call does not apply to the next call's forward."""
    follower = network.followers()[0]
    network.held = lambda message: isinstance(message, Forward)
    network.submit(follower, transaction(1))
    network.settle()
    (first,) = [message for message in network.lost if isinstance(message, Forward)]
    follower.expire(network.last_submission)
    network.held = lambda _message: False
    outcomes = network.submit(follower, transaction(1))
    follower.receive(
        leader.raft.member, ForwardRefusal(first.number, (ids(1)[0],), is_disk_full=False)
    )
    assert [] == outcomes
    network.settle()
    assert isinstance(outcomes[0], NodeReceipt)


def test_accepted_transaction_outlives_a_full_leader(network, leader):
    """A transaction that got a 202 is offered again if the leader's queue was full."""
    follower = network.followers()[0]
    network.held = lambda message: isinstance(message, Forward)
    network.submit(follower, transaction(1), wait=Wait.ACCEPTED)
    network.settle()
    (forward,) = [message for message in network.lost if isinstance(message, Forward)]
    follower.receive(
        leader.raft.member, ForwardRefusal(forward.number, (ids(1)[0],), is_disk_full=False)
    )
    network.held = lambda _message: False
    network.run_for(2 * RESEND_US)
    assert ids(1) == network.committed_ids(leader)


def test_accepted_submission_is_released_once_it_is_committed(network, leader):
    """An accepted transaction must not stay in memory until its deadline."""
    released = []
    submission = Submission(
        [transaction(1), transaction(2)],
        wait=Wait.ACCEPTED,
        on_done=lambda _outcomes: None,
        on_end=lambda _submission: released.append(True),
    )
    leader.submit(submission)
    assert submission.is_held
    network.settle()
    assert [True] == released
    assert 0 == leader.load.waiting


def test_leaderless_member_releases_expired_calls(network):
    replica = network.running[0]
    for number in range(100):
        network.submit(replica, transaction(number))
        replica.expire(network.last_submission)
    assert 0 == replica.load.waiting
    assert 0 == replica.load.waiting_bytes


def test_same_transaction_sent_often_is_held_once(network):
    """Equal bytes count once toward the limit, but each content of one id counts."""
    replica = network.running[0]
    for _ in range(10):
        network.submit(replica, transaction(1, "same"))
    network.submit(replica, transaction(1, "else"))
    held = len(transaction(1, "same")) + len(transaction(1, "else"))
    assert held == replica._pending.size_bytes


def test_retry_of_an_old_transaction_is_read_outside_the_loop(network, leader):
    """The reader thread loads a block that is not in memory, and reports a damaged block."""
    network.submit(leader, transaction(1), transaction(2))
    network.settle()
    block = network.chain_of(leader)[-1]
    leader.raft.log._recent.clear()
    outcomes = network.submit(leader, transaction(1), transaction(2))
    first, second = leader.pump().recorded
    assert [] == outcomes
    first.settle(block)
    second.settle(None)
    assert isinstance(outcomes[0], NodeReceipt)
    assert [RefusalReason.UNKNOWN] == refusal_reasons(outcomes)


def test_retries_beyond_the_budget_of_stored_bytes_are_settled_outside_the_loop(network, leader):
    network.submit(leader, transaction(1, "x" * 60_000))
    network.settle()
    for _ in range(2):  # each pump has a new budget
        network.submit(leader, *[transaction(1, "small")] * 100)
        assert 100 - 18 == len(leader.pump().recorded)


def test_long_queue_is_sealed_in_slices(network, leader):
    """One iteration seals only a few blocks, however many transactions wait."""
    network.submit(leader, *(transaction(number) for number in range(9_000)))
    before = leader.raft.log.last_index
    assert leader.pump().more
    assert SEALS_PER_PUMP == leader.raft.log.last_index - before


def test_slow_index_holds_the_sealing_back(monkeypatch):
    """Applied but unindexed transactions are bounded, so the queue fills instead."""
    monkeypatch.setattr("bitnexus.node.member.replica.RECENT_TRANSACTIONS", 5)
    network = ReplicaNetwork()
    leader = network.elect()
    network.submit(leader, *(transaction(number) for number in range(5)))
    network.settle()
    later = network.submit(leader, transaction(5))
    network.settle()
    assert [] == later
    leader.flushed(leader.applied_index)
    network.settle()
    assert isinstance(later[0], NodeReceipt)


def test_lost_forward_is_sent_again(network):
    """A forward that the network loses is repeated after a while."""
    network.elect()
    network.held = lambda message: isinstance(message, Forward)
    outcomes = network.submit(network.followers()[0], transaction(1))
    network.settle()
    network.held = lambda _message: False
    network.run_for(RESEND_US + 100_000)
    assert isinstance(outcomes[0], NodeReceipt)


def test_leader_drops_invalid_forwards(network, leader):
    """A peer cannot put reserved kinds or non-canonical bytes into the chain."""
    source = network.followers()[0].raft.member
    reserved = encode_transaction(
        transaction_id=bytes(16), user_id="ada", kind="membership", payload={}
    )
    leader.receive(source, Forward(1, (reserved, b"\x94garbage", transaction(1) + b"\x00")))
    network.settle()
    assert leader.dropped["forwarded transaction is invalid"] == 3
    assert [] == network.committed_ids(leader)


def test_transactions_gather_while_the_pipeline_is_full(network, leader):
    """While blocks are in flight, later transactions share the next block without a timer."""
    network.held = lambda message: isinstance(message, Append)
    for number in range(10):
        network.submit(leader, transaction(number))
        network.settle()
    network.held = lambda _message: False
    network.run_for(500_000)
    sizes = [len(block.transactions) for block in network.chain_of(leader)[2:]]
    assert [1] * SMALL_PIPELINE_BLOCKS + [10 - SMALL_PIPELINE_BLOCKS] == sizes


def test_alarm_refuses_submits(network, leader):
    """A member with a damaged chain records nothing and reports the reason."""
    leader.raft.alarm = AlarmCode.CORRUPT.alarm("for the test")
    outcomes = network.submit(leader, transaction(1))
    assert [RefusalReason.UNAVAILABLE] == refusal_reasons(outcomes)


def test_sealed_block_asks_for_no_further_pump(network, leader):
    """Otherwise the loop would set a timer and run a useless pump for every block."""
    network.submit(leader, transaction(1))
    leader.pump()
    assert (1, NEVER_US) == (leader.blocks_sealed, leader.seal_us)


def test_a_leader_with_a_slow_disk_does_not_hold_the_others_up(network, leader):
    """The followers commit without the leader, so it keeps sealing during its own save."""
    network.settle()
    network.saves_held.add(leader.raft.member)
    follower = network.followers()[0]
    answers = []
    for number in range(1, 9):
        answers.append(network.submit(follower, transaction(number)))
        network.run_for(20_000)
    assert leader.raft.leadership is not None
    assert all(answers)


def test_returning_clients_share_a_block(network, leader):
    """The first client waits for the others, including a follower's, and the last does not wait."""
    network.settle()
    follower = network.followers()[0]
    network.saves_held.update(network.hosts)
    answers = network.submit(follower, *map(transaction, range(1, 9)))
    network.run_for(20_000)
    network.saves_held.clear()
    network.settle()
    assert len(answers) == 8
    sealed = leader.blocks_sealed
    network.submit(follower, transaction(9))
    network.settle()
    assert sealed == leader.blocks_sealed
    again = network.submit(follower, *map(transaction, range(10, 17)))
    network.settle()
    assert (sealed + 1, 7) == (leader.blocks_sealed, len(again))


def test_follower_is_passive_only_while_no_client_or_peer_waits(network, leader):
    """A submit, a read or a peer's request for blocks ends the passive state."""
    follower, other = network.followers()
    network.run_for(100_000)
    assert (False, True) == (leader.only_follows, follower.only_follows)
    for begin in (
        lambda: network.submit(follower, transaction(1)),
        lambda: follower.read(lambda _index: None),
        lambda: follower.receive(other.raft.member, BlocksRequest(1, 1)),
        lambda: follower.receive(other.raft.member, BlocksRequest(99, 99)),
    ):
        begin()
        assert not follower.only_follows
        network.run_for(100_000)
        assert follower.only_follows
    follower.receive(leader.raft.member, Heartbeat(leader.raft.term, 0, 1, fetch_through=99))
    assert not follower.only_follows


def test_follower_is_not_passive_after_a_leader_change(network, leader):
    """Callers that wait for a leader are woken only by a pump."""
    follower, other = network.followers()
    follower.receive(other.raft.member, Heartbeat(leader.raft.term + 1, 0, 1, 0))
    assert not follower.only_follows
    follower.pump()
    assert follower.only_follows


def test_a_deposed_leader_has_nothing_to_seal(network, leader):
    """A sealing time in the past would wake its loop repeatedly."""
    other, _ = network.followers()
    leader.seal_us = network.now_us
    leader.receive(other.raft.member, Heartbeat(leader.raft.term + 1, 0, 1, 0))
    leader.pump()
    assert leader.wake_us() > network.now_us
