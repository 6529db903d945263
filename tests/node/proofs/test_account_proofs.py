"""Proofs of decisions, balances and statements: what they show, what they hide, and tampering."""

import json
from decimal import Decimal
from pathlib import Path

import msgspec
import pytest

from bitnexus import OutcomeError, PolicyError, ProofError
from bitnexus.node.proofs import disclosure, make
from bitnexus.node.proofs.decisions import OUTCOMES
from tests.node.proofs.bank import lines, run, time_of, vectors
from tests.node.proofs.tampering import (
    BANK,
    SIGNED,
    edited,
    tampered_decisions,
    tampered_statements,
)
from tests.storage.bank import ANN, BEN, EVE
from tests.support.own_cluster import verify_decision, verify_proof, verify_statement

DECISIONS, STATEMENTS = tampered_decisions(), tampered_statements()


def decision(proof, allow=OUTCOMES):
    return verify_decision(json.dumps(proof), cluster_id=BANK.cluster_id, allow=allow)


def statement(account="ada", **query):
    return verify_statement(lines(BANK.statement(account, **query)), cluster_id=BANK.cluster_id)


def test_vectors_are_unchanged():
    file = Path(__file__).parents[2] / "vectors" / "accounts.json"
    assert json.loads(file.read_text(encoding="utf-8")) == vectors()


@pytest.mark.parametrize(
    ("name", "account", "outcome", "balance", "held"),
    [
        ("ada", "ada", "applied", "0.00", "0.00"),
        ("payment", "ada", "posted", "80.01", "0.00"),
        ("payment", "shop", "posted", "19.99", "0.00"),
        ("hold", "ada", "held", "79.01", "50.00"),
        ("expiry", "ada", "expired", "79.01", "55.00"),
        ("capture", "ada", "posted", "76.01", "5.00"),
        ("void", "ada", "voided", "76.01", "0.00"),
        ("reversal", "ada", "posted", "77.01", "0.00"),
    ],
)
def test_decision_shows_its_outcome_and_one_state(name, account, outcome, balance, held):
    proved = decision(BANK.decision(name, account))
    state = proved.state
    assert (outcome, account) == (proved.outcome, state.account)
    assert (balance, held) == (str(state.balance), str(state.held))


@pytest.mark.parametrize("name", ["decline", "hold", "void", "expiry", "stale"])
def test_other_outcomes_never_pass_for_a_payment(name):
    """This also holds after the holder of the proof removes any of its parts."""
    proof = BANK.decision(name, "ada")
    bare = edited(proof, "decision.results", [])
    for each in (proof, bare):
        for variant in (each, edited(each, "decision.operation", None)):
            with pytest.raises(OutcomeError):
                decision(variant, allow=())
            with pytest.raises(ProofError, match="not a record"):
                verify_proof(json.dumps(variant))


def test_payment_is_not_a_record():
    with pytest.raises(ProofError, match="verify_decision"):
        verify_proof(json.dumps(BANK.decision("payment", "ada")))
    with pytest.raises(ProofError, match="verify_statement"):
        verify_proof(lines(BANK.statement("ada", limit=4)))


def test_conditional_record_is_proved_as_a_record():
    proved = verify_proof(json.dumps(BANK.decision("record")), cluster_id=BANK.cluster_id)
    assert ("order-17", "shipped") == (proved.transaction.user_id, proved.transaction.kind)


def test_signers_and_keys_are_reported():
    paid = decision(SIGNED.decision("payment", "vault"))
    assert ((BEN, ANN), (BEN, ANN), 2) == (paid.signed_by, paid.state.keys, paid.state.threshold)
    declined = decision(SIGNED.decision("decline", "vault"))
    assert ("signature_required", (ANN,)) == (declined.reason, declined.signed_by)
    for name, key in [("record", EVE), ("conditional", ANN)]:
        assert (key,) == verify_proof(json.dumps(SIGNED.decision(name)), signed_by=[key]).signed_by
    assert [((), [BEN, ANN], 2), ((BEN, ANN), None, 2), ((BEN, ANN), [], 0)] == [
        (one.signed_by, one.operation.get("keys"), one.state.threshold)
        for one in verify_statement(lines(SIGNED.statement("vault"))).entries
    ]


def test_a_required_signer_must_have_signed_the_disclosed_operation():
    paid = SIGNED.decision("payment", "vault")
    for keys in ([ANN.upper(), bytes.fromhex(BEN)], ANN):
        assert "posted" == verify_decision(json.dumps(paid), signed_by=keys).outcome
    with pytest.raises(PolicyError, match=f"{EVE} is required, but the key did not sign"):
        verify_decision(json.dumps(paid), signed_by=[ANN, EVE])
    with pytest.raises(PolicyError, match="withholds the operation"):
        verify_decision(json.dumps(edited(paid, "decision.operation", None)), signed_by=[ANN])
    with pytest.raises(ValueError, match="a key in signed_by"):
        verify_decision(json.dumps(paid), signed_by="")
    plain = run(BANK.builder().transaction(BANK.receipt("plain"), len(BANK.blocks)))
    for text in (msgspec.json.encode(plain), json.dumps(SIGNED.decision("record"))):
        with pytest.raises(PolicyError, match="did not sign"):
            verify_proof(text, signed_by=[ANN])


