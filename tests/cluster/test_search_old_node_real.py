"""A node of 0.5.0 rejects the filters of a search, so a client never gets an unfiltered page."""

import pytest

from bitnexus import LedgerClient, RejectedError
from bitnexus.cluster.local.directory import Shape
from bitnexus.cluster.local.supervisor import ClusterOptions, LocalCluster
from bitnexus.node.client.search import SearchFilters
from tests.cluster.mixed_releases import DEADLINE_S
from tests.support.releases import unpack_old_release

pytestmark = pytest.mark.asyncio


async def test_an_older_node_rejects_every_filter(tmp_path):
    python = unpack_old_release(tmp_path, "0.5.0")
    options = ClusterOptions(
        data_dir=tmp_path / "data",
        shape=Shape(nodes=1, http_port=0),
        command=lambda data_dir: (*python, "-m", "bitnexus.node", "--data-dir", str(data_dir)),
    )
    async with (
        LocalCluster(options) as cluster,
        LedgerClient(cluster.urls, timeout_s=DEADLINE_S) as ledger,
    ):
        assert [] == (await ledger.activity_page(metadata={}, memo=None)).transfers
        for name in SearchFilters.__annotations__:
            with pytest.raises(RejectedError, match="is not a parameter of this endpoint"):
                await ledger.activity_page(**{name: {"a": 1} if name == "metadata" else "1"})
