"""Client ports of three real processes: pipelined submits survive `kill -9` of any node."""

import asyncio
import uuid
from collections import Counter
from contextlib import closing

import pytest

from bitnexus.consensus.block import transaction_id
from bitnexus.node.client.ledger import ConflictError, LedgerClient, NewTransaction
from bitnexus.storage.chain.store import ChainStore
from tests.cluster.callers import Callers
from tests.support.local_cluster import local_cluster

pytestmark = pytest.mark.asyncio

CALLERS = 64
RECORDED = 3_000
TIMEOUT_S = 60.0


def blocks_of(folder, last):
    """Return a node's blocks through index `last`, or through its tip if that is lower."""
    with closing(ChainStore.open(folder, readonly=True)) as chain:
        return [chain.block(index) for index in range(min(last, chain.last_index) + 1)]


def check_chains(folders, callers):
    """Assert that the chains agree, match every receipt, and hold only sent ids, each once."""
    last = max(receipt.index for receipt in callers.receipts.values())
    chains = [blocks_of(folder / "chain", last) for folder in folders]
    longest = max(chains, key=len)
    assert last == longest[-1].index
    assert all(chain == longest[: len(chain)] for chain in chains)
    ids = [transaction_id(raw) for block in longest[1:] for raw in block.transactions]
    assert [] == [wanted for wanted, count in Counter(ids).items() if count > 1]
    assert callers.sent >= {str(uuid.UUID(bytes=wanted)) for wanted in ids}
    for receipt in callers.receipts.values():
        block = longest[receipt.index]
        recorded = transaction_id(block.transactions[receipt.position])
        assert (receipt.id, receipt.block_hash) == (
            str(uuid.UUID(bytes=recorded)),
            block.hash.hex(),
        )


@pytest.mark.thorough
async def test_killed_nodes_lose_nothing_and_record_nothing_twice(tmp_path):
    """The leader is killed first, and then another node."""
    async with asyncio.timeout(TIMEOUT_S * 2), local_cluster(tmp_path / "data") as cluster:
        callers = Callers()
        urls = cluster.client_urls
        async with (
            LedgerClient(urls, timeout_s=TIMEOUT_S) as one,
            LedgerClient([*urls[1:], urls[0]], timeout_s=TIMEOUT_S) as other,
            asyncio.TaskGroup() as group,
        ):
            for number in range(CALLERS):
                group.create_task(callers.run(one if number % 2 else other, number))
            await callers.until(RECORDED // 3)
            leader = await cluster.leader()
            await cluster.kill(leader)
            await callers.until(2 * RECORDED // 3)
            await cluster.wait_for_leader(timeout_s=TIMEOUT_S)
            await cluster.kill(next(name for name in cluster.names if name != leader))
            await callers.until(RECORDED)
            callers.is_over = True
        await cluster.wait_for_leader(timeout_s=TIMEOUT_S)
        async with LedgerClient(urls, timeout_s=TIMEOUT_S) as ledger:
            for number, (text, receipt) in enumerate(callers.receipts.items()):
                if number % 100 == 0:
                    again = await ledger.receipt(uuid.UUID(text))
                    assert receipt == again.receipt
        folders = cluster.data_dirs
    check_chains(folders.values(), callers)


async def test_http_and_client_port_know_the_same_ids(tmp_path):
    """Retries, conflicts and batches are recognized across both protocols."""
    async with local_cluster(tmp_path / "data", nodes=1) as cluster:
        batch = [
            NewTransaction(id=uuid.uuid4(), user_id="alice", kind="note", payload={"n": n})
            for n in range(1_500)
        ]
        async with (
            LedgerClient(cluster.client_urls) as port,
            LedgerClient(cluster.urls) as http,
            LedgerClient([*cluster.client_urls, *cluster.urls]) as both,
        ):
            receipts = await port.record_transactions(batch)
            assert receipts == await http.record_transactions(batch)
            other = uuid.UUID(receipts[0].id)
            for ledger in (port, http, both):
                with pytest.raises(ConflictError):
                    await ledger.record_transaction(
                        user_id="bob", kind="note", payload=0, transaction_id=other
                    )
            assert (await port.receipt(other)).receipt == (await http.receipt(other)).receipt
            items = [item async for item in both.transactions("alice", page_size=1_000)]
    assert {receipt.id for receipt in receipts} == {item.id for item in items}
