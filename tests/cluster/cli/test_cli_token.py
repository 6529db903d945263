"""`bitnexus token`: strict ids, expiry and --copy-to."""

import json
import os
import time
import tomllib

import httpx
import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.node.keys.access import changes_between, clients_digest, load_clients
from tests.node.access_stage import bearer, guarded
from tests.node.cli_stage import run

FAKE_SSH = """#!/bin/sh
while [ "$1" != -- ]; do shift; done
cd "$(dirname "$0")/$2" 2>/dev/null || { echo "ssh: $2: Connection refused" >&2; exit 255; }
echo "Welcome to $2"
head -c "${SSH_BYTES:-100000}" | sh -c "$3"
"""
"""Runs the command in the directory that is named after the host."""
REMOTE = "root@{host}:my node/access.toml"


def new(file, name, *options):
    return run("token", "new", name, "--may", "record", "--file", file, *options)


def names(file):
    return [client.name for client in load_clients(file).values()]


@pytest.fixture
def file(tmp_path):
    """An access file with the clients `ops` and `shop`."""
    file = tmp_path / "access.toml"
    new(file, "ops")
    new(file, "shop")
    return file


@pytest.fixture
def remotes(tmp_path, file, monkeypatch):
    """The access files of two nodes behind a fake ssh."""
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    (tmp_path / "ssh").write_text(FAKE_SSH)
    (tmp_path / "ssh").chmod(0o755)
    remotes = []
    for name, host, http in (("a", "127.0.0.2", "127.0.0.2:1"), ("b", "::1", "[::1]:1")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "member.json").write_text(json.dumps({"name": name, "http": http}))
        remote = tmp_path / f"root@{host}" / "my node" / "access.toml"
        remote.parent.mkdir(parents=True)
        remote.write_text(file.read_text())
        remote.chmod(0o640)
        if os.geteuid() == 0:
            os.chown(remote, 1234, 4321)
        remotes.append(remote)
    return remotes


def test_new_reports_that_it_created_the_file_and_how_to_copy_it(tmp_path):
    file = tmp_path / "access.toml"
    first, second = new(file, "ops").stdout, new(file, "shop").stdout
    assert f"Created the access file {file}" in first
    assert "Created" not in second
    assert "token copy --copy-to" in second


def test_new_scoped_token_has_strict_ids_and_booking_days(file):
    new(file, "strict", "--user", "shop-*")
    new(file, "loose", "--user", "shop-*", "--any-id")
    clients = run("token", "list", "--file", file, "--json").document["clients"]
    assert [(["shop-*"], True), (["shop-*"], False)] == [
        (client["users"], client["strict_ids"]) for client in clients[2:]
    ]
    assert {"token", "may", "users", "booking_days"} == tomllib.loads(file.read_text())[
        "strict"
    ].keys()


def test_booking_days_are_stored_listed_and_compared(file):
    assert ExitCode.USAGE == new(file, "ada", "--booking-days", "-1").code
    assert ExitCode.OK == new(file, "ada", "--booking-days", "0").code
    clients = run("token", "list", "--file", file, "--json").document["clients"]
    assert [None, None, 0] == [client["booking_days"] for client in clients]
    before = load_clients(file)
    file.write_text(file.read_text().replace("booking_days = 0", ""))
    assert {"other_dates": "ada"} == changes_between(before, load_clients(file))
    assert clients_digest(before) != clients_digest(load_clients(file))


@pytest.mark.parametrize(
    ("given", "stored"),
    [("2999-03-01", "2999-03-01T00:00:00Z"), ("2999-03-01T12:00:00+02:00", "2999-03-01T10:00:00Z")],
)
def test_expiry_is_stored_in_utc(file, given, stored):
    assert stored == new(file, "temp", "--expires", given, "--json").document["expires"]
    assert stored in run("token", "list", "--file", file).stdout
    assert ExitCode.OK == run("token", "remove", "temp", "--file", file).code
    assert "expires" not in file.read_text()


@pytest.mark.parametrize(
    "given", ["2020-01-01", "0d", "soon", "90", "2999-03-01T12:00", "9" * 30 + "d", "2999-02-30"]
)
def test_invalid_expiry_creates_no_token(file, given):
    result = new(file, "temp", "--expires", given)
    assert (ExitCode.USAGE, ["ops", "shop"]) == (result.code, names(file))


