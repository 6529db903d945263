"""The work of a block is bounded on the leader and on followers, and expiries share the time."""

from uuid import UUID

import pytest

from bitnexus.consensus.accounts import checks, follow_ups, operations, rules
from bitnexus.consensus.accounts.blocks import decide_block
from bitnexus.consensus.accounts.operations import Expire, Open, encode_operation, scope_of
from bitnexus.consensus.accounts.results import decisions_in
from bitnexus.consensus.block import transaction_id
from bitnexus.consensus.messages import Forward
from bitnexus.node.member import books, mempool
from bitnexus.node.protocol.input.operations import (
    follow_up_operation,
    open_operation,
    postings_of,
    transfer_operation,
    update_operation,
)
from bitnexus.node.protocol.outcomes import RefusalReason
from bitnexus.storage.index import recent
from tests.consensus.accounts.signers import signed
from tests.node.member.replica_bank import NAMES, SECOND_US, count_per_step, ids_of, pay, verdicts
from tests.node.replica_network import TICK_US

WIDE = postings_of([("bank", "-499", "EUR"), *((name, "1", "EUR") for name in NAMES)])
MAX_POSTINGS_PER_STEP = 3_500
"""Seven operations of the largest size, which take about 20 ms."""


@pytest.fixture
def wide_bank(bank):
    bank.decide(*(open_operation(name, currency="EUR") for name in NAMES))
    return bank


def decided_postings(bank, monkeypatch):
    steps = count_per_step(bank, monkeypatch, checks, "net", lambda postings, _: len(postings))
    netted = follow_ups._netted

    def counted(postings):
        steps[-1] += len(postings)
        return netted(postings)

    monkeypatch.setattr(follow_ups, "_netted", counted)
    return steps


def blocks_since(bank, index):
    return bank.chain_of(bank.leader)[index + 1 :]


@pytest.mark.parametrize("is_cold", [False, True], ids=["warm", "cold"])
@pytest.mark.parametrize("action", ["transfer", "capture", "void", "reverse", "expire"])
def test_many_of_the_largest_operations_are_decided_in_short_steps(
    wide_bank, monkeypatch, action, is_cold
):
    bank = wide_bank
    hold_s = {"capture": 60, "void": 60, "expire": 5}.get(action)
    requests = [transfer_operation(WIDE, hold_s=hold_s) for _ in range(10)]
    if action != "transfer":
        bank.decide(*requests)
        originals = [] if action == "expire" else ids_of(requests)
        requests = [follow_up_operation(action, original) for original in originals]
    bank.flush()
    if is_cold:
        monkeypatch.setattr(books, "SCANNED_PER_READ", 0)
        bank.restart_all()
    steps = decided_postings(bank, monkeypatch)
    if requests:
        assert bank.decide(*requests, at=bank.followers()[0]) == ["ok"] * 10
    else:
        bank.run_for(6 * SECOND_US)
    assert bank.balances("bank") == {(-499_000 if action in {"transfer", "capture"} else 0, 0)}
    assert 0 < max(steps) <= MAX_POSTINGS_PER_STEP


def test_a_follower_checks_an_unbounded_block_in_short_steps_and_only_once(wide_bank, monkeypatch):
    """Version 0.3 seals such blocks."""
    bank, leader = wide_bank, wide_bank.leader
    holds = [transfer_operation(WIDE, hold_s=1) for _ in range(40)]
    bank.decide(*holds)
    bank.run_for(SECOND_US)
    changes = decide_block(
        [],
        leader.books.applied,
        timestamp_us=leader.raft.next_timestamp_us,
        due_holds=[one.bytes for one in ids_of(holds)],
        salts=leader.raft.salts(),
    )
    steps = decided_postings(bank, monkeypatch)
    leader.raft.propose(list(changes.decisions.values()))
    bank.run_for(200_000)
    assert bank.balances("bank") == {(0, 0)}
    assert sum(steps) == 2 * 40 * 500
    assert max(steps) <= MAX_POSTINGS_PER_STEP


