"""The client connects only to the addresses that a lookup of its own call has returned."""

import asyncio
import socket
import threading
from contextlib import aclosing

import pytest

from bitnexus import Ledger, LedgerClient, UnavailableError
from bitnexus.node.client.policy import failover
from bitnexus.node.client.transport import connector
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
    monkeypatch.setattr(failover, "SILENCE_S", DEADLINE_S)
    dns.outage = "fails"
    with Ledger([url, url.replace("localhost", "127.0.0.1")], timeout_s=DEADLINE_S) as ledger:
        assert 1 == ledger.record_transaction(**RECORD).index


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
async def test_a_slow_lookup_outlasts_the_next_attempt(url, dns, monkeypatch, kind):
    """The lookup ends only after a second attempt has begun. Any further lookup fails."""
    monkeypatch.setattr(connector, "SHARED_S", 0)
    monkeypatch.setattr(failover, "SILENCE_S", 0.01)
    dns.outage = "hangs"
    async with LedgerClient(url, timeout_s=DEADLINE_S, attempt_timeout_s=0.1) as client:
        call = asyncio.ensure_future(CALLS[kind](client))
        await until(lambda: dns.lookups)
        dns.outage = "fails"
        await until(lambda: dns.lookups > 1)
        dns.resumed.set()
        await call


def test_a_timeout_names_the_hanging_lookup(dns):
    dns.outage = "hangs"
    ledger = Ledger("http://a.test", timeout_s=0.01)
    with ledger, pytest.raises(UnavailableError, match="timed out waiting for a DNS answer"):
        ledger.cluster()


@pytest.mark.asyncio
async def test_concurrent_connections_share_a_hanging_lookup(dns, monkeypatch):
    monkeypatch.setattr(connector, "SHARED_S", DEADLINE_S)
    dns.outage = "hangs"
    async with LedgerClient("http://a.test", timeout_s=0.01) as client:
        await asyncio.gather(*(client.cluster() for _ in range(50)), return_exceptions=True)
    await until(lambda: dns.lookups)
    assert dns.lookups == 1


@pytest.mark.asyncio
async def test_a_retry_does_not_wait_for_a_stuck_lookup(url, dns, monkeypatch):
    monkeypatch.setattr(connector, "SHARED_S", 0)
    monkeypatch.setattr(failover, "SILENCE_S", 0.01)
    dns.outage = "hangs"
    async with LedgerClient(url, timeout_s=DEADLINE_S, attempt_timeout_s=0.1) as client:
        call = asyncio.ensure_future(client.record_transaction(**RECORD))
        await until(lambda: dns.lookups)
        dns.outage = None
        assert (await call).index == 1
