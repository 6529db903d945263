"""Runs docs/books/proofs.md and docs/develop/signatures.md, and checks the signing vectors."""

import json
import re
import shutil
import subprocess
import sys

import pytest
from nacl.signing import SigningKey

from bitnexus import Prepared
from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.accounts.signatures import content_of, signed_bytes
from tests.house_rules import ROOT
from tests.node.cli_stage import run
from tests.programs import require_program
from tests.support.manual import code_blocks, examples, examples_in, text_of

PAGE = text_of("books/proofs.md")
VECTORS = json.loads((ROOT / "tests/vectors/signatures.json").read_text(encoding="utf-8"))
CODES = {"# declined": ExitCode.DECLINED, "# refused": ExitCode.REFUSED}


@pytest.mark.parametrize("case", VECTORS["cases"], ids=lambda case: case["name"])
def test_the_vectors(case):
    cluster_id = VECTORS["cluster_id"]
    file = {"format": "bitnexus-prepared/1", "cluster_id": cluster_id, "action": case["action"]}
    prepared = Prepared.from_json(json.dumps(file | {"request": case["request"]}))
    assert case["operation"] == prepared.raw.hex()
    assert case["content"] == content_of(prepared.raw).hex()
    assert case["signed_bytes"] == signed_bytes(bytes.fromhex(cluster_id), prepared.raw).hex()
    for key, listed in zip(VECTORS["keys"], case["request"]["signatures"], strict=True):
        signed = SigningKey(bytes.fromhex(key["seed"])).sign(bytes.fromhex(case["signed_bytes"]))
        assert {"key": key["public_key"], "signature": signed.signature.hex()} == listed


def run_program(*words):
    done = subprocess.run(words, capture_output=True, text=True, check=False, timeout=60)
    assert 0 == done.returncode, done.stdout + done.stderr
    return done.stdout


def run_line(line):
    """Run one line of a shell example, and confirm every question."""
    line = re.sub(r"\$\((.*?)\)", lambda inner: run_line(inner[1]).strip(), line)
    program, *words = line.partition("#")[0].split()
    if program != "bitnexus":
        return run_program(program, *words)
    result = run(*words, stdin="y\n")
    assert next((code for mark, code in CODES.items() if mark in line), 0) == result.code, result
    return result.stdout


@pytest.fixture
def ledger(served, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with served.ledger() as client:
        monkeypatch.setenv("BITNEXUS_NODES", served.url)
        monkeypatch.setenv("BITNEXUS_TOKEN", served.tokens["admin"])
        monkeypatch.setenv("BITNEXUS_CLUSTER_ID", client.cluster().cluster_id)
        yield client


def test_the_signing_examples(ledger, tmp_path):
    shutil.copy(ROOT / "docs/examples/sign.mjs", tmp_path)
    *guide, javascript = examples("develop/signatures.md", "sh")
    for line in "".join(guide).replace("\\\n", "").splitlines():
        run_line(line)
    ada, bob = (run_line(f"bitnexus key show {name}.pem").strip() for name in ("ada", "bob"))
    (python,) = examples("develop/signatures.md", "python")
    assert run_program(sys.executable, "-c", python).endswith(f"{sorted([ada, bob])}\n")
    assert 35 == ledger.account("ada").balance
    require_program("node")
    paid = json.loads([run_line(line) for line in javascript.splitlines()][-1])
    assert ("posted", [bob]) == (paid["status"], paid["signers"])


@pytest.mark.parametrize(
    "heading",
    [
        "Checking a proof",
        "Giving a proof to a customer",
        "Proving the author",
        "Proving a card payment",
        "Proving a month",
        "Policies",
        "Auditing",
    ],
)
def test_the_verification_examples(served, ledger, heading):
    ledger.open_account("cleo", currency="EUR", floor=None)
    ledger.open_account("shop", currency="EUR")
    ledger.transfer("cleo", "shop", "19.99", "EUR", id="order-17")
    ledger.transfer("cleo", "shop", "50.00", "EUR", hold_s=600, id="card-5")
    ledger.capture("card-5", amount="40.00", id="card-5:capture")
    section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    example = "".join(examples_in(section, "sh"))
    assert example
    example = example.replace("HEX", ledger.cluster().cluster_id)
    for line in example.replace("http://127.0.0.1:8001", served.url).splitlines():
        assert "".join(re.findall(r"# (This proof.*)", line)) in run_line(line)
    for _, python in code_blocks(section, "python"):
        assert run_program(sys.executable, "-c", python).endswith("59.99 59.99 {}\n")
