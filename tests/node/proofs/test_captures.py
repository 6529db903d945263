"""A payer proves a capture with the proof of its hold, but never more than the payee received."""

import json

import pytest

from bitnexus import PaymentError, Policy, ProofError, verify_payment
from bitnexus.node.proofs.signed_head import parse_head
from bitnexus.node.protocol.input.operations import open_operation
from tests.node.cli_stage import run
from tests.node.proofs.bank import Bank, pay
from tests.node.proofs.capture_cases import CAPTURES, generated_claims
from tests.node.proofs.payments_bank import follow
from tests.node.proofs.policy_cases import signed


@pytest.mark.parametrize("name", CAPTURES)
def test_capture_with_the_proof_of_its_hold(tmp_path, name):
    capture, hold, paid, refusal = CAPTURES[name]
    files = tmp_path / "capture.json", tmp_path / "hold.json"
    for file, proof in zip(files, (capture, hold), strict=True):
        file.write_text(json.dumps(proof))
    options = ("--paid", *paid.split(), "--hold", files[1], "--cluster-id", hold["cluster_id"])
    result = run("proof", "verify", files[0], *options)
    assert (31 if refusal else 0) == result.code
    assert (refusal or f"{paid.removeprefix('shop ')} shop") in result.stdout + result.stderr


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 20))]
)
def test_no_combination_of_proofs_shows_another_amount_than_the_payee_received(seed):
    passed = 0
    for claim, is_true, must_pass in generated_claims(seed):
        try:
            proved = verify_payment(**claim)
        except PaymentError:
            assert not must_pass, claim
        else:
            assert is_true, claim
            assert proved.discloses != "shop"
            passed += 1
    assert passed


@pytest.mark.parametrize(("shown", "reference"), [("ada", None), ("shop", "order-17")])
def test_the_hold_must_satisfy_the_policy_too(shown, reference):
    """The hold supplies the payee in the first case, and the reference in the second."""
    bank = Bank((3,))
    for name in ("ada", "shop"):
        bank.decide(opening=open_operation(name, currency="EUR", floor=None, key="k"))
    bank.decide(hold=pay("hold", "ada", "shop", "50", hold_s=600, reference="order-17"))
    bank.decide(capture=follow(bank, "capture", "hold"))

    def proof(name, signers):
        document = bank.decision(name, shown)
        return json.dumps(document | {"head": signed(parse_head(document["head"]).text, signers)})

    def verify(hold):
        terms = {"reference": reference, "hold": hold, "policy": Policy(bank.cluster_id)}
        return verify_payment(proof("capture", "12"), "shop", "50", "EUR", **terms)

    assert bank.ids["capture"] == verify(proof("hold", "12")).id.bytes
    with pytest.raises(ProofError, match="hold"):
        verify(proof("hold", "2"))
