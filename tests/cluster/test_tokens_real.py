"""The token commands with real nodes, and revocations at new members and after restores."""

import json
import re
import shutil
from os import environ
from pathlib import Path

import pytest

from bitnexus.cluster.errors import ExitCode
from tests.node.cli_stage import run
from tests.support.node_process import NodeProcess
from tests.support.own_cluster import trusting
from tests.support.secured_cluster import SecuredCluster, command, free_address

SUBMIT = "submit --user ada --kind k --payload 1 --timeout 60"


def add_standby(token=None):
    """Create the directory of a read replica, and return its URL."""
    address = free_address()
    command(f"cluster add shop {' '.join(address)} --read-replica", token=token)
    return f"https://127.0.0.1:{address[-1]}"


def connect(monkeypatch, cluster):
    for name, value in cluster.env.items():
        monkeypatch.setenv(name, value)


def issue(line):
    return command(f"token issue {line} --json").document["token"]


@pytest.fixture
def _shop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    connect(monkeypatch, SecuredCluster.new("shop", size=1))
    with NodeProcess("shop/node1") as node:
        node.wait_ready()
        command("cluster upgrade")
        yield


@pytest.mark.usefixtures("_shop")
def test_revocation_holds_at_a_standby_from_an_older_directory():
    shared = Path("shop/administrator.token").read_text().strip()
    ops = issue("ops --may read --may administer")
    till = issue("till --may record --may pay --user ada --expires 2d --booking-days any")
    assert "name-in-use" in command("token issue till --may read", ExitCode.CHANGE_REFUSED).error
    assert "itself" in command("token revoke administrator", ExitCode.CHANGE_REFUSED).error
    command("token revoke administrator", token=ops)
    assert "by ops" in command("token revoke administrator", token=ops).stdout
    warning = command(f"token revoke sha256:{'ab' * 32}", token=ops).stderr
    assert "typo, unless you copied it from a `# revoked` line" in warning
    url = add_standby(token=ops)
    assert "[administrator]" in Path("shop/node2/access.toml").read_text()
    with NodeProcess("shop/node2"):
        command("member add --file shop/node2/member.json --wait", token=ops)
        command(f"{SUBMIT} --node {url}", ExitCode.NOT_ALLOWED, token=shared)
        command(f"{SUBMIT} --node {url}", token=till)
        table = command(f"token list --live --all --node {url}", token=ops).stdout
    rows = {line.split()[0]: line for line in table.splitlines()}
    assert ("revoked", True) == (
        rows["administrator"].split()[1],
        "by ops" in rows["administrator"],
    )
    assert all(text in rows["till"] for text in ("record, pay", "'ada'", "by administrator"))
    findings = run("doctor", "shop/node1", env={"BITNEXUS_TOKEN": ops}).stdout
    assert "expire within 14 days: till" in findings
    assert "have no booking days: till" in findings


@pytest.mark.usefixtures("_shop")
def test_revocation_holds_after_an_adoption():
    thief, till = issue("thief --may record"), issue("till --may record")
    command("token revoke thief")
    url = add_standby()
    with NodeProcess("shop/node2"):
        command("member add --file shop/node2/member.json --wait")
        command(f"{SUBMIT} --node {url}")
    url = add_standby()
    adopt = f"node adopt --data-dir shop/node3 --from shop/node2 --node {environ['BITNEXUS_NODES']}"
    assert command(f"{adopt} --json").document["has_index"]
    command("member remove node2")
    with NodeProcess("shop/node3"):
        command("member add --file shop/node3/member.json --wait")
        command(f"{SUBMIT} --node {url}", ExitCode.NOT_ALLOWED, token=thief)
        command(f"{SUBMIT} --node {url}", token=till)
        assert "revoked" in command(f"token list --live --all --node {url}").stdout


@pytest.mark.usefixtures("_shop")
def test_token_records_count_as_internal_and_their_export_can_be_imported():
    issue("till --may record")
    command(SUBMIT)
    command(SUBMIT)
    for _ in range(2):  # the second run resumes at a mark, without reading the records
        export = command("export --data-dir shop/node1 --output all.jsonl --resume")
        assert "including 3 internal transactions" in export.stdout
    kinds = [json.loads(line)["kind"] for line in Path("all.jsonl").read_text().splitlines()]
    assert "token" in kinds
    command("backup --data-dir shop/node1 --repository repository")
    node = f"--node {environ['BITNEXUS_NODES']}"
    exported = f"--export all.jsonl {trusting('all.jsonl.proof')}"
    for source in (exported, "--data-dir shop/node1", "--repository repository", node):
        assert "2 user transactions, 3 internal" in command(f"verify {source}").stdout
    command("submit --file all.jsonl")


@pytest.mark.usefixtures("_shop")
def test_restore_keeps_revocations_even_if_it_rewinds_them(monkeypatch):
    secrets = {name: issue(f"{name} --may record") for name in ("till", "early", "thief")}
    command("token revoke early")
    before = command(f"{SUBMIT} --json").document["index"]
    command("token revoke thief")
    secrets["late"] = issue("late --may record")
    command(SUBMIT)
    command("backup --data-dir shop/node1 --repository repository")
    restore = "--unsafe --from-backup repository --recovery-key shop/recovery.key"
    restore += f" {' '.join(free_address())} --although-they-answer"
    whole = command(f"cluster restore whole {restore} --json").document
    assert (["till", "late"], []) == (whole["valid_tokens"], whole["blocked_tokens"])
    shutil.rmtree("whole")
    plan = command(f"cluster restore new {restore} --until {before} --defer-audit").stdout
    assert ("valid tokens    till," in plan, "thief, revoked by administrator" in plan) == (
        True,
        True,
    )
    digest = re.search("sha256:[0-9a-f]+", plan)[0]
    connect(monkeypatch, SecuredCluster("new"))
    with NodeProcess("new/node1") as node:
        node.wait_ready()
        for name, token in secrets.items():
            command(SUBMIT, 0 if name == "till" else ExitCode.NOT_ALLOWED, token=token)
        assert "is revoked in block" in command(f"token revoke {digest}").stdout


@pytest.mark.parametrize("options", ["--all", "--local", "--node http://x:1", "--live --file f"])
def test_list_refuses_options_of_the_other_source(options):
    command(f"token list {options}", ExitCode.USAGE)
