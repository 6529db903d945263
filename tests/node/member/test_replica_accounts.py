"""Operations through whole replicas with real indexes: order, verification, state and expiry."""

from dataclasses import replace
from uuid import UUID

import pytest

from bitnexus.consensus.accounts import checks
from bitnexus.consensus.accounts.blocks import BlockState
from bitnexus.consensus.accounts.operations import decode_operation
from bitnexus.consensus.accounts.results import count_plain
from bitnexus.consensus.messages import Append, Forward
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.member import books
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.protocol.input.operations import (
    conditional_record,
    follow_up_operation,
    lock_operation,
    open_operation,
    postings_of,
    transfer_operation,
)
from bitnexus.node.protocol.outcomes import NodeReceipt, RefusalReason
from bitnexus.storage.errors import DamagedBlockError
from bitnexus.storage.index.subjects import ACCOUNT
from tests.node.member.replica_bank import SECOND_US, pay, verdicts
from tests.node.replica_network import ReplicaNetwork, transaction


def test_concurrent_withdrawals_at_all_members_cannot_overdraw(bank):
    bank.decide(pay("bank", "ada", "100"))
    calls = [bank.submit(one, pay("ada", "shop", "30")) for one in bank.running * 4]
    bank.run_for(200_000)
    found = [verdict for call in calls for verdict in verdicts(call)]
    assert sorted(found) == ["insufficient_funds"] * 9 + ["ok"] * 3
    assert bank.balances("ada") == {(1000, 0)}


def test_a_decline_is_final_after_a_deposit_and_a_restart(bank):
    payment = pay("ada", "shop", "5", operation_id="order")
    assert bank.decide(payment, pay("bank", "ada", "100")) == ["insufficient_funds", "ok"]
    bank.restart_all()
    for replica in bank.running:
        assert bank.decide(payment, at=replica) == ["insufficient_funds"]
    (conflict,) = bank.decide(pay("ada", "shop", "6", operation_id="order"))
    assert conflict.reason is RefusalReason.CONFLICT
    assert bank.decide(pay("ada", "shop", "5.00", operation_id="order")) == ["insufficient_funds"]


def test_members_count_each_applied_operation_once(bank):
    declined = pay("ada", "shop", "500", operation_id="order")
    bank.flush()
    bank.decide(pay("bank", "ada", "100"), declined, pay("ada", "shop", "1"))
    bank.decide(declined)
    bank.submit(bank.leader, transaction(1))
    bank.run_for(200_000)
    for replica in bank.running:
        assert {"accepted": 5, "declined": 1} == replica.books.applied_operations
    follower = bank.followers()[0].raft.member
    bank.crash(follower)
    bank.start(follower)  # it applies the unindexed blocks again, from its disk
    bank.run_for(SECOND_US)
    assert {"accepted": 2, "declined": 1} == bank.hosts[follower].replica.books.applied_operations


def test_a_truncated_deposit_cannot_be_spent(bank):
    old = bank.leader
    bank.isolate(old.raft.member)
    bank.submit(old, pay("bank", "ada", "100"))
    bank.settle()
    old.expire(bank.last_submission)
    bank.run_for(2 * SECOND_US)
    bank.heal()
    bank.elect()
    bank.leader.raft.transfer_leadership(old.raft.member)
    bank.run_for(SECOND_US)
    assert bank.leader is old
    assert bank.decide(pay("ada", "shop", "1")) == ["insufficient_funds"]


def test_a_truncated_period_lock_does_not_apply_to_the_next_leaders_blocks(bank):
    old = bank.leader
    old.format_switch.request(3)
    bank.run_for(200_000)
    bank.isolate(old.raft.member)
    bank.submit(old, lock_operation("2020-12-31"))
    bank.run_for(50_000)
    old.expire(bank.last_submission)
    bank.run_for(2 * SECOND_US)
    assert old.raft.log.last_index > old.raft.log.commit_index
    assert bank.decide(pay("bank", "ada", "1", date="2020-06-01")) == ["ok"]
    # Both new blocks arrive before the first is applied, which would clear the tail.
    log, leader = bank.leader.raft.log, bank.leader.raft
    first = old.raft.log.commit_index + 1
    blocks = log.blocks_from(first, max_blocks=2, max_bytes=1 << 20)
    old.raft.take_fetched(leader.term, first, [block.encode() for block in blocks])
    assert old.raft.rejections.unresolved is None
    bank.settle()
    assert bank.balances("ada") == {(100, 0)}


