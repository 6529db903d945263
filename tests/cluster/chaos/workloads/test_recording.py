"""The recording client writes the responses that an application received to the history."""

from uuid import UUID

import msgspec
import pytest

from bitnexus.cluster.chaos.checks.judge import judge
from bitnexus.cluster.chaos.history import FORMAT, FaultRecord, Header
from bitnexus.cluster.chaos.workloads.recording import RecordingClient
from bitnexus.node.api.http.jobs import INTERNAL
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.client.policy.messages import Response
from bitnexus.node.client.transport.http_transport import HttpTransport
from bitnexus.node.protocol.problem_kinds import NODE_HEADER
from bitnexus.node.protocol.shapes import HistoryItem, HistoryPage

ITEM = HistoryItem(
    id=str(UUID(int=1)), user_id="ada", kind="scan", payload=1, index=7, position=0, timestamp=""
)


@pytest.mark.parametrize(("after", "limit"), [("cursor", 1), (None, 100)])
@pytest.mark.asyncio
async def test_page_cut_by_size_is_recorded_with_its_actual_length(monkeypatch, after, limit):
    """Large rows can fill a page before its limit, which must not look like missing rows."""

    async def page(*_, **__):
        return HistoryPage(transactions=[ITEM], next=after, read_index=7)

    monkeypatch.setattr(LedgerClient, "history_page", page)
    lines = []
    async with RecordingClient(
        ["http://one:8001"], number=1, add=lines.append, now_us=lambda: 1, timeout_s=1
    ) as ledger:
        await ledger.history_page("ada", limit=100)
    (line,) = lines
    assert limit == line.limit


@pytest.mark.parametrize(
    ("headers", "damaged", "is_sound"),
    [
        ({NODE_HEADER: "node1"}, (), False),
        ({NODE_HEADER: "node1"}, ("node1",), True),
        ({NODE_HEADER: "node1"}, ("node2",), False),
        ({}, (), False),
        ({}, ("node2",), True),
    ],
)
@pytest.mark.asyncio
async def test_a_retry_does_not_hide_an_internal_error(monkeypatch, headers, damaged, is_sound):
    page = HistoryPage(transactions=[], next=None, read_index=0)
    responses = [(500, INTERNAL), (200, page)]

    async def send(_transport, _request, attempt, _call):
        status, body = responses.pop(0)
        return Response(attempt.url, status, headers, msgspec.json.encode(body))

    monkeypatch.setattr(HttpTransport, "send", send)
    lines = [
        Header(format=FORMAT, scenario="x", seed=0, started="now", nodes=("node1", "node2")),
        FaultRecord(kind="flip-bits", start_us=0, end_us=1, down=damaged),
    ]
    async with RecordingClient(
        ["http://127.0.0.1:1"], number=1, add=lines.append, now_us=lambda: 5, timeout_s=60
    ) as ledger:
        assert page == await ledger.history_page("ada")
    assert is_sound == judge(lines).is_sound
