"""Certificates and access files that are replaced while a node runs, and TLS itself."""

import asyncio
import os
import shutil
import ssl
import time
from unittest.mock import Mock

import httpx
import pytest
from structlog.testing import capture_logs

from bitnexus.node.api.http import handshakes
from bitnexus.node.api.http.credentials import Credentials
from bitnexus.node.client.errors import AccessError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.config import ConfigError, NodeConfig
from bitnexus.node.protocol.rights import Right
from tests.node.access_stage import CERTIFICATE, TLS, guarded, write_clients
from tests.node.api_fixture import problem_of


def config_for(folder, **settings):
    """A node's configuration with these files."""
    return NodeConfig(data_dir=folder, name="node1", http_port=0, **settings)


async def certificate_of(server, trusted, *, source="127.0.0.1"):
    """Return the verified certificate that the server presents to a new connection."""
    context = ssl.create_default_context(cafile=trusted)
    _, writer = await asyncio.open_connection(
        server.host, server.port, ssl=context, local_addr=(source, 0)
    )
    shown = writer.get_extra_info("ssl_object")
    try:
        return shown.getpeercert(binary_form=True) or b""
    finally:
        writer.transport.abort()


@pytest.mark.parametrize(
    ("files", "detail"),
    [
        ({"tls_certificate": "absent.pem"}, "absent.pem: tls_certificate: No such file"),
        ({"tls_certificate": "access.toml"}, "access.toml: is not a PEM certificate"),
        (
            {"tls_certificate": "localhost.pem", "tls_key": "access.toml"},
            "localhost.pem: .* or .*access.toml contains no key",
        ),
        ({"tls_certificate": "encrypted.pem"}, "is encrypted"),
        ({"tls_certificate": "weak.pem"}, "cannot be used: EE_KEY_TOO_SMALL"),
        ({"tls_certificate": "localhost.pem", "tls_key": "renewed.pem"}, "does not match the"),
        ({"tls_certificate": "localhost.pem", "tls_key": "absent.pem"}, "tls_key: No such file"),
        ({"access_file": "absent.toml"}, "no such file"),
        ({"access_file": "localhost.pem"}, "is not valid TOML"),
    ],
)
def test_unusable_credentials_prevent_the_start(tmp_path, files, detail):
    """The error names the file, and there is no passphrase prompt."""
    folder = shutil.copytree(TLS, tmp_path / "node")
    write_clients(folder / "access.toml")
    with pytest.raises(ConfigError, match=detail):
        Credentials(config_for(folder, **{key: folder / name for key, name in files.items()}))


def test_an_invalid_update_keeps_the_previous_credentials(tmp_path):
    """An alarm is raised until the file is fixed. Unchanged files are not read again."""
    file = tmp_path / "access.toml"
    write_clients(file)
    credentials = Credentials(config_for(tmp_path, access_file=file))
    known = credentials.clients
    assert not credentials.refresh()
    file.write_text("[shop]\n")
    assert (False, known) == (credentials.refresh(), credentials.clients)
    assert "shop.token: is missing" in credentials.alarm.text
    assert not credentials.refresh()
    file.unlink()
    assert not credentials.refresh()
    assert "no such file" in credentials.alarm.text
    write_clients(file, {"new": frozenset({Right.READ})})
    assert credentials.refresh()
    assert credentials.alarm is None
    assert ["new"] == [client.name for client in (credentials.clients or {}).values()]


def test_log_names_added_and_removed_clients(tmp_path):
    file = tmp_path / "access.toml"
    write_clients(file, {"a": frozenset({Right.READ}), "b": frozenset({Right.READ})})
    with capture_logs() as lines:
        credentials = Credentials(config_for(tmp_path, access_file=file))
        write_clients(file, {"b": frozenset({Right.RECORD}), "c": frozenset({Right.READ})})
        assert credentials.refresh()
    read, renewed = lines
    assert ("credentials_read", "a,b") == (read["event"], read["names"])
    what = {"clients": 2, "added": "c", "removed": "a", "other_rights": "b"}
    assert what.items() <= renewed.items()
    with capture_logs() as lines:
        file.write_text('"\\u001b[2J\\r\\n" = 1')
        credentials.refresh()
    assert lines[0]["error"].isprintable()


def test_a_file_that_could_not_be_read_is_read_again(tmp_path, monkeypatch):
    """After a descriptor or permission error, the retry must not wait for the file to change."""
    file = tmp_path / "access.toml"
    write_clients(file)
    credentials = Credentials(config_for(tmp_path, access_file=file))
    write_clients(file, {"new": frozenset({Right.READ})})
    with monkeypatch.context() as patched:
        patched.setattr("pathlib.Path.read_bytes", Mock(side_effect=OSError(24, "Too many files")))
        assert not credentials.refresh()
        assert "Too many files" in credentials.alarm.text
    assert credentials.refresh()
    assert (1, None) == (len(credentials.clients or {}), credentials.alarm)


