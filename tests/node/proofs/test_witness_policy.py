"""Policies that require witnesses, in the Python verifier."""

import pytest

from bitnexus import Policy, ProofError, verify_decision, verify_statement
from tests.node.proofs.witness_cases import INVALID_POLICIES, PINNED, witness_cases

CASES = witness_cases()


@pytest.mark.parametrize("name", CASES)
def test_proof_needs_the_cosignatures_that_the_policy_requires(name):
    proof, fields, expected = CASES[name]
    verify = verify_statement if name.startswith("statement") else verify_decision
    if isinstance(expected, str):
        with pytest.raises(ProofError, match=expected):
            verify(proof, policy=Policy(**fields))
    else:
        proved = verify(proof, policy=Policy(**fields))
        assert expected == [str(one.witness) for one in proved.witnesses]


@pytest.mark.parametrize("fields", INVALID_POLICIES)
def test_invalid_policy_is_rejected(fields):
    with pytest.raises(ValueError, match=r"^witness"):
        Policy(**PINNED, **fields)
