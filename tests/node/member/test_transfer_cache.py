"""Follow-ups get the same verdicts whether or not their holds are in memory."""

import pytest

from bitnexus.node.member.books import IndexedBooks
from bitnexus.node.protocol.input.operations import follow_up_operation
from bitnexus.storage.index.recent import Lookup
from tests.node.member.replica_bank import pay, verdicts

HOLDS = [f"hold-{number}" for number in range(12)]


def place(bank):
    for ids in (HOLDS[:4], HOLDS[4:8], HOLDS[8:]):
        bank.decide(*(pay("bank", "ada", "1", hold_s=60, operation_id=one) for one in ids))


def capture(bank, holds):
    return bank.decide(*(follow_up_operation("capture", one) for one in holds))


def test_a_capture_of_a_recent_hold_reads_nothing(bank, monkeypatch):
    place(bank)
    bank.flush()
    monkeypatch.setattr(IndexedBooks, "_find", None)
    assert capture(bank, HOLDS) == ["ok"] * 12
    assert capture(bank, HOLDS) == ["not_held"] * 12


@pytest.mark.parametrize(("generation_bytes", "restarts"), [(0, False), (2_000, False), (0, True)])
def test_a_hold_is_captured_only_once_after_an_eviction(bank, generation_bytes, restarts):
    for replica in bank.running:
        replica.books.applied.transfers.generation_bytes = generation_bytes
    place(bank)
    for start in (8, 4, 0):
        assert capture(bank, HOLDS[start : start + 4]) == ["ok"] * 4
        if restarts:
            bank.restart_all()
        assert capture(bank, HOLDS[start:]) == ["not_held"] * (12 - start)
    assert bank.balances("bank") == {(-1_200, 0)}


def reverse(bank, transfer):
    return bank.decide(follow_up_operation("reverse", transfer))


def test_a_reversal_of_a_recent_transfer_reads_no_history(bank, monkeypatch):
    bank.decide(pay("bank", "ada", "1", operation_id="order"))
    bank.flush()
    monkeypatch.setattr(Lookup, "history", None)
    assert reverse(bank, "order") == ["ok"]
    assert reverse(bank, "order") == ["already_reversed"]


@pytest.mark.parametrize("restarts", [False, True])
def test_a_transfer_is_reversed_only_once_after_an_eviction(bank, restarts):
    for replica in bank.running:
        replica.books.applied.transfers.generation_bytes = 0
    orders = [f"order-{number}" for number in range(4)]
    bank.decide(*(pay("bank", "ada", "1", operation_id=one) for one in orders))
    for count, order in enumerate(orders, 1):
        assert reverse(bank, order) == ["ok"]
        if restarts:
            bank.restart_all()
        for earlier in orders[:count]:
            assert reverse(bank, earlier) == ["already_reversed"]


def test_a_reversal_of_an_unapplied_transfer_reads_no_history(bank, monkeypatch):
    """A follower without clients usually verifies a refund before it applies the payment."""
    monkeypatch.setattr(Lookup, "history", None)
    bank.saves_held = set(bank.hosts)
    outcomes = []
    for one in (pay("bank", "ada", "1", operation_id="x"), follow_up_operation("reverse", "x")):
        outcomes.append(bank.submit(bank.leader, one))
        bank.settle()
    assert {2} == {one.raft.log.last_index - one.applied_index for one in bank.running}
    bank.saves_held = set()
    bank.run_for(200_000)
    assert [["ok"], ["ok"]] == list(map(verdicts, outcomes))
    assert reverse(bank, "x") == ["already_reversed"]
