"""Runs the JavaScript verifier in Node.js, in Chromium and in the offline checker."""

import json
import shutil
import subprocess

import pytest

from bitnexus.node.api.handlers.explorer import make_checker
from tests.browser.proof_cases import Chain, encode
from tests.house_rules import ROOT
from tests.programs import require_program

WEB = ROOT / "node" / "web"
ORIGIN = "http://localhost/"
"""The test serves this origin itself. Browsers enable Web Crypto for localhost."""
CHECK_ALL = """
async ([module, method, cases]) => {
  const call = (await import(module))[method];
  const results = [];
  for (const one of cases) results.push(await call(...one));
  return JSON.stringify(results, (_, one) => (typeof one === "bigint" ? String(one) : one));
}
"""
CHAIN = Chain().seal(encode({"amount": "1250.00", "memo": "<b>Rent</b>", "rate": 1.0, "n": 2**63}))


def module_of(method):
    return "proof.js" if method in {"checkProof", "checkHead"} else "account_proof.js"


def in_chromium(page, method, cases):
    def answer(route):
        file = WEB / route.request.url.removeprefix(ORIGIN)
        if file.is_file():
            route.fulfill(path=file, content_type="text/javascript")
        else:
            route.fulfill(body="", content_type="text/html")

    page.route("**", answer)
    page.goto(ORIGIN)
    return json.loads(page.evaluate(CHECK_ALL, [f"/{module_of(method)}", method, cases]))


def in_node(folder, method, cases):
    node = require_program("node")
    shutil.copytree(WEB, folder / "web", dirs_exist_ok=True)
    (folder / "web" / "package.json").write_text('{"type": "module"}')
    (folder / "cases.json").write_text(json.dumps([f"./web/{module_of(method)}", method, cases]))
    program = "import { readFileSync } from 'node:fs';"
    program += f"console.log(await ({CHECK_ALL})(JSON.parse(readFileSync('cases.json'))))"
    (folder / "check.mjs").write_text(program)
    done = subprocess.run([node, "check.mjs"], cwd=folder, capture_output=True, check=False)
    assert (0, "") == (done.returncode, done.stderr.decode())
    return json.loads(done.stdout)


@pytest.fixture
def checker(page, tmp_path):
    """The file, opened from disk where there is no network."""
    file = tmp_path / "checker.html"
    file.write_bytes(make_checker())
    page.context.set_offline(True)
    page.goto(file.as_uri())
    return page


def give(checker, proof, ledger_id=CHAIN.cluster_id):
    """Type the id and choose a file."""
    checker.get_by_label("Cluster id").fill(ledger_id)
    file = {"name": "proof.json", "mimeType": "application/json", "buffer": proof.encode()}
    checker.get_by_label("Choose a proof").set_input_files(file)


def heading(checker, text):
    return checker.get_by_role("heading", name=text)