def test_a_batch_that_overlaps_a_lost_batch_keeps_its_order(bank):
    follower, deposit = bank.followers()[0], pay("bank", "ada", "10")
    bank.held = lambda message: isinstance(message, Forward)
    bank.submit(follower, deposit, is_ordered=True)
    bank.settle()
    bank.held = lambda _message: False
    assert bank.decide(deposit, pay("ada", "shop", "10"), at=follower) == ["ok", "ok"]


def test_a_batch_is_refused_as_a_whole_by_a_full_leader(make_bank):
    bank = make_bank(limits=QueueLimits(transactions=4))
    bank.submit(bank.leader, transaction(1), transaction(2), transaction(3))
    batch = pay("bank", "ada", "10"), pay("ada", "shop", "10")
    bank.leader.receive(bank.followers()[0].raft.member, Forward(1, batch, is_ordered=True))
    bank.run_for(200_000)
    assert bank.leader.books.applied.account("ada").version == 1


def test_separate_operations_are_queued_although_their_message_exceeds_the_queue(make_bank):
    """A former leader can hold more than a queue. Refusing all of it would block it forever."""
    bank = make_bank(limits=QueueLimits(transactions=3))
    deposits = tuple(pay("bank", "ada", "1") for _ in range(4))
    bank.leader.receive(bank.followers()[0].raft.member, Forward(1, deposits))
    bank.run_for(200_000)
    assert bank.balances("ada") == {(300, 0)}


def test_a_batch_is_resent_in_order_to_the_next_leader(bank):
    follower, old = bank.followers()[0], bank.leader
    batch = [pay(*pair, "1") for _ in range(50) for pair in (("bank", "ada"), ("ada", "shop"))]
    bank.crash(old.raft.member)
    outcomes = bank.submit(follower, *batch, is_ordered=True)
    bank.run_for(2 * SECOND_US)
    assert verdicts(outcomes) == ["ok"] * 100


def test_results_that_exceed_a_block_continue_in_the_next_block(bank):
    names = [f"{number:0200}" for number in range(250)]
    bank.decide(*(open_operation(name, currency="EUR") for name in names))
    payroll = postings_of([("bank", "-250", "EUR"), *((name, "1", "EUR") for name in names)])
    before = bank.leader.applied_index
    assert bank.decide(*(transfer_operation(payroll) for _ in range(18))) == ["ok"] * 18
    assert bank.leader.applied_index >= before + 2
    assert bank.balances(names[7]) == {(1800, 0)}


def test_a_cold_cache_postpones_blocks_without_losing_them(bank, monkeypatch):
    names = [f"user{number}" for number in range(40)]
    bank.decide(*(open_operation(name, currency="EUR") for name in names))
    monkeypatch.setattr(books, "WORK_PER_PUMP_US", 3 * books.READ_US)
    monkeypatch.setattr(books, "CACHED_ACCOUNTS", 2)
    bank.restart_all()
    for _ in range(2):
        assert bank.decide(*(pay("bank", name, "1") for name in names)) == ["ok"] * 40
    assert {replica.applied_index for replica in bank.running} == {bank.leader.raft.log.last_index}


def test_a_damaged_result_is_not_read_as_a_missing_account(bank, monkeypatch):
    bank.restart_all()
    leader = bank.leader

    def damaged(place):
        raise DamagedBlockError(place.index, "bit rot")

    with monkeypatch.context() as patch:
        patch.setattr(leader.books, "_read_row", damaged)
        outcomes = bank.submit(leader, pay("bank", "ada", "1"))
        bank.run_for(200_000)
        assert outcomes == []
        assert leader.block_repair.found == 1
    bank.run_for(200_000)
    assert verdicts(outcomes) == ["ok"]


