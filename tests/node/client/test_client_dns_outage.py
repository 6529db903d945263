"""The client uses its nodes' last known addresses while DNS is down, and at no other time."""

import asyncio
import socket
import ssl
import threading
import time
from contextlib import ExitStack, aclosing, asynccontextmanager, closing, suppress
from functools import partial
from urllib.parse import urlsplit

import pytest

from bitnexus import Ledger, LedgerClient
from bitnexus.cluster.new.authority import Authority
from bitnexus.node.client import resolver, retrying
from bitnexus.node.client.http import ConnectError, HttpClient, ReadError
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
        self.deleted = set()

    def getaddrinfo(self, host, port, *_, **__):
        self.asked.append(host)
        if self.outage == "fails":
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure")
        if host in self.deleted:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        if self.outage == "hangs":
            self.resumed.wait(2 * DEADLINE_S)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (self.address, port))]


@pytest.fixture
def dns(monkeypatch):
    dns = Dns()
    monkeypatch.setattr(socket, "getaddrinfo", dns.getaddrinfo)
    monkeypatch.setattr(resolver, "monotonic", lambda: time.monotonic() + dns.now)
    monkeypatch.setattr(resolver, "_names", {})
    monkeypatch.setattr(resolver, "_LATE_S", 0.1)
    monkeypatch.setattr(resolver, "_INTERVAL_S", 0.05)
    yield dns
    dns.resumed.set()


def are_lookups_done():
    return not any(name._pending for name in list(resolver._names.values()))


@OUTAGES
def test_a_call_fails_over_to_a_node_that_it_has_never_used(dns, monkeypatch, outage):
    monkeypatch.setattr(retrying, "SILENCE_S", DEADLINE_S)  # a hedged request would use both nodes
    with ExitStack() as first, serving(FakeNode()) as (second_url,):
        (first_url,) = first.enter_context(serving(FakeNode()))
        urls = [url.replace("127.0.0.1", "localhost") for url in (first_url, second_url)]
        with Ledger(urls, timeout_s=DEADLINE_S, attempt_timeout_s=DEADLINE_S) as ledger:
            assert 1 == ledger.record_transaction(**RECORD).index
            asyncio.run(until(are_lookups_done))
            dns.outage = outage
            first.close()
            assert 1 == ledger.record_transaction(**RECORD).index, "the second node's first block"


@pytest.mark.parametrize("kind", ["http", "events"])
@pytest.mark.asyncio
async def test_the_wait_for_a_hanging_lookup_continues_across_attempts(dns, monkeypatch, kind):
    monkeypatch.setattr(retrying, "_MAX_BACKOFF", 1)
    with serving(FakeNode()) as (node_url,):
        url = node_url.replace("127.0.0.1", "localhost")
        async with LedgerClient(url) as client:
            await client.record_transaction(**RECORD)
        dns.outage = "hangs"
        monkeypatch.setattr(resolver, "_LATE_S", 0.3)
        monkeypatch.setattr(retrying, "_CONNECT_TIMEOUT_S", 0.2)
        async with LedgerClient(url) as client:
            if kind == "events":
                async with aclosing(client.events(0)) as blocks:
                    assert 0 == (await anext(blocks)).index
            else:
                assert 2 == (await client.record_transaction(**RECORD)).index


@pytest.mark.asyncio
async def test_a_timeout_names_the_hanging_lookup(dns):
    dns.outage = "hangs"
    async with aclosing(HttpClient(token=None, tls=None, keep_s=60)) as client:
        with pytest.raises(ConnectError, match="no DNS answer within"):
            await client.request("GET", "http://a.test", "/", parameters={}, connect_s=0.01)


@pytest.mark.asyncio
async def test_the_other_names_are_refreshed_once_a_minute(dns):
    client = HttpClient(token=None, tls=None, keep_s=60, urls=["http://b.test"])
    async with aclosing(client), stream_server(respond) as server:
        url = f"http://a.test:{server.sockets[0].getsockname()[1]}"
        for dns.now, count in ((0, 1), (30, 1), (60, 2)):
            await client.request("GET", url, "/", parameters={}, connect_s=DEADLINE_S)
            await until(are_lookups_done)
            assert count == dns.asked.count("b.test")