@pytest.mark.asyncio
async def test_token_stops_working_when_it_expires(tmp_path):
    async with (
        guarded(tmp_path) as (server, credentials),
        httpx.AsyncClient(base_url=server.url, trust_env=False) as http,
    ):
        file = tmp_path / "access.toml"
        token = new(file, "temp", "--expires", "2d", "--json").document["token"]

        async def status_after(hours, token):
            credentials._now_s = lambda: time.time() + hours * 3600
            server._renew()
            return (await http.get("/api/v1/access", headers=bearer(token))).status_code

        assert 200 == await status_after(47, token)
        digest = credentials.access_digest
        assert 401 == await status_after(48, token)
        assert digest == credentials.access_digest
        new(file, "another")
        assert 401 == await status_after(48, token)
        assert 200 == await status_after(48, "token-to-read")


def test_copy_replaces_the_file_of_every_node_and_keeps_owner_and_mode(file, remotes):
    before = [remote.stat() for remote in remotes]
    assert ExitCode.OK == run("token", "remove", "shop", "--file", file, "--copy-to", REMOTE).code
    for remote, old in zip(remotes, before, strict=True):
        now = remote.stat()
        assert ["ops"] == names(remote)
        assert (old.st_uid, old.st_gid, old.st_mode) == (now.st_uid, now.st_gid, now.st_mode)
        assert old.st_ino != now.st_ino, "the file is renamed, not written in place"
        assert [remote] == list(remote.parent.iterdir())


def test_outdated_local_file_revokes_no_other_token(file, remotes):
    new(remotes[0], "colleague")
    result = new(file, "bank", "--copy-to", REMOTE)
    assert (ExitCode.FAILED, True) == (result.code, "the local file lacks" in result.error)
    assert (["ops", "shop", "colleague"], names(file)) == (names(remotes[0]), names(remotes[1]))
    assert ExitCode.OK == run("token", "copy", "--file", file, "--copy-to", REMOTE).code
    assert names(file) == names(remotes[0])


def test_failed_copy_still_prints_the_token_and_can_be_repeated(file, remotes):
    host = remotes[0].parents[1]
    moved = host.rename(host.with_name("down"))
    result = new(file, "bank", "--copy-to", REMOTE)
    assert ExitCode.FAILED == result.code
    assert "bnx_" in result.stdout
    assert "127.0.0.2: Connection refused" in result.error
    assert "bank" in names(remotes[1])
    moved.rename(host)
    assert ExitCode.OK == run("token", "copy", "--file", file, "--copy-to", REMOTE).code
    assert "bank" in names(remotes[0])


def test_repeated_removal_explains_how_to_finish_a_failed_copy(file, tmp_path):
    command = ("token", "remove", "shop", "--file", file, "--copy-to", tmp_path / "missing.toml")
    assert ExitCode.FAILED == run(*command).code
    again = run(*command)
    assert (17, True) == (again.code, "`bitnexus token remove shop --if-needed`" in again.error)


@pytest.mark.parametrize(("given", "cause"), [("30m", "not a valid"), ("2020-01-01", "the past")])
def test_expiry_error_distinguishes_the_syntax_from_a_past_time(file, given, cause):
    assert cause in new(file, "temp", "--expires", given).error


def test_interrupted_copy_leaves_the_old_file(file, remotes, monkeypatch):
    monkeypatch.setenv("SSH_BYTES", "20")
    assert "interrupted" in new(file, "bank", "--copy-to", REMOTE).error
    assert ["ops", "shop"] == names(remotes[0])
    assert [remotes[0]] == list(remotes[0].parent.iterdir())


def test_copy_refuses_a_target_that_is_not_an_access_file(file, tmp_path):
    key, typo, local = tmp_path / "tls.pem", tmp_path / "acess.toml", tmp_path / "node.access"
    key.write_text("-----BEGIN PRIVATE KEY-----\n")
    local.write_text("# no clients yet\n")
    options = [word for target in (key, typo, local) for word in ("--copy-to", target)]
    result = run("token", "copy", "--file", file, *options)
    assert f"{key} (not an access file), {typo} (no such file)." in result.error
    assert ("PRIVATE KEY" in key.read_text(), typo.exists()) == (True, False)
    assert ["ops", "shop"] == names(local)


def test_copy_to_is_checked_before_the_file_changes(file, tmp_path):
    assert ExitCode.USAGE == new(file, "bank", "--copy-to", REMOTE).code
    assert ExitCode.CONFIG == new(tmp_path / "typo.toml", "bank", "--copy-to", file).code
    assert ["ops", "shop"] == names(file)