def test_an_access_file_that_everybody_can_write_is_not_used(tmp_path):
    """The file is refused at startup, and a reload keeps the previous clients."""
    file = tmp_path / "access.toml"
    write_clients(file)
    credentials = Credentials(config_for(tmp_path, access_file=file))
    known = credentials.clients
    write_clients(file, {"mallory": frozenset({Right.ADMINISTER})})
    file.chmod(0o646)
    assert (False, known) == (credentials.refresh(), credentials.clients)
    assert (
        "grant themselves access: run chmod o-w on it; the previous contents"
        in credentials.alarm.text
    )
    with pytest.raises(ConfigError, match="is world-writable"):
        Credentials(config_for(tmp_path, access_file=file))
    file.chmod(0o644)  # digests may be world-readable
    assert (True, None) == (credentials.refresh(), credentials.alarm)


def test_readable_secrets_raise_an_alarm_but_are_used(tmp_path):
    """The node keeps running, and raises an alarm with the remedy until the mode is fixed."""
    key = shutil.copyfile(CERTIFICATE, tmp_path / "key.pem")
    string, node_file = tmp_path / "dsn", tmp_path / "node.toml"
    string.touch(mode=0o604)
    node_file.touch(mode=0o602)
    node_file.chmod(0o602)
    key.chmod(0o604)
    settings = {"tls_certificate": CERTIFICATE, "tls_key": key, "postgres_dsn": f"file:{string}"}
    credentials = Credentials(config_for(tmp_path, **settings))
    assert credentials.tls is not None
    for words in (
        f"{key}: other users can read the key in it: run chmod 600",
        f"{string}: other users can read the connection string in it: run chmod 600",
        f"{node_file}: other users can change",
    ):
        assert words in credentials.alarm.text
    for file in (key, string, node_file):
        file.chmod(0o600)
    credentials.refresh()
    assert credentials.alarm is None


@pytest.mark.parametrize(
    ("dsn", "is_told"),
    [
        ("host=h password=secret", True),
        ("postgresql://ada:secret@h/db", True),
        ("postgresql://ada@h:1/db", False),
        ("service=ledger", False),
        (None, False),
    ],
)
def test_a_readable_configuration_raises_an_alarm_only_with_a_password(tmp_path, dsn, is_told):
    """The rest of the file is not secret."""
    (tmp_path / "node.toml").touch()
    (tmp_path / "node.toml").chmod(0o644)
    alarm = str(Credentials(config_for(tmp_path, postgres_dsn=dsn)).alarm)
    assert is_told == ("node.toml: other users can read the password in it" in alarm)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_a_group_that_was_chosen_for_a_file_may_read_it(tmp_path):
    """The group of a root-owned file and a user's private group are safe. A shared group is not."""
    key = shutil.copyfile(CERTIFICATE, tmp_path / "key.pem")
    key.chmod(0o640)
    for owner, group, is_told in ((0, 42, False), (1234, 1234, False), (1234, 100, True)):
        os.chown(key, owner, group)
        credentials = Credentials(config_for(tmp_path, tls_certificate=CERTIFICATE, tls_key=key))
        assert is_told == (credentials.alarm is not None)
    file = tmp_path / "access.toml"
    write_clients(file)
    os.chown(file, 1234, 100)
    file.chmod(0o664)
    credentials = Credentials(config_for(tmp_path, access_file=file))
    assert "its group can grant itself access: run chmod g-w" in credentials.alarm.text


def test_a_file_that_keeps_its_size_and_time_is_read_again(tmp_path):
    """Unpacking an archive can preserve both."""
    file = tmp_path / "access.toml"
    write_clients(file, {"old": frozenset({Right.READ})})
    credentials = Credentials(config_for(tmp_path, access_file=file))
    written = file.stat().st_mtime_ns
    time.sleep(0.01)  # file timestamps have a resolution of a few milliseconds
    write_clients(file, {"new": frozenset({Right.READ})})
    os.utime(file, ns=(written, written))
    assert credentials.refresh()
    assert ["new"] == [client.name for client in (credentials.clients or {}).values()]