def test_an_idle_leader_expires_a_hold_once(bank):
    hold = UUID(int=7)
    bank.decide(pay("bank", "ada", "10"), pay("ada", "shop", "4", hold_s=2, operation_id=hold))
    bank.restart_all()
    assert bank.balances("ada") == {(1000, 400)}
    bank.run_for(2 * SECOND_US)
    assert bank.balances("ada") == {(1000, 0)}
    last_index = bank.leader.applied_index
    bank.leader.books.expiries.rescan()  # the index still lists the hold
    bank.run_for(SECOND_US)
    assert bank.leader.applied_index == last_index
    assert bank.decide(follow_up_operation("capture", hold)) == ["hold_expired"]
    bank.flush()
    assert [host.index.open_holds(after=b"", limit=9) for host in bank.hosts.values()] == [[]] * 3


def test_a_wait_for_a_repair_does_not_delay_later_expiries(bank, monkeypatch):
    bank.decide(pay("bank", "ada", "300"))
    bank.decide(*(pay("ada", "shop", "1", hold_s=seconds) for seconds in [1] * 200 + [4]))
    bank.flush()
    leader, account = bank.leader, bank.leader.books.applied.account

    def damaged(name):
        if name == "bob":
            raise DamagedBlockError(1, "bit rot")
        return account(name)

    with monkeypatch.context() as patch:
        patch.setattr(leader.books.applied, "account", damaged)
        outcomes = bank.submit(leader, open_operation("bob", currency="EUR"))
        bank.run_for(3 * SECOND_US)
        assert (outcomes, bank.balances("ada")) == ([], {(30_000, 20_100)})
    bank.run_for(SECOND_US)
    assert (verdicts(outcomes), bank.balances("ada")) == (["ok"], {(30_000, 0)})


def test_a_record_does_not_overtake_a_conditional_record_of_its_user(bank):
    def after(number, last):
        return conditional_record(
            transaction_id=UUID(int=number).bytes,
            user_id="ada",
            kind="note",
            payload=0,
            if_last=last and UUID(int=last),
        )

    found = bank.decide(after(1, None), transaction(2), after(3, 2), after(4, 2))
    assert isinstance(found.pop(1), NodeReceipt)
    assert found == ["ok", "ok", "condition_failed"]
    bank.restart_all()
    assert bank.decide(after(5, 4), after(6, 3)) == ["condition_failed", "ok"]


def test_records_come_first_in_a_block_and_only_records_make_users(bank):
    bank.decide(pay("bank", "ada", "1", reference="r"), transaction(1, user_id="bob"))
    block = bank.chain_of(bank.leader)[-1]
    assert (count_plain(block.transactions), len(block.transactions)) == (1, 2)
    bank.flush()
    index = bank.hosts[bank.leader.raft.member].index
    index.check(bank.chain_of(bank.leader))
    assert index.users("", after="", limit=9) == ["bob", "cluster"]
    assert index.users(ACCOUNT, after=ACCOUNT + "ada", limit=9) == [
        ACCOUNT + "bank",
        ACCOUNT + "shop",
    ]


def seal_a_recorded_id(bank, _monkeypatch):
    bank.decide(transaction(1))
    bank.flush()
    bank.leader.raft.propose([transaction(1)])


def seal_a_malformed_record(bank, _monkeypatch):
    bank.leader.raft.propose([transaction(1)[:-1]])


def seal_a_record_as_an_accounts_entry(bank, _monkeypatch):
    """The user id is not UTF-8, and equals the subject under which the index lists an account."""
    bank.leader.raft.propose([transaction(1)[:19] + b"\xa4\xffada\xa1x\xc0"])


def seal_a_transfer_twice(bank, _monkeypatch):
    payment, raft = pay("bank", "ada", "1"), bank.leader.raft
    state = BlockState(bank.leader.books.applied, [], 0)
    decisions = []
    for _ in range(2):
        operation = decode_operation(payment)
        (outcome,) = state.decide([operation], len(payment))
        parts = [bytes(16) + data for data in (payment, *outcome.encoded)]
        decisions.append(ENCODER.encode((operation.id, outcome.verdict, parts)))
        state.changes.add(decisions[-1], operation, outcome)
    raft.propose(decisions)


