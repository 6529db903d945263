"""A proof discloses a decision's author only on request, and binds it to that decision."""

import json

import pytest

from bitnexus import ProofError, verify_decision, verify_payment, verify_proof
from bitnexus.node.proofs.decisions import OUTCOMES, without_balance
from tests.browser.proof_cases import VECTORS
from tests.node.proofs.authors_bank import AUTHORS, tampered_proofs, vectors
from tests.node.proofs.bank import lines
from tests.node.proofs.payments_bank import by_date
from tests.node.proofs.short_cases import short
from tests.programs import require_program
from tests.support.releases import unpack_old_release
from tests.support.subprocesses import run_captured

TAMPERED = tampered_proofs()
OLD_PYTHON = """
import json, sys
import bitnexus
assert bitnexus.__file__.startswith(sys.argv[1]), bitnexus.__file__
def is_valid(text):
    try:
        if "bitnexus-statement/" in text:
            return bool(bitnexus.verify_statement(text))
        return bool(bitnexus.verify_decision(text, allow=["held", "declined"]))
    except bitnexus.ProofError:
        return False
print(json.dumps([is_valid(text) for text in json.load(sys.stdin)]))
"""
OLD_JAVASCRIPT = """
import { readFileSync } from "node:fs";
const { checkFile } = await import(`${process.argv[1]}/node/web/account_proof.js`);
const options = { allow: ["held", "declined"] };
const check = async (text) => (await checkFile(text, process.argv[2], options)).ok;
console.log(JSON.stringify(await Promise.all(JSON.parse(readFileSync(0)).map(check))));
"""


def verified(proof):
    return verify_decision(json.dumps(proof), cluster_id=AUTHORS.cluster_id, allow=OUTCOMES)


def default_proofs():
    texts = [json.dumps(AUTHORS.decision(name, "ada")) for name in AUTHORS.ids]
    statements = [AUTHORS.statement("ada"), AUTHORS.statement("shop", balance_only=True)]
    statements += [by_date(AUTHORS, None, None, lock="lock"), short(AUTHORS, None, None)]
    return [*texts, *map(lines, statements)]


def test_proofs_match_the_vectors():
    pinned = json.loads((VECTORS / "author_proofs.json").read_text(encoding="utf-8"))
    assert pinned == vectors()
    assert [None, "checkout"] == [verified(proof).author for proof in pinned.values()]


@pytest.mark.parametrize("name", AUTHORS.ids)
def test_proof_shows_the_author_on_request(name):
    default, requested = AUTHORS.decision(name, "ada"), AUTHORS.with_author(name, "ada")
    author = AUTHORS.authors[name]
    assert (None, author) == (verified(default).author, verified(requested).author)
    assert ("bitnexus-decision/1", author is None) == (default["format"], default == requested)
    withheld = verified(default).withheld_results - verified(requested).withheld_results
    assert (author is not None) == withheld


def test_no_default_proof_contains_an_author():
    names = [name.encode().hex() for name in set(AUTHORS.authors.values()) - {None}]
    assert any(name in json.dumps(AUTHORS.with_author("payment")) for name in names)
    assert not any(name in text for name in names for text in default_proofs())


@pytest.mark.parametrize("name", TAMPERED)
def test_forged_author_is_rejected(name):
    proof, field = TAMPERED[name]
    with pytest.raises(ProofError) as raised:
        verified(proof)
    assert field == raised.value.field


def test_proof_with_an_author_proves_a_payment_and_a_record():
    text = without_balance(json.dumps(AUTHORS.with_author("payment", "ada")).encode())
    paid = verify_payment(text, "shop", "19.99", "EUR", cluster_id=AUTHORS.cluster_id)
    assert ("checkout", None) == (paid.author, paid.discloses)
    assert "shipped" == verify_proof(json.dumps(AUTHORS.with_author("record"))).transaction.kind


@pytest.mark.parametrize("language", ["python", "javascript"])
def test_verifiers_of_0_8_accept_default_proofs_and_reject_an_author(language, tmp_path):
    command = [*unpack_old_release(tmp_path, "0.8.0"), "-c", OLD_PYTHON]
    if language == "javascript":
        (tmp_path / "package.json").write_text('{"type": "module"}')
        command = [require_program("node"), "--input-type=module", "--eval", OLD_JAVASCRIPT]
    texts = default_proofs()
    done = run_captured(
        [*command, str(tmp_path), AUTHORS.cluster_id.hex()],
        input=json.dumps([*texts, json.dumps(AUTHORS.with_author("payment"))]),
    )
    assert (0, "") == (done.returncode, done.stderr)
    assert [*[True] * len(texts), False] == json.loads(done.stdout)
