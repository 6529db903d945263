"""The client connects only to the addresses that a lookup of its own call has returned."""

import asyncio
import socket
import threading
from contextlib import aclosing

import pytest

from bitnexus import Ledger, LedgerClient, UnavailableError
from bitnexus.node.client import lookups, retrying
from bitnexus.node.client.http import ConnectError, HttpClient
from tests.node.cli_stage import serving
from tests.node.fake_ledger import FakeNode
from tests.support.waiting import until

DEADLINE_S = 60
RECORD = {"user_id": "ada", "kind": "payment", "payload": 1}


class Dns:
    """Replaces the system's resolver. A lookup that hangs returns when `resumed` is set."""

    def __init__(self):
        self.outage = None
        self.lookups = 0
        self.resumed = threading.Event()

    def getaddrinfo(self, _host, port, *_, **__):
        self.lookups += 1
        if self.outage == "fails":
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure")
        if self.outage == "hangs":
            self.resumed.wait(2 * DEADLINE_S)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port))]


@pytest.fixture
def dns(monkeypatch):
    dns = Dns()
    monkeypatch.setattr(socket, "getaddrinfo", dns.getaddrinfo)
    yield dns
    dns.resumed.set()


@pytest.fixture
def url():
    with serving(FakeNode()) as (url,):
        yield url.replace("127.0.0.1", "localhost")


@pytest.mark.parametrize("outage", ["fails", "hangs"])
def test_only_open_connections_work_during_an_outage(url, dns, outage):
    with Ledger(url, timeout_s=DEADLINE_S) as connected:
        assert 1 == connected.record_transaction(**RECORD).index
        dns.outage = outage
        with Ledger(url, timeout_s=0.5) as new, pytest.raises(UnavailableError):
            new.record_transaction(**RECORD)
        assert 2 == connected.record_transaction(**RECORD).index


def test_a_call_fails_over_if_a_lookup_fails(url, dns, monkeypatch):
    monkeypatch.setattr(retrying, "SILENCE_S", DEADLINE_S)
    dns.outage = "fails"
    with Ledger([url, url.replace("localhost", "127.0.0.1")], timeout_s=DEADLINE_S) as ledger:
        assert 1 == ledger.record_transaction(**RECORD).index


def has_answer(lookups):
    return any(lookup.is_done() for lookup in lookups)


async def first_event(client):
    async with aclosing(client.events(0)) as blocks:
        await anext(blocks)


CALLS = {
    "record": lambda client: client.record_transaction(**RECORD),
    "events": first_event,
    "change": lambda client: client.confirm_clock(),
}


@pytest.mark.parametrize("kind", CALLS)
@pytest.mark.asyncio
async def test_a_slow_lookup_continues_across_attempts(url, dns, monkeypatch, kind):
    """The lookup ends only after the first attempt has failed. Any further lookup would fail."""
    prepare_retry = retrying.Attempts.prepare_retry

    async def resume_and_retry(attempts, failure):
        dns.outage = "fails"
        dns.resumed.set()
        await until(lambda: all(map(has_answer, attempts.lookups.values())))
        monkeypatch.setattr(retrying, "_CONNECT_TIMEOUT_S", DEADLINE_S)
        await prepare_retry(attempts, failure)

    monkeypatch.setattr(retrying, "_CONNECT_TIMEOUT_S", 0.2)
    monkeypatch.setattr(retrying.Attempts, "prepare_retry", resume_and_retry)
    dns.outage = "hangs"
    async with LedgerClient(url) as client:
        await CALLS[kind](client)
    assert 1 == dns.lookups


@pytest.mark.asyncio
async def test_a_timeout_names_the_hanging_lookup(dns):
    dns.outage = "hangs"
    async with aclosing(HttpClient(token=None, tls=None, keep_s=60)) as client:
        with pytest.raises(ConnectError, match="no DNS answer within"):
            await client.request("GET", "http://a.test", "/", parameters={}, connect_s=0.01)


@pytest.mark.asyncio
async def test_concurrent_connections_share_a_hanging_lookup(dns, monkeypatch):
    monkeypatch.setattr(lookups, "SHARED_S", DEADLINE_S)
    dns.outage = "hangs"
    async with aclosing(HttpClient(token=None, tls=None, keep_s=60)) as client:
        options = {"parameters": {}, "connect_s": 0.01}
        requests = [client.request("GET", "http://a.test", "/", **options) for _ in range(50)]
        await asyncio.gather(*requests, return_exceptions=True)
    await until(lambda: dns.lookups)
    assert dns.lookups == 1


@pytest.mark.asyncio
async def test_a_retry_does_not_wait_for_a_stuck_lookup(url, dns, monkeypatch):
    prepare_retry = retrying.Attempts.prepare_retry

    async def end_outage_and_retry(attempts, failure):
        await until(lambda: dns.lookups)
        dns.outage = None
        await prepare_retry(attempts, failure)

    monkeypatch.setattr(lookups, "SHARED_S", 0)
    monkeypatch.setattr(retrying, "_CONNECT_TIMEOUT_S", 0.2)
    monkeypatch.setattr(retrying.Attempts, "prepare_retry", end_outage_and_retry)
    dns.outage = "hangs"
    async with LedgerClient(url) as client:
        assert (await client.record_transaction(**RECORD)).index == 1