def test_a_new_leader_reads_its_uncommitted_blocks_one_at_a_time(wide_bank, monkeypatch):
    bank = wide_bank
    bank.leader.books.work_per_pump_us = 10**9
    bank.saves_held = set(bank.hosts)
    bank.submit(bank.leader, *(transfer_operation(WIDE) for _ in range(100)))
    bank.settle()
    bank.held, bank.saves_held = lambda _message: True, set()
    bank.settle()
    bank.held = lambda _message: False
    for member in bank.hosts:
        bank.crash(member)
        bank.start(member)
    steps = count_per_step(bank, monkeypatch, books.Tail, "append", lambda _, b, __: b.size_bytes)
    bank.elect()
    assert bank.decide(pay("bank", "ada", "1")) == ["ok"]
    assert sum(steps) > 1.9 * (1 << 20)
    assert max(steps) < 1.5 * (1 << 20)


def test_the_leader_validates_a_large_forward_in_short_steps(wide_bank, monkeypatch):
    bank = wide_bank
    transfers = [transfer_operation(WIDE) for _ in range(10)]
    steps = count_per_step(bank, monkeypatch, operations, "debited_accounts", len)
    assert bank.decide(*transfers, at=bank.followers()[0]) == ["ok"] * 10
    assert 0 < max(steps) <= MAX_POSTINGS_PER_STEP


def test_invalid_forwarded_operations_are_dropped_and_the_others_are_sealed(bank):
    hold = pay("bank", "ada", "1", hold_s=1)
    bank.decide(hold)
    bank.run_for(SECOND_US)
    terms = Expire(original=transaction_id(hold))
    invalid = (
        encode_operation(terms, operation_id=UUID(int=1).bytes, user_id=scope_of(terms)),
        pay("bank", "ada", "1").replace(b"\xa2-1", b"\xa2-2"),
        pay("bank", "ada", "1", memo="condition")[:-1],
        pay("bank", "ada", "1") + bytes(1 << 20),
        b"\x96",
    )
    leader, term = bank.leader, bank.leader.raft.term
    forward = Forward(1, (*invalid, pay("bank", "shop", "3")))
    leader.receive(bank.followers()[0].raft.member, forward)
    bank.run_for(SECOND_US)
    assert leader.dropped["forwarded transaction is invalid"] == len(invalid)
    assert (leader.raft.term, leader.load.queued) == (term, 0)
    assert bank.balances("bank") == {(-300, 100)}


@pytest.mark.parametrize("make", ["transfer", "hold"])
def test_a_spent_budget_of_reads_seals_the_decided_operations(wide_bank, monkeypatch, make):
    bank = wide_bank
    monkeypatch.setattr(books, "SCANNED_PER_READ", 0)
    bank.restart_all()
    hold_s, before = 60 if make == "hold" else None, bank.leader.raft.log.last_index
    outcomes = bank.submit(bank.leader, *(pay("bank", one, "1", hold_s=hold_s) for one in NAMES))
    effects = bank.leader.pump()
    (block,) = effects.save.blocks
    assert block.index == before + 1
    assert 100 < len(block.transactions) < len(NAMES)
    assert outcomes == []


def test_a_queue_with_a_second_of_work_accepts_only_small_requests(wide_bank, monkeypatch):
    bank, leader = wide_bank, wide_bank.leader
    monkeypatch.setattr(mempool, "MAX_QUEUED_BLOCKS", 1)
    bank.submit(leader, *(transfer_operation(WIDE) for _ in range(15)))
    bank._pump_all()
    (refusal,) = bank.submit(leader, transfer_operation(WIDE))
    assert refusal.reason is RefusalReason.QUEUE_FULL
    small = bank.submit(leader, pay("bank", "ada", "1"))
    bank.run_for(SECOND_US)
    assert verdicts(small) == ["ok"]
    assert bank.decide(transfer_operation(WIDE)) == ["ok"]


def test_a_forwarded_batch_that_crosses_the_limit_of_work_is_queued_whole(wide_bank, monkeypatch):
    bank = wide_bank
    monkeypatch.setattr(mempool, "MAX_QUEUED_BLOCKS", 1)
    assert bank.decide(*(transfer_operation(WIDE) for _ in range(6))) == ["ok"] * 6
    deposits = [pay("bank", "ada", "1", memo="x" * mempool.SMALL_BYTES) for _ in range(20)]
    batch = (*deposits, pay("ada", "shop", "20"))
    assert bank.decide(*batch, at=bank.followers()[0]) == ["ok"] * len(batch)


