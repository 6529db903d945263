"""The current version reads and continues everything that each release wrote."""

import json
import shutil
from contextlib import closing

import pytest

from bitnexus.cluster.local.directory import Shape, open_directory
from bitnexus.node.config import load_config
from bitnexus.node.keys.access import load_clients
from tests.stored_data import requests
from tests.stored_data.archives import load_database, releases, unpack, version_key
from tests.stored_data.opened import (
    differences,
    load_responses,
    remove_setting,
    serving,
    succeed,
)
from tests.support.waiting import block_until
from tools.release_commits import COMMITS

NEW_NODE = ("--name", "new", "--peer", "127.0.0.77:1", "--http", "127.0.0.77:2")
"""The options of a restored node, which never runs."""


class Ledger:
    """The directory `ledger/` of a release's archive."""

    def __init__(self, version, directory):
        self.version, self.directory = version, directory
        self.node = directory / "node"
        self.saved = load_responses(directory)
        self.token = self.saved["tokens"]["admin"]
        self.genesis = ("--genesis", self.node / "genesis.json")

    def since(self, version):
        return version_key(self.version) >= version_key(version)

    def check_reads(self, served):
        served.wait_ready()
        if self.since("0.3.0"):
            hold = f"{requests.LEDGER}/transfers/{requests.OVERDUE}"
            block_until(lambda: served.get(hold).json()["status"] == "expired")
        # A node raises DATEINDEX until it has begun to rebuild a date index of an older format.
        served.wait_for_metric("date_indexed_index", served.metric("applied_index"))
        block_until(lambda: not served.has_alarm("DATEINDEX"))
        changed = []
        for read in self.saved["reads"]:
            headers = {"authorization": f"Bearer {self.saved['tokens'][read['token']]}"}
            path = read["path"]
            if "/decision?" in path and not self.since("0.13.0"):
                path += "&account=ada"  # the payer, whom these releases disclosed by default
            new = read | requests.outcome(served.get(path, headers=headers))
            changed += differences(read, new, f"{read['path']} as {read['token']}:")
        assert not changed, "\n".join(changed)


@pytest.fixture(params=releases())
def ledger(request, tmp_path):
    unpack(request.param, tmp_path)
    return Ledger(request.param, tmp_path / "ledger")


def exported_ids(directory, file):
    succeed("export", "--data-dir", directory, "--output", file)
    return ids_in(file)


def ids_in(file):
    return [json.loads(line)["id"] for line in file.read_text().splitlines()]


def test_every_release_has_an_archive():
    assert COMMITS.keys() <= set(releases())


@pytest.mark.postgres
def test_a_node_repeats_every_response_and_continues_the_chain_and_its_copies(ledger, postgres):
    dsn = load_database(postgres, ledger.directory / "postgres.sql")
    succeed("verify", "--data-dir", ledger.node, "--postgres", dsn)

    with serving(ledger.node, token=ledger.token, postgres_dsn=dsn) as served:
        ledger.check_reads(served)
        served.check_retries(ledger.saved["writes"])

        online = {"BITNEXUS_NODES": str(served.base_url), "BITNEXUS_TOKEN": ledger.token}
        succeed("cluster", "upgrade", env=online)
        if ledger.since("0.2.0"):
            succeed("head", "verify", ledger.directory / "head.txt", *ledger.genesis, env=online)
        if ledger.since("0.3.0"):
            prepared, key = ledger.directory / "prepared.json", ledger.directory / "vault.pem"
            succeed("prepared", "sign", prepared, key, "--yes")
            succeed("prepared", "submit", prepared, env=online)
            assert "-7.00" == served.get(f"{requests.LEDGER}/accounts/vault").json()["balance"]
        (write,) = requests.send(served, [requests.record(9, "carol", "after the upgrade")])

        last_index = write["response"]["index"]
        served.wait_for_metric("checkpointed_index", last_index)
        if ledger.since("0.3.0"):
            served.wait_for_metric("backup_index", last_index)
        assert [] == served.alarms()

    succeed("verify", "--data-dir", ledger.node, "--postgres", dsn)
    if ledger.since("0.3.0"):
        succeed("verify", "--backup-of", ledger.node)
    if ledger.since("0.2.0"):
        export = ledger.directory / "transactions.jsonl"
        succeed("export", "--data-dir", ledger.node, "--output", export, "--resume")
        succeed("verify", "--export", export, *ledger.genesis)
        assert requests.uuid(9) == ids_in(export)[-1]


