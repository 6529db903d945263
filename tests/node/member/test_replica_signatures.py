"""Signed operations through whole replicas: slices, retries and a forging follower."""

from contextlib import ExitStack

import pytest

from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.consensus.messages import Append
from bitnexus.node.member import signature_checks
from bitnexus.node.protocol.input.operations import update_operation
from bitnexus.node.protocol.outcomes import NodeReceipt, RefusalReason
from tests.consensus.accounts.signers import key_of, signed
from tests.node.member.replica_bank import SECOND_US, Bank, pay, verdicts
from tests.node.replica_network import transaction


@pytest.fixture
def bank(tmp_path, monkeypatch):
    """The account ada has 100.00 EUR and the key "a". A pump verifies three signatures."""
    monkeypatch.setattr(signature_checks, "SIGNATURES_PER_SLICE", 3)
    with ExitStack() as stack:
        bank = Bank().begin(tmp_path, stack)
        bank.decide(pay("bank", "ada", "100"), update_operation("ada", keys=[key_of("a")]))
        bank.sign = lambda raw, name="a": signed(raw, name, cluster_id=bank.genesis.hash)
        yield bank


def test_each_member_verifies_each_signature_once_and_a_slice_at_a_time(bank, monkeypatch):
    slices, verify = [0], signature_checks.verify_signatures

    def counted(*arguments):
        slices[-1] += 1
        return verify(*arguments)

    def starting_a_slice(method):
        return lambda *arguments: slices.append(0) or method(*arguments)

    monkeypatch.setattr(signature_checks, "verify_signatures", counted)
    for replica in bank.running:
        for name in ("pump", "receive"):
            monkeypatch.setattr(replica, name, starting_a_slice(getattr(replica, name)))
    payments = [bank.sign(pay("ada", "shop", "1")) for _ in range(40)]
    assert bank.decide(*payments, at=bank.followers()[0]) == ["ok"] * 40
    assert bank.balances("shop") == {(4000, 0)}
    assert (sum(slices), max(slices)) == (3 * 40, 3)


def test_a_forged_forward_is_dropped_and_the_leader_stays(bank):
    leader, term = bank.leader, bank.leader.raft.term
    forged = [signed(pay("ada", "shop", "7"), "a") for _ in range(5)]  # for another cluster
    bank.submit(bank.followers()[0], *forged)
    assert bank.decide(bank.sign(pay("ada", "shop", "1"))) == ["ok"]
    assert leader.dropped["forwarded signature is invalid"] == 5
    bank.run_for(2 * SECOND_US)
    assert (bank.leader, leader.raft.term) == (leader, term)
    assert bank.balances("shop") == {(100, 0)}


@pytest.mark.parametrize("raw", [transaction(1), pay("bank", "shop", "1")], ids=["record", "pay"])
@pytest.mark.parametrize("is_signed_first", [True, False])
def test_a_retry_is_compared_without_its_signatures(bank, raw, is_signed_first):
    copies = [raw, bank.sign(raw, "b"), bank.sign(raw, "c")][:: -1 if is_signed_first else 1]
    calls = [bank.submit(bank.leader, copy) for copy in copies]
    bank.run_for(200_000)
    bank.restart_all()
    calls += [bank.submit(bank.followers()[0], copy) for copy in copies]
    bank.run_for(200_000)
    assert len({getattr(outcome, "receipt", outcome) for (outcome,) in calls}) == 1
    (unsigned,) = calls[copies.index(raw)]
    assert isinstance(unsigned, NodeReceipt) == (raw == transaction(1))


def test_a_signed_retry_with_other_content_is_a_conflict(bank):
    bank.decide(bank.sign(transaction(1, "first")))
    (refusal,) = bank.decide(bank.sign(transaction(1, "second")))
    assert refusal.reason is RefusalReason.CONFLICT


def test_a_missing_signature_cannot_be_added_to_a_declined_id(bank):
    payment = pay("ada", "shop", "1")
    assert bank.decide(payment) == bank.decide(bank.sign(payment)) == ["signature_required"]


def test_a_record_does_not_overtake_a_signed_record_of_its_user(bank):
    outcomes = bank.submit(bank.leader, bank.sign(transaction(1)), transaction(2))
    bank.run_for(200_000)
    first, second = outcomes
    assert decode_decision(first.decision).record == transaction(1)
    assert first.receipt.index < second.index


def test_a_member_far_behind_verifies_fetched_signatures_and_knows_the_keys(bank, monkeypatch):
    monkeypatch.setattr("bitnexus.consensus.log.WINDOW_BLOCKS", 2)
    for replica in bank.running:
        replica.raft.log.window_blocks = 2
    for replica in bank.running:
        replica.raft.log.window_blocks = 2
    behind = bank.followers()[0].raft.member
    bank.flush()
    bank.crash(behind)
    for _ in range(12):
        bank.decide(*(bank.sign(pay("ada", "shop", "1")) for _ in range(5)))
    bank.held = lambda message: isinstance(message, Append) and len(message.blocks) > 2
    replica = bank.start(behind)
    bank.run_for(SECOND_US)
    assert replica.applied_index == bank.leader.applied_index
    bank.restart_all()
    outcomes = bank.submit(bank.leader, *(pay("ada", "shop", "1") for _ in range(5)))
    bank.run_for(200_000)
    assert verdicts(outcomes) == ["signature_required"] * 5
