"""Groups through whole replicas: each id has one outcome, and a group is never split."""

from contextlib import ExitStack
from itertools import chain
from random import Random
from uuid import UUID

import pytest

from bitnexus.consensus.accounts import groups
from bitnexus.consensus.accounts.blocks import decide_block
from bitnexus.consensus.accounts.groups import link
from bitnexus.consensus.accounts.operations import MAX_SIGNATURES
from bitnexus.consensus.block import InvalidTransactionError, transaction_id, transaction_ids
from bitnexus.consensus.messages import Append, AppendReply, Forward
from bitnexus.node.member import books, signature_checks
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.protocol.input.operations import (
    follow_up_operation,
    open_operation,
    postings_of,
    transfer_operation,
)
from bitnexus.node.protocol.outcomes import Refusal, RefusalReason, Wait
from tests.consensus.accounts.signers import signed
from tests.node.member.replica_bank import (
    NAMES,
    SECOND_US,
    Bank,
    count_per_step,
    ids_of,
    pay,
    verdicts,
)
from tests.node.replica_network import transaction

CONFLICT = RefusalReason.CONFLICT
ORDER = link([pay("bank", "ada", "10"), pay("ada", "shop", "7"), pay("shop", "bank", "1")])


@pytest.fixture
def make_bank(tmp_path):
    def make(**options):
        bank = Bank(**options).begin(tmp_path, stack)
        bank.leader.format_switch.request(3)
        bank.run_for(200_000)
        return bank

    with ExitStack() as stack:
        yield make


@pytest.fixture(params=["leader", "follower"])
def at(request):
    return lambda bank: bank.leader if request.param == "leader" else bank.followers()[0]


def rival(position):
    """A single request with the id of a member of ORDER."""
    return pay("bank", "shop", "100", operation_id=UUID(bytes=transaction_id(ORDER[position])))


def results(outcomes):
    return [one.reason if isinstance(one, Refusal) else one for one in verdicts(outcomes)]


def assert_at_rest(bank):
    """No member holds a request, and the leader has never had to drop a part of a group."""
    for replica in bank.running:
        assert (replica.load.queued, replica.load.waiting, replica.load.waiting_bytes) == (0, 0, 0)
        assert not replica.dropped["forwarded transaction is invalid"]
        assert not replica.raft.rejections.sent


def test_hedged_copies_and_retries_after_a_restart_return_the_first_outcomes(bank):
    calls = [bank.submit(replica, *ORDER) for replica in bank.running * 2]
    bank.run_for(200_000)
    assert_at_rest(bank)
    bank.restart_all()
    calls += [bank.submit(replica, *ORDER, wait=Wait.ACCEPTED) for replica in bank.running]
    bank.run_for(200_000)
    assert results(calls[0]) == ["ok"] * 3
    assert calls == [calls[0]] * 9
    assert bank.balances("shop") == {(600, 0)}


def test_a_declined_group_stays_declined(bank, at):
    group = link([pay("bank", "shop", "1"), pay("ada", "shop", "5")])
    declined = ["group_declined", "insufficient_funds"]
    assert bank.decide(*group, at=at(bank)) == declined
    bank.decide(pay("bank", "ada", "5"))
    assert bank.decide(*group, at=at(bank)) == declined
    assert bank.balances("shop") == {(0, 0)}


@pytest.mark.parametrize("taken", [[0], [2], [0, 1, 2]])
def test_a_committed_id_makes_every_member_a_conflict(bank, at, taken):
    bank.decide(*map(rival, taken))
    index = bank.leader.applied_index
    outcomes = bank.decide(*ORDER, at=at(bank))
    assert [one.reason for one in outcomes] == [CONFLICT] * 3
    assert len(taken) == 3 or f"operation {taken[0]} of the group" in outcomes[1].detail
    assert bank.leader.applied_index == index
    assert_at_rest(bank)


@pytest.mark.parametrize("is_sealed", [False, True])
def test_an_id_in_flight_postpones_the_group_and_its_commit_ends_it(bank, at, is_sealed):
    bank.saves_held = set(bank.hosts)
    single = bank.submit(bank.leader, rival(1))
    if is_sealed:
        bank.settle()
    group = bank.submit(at(bank), *ORDER)
    bank.run_for(50_000)
    assert group == []
    bank.saves_held = set()
    bank.run_for(200_000)
    assert (results(single), results(group)) == (["ok"], [CONFLICT] * 3)
    assert bank.balances("ada") == {(0, 0)}
    assert_at_rest(bank)


