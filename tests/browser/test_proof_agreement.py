"""The JavaScript checker agrees with `bitnexus proof verify`, in Chromium and in Node.js."""

import json

import pytest

from bitnexus.cluster.cli.proof_report import disclosure_text
from bitnexus.node.proofs.decisions import OUTCOMES, verify_decision, without_balance
from tests.browser.account_cases import account_cases, javascript_verdict, python_verdict
from tests.browser.proof_cases import Chain, all_cases, encode, recovery_cases
from tests.browser.verifiers import in_chromium, in_node
from tests.node.proofs.policy_cases import policy_cases
from tests.node.proofs.reopenings import generated_documents
from tests.node.proofs.short_cases import short
from tests.node.proofs.tampering import BANK, DATED, NOVEMBER, PAYMENTS, lines


@pytest.fixture(params=["chromium", pytest.param("node", marks=pytest.mark.thorough)])
def check(request, tmp_path):
    """Call a function of proof.js with each of many lists of arguments."""
    if request.param == "node":
        return lambda method, cases: in_node(tmp_path, method, cases)
    page = request.getfixturevalue("page")
    return lambda method, cases: in_chromium(page, method, cases)


def verdict_of(result):
    """Convert a result to the form of `Case.verdict`."""
    if not result["ok"]:
        return {"field": result["steps"][-1]["field"]}
    return {
        "user": result["transaction"]["user_id"],
        "payload": json.loads(result["transaction"]["payload_json"]),
        "signer": result["head"]["signer"],
        "members": sorted([one["name"], one["peer"]] for one in result["members"]),
    }


def test_every_proof_is_judged_as_the_ledger_judges_it(check):
    cases = all_cases()
    results = check("checkProof", [[case.text, case.ledger_id] for case in cases])
    verdicts = {case.name: json.loads(json.dumps(case.verdict())) for case in cases}
    judged = {case.name: verdict_of(result) for case, result in zip(cases, results, strict=True)}
    differing = {
        name: (verdict, judged[name])
        for name, verdict in verdicts.items()
        if repr(verdict) != repr(judged[name])  # so that 1.0 is not 1
    }
    assert {} == differing
    assert {True, False} == {"field" in verdict for verdict in verdicts.values()}


def test_only_the_registered_recovery_key_appoints_a_member_and_the_recovery_is_shown(check):
    cases, expected = zip(*recovery_cases(), strict=True)
    results = check("checkProof", [[case.text, case.ledger_id] for case in cases])

    assert list(expected) == [result["ok"] for result in results]
    assert "with the recovery key, which replaced all members with node3" in str(results[0])


def test_a_chain_has_only_grown_since_a_head_was_kept(check):
    chain = Chain()
    for number in range(1, 12):
        chain.seal(encode(number, number=number))
    other = Chain()
    for number in range(1, 12):
        other.seal(encode(-number, number=number))
    proof, ledger_id = json.dumps(chain.prove()), chain.cluster_id

    def latest(size, **changes):
        return {"proof": proof, "consistency": json.dumps({**chain.consistency(size), **changes})}

    sizes = range(1, len(chain.blocks) + 1)
    grown = [[chain.head(size), latest(size), ledger_id] for size in sizes]
    assert [True] * len(sizes) == [result["ok"] for result in check("checkHead", grown)]

    longer = Chain(list(chain.blocks)).seal(encode(0))
    refused = {
        "head": [
            [chain.head(3), latest(3), "00" * 32],
            [chain.head(3).replace("\n3\n", "\n4\n"), latest(4), ledger_id],
            [chain.head(3, by="node3"), latest(3), ledger_id],
            [longer.head(), {"proof": proof, "consistency": None}, ledger_id],
            ["3", latest(3), ledger_id],
        ],
        "path": [
            *([other.head(size), latest(size), ledger_id] for size in sizes[1:]),
            [chain.head(3), latest(4), ledger_id],
            [chain.head(3), latest(3, path=[]), ledger_id],
            [chain.head(3), latest(3, path=["00" * 32] * 4), ledger_id],
        ],
        "$": [[chain.head(3), latest(3, path=["00"]), ledger_id]],
    }
    for field, cases in refused.items():
        results = check("checkHead", cases)
        assert [field] * len(cases) == [result["steps"][-1]["field"] for result in results]


def test_decisions_and_statements_get_the_same_verdicts_as_in_python(check):
    cases = account_cases()
    results = check("checkFile", [[text, BANK.cluster_id.hex()] for text in cases.values()])
    expected = {name: python_verdict(text) for name, text in cases.items()}
    assert expected == dict(zip(cases, map(javascript_verdict, results), strict=True))


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 6))]
)
def test_reopened_periods_get_the_same_verdicts_as_in_python(check, seed):
    cluster_id, texts = generated_documents(seed)
    results = check("checkFile", [[text, cluster_id] for text in texts])
    expected = [python_verdict(text, cluster_id) for text in texts]
    assert expected == list(map(javascript_verdict, results))


def test_no_proof_passes_without_the_id_of_its_cluster(check):
    texts = json.dumps(BANK.decision("payment", "ada")), lines(BANK.statement("ada"))
    ids = BANK.cluster_id.hex(), None, "", "ab" * 32
    results = check("checkFile", [[text, cluster_id] for text in texts for cluster_id in ids])
    assert [True, False, False, False] * 2 == [result["ok"] for result in results]


def test_balances_are_removed_and_described_as_in_python(check):
    texts = [json.dumps(PAYMENTS.decision(name, "ada")) for name in PAYMENTS.ids]
    bare = check("withoutBalance", [[text] for text in texts])
    expected = [json.loads(without_balance(text.encode())) for text in texts]
    assert expected == list(map(json.loads, bare))
    proved = [
        verify_decision(text, cluster_id=PAYMENTS.cluster_id, allow=OUTCOMES) for text in bare
    ]
    assert list(map(disclosure_text, proved)) == check("disclosureOf", [[text] for text in bare])


def test_a_decline_passes_only_with_an_opt_in(check):
    given = [json.dumps(BANK.decision("decline", "ada")), BANK.cluster_id.hex()]
    options = [{}, {"allow": ["held"]}, {"allow": ["declined"]}]
    results = check("checkDecision", [[*given, option] for option in options])
    assert [False, False, True] == [result["ok"] for result in results]
    assert [False] == [result["ok"] for result in check("checkProof", [given])]


def test_policies_get_the_same_verdicts_as_in_python(check):
    cases = policy_cases()
    given = [[case.text, case.policy["cluster_id"], {"policy": case.policy}] for case in cases]
    verdicts = [
        sorted(result["head"]["cosigners"]) if result["ok"] else result["steps"][-1]["field"]
        for result in check("checkFile", given)
    ]
    names = [case.name for case in cases]
    assert {case.name: case.expected for case in cases} == dict(zip(names, verdicts, strict=True))


def test_policy_applies_to_the_note_of_a_short_proof(check):
    (one,), (other,) = (short(DATED, *NOVEMBER, by=name) for name in ("node1", "node2"))
    one["head"] += other["head"].partition("\n\n")[2]
    texts = [json.dumps(one)]
    one["summary"]["note"] += other["summary"]["note"].partition("\n\n")[2]
    texts.append(json.dumps(one))
    single, both = check("checkFile", [[text, one["cluster_id"], {"policy": {}}] for text in texts])
    assert "summary.note" == single["steps"][-1]["field"]
    assert ["node1", "node2"] == both["statement"]["attesters"]