def test_large_metadata_ends_a_block(bank):
    before = bank.leader.applied_index
    details = {"if_version": {"shop": 1}, "metadata": [[]] * 60_000}
    assert bank.decide(*(pay("bank", "ada", "1", **details) for _ in range(4))) == ["ok"] * 4
    assert [len(block.transactions) for block in blocks_since(bank, before)] == [2, 2]


def test_updates_are_decided_in_steps_as_short_as_those_of_transfers(bank, monkeypatch):
    steps = count_per_step(bank, monkeypatch, rules, "decide")
    monkeypatch.setattr(books, "DECISIONS_PER_BLOCK", 2_000)
    updates = [update_operation("ada", floor=-number) for number in range(1_500)]
    assert bank.decide(*updates) == ["ok"] * 1_500
    assert 0 < max(steps) <= 1_000


def test_signatures_end_a_block(bank, monkeypatch):
    monkeypatch.setattr(books, "SIGNATURES_PER_BLOCK", 4)
    before = bank.leader.applied_index
    payments = [
        signed(pay("bank", "ada", "1"), "a", "b", cluster_id=bank.genesis.hash) for _ in range(5)
    ]
    assert bank.decide(*payments) == ["ok"] * 5
    assert [len(block.transactions) for block in blocks_since(bank, before)] == [2, 2, 1]


def test_a_query_of_recent_history_decodes_a_bounded_backlog(wide_bank, monkeypatch):
    monkeypatch.setattr(recent, "MAX_UNREAD_TRANSACTIONS", recent.MAX_UNREAD_TRANSACTIONS // 4)
    bank = wide_bank
    for _ in range(3):
        bank.decide(*(transfer_operation(WIDE) for _ in range(25)))
    decoded, listings_of = [], recent.listings_of
    monkeypatch.setattr(
        recent, "listings_of", lambda raws: decoded.extend(raws) or listings_of(raws)
    )
    assert bank.leader.books.applied.last_record("nobody") is None
    assert 0 < sum(map(len, decoded)) <= 1 << 20


def test_the_scan_after_a_restart_is_bounded_in_bytes(wide_bank, monkeypatch):
    bank = wide_bank
    for _ in range(3):
        bank.decide(*(transfer_operation(WIDE) for _ in range(25)))
    bank.restart_all()
    applied = bank.leader.books.applied
    read, read_block = [], applied._read_block
    monkeypatch.setattr(applied, "_read_block", lambda at: read.append(read_block(at)) or read[-1])
    monkeypatch.setattr(applied, "_scan_credit", 100_000)
    applied.scan()
    assert 0 < sum(len(raw) for block in read for raw in block) < 1.5 * (1 << 20)


def place_due_holds(bank, count):
    """Places holds that the index lists only after their deadline."""
    bank.decide(*(pay("bank", "ada", "1", hold_s=1) for _ in range(count)))
    bank.run_for(SECOND_US)
    bank.flush()


def test_a_request_never_waits_for_a_backlog_of_expiries(bank):
    place_due_holds(bank, 2_000)
    before = bank.leader.applied_index
    for _ in range(10):
        outcomes = bank.submit(bank.leader, pay("bank", "shop", "1"))
        bank.settle()  # no time passes
        assert verdicts(outcomes) == ["ok"]
        bank.run_for(TICK_US)
    ((_, held),) = bank.balances("bank")
    assert 0 < held < 200_000
    assert max(len(block.transactions) for block in blocks_since(bank, before)) <= 501
    bank.run_for(2 * SECOND_US)
    assert bank.balances("bank") == {(-1_000, 0)}


def test_a_backlog_of_requests_does_not_stop_expiries(bank):
    place_due_holds(bank, 10)
    before = bank.leader.applied_index
    bank.decide(*(open_operation(f"user{number}", currency="EUR") for number in range(1_000)))
    first, *_ = blocks_since(bank, before)
    kinds = [type(decision.operation.terms) for _, decision in decisions_in(first.transactions)]
    assert kinds[:11] == [Expire] * 10 + [Open]