def seal_an_overdraft(bank, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(checks, "check_floors", lambda _changes: None)
        payment = pay("ada", "shop", "1")
        bank.leader.books.seal({payment[3:19]: payment}, bank.now_us)


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        (seal_a_recorded_id, "is already recorded"),
        (seal_a_malformed_record, "is malformed"),
        (seal_a_record_as_an_accounts_entry, "is malformed"),
        (seal_a_transfer_twice, "occurs twice"),
        (seal_an_overdraft, "'insufficient_funds'"),
    ],
)
def test_a_leader_with_an_invalid_block_is_replaced(bank, monkeypatch, fault, cause):
    faulty = bank.leader
    fault(bank, monkeypatch)
    invalid = faulty.raft.log.last_tip
    bank.run_for(2 * SECOND_US)
    assert bank.leader is not faulty
    assert bank.decide(pay("bank", "ada", "1"), at=faulty) == ["ok"]
    details = [one.detail for one in faulty.raft.rejections.received.values()]
    assert [cause in detail for detail in details] == [True, True]
    for replica in bank.running:
        assert replica.raft.log.hash_at(invalid.index) != invalid.hash
        assert (replica.halt_reason, replica.raft.rejections.unresolved) == (None, None)


def test_a_member_far_behind_verifies_fetched_decisions(bank, monkeypatch):
    monkeypatch.setattr("bitnexus.consensus.log.WINDOW_BLOCKS", 2)
    for replica in bank.running:
        replica.raft.log.window_blocks = 2
    monkeypatch.setattr(books, "WORK_PER_PUMP_US", 1)
    behind = bank.followers()[0].raft.member
    bank.flush()
    bank.crash(behind)
    for _ in range(12):
        bank.decide(pay("bank", "ada", "2"), pay("ada", "shop", "1"))
    bank.held = lambda message: isinstance(message, Append) and len(message.blocks) > 2
    replica = bank.start(behind)
    bank.run_for(SECOND_US)
    assert replica.applied_index == bank.leader.applied_index
    assert replica.books.applied.cached_account("shop").balance == 1200


def seal_a_payment(bank, payment):
    assert bank.leader.books.seal({payment[3:19]: payment}, bank.now_us).ids


@pytest.mark.parametrize("fault", ["indexed id", "recent id", "fetched id", "overdraft"])
def test_fetched_blocks_of_one_transfer_end_before_an_invalid_block(bank, monkeypatch, fault):
    used = {name: pay("bank", "shop", "1") for name in ("indexed id", "recent id", "fetched id")}
    bank.decide(used["indexed id"])
    bank.flush()
    bank.decide(used["recent id"])
    log, follower = bank.leader.raft.log, bank.followers()[0].raft
    first = log.last_index + 1
    seal_a_payment(bank, used["fetched id"])
    if fault in used:
        seal_a_payment(bank, used[fault])
    else:
        seal_an_overdraft(bank, monkeypatch)
    for _ in range(20):
        seal_a_payment(bank, pay("bank", "shop", "1"))
    blocks = log.blocks_from(first, max_blocks=64, max_bytes=1 << 20)
    follower.take_fetched(follower.term, first, [block.encode() for block in blocks])
    assert follower.log.last_index == follower.log.commit_index == first
    cause = "is already recorded" if fault in used else "'insufficient_funds'"
    assert cause in follower.appends.rejected.detail


def test_the_switch_waits_for_every_member():
    network = ReplicaNetwork()
    network.elect()
    old, down = (replica.raft.member for replica in network.followers())
    host = network.hosts[old]
    host.config = replace(host.config, max_chain_format=1)
    replica = network.start(old)
    network.crash(down)
    network.run_for(SECOND_US)
    replica.format_switch.request(2)
    network.run_for(200_000)
    assert dict(replica.format_switch.refusal.blockers) == {old: 1, down: 0}
    assert replica.format_switch.applied_format == 1