def test_a_postponed_group_commits_if_the_id_in_flight_is_dropped(bank, at):
    forged = signed(rival(1), "a")  # for another cluster
    bank.leader.receive(bank.followers()[1].raft.member, Forward(1, (forged,)))
    group = bank.submit(at(bank), *ORDER)
    bank.run_for(2 * SECOND_US)
    assert results(group) == ["ok"] * 3
    assert_at_rest(bank)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("first", ["group", "single"])
@pytest.mark.parametrize("lost", [Forward, Append, AppendReply])
def test_a_race_for_an_id_across_a_change_of_leader_has_one_winner(make_bank, lost, first, seed):
    bank = make_bank(seed=seed)
    old, followers = bank.leader, bank.followers()
    bank.held = lambda message: isinstance(message, lost)
    requests = {"group": ORDER, "single": [rival(1)]}
    calls = {first: bank.submit(followers[0], *requests.pop(first))}
    bank.run_for(50_000)
    bank.crash(old.raft.member)
    bank.held = lambda _message: False
    ((second, raws),) = requests.items()
    calls[second] = bank.submit(followers[seed % 2], *raws)
    bank.elect()
    bank.start(old.raft.member)
    bank.run_for(2 * SECOND_US)
    found = results(calls["group"]), results(calls["single"]), bank.balances("shop")
    group_wins = ["ok"] * 3, [CONFLICT], {(600, 0)}
    single_wins = [CONFLICT] * 3, ["ok"], {(10_000, 0)}
    assert found in [group_wins, single_wins]
    if lost is AppendReply:
        assert found == (group_wins if first == "group" else single_wins)
    assert_at_rest(bank)


def relay(count):
    """Return groups that are accepted only in this order, because each spends the last payout."""
    return [
        link([pay("ada", "bank", str(number)), pay("bank", "ada", str(number + 1))])
        for number in range(1, count + 1)
    ]


@pytest.mark.parametrize("lost", [Forward, Append, AppendReply])
def test_the_groups_of_a_batch_keep_their_order_across_a_change_of_leader(bank, monkeypatch, lost):
    monkeypatch.setattr(books, "DECISIONS_PER_BLOCK", 3)
    batch = [pay("bank", "ada", "1"), *chain(*relay(20))]
    old, follower = bank.leader, bank.followers()[0]
    passing = iter(range(0 if lost is Forward else 3))
    bank.held = lambda message: isinstance(message, lost) and next(passing, None) is None
    outcomes = bank.submit(follower, *batch)
    bank.run_for(20_000)
    assert [] == outcomes
    bank.crash(old.raft.member)
    bank.held = lambda _message: False
    bank.elect()
    bank.run_for(200_000)
    assert ["ok"] * len(batch) == results(outcomes)
    assert_at_rest(bank)


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_conflict_ends_only_its_own_group_of_a_batch(bank, at, is_committed):
    first, second = relay(2)
    bank.saves_held = set() if is_committed else set(bank.hosts)
    bank.submit(bank.leader, rival(1))
    bank.run_for(50_000)
    outcomes = bank.submit(at(bank), pay("bank", "ada", "1"), *first, *ORDER, *second)
    bank.run_for(50_000)
    bank.saves_held = set()
    bank.run_for(200_000)
    assert ["ok"] * 3 + [CONFLICT] * 3 + ["ok"] * 2 == results(outcomes)
    assert 1 == outcomes[3].position
    assert_at_rest(bank)