@pytest.mark.parametrize("ledger", ["0.1.0", releases()[-1]], indirect=True)
def test_a_node_without_its_index_repeats_every_response(ledger):
    shutil.rmtree(ledger.node / "index")
    remove_setting(ledger.node, "postgres_dsn")
    with serving(ledger.node, token=ledger.token) as served:
        ledger.check_reads(served)
        assert [] == served.alarms()


@pytest.mark.postgres
def test_each_copy_restores_the_exported_transactions(ledger, postgres, tmp_path):
    dsn = load_database(postgres, ledger.directory / "postgres.sql")
    restores = {
        "backup": ("node", "init", "--from-backup", ledger.directory / "backup"),
        "postgres": ("checkpoint", "restore", "--postgres", dsn),
    }
    if ledger.since("0.3.0"):
        restores["repository"] = ("node", "init", "--from-backup", ledger.directory / "repository")
    expected = ids_in(ledger.directory / "transactions.jsonl")
    for name, restore in restores.items():
        succeed(*restore, "--data-dir", tmp_path / name, *NEW_NODE)
        assert expected == exported_ids(tmp_path / name, tmp_path / f"{name}.jsonl"), name


def test_the_proofs_exports_and_backups_are_valid(ledger):
    proofs = list(ledger.directory.glob("proofs/*"))
    assert proofs
    for proof in proofs:
        succeed("proof", "verify", proof, *ledger.genesis)
    succeed("verify", "--data-dir", ledger.directory / "backup")
    if ledger.since("0.2.0"):
        for export in ("transactions.jsonl", "blocks.jsonl"):
            succeed("verify", "--export", ledger.directory / export, *ledger.genesis)
    if ledger.since("0.3.0"):
        succeed("verify", "--repository", ledger.directory / "repository", *ledger.genesis)


def test_every_configuration_file_loads(ledger, tmp_path):
    nodes = [load_config(file).name for file in tmp_path.rglob("node.toml")]
    assert {"node", "learner", "node1", "node2", "node3"} <= set(nodes)
    for file in tmp_path.rglob("access.toml"):
        assert load_clients(file)
    with closing(open_directory(tmp_path / "local", Shape())) as local:
        assert 3 == len(local.genesis.members)


def test_a_token_of_0_7_stays_revoked_although_a_stale_access_file_is_copied(tmp_path):
    """Release 0.7.0 kept no record of a revocation in the access file."""
    unpack("0.7.0", tmp_path)
    ledger = Ledger("0.7.0", tmp_path / "ledger")
    installed = ledger.directory / "access.toml"
    current = shutil.copy(installed, tmp_path / "current.toml")
    stale = shutil.copy(installed, tmp_path / "stale.toml")

    succeed("token", "remove", "clerk", "--file", current, "--copy-to", installed)
    succeed("token", "copy", "--file", stale, "--copy-to", installed)

    remove_setting(ledger.node, "postgres_dsn")
    with serving(ledger.node) as served:
        served.wait_ready()
        statuses = {
            name: served.get("/api/v1/access", headers={"authorization": f"Bearer {token}"})
            for name, token in ledger.saved["tokens"].items()
        }
    expected = {"admin": 200, "scoped": 200, "clerk": 401, "removed": 401}
    assert expected == {name: response.status_code for name, response in statuses.items()}