def test_plain_record_in_a_mixed_block_keeps_its_format():
    proof = run(BANK.builder().transaction(BANK.receipt("plain"), len(BANK.blocks)))
    assert "bitnexus-proof/1" == proof.format
    assert 4 == verify_proof(msgspec.json.encode(proof), cluster_id=BANK.cluster_id).index


def test_other_accounts_are_withheld():
    proof = BANK.decision("payment", "shop")
    assert b"8001".hex() not in json.dumps(proof)
    assert b"8001".hex() in json.dumps(BANK.decision("payment", "ada"))
    assert 1 == decision(proof).withheld_results
    own, other = (decision(BANK.decision("decline", account)) for account in ("ada", "shop"))
    assert {"account": "ada", "available": "80.01"} == own.facts
    assert ("insufficient_funds", {}, 1) == (other.reason, other.facts, other.withheld_results)


def test_operation_with_a_version_outside_the_scope_is_withheld():
    proved = decision(BANK.decision("versioned", "shop", scope={"shop"}), allow=())
    assert (None, "posted", Decimal(1)) == (proved.operation, proved.outcome, proved.state.amount)
    own = decision(BANK.decision("versioned", "ada", scope={"ada"}))
    assert {"ada": 3} == own.operation["if_version"]
    hidden = [one for one in statement(scope={"ada"}).entries if one.operation is None]
    assert [(5, "undisclosed")] == [(one.state.version, one.outcome) for one in hidden]


@pytest.mark.parametrize("limit", [1, 3, 100])
@pytest.mark.parametrize(
    ("start", "end", "opening", "closing", "versions", "through", "is_attested"),
    [
        (None, None, "0.00", "77.01", range(1, 12), 8, True),
        (4, 5, "100.00", "79.01", range(3, 8), 5, False),
        (6, None, "79.01", "77.01", range(8, 12), 8, True),
        (None, 1, "0.00", "0.00", (), 1, False),
        (8, 20, "77.01", "77.01", (), 8, True),
    ],
)
def test_statement_covers_its_period(
    limit, start, end, opening, closing, versions, through, is_attested
):
    proved = statement(from_us=start and time_of(start), to_us=end and time_of(end), limit=limit)
    assert (opening, closing) == (str(proved.opening_balance), str(proved.closing_balance))
    assert list(versions) == [entry.state.version for entry in proved.entries]
    assert (time_of(through), is_attested) == (proved.through_us, proved.attested_by is not None)


@pytest.mark.parametrize(("at", "balance", "count"), [(None, "77.01", 1), (4, "79.01", 2)])
def test_balance_proof_discloses_no_operation(at, balance, count):
    (page,) = BANK.statement("ada", balance_only=True, to_us=at and time_of(at))
    entries = [entry for block in page["blocks"] for entry in block["entries"]]
    assert [None] * count == [entry["operation"] for entry in entries]
    assert balance == str(verify_statement(lines([page])).closing_balance)


@pytest.mark.parametrize("limit", ["PAGE_READ_BYTES", "PAGE_DISCLOSED_BYTES"])
def test_page_ends_at_its_size_limit(monkeypatch, limit):
    monkeypatch.setattr(make, limit, 1)
    assert (6 if limit == "PAGE_READ_BYTES" else 11) == len(BANK.statement("ada"))
    assert 11 == len(statement().entries)


def test_page_reads_each_block_once(monkeypatch):
    hashed = []
    levels_of = disclosure._levels_of
    monkeypatch.setattr(
        disclosure, "_levels_of", lambda block: hashed.append(block.index) or levels_of(block)
    )
    BANK.statement("ada")
    assert [2, 3, 4, 5, 6, 7] == hashed


def test_pages_may_come_from_different_members():
    one, other = (BANK.statement("ada", limit=6, by=name) for name in ("node1", "node2"))
    assert "node2" == verify_statement(lines([one[0], other[1]])).attested_by.name


@pytest.mark.parametrize("name", DECISIONS)
def test_tampered_decision_is_rejected(name):
    text, field = DECISIONS[name]
    with pytest.raises(ProofError) as caught:
        verify_decision(text, cluster_id=BANK.cluster_id, allow=OUTCOMES)
    assert field == caught.value.field


@pytest.mark.parametrize("name", STATEMENTS)
def test_tampered_statement_is_rejected(name):
    text, field = STATEMENTS[name]
    with pytest.raises(ProofError) as caught:
        verify_statement(text, cluster_id=BANK.cluster_id)
    assert field == caught.value.field
