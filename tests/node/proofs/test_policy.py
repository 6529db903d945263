"""Policies reject the proofs that one malicious key can make, in Python and on the command line."""

import json

import pytest

from bitnexus import (
    Policy,
    PolicyError,
    ProofError,
    verify_decision,
    verify_proof,
    verify_statement,
)
from bitnexus.cluster.errors import ExitCode
from bitnexus.node.proofs.shapes import DECISION_FORMAT, STATEMENT_FORMAT
from bitnexus.node.proofs.verify import format_of
from tests.node.cli_stage import run
from tests.node.proofs.policy_cases import INVALID_POLICIES, policy_cases

CASES = {case.name: case for case in policy_cases()}
VERIFIERS = {DECISION_FORMAT: verify_decision, STATEMENT_FORMAT: verify_statement}


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_verdict(case):
    verify = VERIFIERS.get(format_of(case.text), verify_proof)
    assert () == verify(case.text, cluster_id=case.policy["cluster_id"]).cosigners
    try:
        proved = verify(case.text, policy=Policy(**case.policy))
    except ProofError as error:
        verdict = error.field
    else:
        verdict = sorted(member.name for member in proved.cosigners)
    assert case.expected == verdict


def test_the_error_names_the_missing_voters():
    case = CASES["one key adds its own members"]
    message = r"block 2 changes the voters with 1 of the 2 required .*\(missing: node2, node3\)"
    with pytest.raises(PolicyError, match=message):
        verify_proof(case.text, policy=Policy(**case.policy))


def test_the_error_names_a_mistyped_pinned_key():
    case = CASES["pinned: a majority by default"]
    policy = Policy(case.policy["cluster_id"], keys=[*case.policy["keys"], "ab" * 32], threshold=3)
    with pytest.raises(PolicyError, match=rf"missing: node2, {'ab' * 32} \(not a member\)"):
        verify_proof(case.text, policy=policy)


def test_a_policy_file_may_have_a_byte_order_mark():
    text = json.dumps({"cluster_id": "ab" * 32})
    for saved in ("\ufeff" + text, text.encode("utf-8-sig"), text.encode("utf-16")):
        assert Policy("ab" * 32) == Policy.from_json(saved)


def test_a_repeated_field_cannot_replace_a_requirement():
    with pytest.raises(ValueError, match="`keys` occurs more than once"):
        Policy.from_json(f'{{"cluster_id": "{"ab" * 32}", "keys": ["{"cd" * 32}"], "keys": []}}')


def test_a_threshold_needs_its_list():
    with pytest.raises(ValueError, match="threshold needs a list of `keys`"):
        Policy(bytes(32), threshold=3)
    with pytest.raises(ValueError, match="witness_threshold needs a list of `witnesses`"):
        Policy(bytes(32), witness_threshold=1)


@pytest.mark.parametrize("policy", ["policy.json", {}])
def test_a_policy_of_another_type_is_rejected(policy):
    with pytest.raises(TypeError, match="must be a Policy"):
        verify_proof(CASES["two of three"].text, policy=policy)


def test_a_policy_rejects_the_majority_of_another_cluster():
    with pytest.raises(ProofError, match="another cluster"):
        verify_proof(CASES["two of three"].text, policy=Policy(bytes(32)))


@pytest.mark.parametrize("text", INVALID_POLICIES)
def test_an_invalid_policy_file_is_rejected(tmp_path, text):
    (tmp_path / "policy").write_text(text)
    result = run("proof", "verify", tmp_path / "proof", "--policy", tmp_path / "policy")
    assert (ExitCode.INPUT, True) == (result.code, "is not a policy" in result.error)


def test_the_command_accepts_a_recovery_only_by_its_hash(tmp_path):
    case, file, policy = CASES["accepted recovery"], tmp_path / "proof", tmp_path / "policy"
    file.write_text(case.text)
    policy.write_text(json.dumps(case.policy))
    (block_hash,) = case.policy["accepted_recoveries"]
    verify, known = ("proof", "verify", file), ("--cluster-id", case.policy["cluster_id"])

    rejected = run(*verify, *known, "--majority")
    assert (ExitCode.VERIFY_FAILED, True) == (rejected.code, block_hash in rejected.error)
    for options in ((*known, "--majority", "--accept-recovery", block_hash), ("--policy", policy)):
        accepted = run(*verify, *options)
        assert "satisfies the policy. It is signed by node1." in accepted.stdout
        assert "Block 1 is a forced recovery" in accepted.stdout
    for options in (
        ("--majority",),
        (*known, "--accept-recovery", block_hash),
        (*known, "--majority", "--accept-recovery", "1"),
        ("--majority", "--policy", policy),
        ("--cluster-id", "00" * 32, "--policy", policy),
    ):
        assert ExitCode.USAGE == run(*verify, *options).code
