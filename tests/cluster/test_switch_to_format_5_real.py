"""A cluster of 0.13.0 runs with mixed releases, and accepts `force` only after its switch."""

import pytest

from bitnexus import LedgerClient, RejectedError
from tests.cluster.mixed_releases import DEADLINE_S, NEW, Releases, bitnexus, verify
from tests.support.releases import unpack_old_release

pytestmark = pytest.mark.asyncio


@pytest.mark.timeout(300)
async def test_a_hold_of_the_old_release_is_captured_after_the_switch(tmp_path, tmp_path_factory):
    old = unpack_old_release(tmp_path_factory.mktemp("release"))
    releases = Releases(tmp_path, None, old=old, new_chain_format=4)
    async with (
        releases.cluster as cluster,
        LedgerClient(cluster.urls[0], timeout_s=DEADLINE_S) as ledger,
    ):
        await ledger.open_account("ada", currency="EUR", floor=-10)
        await ledger.open_account("shop", currency="EUR")
        await ledger.transfer("ada", "shop", 10, "EUR", hold_s=3600, id="card")
        await releases.restart(NEW, "node1")
        await ledger.void("card")
        with pytest.raises(RejectedError, match="bitnexus cluster upgrade"):
            await ledger.capture("card", amount=12, force=True, id="clearing")
        code, output = await bitnexus(NEW, "cluster", "upgrade", "--node", cluster.urls[0])
        assert code, output
        assert "accepts only format 4" in output

        await releases.restart(NEW, "node2", "node3")
        assert 4 == (await ledger.cluster()).chain_format
        code, output = await bitnexus(NEW, "cluster", "upgrade", "--node", cluster.urls[0])
        assert 0 == code, output
        await ledger.capture("card", amount=12, force=True, id="clearing")
        for url in cluster.urls:
            async with LedgerClient(url, timeout_s=DEADLINE_S) as reader:
                assert -12 == (await reader.account("ada")).balance
                assert "captured" == (await reader.get_transfer("card")).status
        assert [] == releases.reports
    await verify(NEW, cluster.data_dirs["node1"])
    code, output = await bitnexus(old, "verify", "--data-dir", cluster.data_dirs["node1"])
    assert code, output
    assert "a newer release wrote it" in output