def test_bad_certificate_does_not_prevent_a_revocation(tmp_path, monkeypatch):
    """The revocation takes effect, and the node keeps running."""
    access, certificate = tmp_path / "access.toml", tmp_path / "http.pem"
    write_clients(access)
    shutil.copy(CERTIFICATE, certificate)
    config = config_for(tmp_path, access_file=access, tls_certificate=certificate)
    credentials = Credentials(config)
    before = credentials.tls
    monkeypatch.setattr(
        "bitnexus.node.api.http.tls._check_readable", Mock()
    )  # the file disappears right after this check
    certificate.unlink()
    write_clients(access, {"new": frozenset({Right.READ})})
    assert credentials.refresh()
    assert (1, before) == (len(credentials.clients or {}), credentials.tls)
    assert "http.pem: tls_certificate: No such file" in credentials.alarm.text


@pytest.mark.asyncio
async def test_a_renewed_certificate_is_shown_without_a_restart(tmp_path):
    """New connections get the new certificate. An unusable certificate raises an alarm."""
    file = tmp_path / "http.pem"
    file.touch(mode=0o600)
    shutil.copyfile(CERTIFICATE, file)
    renewed = TLS / "renewed.pem"
    async with guarded(tmp_path, file) as (server, _):
        first = await certificate_of(server, CERTIFICATE)
        file.write_text("")
        server._renew()
        assert "http.pem" in server._node.servers.alarms[0].text
        assert first == await certificate_of(server, CERTIFICATE)
        shutil.copyfile(renewed, file)
        server._renew()
        assert [] == server._node.servers.alarms
        assert first != await certificate_of(server, renewed)


@pytest.mark.asyncio
async def test_the_client_uses_tls_and_sends_its_token(tmp_path, monkeypatch):
    """An untrusted certificate and a missing token both fail."""
    new = {"user_id": "alice", "kind": "deposit", "payload": 1}
    async with guarded(tmp_path, CERTIFICATE) as (server, _):
        assert server.url.startswith("https://")
        async with LedgerClient(server.url, token="token-to-record", timeout_s=0.5) as ledger:
            with pytest.raises(Exception, match="CERTIFICATE_VERIFY_FAILED"):
                await ledger.record_transaction(**new)
        monkeypatch.setenv("SSL_CERT_FILE", str(CERTIFICATE))
        async with LedgerClient(server.url, token="token-to-record") as ledger:
            receipt = await ledger.record_transaction(**new)
            assert receipt == (await ledger.receipt(receipt.id)).receipt
            with pytest.raises(AccessError, match="needs the right to read"):
                await ledger.history_page("alice")
        monkeypatch.delenv("SSL_CERT_FILE")
        with pytest.raises(ValueError, match=r"ca_file: absent\.pem: No such file"):
            LedgerClient(server.url, ca_file="absent.pem")
        async with LedgerClient(server.url, ca_file=str(CERTIFICATE)) as ledger:
            with pytest.raises(AccessError, match="a token is required"):
                await ledger.record_transaction(**new)


@pytest.mark.parametrize("token", ["", " a", "a b", "a\n", "\xe4"])
def test_malformed_token_is_not_sent(token):
    with pytest.raises(ValueError, match="one word of ASCII"):
        LedgerClient("http://[::1]:1", token=token)


@pytest.mark.asyncio
async def test_clients_without_a_handshake_do_not_block_others(tmp_path, monkeypatch):
    """Other clients can connect although one source has used up the connection limit."""
    monkeypatch.setattr("bitnexus.node.api.http.server._MAX_ENCRYPTED", 8)
    async with guarded(tmp_path, CERTIFICATE) as (server, _):
        silent = [await asyncio.open_connection(server.host, server.port) for _ in range(20)]
        assert await certificate_of(server, CERTIFICATE, source="127.0.0.9")
        for _, left in silent:
            left.transport.abort()


@pytest.mark.asyncio
async def test_plain_http_client_is_told_to_use_tls(tmp_path):
    """The server drains the request body, because otherwise a reset would discard the response."""
    async with guarded(tmp_path, CERTIFICATE) as (server, _):
        url = server.url.replace("https", "http")
        async with httpx.AsyncClient(trust_env=False) as http:
            response = await http.post(f"{url}/livez", content=bytes(4_000_000))
    assert "use an https:// URL" in problem_of(response, 400, "invalid-request")["detail"]


@pytest.mark.asyncio
async def test_a_client_that_starts_no_handshake_is_disconnected(tmp_path, monkeypatch):
    monkeypatch.setattr(handshakes, "HANDSHAKE_S", 0.01)
    async with guarded(tmp_path, CERTIFICATE) as (server, _):
        reader, writer = await asyncio.open_connection(server.host, server.port)
        assert b"" == await reader.read()
        writer.close()
