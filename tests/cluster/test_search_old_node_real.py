"""A node of 0.5.0 rejects the filters of a search, so a client never gets an unfiltered page."""

import pytest

from bitnexus import LedgerClient, RejectedError
from bitnexus.node.client.search import SearchFilters
from tests.cluster.mixed_releases import DEADLINE_S
from tests.support.local_cluster import local_cluster
from tests.support.releases import unpack_old_release

pytestmark = pytest.mark.asyncio


async def test_an_older_node_rejects_every_filter(tmp_path):
    python = unpack_old_release(tmp_path, "0.5.0")
    async with (
        local_cluster(tmp_path / "data", nodes=1, python=python) as cluster,
        LedgerClient(cluster.urls, timeout_s=DEADLINE_S) as ledger,
    ):
        assert [] == (await ledger.activity_page(metadata={}, memo=None)).transfers
        for name in SearchFilters.__annotations__:
            with pytest.raises(RejectedError, match="is not a parameter of this endpoint"):
                await ledger.activity_page(**{name: {"a": 1} if name == "metadata" else "1"})
