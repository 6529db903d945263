"""The recording client writes the responses that an application received to the history."""

from uuid import UUID

import pytest

from bitnexus.cluster.chaos.workloads.recording import RecordingClient
from bitnexus.node.client.ledger import LedgerClient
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