@pytest.mark.parametrize("seed", range(20))
def test_a_batch_with_contested_ids_has_the_outcomes_of_its_items_sent_singly(bank, seed):
    random = Random(seed)

    def journal(ids):
        random.seed(seed)
        items = []
        for _ in range(12):
            members = [
                pay(*random.sample(("bank", "ada", "shop"), 2), "1", operation_id=operation_id)
                for operation_id in random.sample(ids, random.randint(1, 3))
            ]
            is_repeat = items and not random.randrange(4)
            item = link(members) if random.randrange(3) else members[:1]
            items.append(random.choice(items) if is_repeat else item)
        return items

    def reset():
        for name in ("ada", "shop"):
            ((balance, _),) = bank.balances(name)
            if balance:
                bank.decide(pay(name, "bank", str(balance // 100)))

    singly = journal([UUID(int=number) for number in range(1, 21)])
    expected = [result for item in singly for result in results(bank.decide(*item))]
    reset()
    first, *rest = journal([UUID(int=number) for number in range(101, 121)])
    bank.saves_held = set(bank.hosts)
    racing = bank.submit(bank.leader, *first)
    bank.settle()
    outcomes = bank.submit(random.choice(bank.running), *chain(*rest))
    bank.settle()
    bank.saves_held = set()
    bank.run_for(500_000)  # less than the delay of a resend
    assert expected == results(racing + outcomes)
    assert_at_rest(bank)


def test_a_member_is_not_resent_in_place_of_a_single_request_with_its_id(bank):
    follower, lost = bank.followers()[0], []
    bank.held = lambda message: isinstance(message, Forward) and not lost.append(message)
    bank.submit(follower, *ORDER)
    bank.submit(follower, rival(1))
    bank.run_for(2 * SECOND_US)
    assert {one.transactions for one in lost} == {tuple(ORDER), (rival(1),)}


def test_a_lost_forward_is_resent_whole(bank):
    bank.held = lambda message: isinstance(message, Forward)
    group = bank.submit(bank.followers()[0], *ORDER)
    bank.run_for(200_000)
    bank.held = lambda _message: False
    bank.run_for(SECOND_US)
    assert results(group) == ["ok"] * 3


def test_a_full_queue_refuses_every_member(make_bank, at):
    bank = make_bank(limits=QueueLimits(transactions=4))
    waiting = Forward(1, tuple(pay("bank", "ada", "1") for _ in range(3)))
    bank.leader.books.work_per_pump_us = 0
    bank.leader.books.begin_pump()
    bank.leader.receive(bank.followers()[1].raft.member, waiting)
    group = bank.submit(at(bank), *ORDER)
    for _ in range(3):
        bank._pump_all()
        while bank._deliver():
            pass
    assert results(group) == [RefusalReason.QUEUE_FULL] * 3
    bank.leader.books.work_per_pump_us = books.WORK_PER_PUMP_US
    bank.run_for(2 * SECOND_US)
    assert bank.balances("ada") == {(300, 0)}
    assert bank.decide(*ORDER, at=at(bank)) == ["ok"] * 3


def test_a_forged_signature_drops_its_whole_group_and_spends_no_id(bank):
    forged = ORDER[0], signed(ORDER[1], "a"), ORDER[2]
    source = bank.followers()[0].raft.member
    bank.leader.receive(source, Forward(1, forged, is_ordered=True))
    assert bank.decide(pay("bank", "shop", "1")) == ["ok"]
    assert bank.leader.dropped["forwarded signature is invalid"] == 3
    assert bank.decide(*ORDER) == ["ok"] * 3
    assert_at_rest(bank)


PARTS = {
    "first": ORDER[:1],
    "last": ORDER[2:],
    "reordered": ORDER[::-1],
    "substituted": [ORDER[0], rival(1), ORDER[2]],
    "interrupted": [ORDER[0], pay("bank", "shop", "1"), *ORDER[1:]],
}


@pytest.mark.parametrize("part", [*PARTS.values(), [*ORDER, transaction(1)]], ids=[*PARTS, "mixed"])
def test_a_client_cannot_submit_a_part_of_a_group(bank, part):
    with pytest.raises(InvalidTransactionError, match="group"):
        bank.submit(bank.leader, *part)


@pytest.mark.parametrize("part", PARTS.values(), ids=PARTS)
def test_the_leader_drops_a_forwarded_part_of_a_group(bank, part):
    leader, term = bank.leader, bank.leader.raft.term
    leader.receive(bank.followers()[0].raft.member, Forward(1, tuple(part), is_ordered=True))
    bank.run_for(SECOND_US)
    members = transaction_ids([raw for raw in part if raw in ORDER])
    assert set(members).isdisjoint(bank.committed_ids(leader))
    assert (bank.leader, leader.raft.term, leader.load.queued) == (leader, term, 0)


def test_a_leader_that_seals_one_member_alone_is_replaced(bank):
    old = bank.leader
    changes = decide_block(
        ORDER,
        old.books.applied,
        timestamp_us=old.raft.next_timestamp_us,
        due_holds=[],
        salts=old.raft.salts(),
    )
    old.raft.propose(list(changes.decisions.values())[:1])
    bank.run_for(3 * SECOND_US)
    assert bank.leader is not old
    assert bank.balances("ada") == {(0, 0)}


def test_the_limits_of_a_block_never_cut_a_group(bank, monkeypatch):
    monkeypatch.setattr(books, "DECISIONS_PER_BLOCK", 4)
    bank.submit(bank.leader, pay("bank", "ada", "1"), pay("bank", "ada", "1"))
    group = bank.submit(bank.leader, *ORDER)
    bank.run_for(200_000)
    assert results(group) == ["ok"] * 3
    assert [one.receipt.position for one in group] == [0, 1, 2]
    assert_at_rest(bank)


def holds(bank, count, width):
    """Creates holds that each credit `width` accounts, and restarts with empty caches."""
    bank.decide(*(open_operation(name, currency="EUR") for name in NAMES))
    requests = []
    for number in range(count):
        names = [NAMES[(number * width + step) % len(NAMES)] for step in range(width)]
        rows = [("bank", f"-{width}", "EUR"), *((name, "1", "EUR") for name in names)]
        requests.append(transfer_operation(postings_of(rows), hold_s=600))
    for start in range(0, count, 25):
        bank.decide(*requests[start : start + 25])
    bank.restart_all()
    return ids_of(requests)


def test_the_largest_signed_group_commits_with_cold_caches(bank, monkeypatch):
    monkeypatch.setattr(books, "SCANNED_PER_READ", 0)
    members = link([follow_up_operation("capture", hold) for hold in holds(bank, 100, 9)])
    names = [str(number) for number in range(MAX_SIGNATURES)]
    group = [
        signed(raw, *names[: MAX_SIGNATURES if position < 75 else 1], cluster_id=bank.genesis.hash)
        for position, raw in enumerate(members)
    ]
    assert 0.98 < sum(map(len, group)) / groups.MAX_GROUP_BYTES <= 1
    term = bank.leader.raft.term
    steps = count_per_step(
        bank, monkeypatch, signature_checks, "verify_signatures", lambda *_: MAX_SIGNATURES
    )
    assert bank.decide(*group, at=bank.followers()[0]) == ["ok"] * 100
    assert bank.balances("bank") == {(-90_000, 0)}
    assert bank.leader.raft.term == term
    assert max(steps) < sum(steps) / 9


def test_a_hundred_captures_of_wide_holds_are_declined_after_bounded_work(bank, monkeypatch):
    monkeypatch.setattr(books, "SCANNED_PER_READ", 0)
    group = link([follow_up_operation("capture", hold) for hold in holds(bank, 100, 499)])
    steps = count_per_step(bank, monkeypatch, groups.rules, "decide")
    outcomes = bank.submit(bank.followers()[0], *group)
    assert bank.decide(pay("bank", "ada", "1")) == ["ok"]
    assert sorted(results(outcomes)) == ["group_declined"] * 99 + ["too_large"]
    assert max(steps) <= 4


@pytest.mark.parametrize("taken", [0, 1])
def test_a_committed_id_makes_both_members_of_a_pair_a_conflict(bank, at, taken):
    pair = link([pay("bank", "ada", "10"), pay("ada", "shop", "7")])
    bank.decide(pay("bank", "shop", "100", operation_id=ids_of(pair)[taken]))
    outcomes = bank.submit(at(bank), *pair)
    assert [CONFLICT, CONFLICT] == results(outcomes)


def test_the_leader_queues_nothing_of_a_forwarded_pair_with_a_committed_id(bank):
    pair = link([pay("bank", "ada", "10"), pay("ada", "shop", "7")])
    bank.decide(pay("bank", "shop", "100", operation_id=ids_of(pair)[0]))
    bank.leader.receive(bank.followers()[0].raft.member, Forward(1, tuple(pair), is_ordered=True))
    assert 0 == bank.leader.load.queued
