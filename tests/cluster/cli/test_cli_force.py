"""The commands force each kind of operation, and every report shows the override."""

import csv
import json
import re

import pytest

from bitnexus import FileSigner
from bitnexus.cluster.errors import ExitCode


@pytest.fixture(scope="module", autouse=True)
def _forcing_token(served):
    with served.ledger() as ledger:
        ledger.upgrade_chain()
        issued = ledger.issue_token("forcer", may=["read", "pay", "force"], all_accounts=True)
    served.tokens["forcer"] = issued.secret


@pytest.fixture
def verify(served):
    with served.ledger() as ledger:
        return f"proof verify --cluster-id {ledger.cluster().cluster_id}"


def test_each_command_is_declined_without_force_and_accepted_with_it(served, command):
    bank, ada, shop = served.open()
    command(f"transfer {ada} {shop} 100 EUR --hold 600 --id {ada}:stay")
    command(f"transfer {bank} {shop} 7 EUR --id {ada}:sale")
    command(f"account update {shop} --frozen all")
    for words in (
        f"transfer {ada} {shop} 1 EUR",
        f"transfer --posting '{ada} -1 EUR' --posting '{shop} 1 EUR'",
        f"transfer {ada} {shop} 2 EUR --hold 600",
        f"increase {ada}:stay --amount 3",
        f"capture {ada}:stay --amount 110",
        f"reverse {ada}:sale",
    ):
        command(words, ExitCode.DECLINED)
        command(f"{words} --force", ExitCode.NOT_ALLOWED)
        shown = command(f"{words} --force", token="forcer").stdout
        assert re.search(r"(?m)^status +\w+, forced$", shown)
    assert "-12.00 EUR (2.00 held" in command(f"balance {ada}").stdout
    command(f"transfer {ada}:stay --force", ExitCode.USAGE)


@pytest.mark.parametrize("option", ["", "--dry-run"])
def test_a_file_of_operations_marks_only_its_forced_operation(served, command, tmp_path, option):
    _, ada, shop = served.open()
    payment = {"from": ada, "to": shop, "currency": "EUR"}
    operations = [
        {"transfer": payment | {"id": f"{ada}:1", "amount": "1"}},
        {"transfer": payment | {"id": f"{ada}:2", "amount": "500", "force": True}},
    ]
    file = tmp_path / "operations.json"
    file.write_text(json.dumps({"atomic": True, "operations": operations}))
    command(f"operations {file} {option}", ExitCode.NOT_ALLOWED)
    shown = command(f"operations {file} {option}", token="forcer").stdout
    assert ["posted", "posted, forced"] == re.findall(r"posted(?:, forced)?", shown)


def test_statements_journals_and_proofs_mark_only_the_forced_transfer(
    served, command, verify, tmp_path
):
    _, ada, shop = served.open()
    plain = command(f"transfer {ada} {shop} 1 EUR --json").document["id"]
    forced = command(f"transfer {ada} {shop} 500 EUR --force --json", token="forcer").document["id"]

    def marked(text, mark):
        return [
            name
            for line in text.splitlines()
            if mark in line
            for name in (plain, forced)
            if name in line
        ]

    assert [forced] == marked(command(f"statement {ada}").stdout, "posted, forced")
    assert [forced] == marked(command("journal").stdout, "; forced: yes")
    command(f"statement {ada} --output {tmp_path}/ada.csv")
    rows = csv.DictReader((tmp_path / "ada.csv").read_text("utf-8-sig").splitlines())
    assert [forced] == [row["transfer"] for row in rows if row["forced"] == "yes"]
    proved = command(f"statement {ada} --proof {tmp_path}/ada.proof --json").document
    assert [forced] == [entry["id"] for entry in proved["entries"] if entry["forced"]]
    assert 1 == command(f"{verify} {tmp_path}/ada.proof").stdout.count("posted, forced")
    for name in (plain, forced):
        command(f"proof get {name} --out {tmp_path}/{name}")
        assert (name == forced) == ("FORCED" in command(f"{verify} {tmp_path}/{name}").stdout)


def test_a_proof_without_its_operation_does_not_claim_that_it_was_not_forced(
    served, command, verify, tmp_path
):
    _, ada, shop = served.open()
    forced = command(f"transfer {ada} {shop} 500 EUR --force --json", token="forcer").document["id"]
    file = tmp_path / "proof.json"
    command(f"proof get {forced} --out {file}")
    proof = json.loads(file.read_text())
    proof["decision"]["operation"] = None
    file.write_text(json.dumps(proof))
    assert command(f"{verify} {file} --allow undisclosed --json").document["forced"] is None


def test_a_forced_capture_does_not_inherit_the_approval_of_its_hold(served, command, tmp_path):
    _, ada, shop = served.open()
    signer = FileSigner.create(tmp_path / "key.pem")
    with served.ledger("forcer", signer=signer) as signing, served.ledger("forcer") as clerk:
        hold = signing.transfer(ada, shop, "10", "EUR", hold_s=600)
        approved = clerk.capture(hold.id, amount="1", final=False)
        clerk.capture(hold.id, amount="5000", force=True)
    assert [approved.id] == re.findall(r"\((.*)\).*hold-key", command("journal --authors").stdout)
