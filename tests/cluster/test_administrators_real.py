"""Two administrators of a real node, after the shared token was revoked."""

import shutil
from pathlib import Path

import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.node.keys.access import load_clients
from tests.node.cli_stage import run
from tests.support.node_process import NodeProcess
from tests.support.secured_cluster import SecuredCluster, command, free_address
from tests.support.waiting import block_until

COPY = "--file ada/access.toml --copy-to machine/access.toml"


def names(directory):
    return [client.name for client in load_clients(Path(directory, "access.toml")).values()]


@pytest.fixture
def tokens(tmp_path, monkeypatch):
    """Creates the cluster directories ada and bob, and returns the shared and a personal token."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BITNEXUS_NODES", SecuredCluster.new("ada", size=1).urls[0])
    monkeypatch.setenv("BITNEXUS_TOKEN", "")
    monkeypatch.setenv("SSL_CERT_FILE", "ada/ca.crt")
    shutil.copytree("ada/node1", "machine")
    Path("ada/node1/identity.key.unused").unlink()
    personal = command(f"token new ops --may read --may administer --json {COPY}").document["token"]
    shutil.copytree("ada", "bob")
    return Path("ada/administrator.token").read_text().strip(), personal


def test_node_from_an_older_directory_gets_no_revoked_token(tokens):
    shared, personal = tokens
    add = f"cluster add {' '.join(free_address())}"
    with NodeProcess("machine") as node:
        node.wait_ready()
        assert "" == command(f"{add} ada", token=personal[::-1]).stderr
        reader = command(f"token new reader --may read --json {COPY}").document["token"]
        command(f"token remove administrator {COPY}")
        block_until(lambda: run("member", "list", env={"BITNEXUS_TOKEN": shared}).code)
        command(f"{add} bob", ExitCode.NOT_ALLOWED)
        warnings = command(f"{add} bob", token=personal).stderr
        assert ["ops"] == names("bob/node2")
        assert "removed administrator" in warnings
        assert "other tokens or rights than the running cluster" in warnings
        Path("ada/administrator.token").unlink()
        assert "" == command(f"{add} ada", token=personal).stderr
        assert "lists no revoked token" in command(f"{add} bob", token=reader).stderr


def test_restore_with_a_members_key_uses_the_current_tokens(tokens):
    shared, personal = tokens
    with NodeProcess("machine") as node:
        node.wait_ready()
        command(f"token remove administrator {COPY}")
    command("backup --data-dir machine --repository repository")
    recover = "node recover --unsafe --from-backup repository --data-dir"
    shutil.copytree("ada/node1", "elsewhere")
    assert "lists no revoked token" in command(f"{recover} elsewhere --yes").stderr
    command(f"{recover} ada/node1")
    assert ["administrator"] == names("ada/node1")
    command("token new shop --may pay --all-accounts --file ada/node1/access.toml")
    changes = command(f"{recover} ada/node1 --yes").stderr
    assert "removed administrator; removed shop; added ops" in changes
    saved = load_clients(Path("ada/node1/access.toml.old"))
    assert ["shop"] == [client.name for client in saved.values()]
    with NodeProcess("ada/node1") as node:
        node.wait_ready()
        command("member list", token=personal)
        command("member list", ExitCode.NOT_ALLOWED, token=shared)
