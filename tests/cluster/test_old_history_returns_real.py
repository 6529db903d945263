"""The old nodes return after each kind of recovery. Real processes, with TLS and tokens."""

import json
import os
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from bitnexus import DeclinedError, UnavailableError
from bitnexus.node.recovery.repository.repository import open_repository
from tests.node.cli_stage import run
from tests.programs import require_program
from tests.support.manual import examples
from tests.support.node_process import configure
from tests.support.secured_cluster import SecuredCluster, expect, free_address
from tests.support.waiting import block_until

HISTORY = "/api/v1/cluster/history"


class Bank(SecuredCluster):
    def fund(self):
        """Start the three nodes, and give ada 100 EUR on each of them."""
        self.start("node1", "node2", "node3")
        with self.ledger() as ledger:
            for name in "bank", "ada", "shop", "cafe":
                ledger.open_account(name, currency="EUR", floor=None if name == "bank" else 0)
            ledger.transfer("bank", "ada", "100", "EUR")
            block_until(lambda: ledger.cluster().recovery_key)
            self.cluster_id = ledger.cluster().cluster_id
        for url in self.urls:
            with self.ledger(url) as ledger:
                assert 100 == ledger.account("ada").balance

    def recover(self, name, *options):
        command = ("node", "recover", "--unsafe", "--yes", "--json", *options)
        return self.run(*command, "--data-dir", self.folder / name).document["incarnation"]

    def alarm(self, url, code):
        with self.ledger(url) as ledger:
            return next((one for one in ledger.cluster().alarms if one.startswith(code)), None)

    def assert_stopped(self, url, *incarnations):
        alarm = self.alarm(url, "SUPERSEDED")
        assert all(one in alarm for one in incarnations)
        with self.ledger(url) as ledger, pytest.raises(UnavailableError, match="SUPERSEDED"):
            ledger.record_transaction(user_id="ada", kind="note", payload=0, timeout_s=1)

    def overrule(self, incarnation, *names):
        self.kill(*names)
        for name in names:
            configure(self.folder / name, ignored_recoveries=[incarnation])
        self.start(*names)


def reconcile(bank, directory, *, abandoned, kept_url):
    """Run the commands of the guide, and return the lines that they list."""
    script = examples("operate/forced-recovery.md", "sh", "Reconcile the abandoned history")[0]
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = os.environ | bank.env | {"PATH": path, "ABANDONED": str(abandoned), "NODE": kept_url}
    subprocess.run(["sh", "-c", script], cwd=directory, env=env, check=True)
    return list(map(json.loads, (directory / "only-abandoned.jsonl").read_text().splitlines()))


def test_old_majority_stops_is_reported_and_is_reconciled(tmp_path):
    require_program("jq")
    with Bank.new(tmp_path / "shop") as bank:
        bank.fund()
        bank.kill("node1")
        with bank.ledger(bank.urls[1:]) as ledger:
            ledger.transfer("bank", "shop", "1", "EUR", id="repeated")
            reused = ledger.transfer("bank", "shop", "2", "EUR", id="reused")
            lost = ledger.transfer("ada", "cafe", "100", "EUR", id="declined later")
            ledger.transfer("bank", "shop", currency="EUR", up_to="5", id="same amount")
            payout = ledger.transfer("shop", "bank", currency="EUR", up_to="all", id="payout")
        bank.kill()
        incarnation = bank.recover("node1")
        bank.start("node1")
        with bank.ledger(bank.urls[0]) as ledger:
            ledger.transfer("ada", "shop", "100", "EUR")
            ledger.transfer("bank", "shop", "1", "EUR", id="repeated")
            ledger.transfer("bank", "shop", "3", "EUR", id="reused")
            ledger.transfer("bank", "shop", currency="EUR", up_to="5", id="same amount")
            ledger.transfer("shop", "bank", currency="EUR", up_to="all", id="payout")
            with pytest.raises(DeclinedError):
                ledger.transfer("ada", "cafe", "100", "EUR", id="declined later")
        with pytest.raises(subprocess.CalledProcessError):
            reconcile(bank, tmp_path, abandoned=tmp_path / "mistyped", kept_url=bank.urls[0])
        assert not (tmp_path / "only-abandoned.jsonl").exists()
        listed = reconcile(bank, tmp_path, abandoned=bank.folder / "node2", kept_url=bank.urls[0])
        assert {str(reused.id), str(lost.id), str(payout.id)} == {line["id"] for line in listed}

        bank.start("node2", "node3")
        bank.assert_stopped(bank.urls[1], bank.cluster_id, incarnation)
        status = run("status", "--json", env=bank.env)
        histories = {incarnation: bank.urls[:1], bank.cluster_id: sorted(bank.urls[1:])}
        assert (9, histories) == (status.code, status.document["histories"])
        block_until(lambda: bank.alarm(bank.urls[0], "SPLITBRAIN"))
        assert 9 == run("status", "--node", bank.urls[0], env=bank.env).code
        for name in "node1", "node2":
            doctor = run("doctor", bank.folder / name, env=bank.env)
            assert 1 == doctor.code
            assert all(f"incarnation {one}" in doctor.stdout for one in histories)
        query = {"member": status_key(bank, "node2"), "signature": "00" * 64}
        response = httpx.get(bank.urls[0] + HISTORY, params=query, verify=False, trust_env=False)  # noqa: S501 - our own node
        assert {"incarnations": [bank.cluster_id, incarnation], "changes": []} == response.json()

        bank.kill("node1", "node2", "node3")
        bank.start("node2", "node3")
        bank.assert_stopped(bank.urls[1], incarnation)
        bank.overrule(incarnation, "node2", "node3")
        with bank.ledger(bank.urls[1:]) as ledger:
            ledger.transfer("cafe", "shop", "100", "EUR")