def test_a_call_leaves_a_node_whose_name_was_deleted(dns, monkeypatch):
    monkeypatch.setattr(resolver, "_LATE_S", DEADLINE_S)
    monkeypatch.setattr(retrying, "SILENCE_S", DEADLINE_S)
    with serving(FakeNode()) as (first,), serving(FakeNode()) as (second,):
        urls = [first.replace("127.0.0.1", "localhost"), second]
        for expected in (1, 2):
            with Ledger(urls, timeout_s=DEADLINE_S) as ledger:
                assert expected == ledger.record_transaction(**RECORD).index
        dns.deleted.add("localhost")
        for expected, dns.outage in enumerate((None, "fails"), 1):
            with Ledger(urls, timeout_s=DEADLINE_S) as ledger:
                assert expected == ledger.record_transaction(**RECORD).index, "at the second node"


@asynccontextmanager
async def recording(kind, url):
    """Yield a function that records a transaction through a client of this kind."""
    if kind == "Ledger":
        with Ledger(url, timeout_s=DEADLINE_S) as ledger:
            yield lambda: asyncio.to_thread(ledger.record_transaction, **RECORD)
    else:
        async with LedgerClient(url, timeout_s=DEADLINE_S) as client:
            yield lambda: client.record_transaction(**RECORD)


@asynccontextmanager
async def two_sites(old_url, new_url):
    """Forward one port of 127.0.0.2 and 127.0.0.3 to two nodes. Yield a URL with a name.

    Also yield the set of the old site's open connections.
    """
    at_old_site = set()

    async def pump(reader, writer):
        with suppress(OSError), closing(writer):
            while data := await reader.read(1 << 16):
                writer.write(data)

    async def forward(url, connections, reader, writer):
        connections.add(writer)
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", urlsplit(url).port)
        await asyncio.gather(pump(reader, far_writer), pump(far_reader, writer))
        connections.remove(writer)

    at_new_site = set()
    old = await asyncio.start_server(partial(forward, old_url, at_old_site), "127.0.0.2", 0)
    port = old.sockets[0].getsockname()[1]
    new = await asyncio.start_server(partial(forward, new_url, at_new_site), "127.0.0.3", port)
    with closing(old), closing(new):
        yield urlsplit(old_url)._replace(netloc=f"localhost:{port}").geturl(), at_old_site
        await until(lambda: not at_old_site and not at_new_site)


@OUTAGES
@pytest.mark.parametrize("kind", ["Ledger", "LedgerClient"])
@pytest.mark.asyncio
async def test_an_idle_client_leaves_the_last_known_address_after_the_outage(dns, kind, outage):
    with (
        serving(FakeNode()) as (old_url,),
        serving(FakeNode()) as (new_url,),
    ):
        async with two_sites(old_url, new_url) as (url, at_old_site):
            dns.address = "127.0.0.2"
            async with recording(kind, url) as record:
                assert 1 == (await record()).index
            await until(lambda: not at_old_site)
            dns.address, dns.outage = "127.0.0.3", outage
            async with recording(kind, url) as record:
                assert 2 == (await record()).index
                assert 3 == (await record()).index
                dns.outage = None
                await until(lambda: not at_old_site)
                assert 1 == (await record()).index, "the new site's first block"
            assert not any(name.listeners for name in resolver._names.values())


@pytest.mark.parametrize("is_direct", [False, True], ids=["LedgerClient", "Ledger"])
@pytest.mark.asyncio
async def test_an_answer_interrupts_a_request_to_the_last_known_address(dns, is_direct):
    async def move_the_name(reader, _writer):
        await reader.readuntil(b"\r\n\r\n")
        dns.address, dns.outage = "127.0.0.2", None
        await reader.read()

    client = HttpClient(token=None, tls=None, keep_s=60)
    client.direct_loop = asyncio.get_running_loop() if is_direct else None
    async with aclosing(client), stream_server(move_the_name) as server:
        port = server.sockets[0].getsockname()[1]
        await resolver.resolve("a.test", port, {})
        dns.outage = "fails"
        url = f"http://a.test:{port}"
        with pytest.raises(ReadError):
            await client.request("GET", url, "/", parameters={}, connect_s=DEADLINE_S)


@pytest.mark.asyncio
async def test_errors_name_the_failed_lookup(dns, monkeypatch):
    monkeypatch.setattr(resolver, "_LATE_S", DEADLINE_S)
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        port = refusing.getsockname()[1]
        await resolver.resolve("a.test", port, {})
        dns.outage = "fails"
        with pytest.raises(OSError, match=r"last known address of a\.test.*Temporary failure"):
            await resolver.connect_by_name("a.test", port, {})
        with pytest.raises(socket.gaierror):
            await resolver.connect_by_name("b.test", port, {})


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
