"""The author of a request reaches its decision through any replica, also after a failover."""

import pytest

from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.consensus.messages import Forward
from tests.node.member.replica_bank import pay
from tests.node.member.replica_senders import send, switch


def authors(*sent):
    return [decode_decision(one.decision).author for outcomes, _ in sent for one in outcomes]


def payments(count):
    return [pay("bank", "ada", "1") for _ in range(count)]


@pytest.mark.parametrize("is_ordered", [False, True])
def test_each_request_keeps_its_own_author(bank, is_ordered):
    before = send(bank.leader, "early", *payments(5), is_ordered=is_ordered)
    bank.run_for(200_000)
    assert authors(before) == [None] * 5
    switch(bank)
    sent = [
        send(replica, name, *payments(5), pay("shop", "ada", "9"), is_ordered=is_ordered)
        for replica in bank.running
        for name in ("ann", "", "b" * 63)
    ]
    bank.run_for(200_000)
    assert authors(*sent) == (["ann"] * 6 + [None] * 6 + ["b" * 63] * 6) * 3
    assert not bank.leader._intake.mempool.authors


def test_a_request_from_before_the_switch_has_its_author_if_it_is_sealed_later(bank):
    bank.leader.is_sealing_paused = True
    sent = send(bank.followers()[0], "ann", *payments(1))
    switch(bank)
    bank.leader.is_sealing_paused = False
    bank.run_for(200_000)
    assert authors(sent) == ["ann"]


@pytest.mark.parametrize("is_ordered", [False, True])
def test_a_resend_to_a_new_leader_keeps_the_author(bank, is_ordered):
    switch(bank)
    sent = [send(one, "ann", *payments(2), is_ordered=is_ordered) for one in bank.followers()]
    bank.crash(bank.leader.raft.member)
    bank.run_for(5_000_000)
    assert authors(*sent) == ["ann"] * 4


def test_an_abandoned_request_does_not_lend_its_author_to_another(bank):
    switch(bank)
    follower = bank.followers()[0]
    first = send(follower, "ann", pay("bank", "ada", "1", operation_id="k"))
    second = send(follower, "bob", pay("bank", "ada", "2", operation_id="k"))
    follower.expire(first[1])
    bank.run_for(2_000_000)
    assert authors(second) == ["bob"]


def test_a_retry_with_another_token_returns_the_first_author(bank):
    switch(bank)
    (payment,) = payments(1)
    first = send(bank.leader, "ann", payment)
    bank.run_for(200_000)
    retries = [send(replica, "bob", payment) for replica in bank.running]
    bank.run_for(200_000)
    assert authors(first, *retries) == ["ann"] * 4


def test_a_new_leader_queues_its_own_waiting_requests_with_their_authors(bank):
    switch(bank)
    survivors = bank.followers()
    bank.crash(bank.leader.raft.member)
    sent = [send(one, name, *payments(1)) for one in survivors for name in ("ann", "bob")]
    bank.run_for(5_000_000)
    assert authors(*sent) == ["ann", "bob"] * 2


@pytest.mark.parametrize(
    ("names", "is_ordered"),
    [
        (("a b",), False),
        (("a" * 64,), False),
        (("a", "b", "c\n"), False),
        (("a", "b"), False),
        (("a", "b", "c"), True),
    ],
)
def test_the_leader_drops_a_forward_with_invalid_authors(bank, names, is_ordered):
    switch(bank)
    leader, index = bank.leader, bank.leader.applied_index
    forward = Forward(1, tuple(payments(3)), is_ordered, names)
    leader.receive(bank.followers()[0].raft.member, forward)
    bank.run_for(200_000)
    assert (bank.leader, leader.applied_index) == (leader, index)
    assert leader.dropped["forwarded transaction is invalid"] == 3
