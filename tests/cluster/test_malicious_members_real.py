"""A malicious process cannot take the money of an account with keys from two honest processes."""

import re

import pytest
import pytest_asyncio

from bitnexus import FileSigner, LedgerClient
from tests.cluster import malicious_node
from tests.cluster.malicious_node import ATTACKS, FORWARDS_A_FORGERY, THIEF
from tests.support.local_cluster import alarms, local_cluster, metric

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def stage(tmp_path_factory):
    """Yields the cluster, and ada's clients of node1 and of the honest nodes."""
    base = tmp_path_factory.mktemp("malicious")
    signer = FileSigner.create(base / "ada.key")
    async with (
        local_cluster(base / "data", node1=malicious_node.__file__, new_chain_format=3) as cluster,
        LedgerClient(cluster.urls[0], signer=signer) as malicious,
        LedgerClient(cluster.urls[1:], signer=signer) as honest,
    ):
        await honest.open_account("bank", currency="EUR", floor=None)
        await honest.open_account("ada", currency="EUR", keys=[signer.public_key])
        await honest.open_account("shop", currency="EUR")
        await honest.open_account(THIEF, currency="EUR")
        await honest.transfer("bank", "ada", "100", "EUR")
        yield cluster, malicious, honest


async def balances(url):
    async with LedgerClient(url) as node:
        return [(await node.account(name)).balance for name in ("ada", "shop", THIEF)]


async def rejections(url):
    return set(await alarms(url, "REJECTED"))


@pytest.mark.parametrize("attack", ATTACKS)
async def test_honest_nodes_reject_a_leader_that(stage, attack):
    cluster, _, honest = stage
    await honest.transfer("ada", "shop", "1", "EUR")  # a transfer to replay
    ada, shop, _ = await balances(cluster.urls[0])
    earlier = {url: await rejections(url) for url in cluster.urls[1:]}
    if await cluster.leader() != "node1":
        await honest.transfer_leadership("node1")

    await honest.transfer("ada", "shop", "5", "EUR", memo=attack)

    for url in cluster.urls[1:]:
        assert [ada - 5, shop + 5, 0] == await balances(url)
        (alarm,) = await rejections(url) - earlier[url]
        assert re.search(f"of node1, which was replaced: .*{ATTACKS[attack][1]}", alarm)
    assert await cluster.leader() != "node1"


async def test_the_leader_keeps_its_place_if_a_follower_forwards_a_forged_signature(stage):
    cluster, malicious, honest = stage
    if await cluster.leader() != "node2":
        await honest.transfer_leadership("node2")
    ada, shop, _ = await balances(cluster.urls[0])
    leader, follower = cluster.urls[1:]
    earlier, dropped = await rejections(follower), await dropped_messages(leader)

    await malicious.transfer("ada", "shop", "5", "EUR", memo=FORWARDS_A_FORGERY)

    assert [ada - 5, shop + 5, 0] == await balances(follower)
    assert earlier == await rejections(follower)
    assert await dropped_messages(leader) > dropped
    assert await cluster.leader() == "node2"


async def dropped_messages(url):
    return await metric(url, "peer_messages_dropped_total")
