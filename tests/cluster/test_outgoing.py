"""Every kind of outgoing connection trusts the same CAs, and protects a secret in the same way.

All connections go to a server of the test on loopback. `localhost` stands for another host.
"""

import asyncio
import base64
import datetime as dt
import os
import ssl
import threading
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from bitnexus import Ledger, LedgerClient, LedgerClientError
from bitnexus.cluster.cli.operations.status import take_snapshot
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.kubernetes.pod import Pod
from bitnexus.cluster.members import leaders_view
from bitnexus.cluster.relay.endpoint import Endpoint, NoResponseError
from bitnexus.cluster.relay.webhooks import parse_url
from bitnexus.consensus.membership.changes import Membership
from bitnexus.consensus.membership.members import Member
from bitnexus.node.peers.probe import probe
from bitnexus.node.proofs.witness import client as witness_client
from bitnexus.node.protocol import outgoing
from bitnexus.node.recovery.repository.errors import RepositoryUnavailableError
from bitnexus.node.recovery.repository.s3 import S3Objects
from tests.node.access_stage import CERTIFICATE
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode

SECRET = "the-secret"
FAILURES = (
    *(LedgerClientError, CommandError, NoResponseError, witness_client.WitnessError),
    *(RepositoryUnavailableError, outgoing.PlainHttpError, OSError),
)


def blocking_client(url, timeout_s):
    with Ledger(url, token=SECRET, timeout_s=timeout_s) as ledger:
        ledger.cluster()


async def async_client(url, timeout_s):
    async with LedgerClient(url, token=SECRET, timeout_s=timeout_s) as ledger:
        await ledger.cluster()


async def status(url, timeout_s):
    await take_snapshot([url], timeout_s=timeout_s)


async def relay(url, _):
    with closing(Endpoint(parse_url(url.replace("//", f"//ada:{SECRET}@")))) as endpoint:
        await endpoint.post({}, b"")


async def relay_with_a_proxy_password(url, _):
    proxy = parse_url(url.replace("//", f"//ada:{SECRET}@"))
    with closing(Endpoint(parse_url("http://127.0.0.1:1"), proxy)) as endpoint:
        await endpoint.post({}, b"")


async def relay_through_a_proxy(url, _):
    receiver = parse_url(f"http://ada:{SECRET}@127.0.0.1:1")
    with closing(Endpoint(receiver, parse_url(url))) as endpoint:
        await endpoint.post({}, b"")


async def witness(url, _):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(witness_client, "parse_vkey", str)
        await witness_client._parse(f"key {url}").add_checkpoint(b"")


def s3(url, _):
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        patch.setenv("AWS_ENDPOINT_URL", url)
        patch.setenv("AWS_ACCESS_KEY_ID", "dummy")
        patch.setenv("AWS_SECRET_ACCESS_KEY", "dummy")
        patch.setenv("AWS_SESSION_TOKEN", SECRET)
        S3Objects("s3://bucket", bucket="bucket", prefix="").is_unreachable()


