"""`bitnexus cluster add` takes names, liveness and settings from the running cluster."""

import shutil
import tomllib
from types import SimpleNamespace

import msgspec
import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.files import read_genesis
from bitnexus.cluster.new import joining
from bitnexus.cluster.new.node import Introduction
from bitnexus.cluster.new.running_access import RunningAccess
from bitnexus.node.config import NodeConfig, load_config
from bitnexus.node.keys.access import clients_digest, load_clients
from bitnexus.node.protocol.access_file import AccessFile
from bitnexus.node.protocol.shapes import MemberState
from bitnexus.node.recovery.bootstrap import Invitation
from bitnexus.node.runtime.membership.shared_settings import (
    COMPARED,
    COPY_SETTINGS,
    INHERITED,
    LOCAL,
    shared_settings,
)
from tests.cluster.shared_settings import SHARED, reported
from tests.node.cli_stage import run

NODES = "10.0.0.1,10.0.0.2,10.0.0.3"


@pytest.fixture
def make(tmp_path, monkeypatch):
    """Creates a cluster directory. All requests are answered from memory."""
    monkeypatch.setattr(joining, "SILENCE_WAIT_S", 0.0)

    def make(*options, nodes=NODES, silent=(), settings=None, backup=None, removed=None):
        run("cluster", "new", "ledger", "--nodes", nodes, "--folder", tmp_path, *options)
        genesis = read_genesis(tmp_path / "genesis.json")

        def introduce(url, **_):
            is_stale = url == removed
            states = [
                MemberState(
                    name=one.name,
                    public_key=one.public_key.hex(),
                    role="follower",
                    peer=one.peer,
                    http=one.http,
                    state="silent" if is_stale or one.name in silent else "in step",
                    settings=(settings or {}).get(one.name),
                )
                for one in genesis.members
            ]
            leader = None if is_stale else "node1"
            status = SimpleNamespace(members=states, leader=leader, backup=backup, checkpoint=None)
            return Introduction(genesis, Invitation(bytes(32), 0, genesis.members), status)

        monkeypatch.setattr(joining, "introduce", introduce)
        digest = clients_digest(load_clients(tmp_path / "access.toml")).hex()
        access = RunningAccess(guarded=True, file=AccessFile(digest=digest, revoked=[]))
        monkeypatch.setattr(joining, "read_access", lambda *_, **__: access)

    return make


def settings_of(directory):
    return tomllib.loads((directory / "node.toml").read_text())


@pytest.mark.parametrize(
    ("silent", "options", "name", "change"),
    [
        ((), ("--node", "10.0.0.9"), "node4", "add"),
        ((), ("--node", "10.0.0.2"), "node4", "add"),
        (("node2",), ("--node", "10.0.0.9"), "node4", "add"),
        (("node2",), ("--node", "10.0.0.2"), "node2", "replace node2"),
        (("node2",), ("--node", "10.0.0.9", "--name", "node2"), "node2", "replace node2"),
    ],
)
def test_only_a_silent_member_that_the_options_specify_is_replaced(
    make, tmp_path, silent, options, name, change
):
    make(silent=silent)
    shutil.rmtree(tmp_path / "node2")
    added = run("cluster", "add", tmp_path, *options)
    assert f"bitnexus member {change} --file {name}/member.json" in added.stdout
    assert (4 if change == "add" else 3) == (tmp_path / "client.sh").read_text().count("https://")


@pytest.mark.parametrize(
    "options",
    [("--node", "10.0.0.9", "--name", "node2"), ("--node", "10.0.0.2", "--peer-port", "7001")],
)
@pytest.mark.parametrize("removed", [None, "https://10.0.0.1:8001"])
def test_name_or_address_of_a_running_member_is_refused(make, tmp_path, options, removed):
    make(removed=removed)
    shutil.rmtree(tmp_path / "node2")
    before = sorted(tmp_path.iterdir())
    refused = run("cluster", "add", tmp_path, *options)
    assert ExitCode.ALREADY_THERE == refused.code
    assert "node2 at 10.0.0.2:7001 is a running member" in refused.error
    assert before == sorted(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("nodes", "ports", "options", "expected"),
    [
        (NODES, ("7100", "443"), ("--node", "10.0.0.4"), (7100, 443)),
        (NODES, ("7100", "443"), ("--node", "10.0.0.4", "--http-port", "9"), (7100, 9)),
        (NODES, ("11,12,13", "21,22,23"), ("--node", "10.0.0.2"), (12, 22)),
        (NODES, ("11,12,13", "21,22,23"), ("--node", "10.0.0.3"), (14, 24)),
        ("::1,::1,::1", ("11,12,13", "21,22,23"), ("--node", "::1"), (14, 24)),
        ("::1,::1,::1", ("11,12,13", "14,15,16"), ("--node", "::1"), (17, 18)),
        ("::1", ("11", "21"), ("--node", "::1"), (12, 22)),
    ],
)
def test_added_node_gets_the_ports_of_the_cluster(make, tmp_path, nodes, ports, options, expected):
    make("--peer-port", ports[0], "--http-port", ports[1], nodes=nodes, silent=["node2"])
    added = run("cluster", "add", tmp_path, *options, "--json").document
    assert expected == tuple(int(added[key].rpartition(":")[2]) for key in ("peer", "http"))


