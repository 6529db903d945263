"""Edits each field of each proof format in turn, and verifies the result in Python and JavaScript.

A verifier must reject the edit or report exactly what it reported before. The only exceptions are
the parts that a holder may withhold, and the period, whose result is compared with the whole chain.
The period of a short proof is signed, so it is no exception.
"""

import json
from dataclasses import replace
from itertools import product

import pytest

from bitnexus import ProofError
from bitnexus.node.api.messages.serializers import time_text
from bitnexus.node.proofs.decisions import OUTCOMES
from tests.browser.account_cases import GOLDEN
from tests.browser.proof_cases import GOLDEN as RECORD
from tests.browser.proof_cases import VECTORS, recovery_cases
from tests.browser.verifiers import in_node
from tests.node.proofs.bank import lines, time_of
from tests.node.proofs.policy_cases import policy_cases
from tests.node.proofs.tampering import BANK, edited, field_edits, repeated_keys
from tests.support.own_cluster import verify_decision, verify_proof, verify_statement

PERIOD = {"from_us", "to_us", "balance_only", "from_date", "to_date"}
PAYMENTS = json.loads((VECTORS / "payments.json").read_text(encoding="utf-8"))
SHORT = json.loads((VECTORS / "short.json").read_text(encoding="utf-8"))
AUTHORS = json.loads((VECTORS / "author_proofs.json").read_text(encoding="utf-8"))
PROOFS = {
    "bitnexus-proof/1": [RECORD],
    "bitnexus-proof/2": [json.loads(next(recovery_cases())[0].text)],
    "bitnexus-proof/3": next(
        [json.loads(case.text)]
        for case in policy_cases()
        if "bitnexus-proof/3" in case.text and isinstance(case.expected, list)
    ),
    "payment": [GOLDEN["payment"]],
    "decline": [GOLDEN["decline"]],
    "statement": GOLDEN["statement"],
    "balance": GOLDEN["balance"],
    "up to": [PAYMENTS["up_to"]],
    "with author": [AUTHORS["with_author"]],
    "by date": PAYMENTS["by_date"],
    "short statement": SHORT["statement"],
    "short balance": SHORT["balance"],
}


def in_python(text, cluster_id):
    """Return everything that the verifier reports, or None if it rejects the proof."""
    try:
        if "bitnexus-statement/" in text:
            proved = verify_statement(text, cluster_id=cluster_id)
        elif "bitnexus-decision/" in text:
            proved = verify_decision(text, cluster_id=cluster_id, allow=OUTCOMES)
        else:
            proved = verify_proof(text, cluster_id=cluster_id)
    except ProofError:
        return None
    return replace(proved, document=b"")


@pytest.fixture(params=["python", "javascript"])
def verify_all(request, tmp_path):
    def verify(texts, cluster_id):
        if request.param == "python":
            return [in_python(text, cluster_id) for text in texts]
        cases = [[text, cluster_id, {"allow": OUTCOMES}] for text in texts]
        return [one if one["ok"] else None for one in in_node(tmp_path, "checkFile", cases)]

    return verify


@pytest.mark.parametrize("name", PROOFS)
def test_edited_field_is_rejected_or_not_reported(verify_all, name):
    pages = PROOFS[name]
    edits = [
        (path, lines(changed))
        for path, changed in field_edits(pages)
        if path.count(".") and ("short" in name or path.rpartition(".")[2] not in PERIOD)
    ]
    texts = [lines(pages), *(text for _, text in edits)]
    honest, *results = verify_all(texts, pages[0]["cluster_id"])
    assert honest is not None
    accepted = [(path, one) for (path, _), one in zip(edits, results, strict=True) if one]
    changed = {path for path, one in accepted if one != honest}
    assert all(path.endswith(".results") for path in changed), "a holder may only withhold results"
    unread = {path.rpartition(".")[2] for path, _ in accepted if path not in changed}
    assert unread <= {"next", "approval"}
    assert not any("summary" in path for path, _ in accepted)


@pytest.mark.parametrize("name", PROOFS)
def test_duplicate_key_is_rejected(verify_all, name):
    texts = list(repeated_keys(PROOFS[name]))
    assert len(texts) > 10
    assert [None] * len(texts) == verify_all(texts, PROOFS[name][0]["cluster_id"])


def claims_of(result):
    """Return a statement's times, its balances and its versions."""
    if isinstance(result, dict):
        one = result["statement"]
        times = one["from"], one["to"], one["through"]
        versions = [entry["state"]["version"] for entry in one["entries"]]
        return *times, one["balance_only"], one["opening_balance"], one["closing_balance"], versions
    times = (one and time_text(one) for one in (result.from_us, result.to_us, result.through_us))
    balances = str(result.opening_balance), str(result.closing_balance)
    return *times, result.balance_only, *balances, [one.state.version for one in result.entries]


@pytest.mark.parametrize(
    "query",
    [
        {"size": 4, "balance_only": True},
        {"size": 5, "from_us": time_of(3)},
        {"from_us": time_of(3), "to_us": time_of(3)},
    ],
)
def test_moved_period_reports_only_what_the_whole_chain_confirms(verify_all, query):
    """The first two proofs are older than most of the account's entries."""
    (page,) = BANK.statement("ada", **query)
    times = [None, time_of(2), time_of(3), time_of(3) + 1, time_of(4), time_of(6)]
    texts = [
        lines([page | {"from_us": start, "to_us": end, "balance_only": is_balance}])
        for start, end, is_balance in product(times, times, (False, True))
    ]
    entries = verify_statement(lines(BANK.statement("ada"))).entries
    history = [(time_text(one.timestamp_us), one.state) for one in entries]
    accepted = [claims_of(one) for one in verify_all(texts, BANK.cluster_id.hex()) if one]
    assert accepted
    for start, end, through, is_balance, opening, closing, versions in accepted:
        assert (start or "") <= through
        assert end in {None, through}
        known = [(time, state) for time, state in history if time <= through]
        before = [state for time, state in known if is_balance or time < (start or "")]
        assert opening == (str(before[-1].balance) if before else "0.00")
        assert closing == str(known[-1][1].balance)
        assert versions == [state.version for _, state in known[len(before) :]]


def test_statement_of_a_period_after_the_last_block_is_a_balance_proof():
    """An idle cluster issues the same bytes as a holder who moves an old proof."""
    honest = BANK.statement("ada", from_us=time_of(20), to_us=time_of(30))
    moved = edited(BANK.statement("ada", balance_only=True), "0.balance_only", False)
    assert honest == [moved[0] | {"from_us": time_of(20), "to_us": time_of(30)}]
    proved, balance = (verify_statement(lines(one)) for one in (honest, GOLDEN["balance"]))
    assert replace(balance, document=proved.document, starts_after_head=True) == proved
