"""While DNS is down, the client connects to the last known addresses of its nodes."""

import asyncio
import socket
import ssl
import threading
from contextlib import ExitStack, aclosing

import pytest

from bitnexus import Ledger
from bitnexus.cluster.new.authority import Authority
from bitnexus.node.client import resolver, retrying
from bitnexus.node.client.http import ConnectError, HttpClient
from bitnexus.node.client.trust import TrustStore
from tests.node.cli_stage import serving
from tests.node.fake_ledger import FakeNode
from tests.stream_server import stream_server
from tests.support.waiting import until

DEADLINE_S = 60
OUTAGES = pytest.mark.parametrize("outage", ["fails", "hangs"])
RECORD = {"user_id": "ada", "kind": "payment", "payload": 1}


class Dns:
    """Replaces the system's resolver. A lookup that hangs returns when `resumed` is set."""

    def __init__(self):
        self.address, self.outage, self.now = "127.0.0.1", None, 0
        self.asked, self.resumed = [], threading.Event()

    def getaddrinfo(self, host, port, *_, **__):
        self.asked.append(host)
        if self.outage == "fails":
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure")
        if self.outage == "hangs":
            self.resumed.wait(2 * DEADLINE_S)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (self.address, port))]


@pytest.fixture
def dns(monkeypatch):
    dns = Dns()
    monkeypatch.setattr(socket, "getaddrinfo", dns.getaddrinfo)
    monkeypatch.setattr(resolver, "monotonic", lambda: dns.now)
    for table in ("_known", "_failures", "_lookups"):
        monkeypatch.setattr(resolver, table, {})
    yield dns
    dns.resumed.set()


async def address_of(host):
    return (await asyncio.wait_for(resolver.resolve(host, 1), DEADLINE_S))[0][4][0]


def are_lookups_done():
    return all(lookup.is_done() for _, lookup in list(resolver._lookups.values()))


@OUTAGES
@pytest.mark.parametrize("by_ports", [False, True], ids=["http", "ports"])
def test_a_call_fails_over_to_a_node_that_it_has_never_used(dns, monkeypatch, outage, by_ports):
    monkeypatch.setattr(retrying, "SILENCE_S", DEADLINE_S)  # a hedged request would use both nodes
    with ExitStack() as first, serving(FakeNode(), by_ports=by_ports) as (second_url,):
        (first_url,) = first.enter_context(serving(FakeNode(), by_ports=by_ports))
        urls = [url.replace("127.0.0.1", "localhost") for url in (first_url, second_url)]
        with Ledger(urls, timeout_s=DEADLINE_S, attempt_timeout_s=DEADLINE_S) as ledger:
            assert 1 == ledger.record_transaction(**RECORD).index
            asyncio.run(until(are_lookups_done))
            dns.outage = outage
            first.close()
            assert 1 == ledger.record_transaction(**RECORD).index, "the second node's first block"


@pytest.mark.asyncio
async def test_the_other_names_are_refreshed_once_a_minute(dns):
    client = HttpClient(token=None, tls=None, keep_s=60, urls=["http://b.test"])
    async with aclosing(client), stream_server(respond) as server:
        url = f"http://a.test:{server.sockets[0].getsockname()[1]}"
        for dns.now, count in ((0, 1), (59, 1), (60, 2)):
            await client.request("GET", url, "/", parameters={}, connect_s=DEADLINE_S)
            await until(are_lookups_done)
            assert count == dns.asked.count("b.test")


@pytest.mark.asyncio
async def test_a_new_address_replaces_the_last_known_address(dns):
    assert "127.0.0.1" == await address_of("a.test")
    dns.address, dns.outage = "127.0.0.2", "hangs"
    assert "127.0.0.1" == await address_of("a.test")
    dns.resumed.set()
    await until(are_lookups_done)
    dns.outage = "fails"
    assert "127.0.0.2" == await address_of("a.test"), "the late result is kept"


@pytest.mark.asyncio
async def test_a_working_lookup_is_preferred(dns, monkeypatch):
    monkeypatch.setattr(resolver, "_LATE_S", DEADLINE_S)
    for dns.address in ("127.0.0.1", "127.0.0.2"):
        assert dns.address == await address_of("a.test")


@pytest.mark.asyncio
async def test_errors_name_the_failed_lookup(dns, monkeypatch):
    monkeypatch.setattr(resolver, "_LATE_S", DEADLINE_S)
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        port = refusing.getsockname()[1]
        await resolver.resolve("a.test", port)
        dns.outage = "fails"
        with pytest.raises(OSError, match=r"last known address of a\.test.*Temporary failure"):
            await resolver.connect_by_name("a.test", port)
        with pytest.raises(socket.gaierror):
            await resolver.connect_by_name("b.test", port)


async def respond(reader, writer):
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"HTTP/1.1 204 X\r\nconnection: close\r\n\r\n")


@OUTAGES
@pytest.mark.parametrize("is_direct", [False, True], ids=["LedgerClient", "Ledger"])
@pytest.mark.asyncio
async def test_tls_checks_the_name_at_the_last_known_address(dns, tmp_path, outage, is_direct):
    authority, context = Authority.create("test"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    (tmp_path / "ca.crt").write_text(authority.certificate_pem)
    client = HttpClient(token=None, tls=TrustStore(str(tmp_path / "ca.crt")), keep_s=60)
    client.direct_loop = asyncio.get_running_loop() if is_direct else None

    async def status_with_certificate_for(host):
        (tmp_path / "tls.pem").write_text(authority.certify("node1", host))
        context.load_cert_chain(tmp_path / "tls.pem")
        url = f"https://a.test:{server.sockets[0].getsockname()[1]}"
        response = await client.request("GET", url, "/", parameters={}, connect_s=DEADLINE_S)
        return response.status_code

    async with aclosing(client), stream_server(respond, ssl=context) as server:
        assert 204 == await status_with_certificate_for("a.test")
        dns.outage = outage
        assert 204 == await status_with_certificate_for("a.test")
        with pytest.raises(ConnectError, match=r"not valid for 'a\.test'"):
            await status_with_certificate_for("127.0.0.1")