def test_running_settings_override_the_local_copies(make, tmp_path):
    leader = {
        "backup_repository": "s3://acme/new",
        "backup_interval_s": 5,
        "postgres_dsn": "env:DSN",
    }
    follower = {"backup_repository": "s3://acme/other", "witnesses": ["key http://w"]}
    make(
        "--backup-repository",
        "s3://acme/old",
        settings={"node1": reported() | leader, "node3": reported() | follower},
    )
    added = run("cluster", "add", tmp_path, "--node", "10.0.0.4")
    assert "" == added.stderr
    assert (follower | leader).items() <= settings_of(tmp_path / "node4").items()


def test_local_copies_are_used_if_no_member_reports_settings(make, tmp_path):
    make("--backup-repository", "s3://acme/old", "--postgres", "file:/etc/dsn", backup=object())
    (tmp_path / "node1/node.toml").unlink()
    assert "lacks" not in run("cluster", "add", tmp_path, "--node", "10.0.0.4").stderr
    expected = {"backup_repository": "s3://acme/old", "postgres_dsn": "file:/etc/dsn"}
    assert expected.items() <= settings_of(tmp_path / "node4").items()


@pytest.mark.parametrize(
    ("running", "expected"),
    [
        ({}, None),
        ({"postgres_dsn": "host=b"}, None),
        ({"postgres_dsn": "host=a"}, "host=a password=x"),
    ],
)
def test_outdated_local_settings_are_not_copied(make, tmp_path, running, expected):
    local = ("--postgres", "host=a password=x", "--backup-repository", "s3://acme/old")
    make(*local, settings={"node1": running})
    run("cluster", "add", tmp_path, "--node", "10.0.0.4")
    found = settings_of(tmp_path / "node4")
    assert (expected, None) == (found.get("postgres_dsn"), found.get("backup_repository"))


def test_each_setting_that_cannot_be_copied_causes_a_warning(make, tmp_path):
    secrets = {"postgres_dsn": "host=db", "witness_key_file": "log.pem"}
    trust = reported(trusted_proxies=("10.0.0.7",), ignored_recoveries=("a" * 64,))
    make(settings={"node2": trust | secrets}, backup=object())
    added = run("cluster", "add", tmp_path, "--node", "10.0.0.4", "--json")
    warned = [line.split()[5].rstrip(",") for line in added.stderr.splitlines()]
    assert [
        "backup_repository",
        "postgres_dsn",
        "witness_key_file",
        "trusted_proxies",
        "ignored_recoveries",
    ] == warned
    assert set(warned).isdisjoint(settings_of(tmp_path / "node4"))


@pytest.mark.parametrize("dsn", ["postgresql://ada:hunter2@db/books", "host=db hunter2 '"])
def test_reported_settings_contain_no_password(tmp_path, dsn):
    config = NodeConfig(data_dir=tmp_path, name="node1", http_port=0, postgres_dsn=dsn)
    assert "hunter2" not in shared_settings(config)["postgres_dsn"]


def test_every_setting_is_classed_as_shared_or_local():
    of_copies = [key for keys in COPY_SETTINGS.values() for key in keys]
    assert sorted(NodeConfig.__struct_fields__) == sorted(
        [*of_copies, *INHERITED, *COMPARED, *LOCAL]
    )


def test_the_previous_release_can_decode_the_reported_settings():
    sent = reported(**SHARED)
    assert sent == msgspec.convert(sent, dict[str, str | int | list[str]])


def test_shared_settings_are_inherited_and_local_settings_are_not(make, tmp_path):
    local = {"read_replica": "true", "insecure_http": "true", "max_chain_format": 1}
    make(settings={"node1": reported(**SHARED) | local, "node3": reported(heartbeat_ms=10)})
    assert "" == run("cluster", "add", tmp_path, "--node", "10.0.0.4").stderr
    config = load_config(tmp_path / "node4")
    assert {key: getattr(config, key) for key in INHERITED} == SHARED
    assert {*local, "initial_recovery_key"}.isdisjoint(settings_of(tmp_path / "node4"))


def test_audit_log_is_inherited_even_if_the_leader_lacks_it(make, tmp_path):
    make(settings={"node1": reported(), "node2": reported(audit_all_writes=True)})
    run("cluster", "add", tmp_path, "--node", "10.0.0.4")
    assert {"audit_all_writes"} == settings_of(tmp_path / "node4").keys() & INHERITED