def kubernetes_api(url, _):
    Path("token").write_text(SECRET)
    Path("ca.crt").write_bytes(Path(os.environ["SSL_CERT_FILE"]).read_bytes())
    pod = SimpleNamespace(name="node-0", api_dir=Path(), release=SimpleNamespace(namespace="a"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("KUBERNETES_SERVICE_HOST", "localhost")
        patch.setenv("KUBERNETES_SERVICE_PORT", str(urlsplit(url).port))
        Pod._request_claim(pod)


def doctor(url, timeout_s):
    probe("http", urlsplit(url).netloc, "/", timeout_s=timeout_s, token=SECRET)


TO_NODES = [blocking_client, async_client, status]
TO_OTHERS = [relay, relay_with_a_proxy_password, relay_through_a_proxy, s3]
VERIFYING = [*TO_NODES, *TO_OTHERS, witness, kubernetes_api]
WITH_SECRET = [*TO_NODES, *TO_OTHERS, doctor]


def attempt(connect, url, timeout_s=60):
    """Make one call, and return its error as text."""
    try:
        if (work := connect(url, timeout_s)) is not None:
            asyncio.run(work)
    except FAILURES as error:
        return str(error)
    return ""


@contextmanager
def server(key_pair=None):
    """Yield the URL of a server that refuses each request, and the requests' header values."""
    received = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            received.extend(self.headers.values())
            self.send_response_only(403)
            self.send_header("content-length", "0")
            self.end_headers()

        do_POST = do_GET  # noqa: N815 - the name that http.server calls

    with HTTPServer(("127.0.0.1", 0), Handler) as http:
        http.handle_error = lambda *_: None
        if key_pair is not None:
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls.load_cert_chain(key_pair)
            http.socket = tls.wrap_socket(http.socket, server_side=True)
        thread = threading.Thread(target=http.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"{'https' if key_pair else 'http'}://localhost:{http.server_port}", received
        finally:
            http.shutdown()
            thread.join()


def has_secret(values):
    basic = base64.b64encode(f"ada:{SECRET}".encode()).decode()
    return any(SECRET in value or basic in value for value in values)


@pytest.fixture(scope="module")
def private_ca(tmp_path_factory):
    """A CA without keyUsage, as from `openssl req -x509`, and a key pair that it has signed."""
    ca_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    now, day, pem = dt.datetime.now(dt.UTC), dt.timedelta(days=1), serialization.Encoding.PEM

    def sign(name, own, extension):
        issuer, subject = (x509.Name.from_rfc4514_string(f"CN={text}") for text in ("CA", name))
        builder = x509.CertificateBuilder(
            issuer, subject, own.public_key(), x509.random_serial_number(), now - day, now + day
        )
        signed = builder.add_extension(extension, critical=True).sign(ca_key, hashes.SHA256())
        return signed.public_bytes(pem)

    directory = tmp_path_factory.mktemp("ca")
    files = SimpleNamespace(certificate=directory / "ca.crt", key_pair=directory / "server.pem")
    files.certificate.write_bytes(sign("CA", ca_key, x509.BasicConstraints(True, None)))
    files.key_pair.write_bytes(
        sign("server", key, x509.SubjectAlternativeName([x509.DNSName("localhost")]))
        + key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return files


@pytest.fixture(autouse=True)
def environment(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BITNEXUS_TOKEN", SECRET)
    monkeypatch.setenv("SSL_CERT_FILE", str(CERTIFICATE))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    monkeypatch.setattr("certifi.where", lambda: str(CERTIFICATE))
    monkeypatch.setattr(outgoing, "_LOOPBACK", r"127\.0\.0\.1")


@pytest.mark.parametrize("connect", VERIFYING)
def test_private_ca_is_trusted_only_if_it_is_configured(connect, private_ca, monkeypatch):
    with server(private_ca.key_pair) as (url, received):
        attempt(connect, url, timeout_s=0.2)
        assert [] == received
        monkeypatch.setenv("SSL_CERT_FILE", str(private_ca.certificate))
        error = attempt(connect, url)
    assert received, error


@pytest.mark.parametrize("connect", TO_NODES)
def test_private_ca_in_the_systems_store_is_trusted(connect, private_ca, monkeypatch):
    monkeypatch.delenv("SSL_CERT_FILE")
    monkeypatch.setattr(
        ssl.SSLContext,
        "set_default_verify_paths",
        lambda context: context.load_verify_locations(private_ca.certificate),
    )
    with server(private_ca.key_pair) as (url, received):
        error = attempt(connect, url)
    assert received, error


@pytest.mark.parametrize("connect", [*TO_OTHERS, witness])
def test_clusters_ca_does_not_replace_the_public_cas(connect, private_ca, monkeypatch):
    monkeypatch.setattr("certifi.where", lambda: str(private_ca.certificate))
    with server(private_ca.key_pair) as (url, received):
        error = attempt(connect, url)
    assert received, error


@pytest.mark.parametrize("connect", WITH_SECRET)
def test_secret_reaches_another_host_over_plain_http_only_by_choice(connect, monkeypatch):
    with server() as (url, received):
        assert "BITNEXUS_INSECURE_HTTP" in attempt(connect, url)
        assert [] == received
        attempt(connect, url.replace("localhost", "127.0.0.1"))
        assert has_secret(received)
        received.clear()
        monkeypatch.setenv("BITNEXUS_INSECURE_HTTP", "1")
        attempt(connect, url)
    assert has_secret(received)


def test_relay_command_refuses_at_its_start():
    words = "http://ada:hidden@localhost:1", "--position-file", "position"
    variables = {"BITNEXUS_WEBHOOK_SECRET": "whsec_" + "A" * 32}
    result = run("relay", *words, "--node", "http://127.0.0.1:1", env=variables)
    assert ExitCode.USAGE == result.code
    assert "BITNEXUS_INSECURE_HTTP" in result.error
    assert "hidden" not in result.error


def test_commands_skip_a_member_that_they_may_not_contact():
    async def ask_for_the_leader(url):
        async with LedgerClient(url) as ledger:
            return await leaders_view(ledger, url)

    node = FakeNode()
    with server() as (other, received), serving(node) as (url,):
        member = Member("node2", bytes(32), "h:1", urlsplit(other).netloc)
        node.membership = Membership((node.member, member))
        result = run("status", "--node", url, "--timeout", "60")
        strict = run("status", "--strict", "--node", url, "--timeout", "60")
        node.leader = "node2"
        needed = run("member", "promote", "node2", "--if-needed", "--node", url)
        assert "node1" == asyncio.run(ask_for_the_leader(url)).node
    assert 0 == result.code
    (row,) = (line for line in result.stdout.splitlines() if line.startswith("node2"))
    assert "not contacted" in row
    assert "BITNEXUS_INSECURE_HTTP" in row
    assert ExitCode.UNREACHABLE == strict.code
    assert "voter node2 is not ready: plain HTTP" in strict.error
    assert ExitCode.USAGE == needed.code
    assert "the leader node2: plain HTTP" in needed.error
    assert [] == received
