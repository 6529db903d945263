"""Client timeouts, and the detection of a node that never responds, on a fake clock."""

from dataclasses import dataclass, field
from types import SimpleNamespace
from uuid import UUID

import httpx
import msgspec
import pytest

from bitnexus.cluster.chaos.checks.case import RunRule
from bitnexus.cluster.chaos.checks.judge import judge
from bitnexus.cluster.chaos.clients import caller as callers
from bitnexus.cluster.chaos.clients.caller import Caller, Offer
from bitnexus.cluster.chaos.history import FORMAT, AnyLine, End, Header, Machine
from bitnexus.node.api.http.jobs import INTERNAL

S = 1_000_000
HEADER = Header(format=FORMAT, scenario="x", seed=0, started="now", nodes=("node1",))
OFFER = Offer(id=UUID(int=1), user="ada", kind="note", payload=1)


@dataclass(slots=True)
class Clock:
    """A journal whose clock advances only when a request times out."""

    now_us: int = 0
    lines: list[AnyLine] = field(default_factory=list)

    def add(self, line):
        self.lines.append(line)

    def wait(self, seconds):
        self.now_us += round(seconds * S)


@pytest.mark.asyncio
async def test_a_node_that_never_answers_is_found_on_a_busy_machine(monkeypatch):
    """The client waits past the limit, or detection would depend on a single millisecond."""
    clock = Clock()

    async def send(_, request):
        clock.wait(request.extensions["timeout"]["read"])
        raise httpx.ReadTimeout("")

    monkeypatch.setattr(callers, "send_once", send)
    site = SimpleNamespace(nodes={"node1": SimpleNamespace(client_url="http://one:8001")})
    caller = Caller(1, site, clock)
    await caller.write("node1", OFFER)
    await caller.close()

    busy = [Machine(at_us=at * S, withheld_us=at * S * 45 // 100) for at in range(1, 61)]
    verdict = judge([HEADER, *clock.lines, *busy, End(at_us=60 * S, operations=1)])
    assert RunRule.ANSWER in {each.rule for each in verdict.broken}


@pytest.mark.asyncio
async def test_sessions_have_separate_connections_and_close_with_their_client():
    """With one shared pool, 64 sessions received responses seconds after they were sent."""
    caller = Caller(1, SimpleNamespace(), Clock())
    session = caller.session(2)
    assert session.http is not caller.http
    await caller.close()
    assert session.http.is_closed


@pytest.mark.asyncio
async def test_internal_errors_of_block_pages_and_event_streams_are_found(monkeypatch):
    async def send(*_, **__):
        return httpx.Response(500, content=msgspec.json.encode(INTERNAL))

    monkeypatch.setattr(callers, "send_once", send)
    site = SimpleNamespace(nodes={"node1": SimpleNamespace(client_url="http://127.0.0.1:1")})
    clock = Clock()
    caller = Caller(1, site, clock)
    await caller.blocks("node1", 0, 1)
    await caller.events("node1", 0, for_s=60)
    await caller.close()

    (broken,) = judge([HEADER, *clock.lines]).broken
    assert (RunRule.SEEN, 2) == (broken.rule, broken.breaches)