def status_key(bank, name):
    members = json.loads((bank.folder / name / "genesis.json").read_text())["members"]
    return next(one["public_key"] for one in members if one["name"] == name)


@pytest.mark.thorough
def test_drill_stops_nothing_but_a_restore_stops_the_old_cluster_through_its_repository(tmp_path):
    repository = tmp_path / "backups"

    def restore(name, *options):
        source = ("--from-backup", repository, "--recovery-key", bank.folder / "recovery.key")
        command = ("cluster", "restore", tmp_path / name, "--unsafe", "--ignore-postgres", "--json")
        made = expect(*command, *source, *free_address(), *options)
        return Bank(tmp_path / name), made.document["incarnation"]

    with Bank.new(tmp_path / "shop", "--backup-repository", repository) as bank:
        bank.fund()
        bank.run("backup", "--data-dir", bank.folder / "node1", "--repository", repository)
        for place in repository, bank.folder / "node1":
            (place / "recoveries").mkdir()
            (place / "recoveries" / f"{'0' * 64}.json").write_text('["AA=="]')
        drill, _ = restore("drill", "--although-they-answer")
        with drill:
            drill.start("node1")
            with drill.ledger() as ledger:
                ledger.transfer("bank", "cafe", "1", "EUR")
            block_until(lambda: drill.alarm(None, "SPLITBRAIN"))
            bank.kill("node1")
            bank.start("node1")  # a start checks every source
            with bank.ledger(bank.urls[0]) as ledger:
                ledger.transfer("bank", "shop", "1", "EUR")
            bank.run("status")
        bank.kill()

        restored, incarnation = restore("restored", "--backup-repository", repository)
        with restored:
            restored.start("node1")
            block_until(
                lambda: open_repository(str(repository)).objects.read(
                    f"recoveries/{incarnation}.json"
                )
            )
            bank.start("node2", "node3")
            bank.assert_stopped(bank.urls[1], bank.cluster_id, incarnation)
            urls = ("--node", restored.env["BITNEXUS_NODES"], "--node", bank.urls[1])
            status = run("status", "--json", *urls, env=restored.env)
            assert 9 == status.code
            assert {bank.cluster_id, incarnation} == set(status.document["histories"])


@pytest.mark.thorough
def test_running_voters_stop_when_a_promoted_replica_responds(tmp_path):
    with Bank.new(tmp_path / "shop") as bank:
        bank.fund()
        bank.add("--read-replica")
        bank.start("node4")
        bank.run("member", "add", "--file", bank.folder / "node4/member.json", "--wait")
        bank.kill("node4")
        incarnation = bank.recover("node4", "--although-they-answer")
        bank.start("node4")
        for url in bank.urls:
            block_until(lambda url=url: bank.alarm(url, "SUPERSEDED"))
            bank.assert_stopped(url, bank.cluster_id, incarnation)
        assert 9 == run("status", env=bank.env).code


@pytest.mark.thorough
def test_rival_recovery_stops_itself_until_it_overrules_the_first_recovery(tmp_path):
    with Bank.new(tmp_path / "shop") as bank:
        bank.fund()
        bank.kill()
        first, second = bank.recover("node1"), bank.recover("node2")
        bank.start("node1")
        bank.start("node2")
        bank.assert_stopped(bank.urls[1], first, second)
        assert second in block_until(lambda: bank.alarm(bank.urls[0], "SPLITBRAIN"))
        assert None is bank.alarm(bank.urls[0], "SUPERSEDED")
        bank.overrule(first, "node2")
        block_until(lambda: bank.alarm(bank.urls[0], "SUPERSEDED"))
        with bank.ledger(bank.urls[1]) as ledger:
            ledger.transfer("ada", "shop", "100", "EUR")
