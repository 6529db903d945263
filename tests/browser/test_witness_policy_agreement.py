"""Policies that require witnesses give the same verdicts in the browser as in Python."""

import json

import pytest
from playwright.sync_api import Error, expect

from tests.browser.verifiers import checker, give, heading, in_chromium
from tests.node.proofs.witness_cases import INVALID_POLICIES, PINNED, payment, witness_cases

__all__ = ["checker"]
CASES = witness_cases()


def test_javascript_reaches_the_expected_verdicts(page):
    calls = [[proof, one["cluster_id"], {"policy": one}] for proof, one, _ in CASES.values()]
    results = in_chromium(page, "checkFile", calls)
    for (name, (_, _, expected)), result in zip(CASES.items(), results, strict=True):
        assert isinstance(expected, list) == result["ok"], name
        if result["ok"]:
            assert expected == [one["vkey"] for one in result["head"]["witnesses"]], name
        else:
            assert expected in result["steps"][-1]["detail"], name
    for fields in INVALID_POLICIES:
        with pytest.raises(Error, match=r"Invalid policy: .*witness"):
            in_chromium(page, "checkFile", [[payment(), PINNED["cluster_id"], {"policy": fields}]])


def test_checker_applies_the_witnesses_of_a_policy_file(checker):
    proof, policy, _ = CASES["majority by default"]
    file = {"name": "p.json", "mimeType": "application/json", "buffer": json.dumps(policy).encode()}
    checker.get_by_label("policy file").set_input_files(file)
    give(checker, proof, policy["cluster_id"])
    expect(heading(checker, "The proof is valid")).to_be_visible()
    expect(checker.get_by_text("cosigned it. The policy requires 2 of 3.")).to_be_visible()
    give(checker, payment(), policy["cluster_id"])
    expect(heading(checker, "The proof does not satisfy the policy")).to_be_visible()
    file["buffer"] = file["buffer"][:-1] + b', "witnesses": []}'
    checker.get_by_label("policy file").set_input_files(file)
    expect(checker.get_by_text("p.json has a field more than once.")).to_be_visible()
    file["buffer"] = payment().encode()
    checker.get_by_label("policy file").set_input_files(file)
    expect(checker.get_by_text("p.json is a proof, not a policy.")).to_be_visible()
