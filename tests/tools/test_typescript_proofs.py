"""TypeScript proofs: the verdicts of Python on the same vectors, a real cluster, and the guide."""

import json
import re

import pytest
import pytest_asyncio

from bitnexus import Policy, ProofError, verify_payment
from tests.node.books_stage import served_books
from tests.node.payment_books import misdated_days
from tests.node.proofs.capture_cases import CAPTURES, generated_claims
from tests.node.proofs.payment_cases import CAPTURE, CASES, HOLD, PAID
from tests.node.proofs.reopenings import generated_documents
from tests.node.proofs.tampering import PAYMENTS, SHOP, SIGNED
from tests.node.proofs.witness_cases import witness_cases
from tests.programs import require_npm_packages
from tests.storage.bank import ANN, EVE
from tests.support.manual import examples
from tests.support.own_cluster import verify_statement
from tests.tools.typescript_package import built, run, thorough

__all__ = ["built"]

# The first test also compiles the package.
pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(600)]

VERIFY_ALL = """
const { verifyPayment } = require("bitnexus-ledger-client");
const claims = JSON.parse(require("node:fs").readFileSync("claims.json"));
const verdicts = claims.map(({ raw, ...expected }) => verifyPayment(raw, expected).then(
  ({ id, discloses, net_amounts }) => [id, discloses, net_amounts.map(Object.values)],
  (error) => [error.name, error.field],
));
Promise.all(verdicts).then((all) => console.log(JSON.stringify(all)));
"""
RECORDED_BALANCES = """
import { readFileSync } from "node:fs";
import { verifyStatement } from "bitnexus-ledger-client";
for (const [document, cluster_id] of JSON.parse(readFileSync(process.argv[1]))) {
  console.log((await verifyStatement(document, { cluster_id })).recorded_closing_balance ?? "None");
}
"""
WARNINGS = """
import { readFileSync } from "node:fs";
import { verifyStatement } from "bitnexus-ledger-client";
const [cluster_id, documents] = JSON.parse(readFileSync(process.argv[1]));
const verdicts = documents.map((document) => verifyStatement(document, { cluster_id }).then(
  ({ locked, warnings }) => [locked, warnings],
  (error) => error.field,
));
console.log(JSON.stringify(await Promise.all(verdicts)));
"""


def claim(proof, wanted, hold=None, **more):
    fields = dict(zip(("account", "amount", "currency", "reference"), wanted.split(), strict=False))
    texts = {"raw": json.dumps(proof), "hold": hold and json.dumps(hold)}
    return texts | fields | {"cluster_id": SHOP.cluster_id.hex()} | more


def vectors():
    yield from (claim(proof, wanted) for proof, wanted, _ in CASES.values())
    yield from (claim(proof, wanted, hold) for proof, hold, wanted, _ in CAPTURES.values())
    yield from (claim(PAYMENTS.decision(name, "ada"), "shop 0.010 EUR") for name in PAYMENTS.ids)
    for hold in (HOLD, PAID, PAID | {"id": HOLD["id"]}, HOLD | {"cluster_id": "00" * 32}):
        yield from (claim(CAPTURE, f"shop 020 EUR order-{number}", hold) for number in (1, 3))
    for key in (ANN, EVE):
        yield claim(SIGNED.decision("payment"), "ada 10 EUR", signed_by=[key])
    witnessed = witness_cases()
    for name in ("threshold", "unlisted", "witness without members"):
        text, policy, _ = witnessed[name]
        yield claim(json.loads(text), "shop 19.99 EUR", policy=policy)
    yield claim(PAID, "shop 19.90 EUR", cluster_id="00" * 32)


def python_verdict(policy=None, **arguments):
    try:
        paid = verify_payment(**arguments, policy=policy and Policy(**policy))
    except ProofError as error:
        return [type(error).__name__, error.field]
    amounts = [[one.account, f"{one.amount:f}", one.currency] for one in paid.net_amounts]
    return [str(paid.id), paid.discloses, amounts]


async def bundled(package, name, source, directory):
    """Write a minified bundle to a directory that has no packages."""
    (package / name).write_text(source)
    esbuild = require_npm_packages("esbuild") / ".bin/esbuild"
    options = "--bundle", "--minify", "--platform=node", f"--outfile={directory / name}"
    await run(esbuild, name, *options, cwd=package)


@pytest.mark.parametrize("seed", [None, *map(thorough, range(3))])
async def test_minified_verifier_has_the_verdicts_of_python(built, tmp_path, seed):
    found = vectors() if seed is None else (one for one, _, _ in generated_claims(seed))
    claims = [{name: value for name, value in one.items() if value is not None} for one in found]
    (tmp_path / "claims.json").write_text(json.dumps(claims))
    await bundled(built, "verify.cjs", VERIFY_ALL, tmp_path)
    verdicts = json.loads(await run("node", "verify.cjs", cwd=tmp_path))
    assert [python_verdict(**one) for one in claims] == verdicts


async def test_recorded_closing_balances_are_those_of_python(built, memory_ledger, tmp_path):
    days, file = misdated_days(memory_ledger)[::3], tmp_path / "proofs.json"
    proofs = [memory_ledger.balance_proof("ada", at=day, by="date", short=False) for day in days]
    file.write_text(json.dumps([[one.document.decode(), one.cluster_id.hex()] for one in proofs]))
    output = await run("node", "--input-type=module", "--eval", RECORDED_BALANCES, file, cwd=built)
    assert [str(one.recorded_closing_balance) for one in proofs] == output.split()


async def test_warnings_about_reopened_periods_are_those_of_python(built, tmp_path):
    def verdict(text):
        try:
            proved = verify_statement(text)
        except ProofError as error:
            return error.field
        return [proved.locked, proved.warnings]

    cluster_id, texts = generated_documents(1)
    file = tmp_path / "proofs.json"
    file.write_text(json.dumps([cluster_id, texts]))
    output = await run("node", "--input-type=module", "--eval", WARNINGS, file, cwd=built)
    assert list(map(verdict, texts)) == json.loads(output)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(built, tmp_path_factory):
    async with served_books(tmp_path_factory.mktemp("books")) as books:
        await books.node.administration.upgrade(timeout_s=60)
        url = str(books.http.base_url.join("/"))
        yield {"url": url, "tokens": books.tokens, "cluster_id": books.node.cluster_id.hex()}


async def test_proofs_from_a_real_cluster(built, cluster):
    await run("node", "test/dist/proofs.test.js", cwd=built, SETUP=json.dumps(cluster))


async def test_the_guide_prints_its_comments_and_python_accepts_its_file(built, cluster):
    program = "".join(examples("examples/typescript-proofs.md", "ts"))
    (built / "proofs.mts").write_text(program.replace("http://127.0.0.1:8001", cluster["url"]))
    options = "--ignoreConfig", "--noEmit", "--strict", "--module", "nodenext", "--types", "node"
    await run(built / "node_modules/.bin/tsc", *options, "proofs.mts", cwd=built)
    cluster_id = cluster["cluster_id"]
    variables = {"BITNEXUS_TOKEN": cluster["tokens"]["admin"], "BITNEXUS_CLUSTER_ID": cluster_id}
    output = await run("node", "proofs.mts", cwd=built, **variables)
    assert re.findall(r"console\.log\(.*; // (.*)", program) == output.splitlines()
    file = (built / "lunch.json").read_bytes()
    assert verify_payment(file, "cafe", "12.50", "EUR", cluster_id=cluster_id).discloses is None
