"""`verify_payment` and `proof verify --paid`: which proofs show that an account was paid."""

import json
from decimal import Decimal
from functools import partial

import msgspec
import pytest

from bitnexus import NetAmount, PaymentError, ProofError, verify_payment
from bitnexus.cluster.errors import ExitCode
from tests.node.cli_stage import run
from tests.node.proofs.payment_cases import CAPTURE, CASES, HOLD, NETTED, PAID, RECORD
from tests.node.proofs.tampering import FORGED_NAME, SHOP, edited
from tests.support.own_cluster import trusting, verify_decision, verify_proof, verify_statement

CLUSTER = ("--cluster-id", SHOP.cluster_id.hex())


def saved(directory, proof):
    file = directory / "proof.json"
    file.write_text(json.dumps(proof))
    return file


@pytest.mark.parametrize("name", CASES)
def test_only_the_exact_net_credit_is_a_payment(tmp_path, name):
    proof, wanted, refusal = CASES[name]
    paid, reference = wanted.split()[:3], "".join(wanted.split()[3:]) or None
    options = ("--paid", *paid, *(["--reference", reference] if reference else []))
    result = run("proof", "verify", saved(tmp_path, proof), *options, *CLUSTER)
    arguments = {"reference": reference, "cluster_id": SHOP.cluster_id}
    if refusal is None:
        assert proof["id"] == str(verify_payment(json.dumps(proof), *paid, **arguments).id)
        assert 0 == result.code
        assert "{} received {} {}.".format(*paid) in result.stdout
        return
    with pytest.raises(PaymentError, match=refusal):
        verify_payment(json.dumps(proof), *paid, **arguments)
    assert (ExitCode.NOT_A_PAYMENT, "") == (result.code, result.stdout)
    assert refusal in result.error


@pytest.mark.parametrize(
    ("hold", "reference", "code", "message"),
    [
        (HOLD, "order-3", 0, "shop received 20 EUR"),
        (HOLD, "order-1", 31, "is 'order-3', but 'order-1' is required"),
        (PAID, "order-1", 31, f"hold: is the proof of {PAID['id']}"),
        (PAID | {"id": HOLD["id"]}, "order-1", 19, "hold: "),
        (HOLD | {"cluster_id": "00" * 32}, "order-3", 19, "another cluster"),
        (edited(HOLD, "decision.operation", None), "order-3", 31, "is withheld"),
    ],
)
def test_capture_inherits_the_reference_of_its_proved_hold(
    tmp_path, hold, reference, code, message
):
    hold_file = tmp_path / "hold.json"
    hold_file.write_text(json.dumps(hold))
    options = ("--paid", "shop", "20", "EUR", "--reference", reference, "--hold", hold_file)
    result = run("proof", "verify", saved(tmp_path, CAPTURE), *options, *CLUSTER)
    assert code == result.code
    assert message in (result.error if code else result.stdout)


def test_payment_needs_the_trusted_cluster(tmp_path, monkeypatch):
    command = ("proof", "verify", saved(tmp_path, PAID), "--paid", "shop", "19.90", "EUR")
    assert ExitCode.USAGE == run(*command).code
    for pinned, code in [("00" * 32, ExitCode.VERIFY_FAILED), (SHOP.cluster_id.hex(), 0)]:
        monkeypatch.setenv("BITNEXUS_CLUSTER_ID", pinned)
        assert code == run(*command).code
    with pytest.raises(ValueError, match="needs `cluster_id`"):
        verify_payment(json.dumps(PAID), "shop", "19.90", "EUR")
    with pytest.raises(ProofError, match="another cluster"):
        verify_payment(json.dumps(PAID), "shop", "19.90", "EUR", cluster_id=bytes(32))


@pytest.mark.parametrize(
    "options",
    [
        "--paid eve -19.90 EUR",
        "--paid shop 0 EUR",
        "--paid shop 19,90 EUR",
        "--paid shop 19.90 eur",
        "--paid shop 19.90 EUR --allow held",
        "--reference order-1",
        "--hold hold.json",
    ],
)
def test_invalid_payment_options_are_usage_errors(tmp_path, options):
    result = run("proof", "verify", saved(tmp_path, PAID), *options.split(), *CLUSTER)
    assert (ExitCode.USAGE, "") == (result.code, result.stdout)


@pytest.mark.parametrize(
    ("verify", "proof"),
    [
        (partial(verify_payment, account="shop", amount="19.90", currency="EUR"), PAID),
        (verify_decision, PAID),
        (verify_proof, msgspec.to_builtins(RECORD)),
        (verify_statement, SHOP.statement("shop")[0]),
    ],
)
def test_verifiers_ignore_a_byte_order_mark_and_name_invalid_arguments(verify, proof):
    text = "\ufeff" + json.dumps(proof)
    for raw in (text, text.encode()):
        assert verify(raw, cluster_id=SHOP.cluster_id).document == text.encode()
    with pytest.raises(TypeError, match="JSON text as bytes or str, not dict"):
        verify(proof, cluster_id=SHOP.cluster_id)
    with pytest.raises(ValueError, match="cluster_id: must be 64 hex digits"):
        verify(text, cluster_id="abc")


def test_postings_that_cancel_each_other_are_shown_net(tmp_path):
    net = {"eve": "-0.01", "shop": "0", "savings": "0.01"}
    expected = tuple(NetAmount(name, Decimal(amount), "EUR") for name, amount in net.items())
    assert expected == verify_decision(json.dumps(NETTED)).net_amounts
    file = saved(tmp_path, NETTED)
    lines = run("proof", "verify", file, trusting(file)).stdout.splitlines()
    shown = [line.split()[3:] for line in lines if line.startswith("posting")]
    assert [[amount, "EUR", name] for name, amount in net.items()] == shown
    document = run("proof", "verify", file, trusting(file), "--json").document
    assert net == {one["account"]: one["amount"] for one in document["net_amounts"]}
    for name in ("hold", "decline"):
        proof = json.dumps(SHOP.decision(name, "eve"))
        assert () == verify_decision(proof, allow=["held", "declined"]).net_amounts


def test_control_and_direction_characters_are_escaped(tmp_path):
    for proof in (SHOP.decision("forged", FORGED_NAME), SHOP.statement(FORGED_NAME)[0]):
        file = saved(tmp_path, proof)
        text, as_json = (
            run("proof", "verify", file, trusting(file)),
            run("proof", "verify", file, trusting(file), "--json"),
        )
        for result in (text, as_json):
            assert all(map(str.isprintable, result.stdout.split("\n")))
            assert r"\nshop: 1000 EUR\n\u202e" in result.stdout
        assert FORGED_NAME == as_json.document.get("state", as_json.document)["account"]
    with pytest.raises(ProofError) as caught:
        verify_decision(json.dumps(PAID | {FORGED_NAME: 1}))
    assert str(caught.value).isprintable()
