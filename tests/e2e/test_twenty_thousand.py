"""End to end: 20,000 transactions survive a killed leader and a restart of all nodes.

The processes, sockets, LMDB and PostgreSQL are real. The receipts are compared row by row with the
three chains, the database and the users' histories.
"""

import asyncio
import uuid
from collections import defaultdict
from contextlib import closing
from random import Random

import pytest

from bitnexus.cluster.cli.audits.verify import verify_directory
from bitnexus.cluster.local.directory import Shape
from bitnexus.cluster.local.supervisor import EMBEDDED, ClusterOptions, LocalCluster
from bitnexus.consensus.block import transaction_id
from bitnexus.node.client.errors import ConflictError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.shapes import NewTransaction
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.postgres.checkpoint import CheckpointStore

COUNT = 20_000
SEED = 20_000
BATCH = 50
SENDERS = 9
RETRIED = 40
DEADLINE_S = 60.0
USERS = ("account", "кошелёк", "口座", "compte-d'épargne", "💼", "Spar+Giro 100%")
MEMOS = ("Rent", "Cafe\u0301", "تحويل شهري", 'say "cheese" \\', "two\nlines\t", "家賃🎉" * 400)


def transactions(random):
    """Yields records with a few busy users, names that a URL must escape, and varied sizes."""
    for _ in range(COUNT):
        yield NewTransaction(
            id=uuid.UUID(int=random.getrandbits(128), version=4),
            user_id=f"{random.choice(USERS)}-{int(300 ** random.random())}",
            kind="deposit",
            payload={"amount": str(random.getrandbits(60)), "memo": random.choice(MEMOS)},
        )


class Workload:
    """The sent transactions and their receipts, with an event that is set halfway."""

    def __init__(self):
        self.sent = {str(new.id): new for new in transactions(Random(SEED))}
        self.receipts = {}
        self.half_way = asyncio.Event()
        self._batches = self._make_batches()

    def _make_batches(self):
        every = list(self.sent.values())
        singles = [[one] for one in every[:500]]
        return singles + [every[n : n + BATCH] for n in range(500, len(every), BATCH)]

    async def send(self, urls):
        """Sends batches until none is left, preferring `urls[0]`. Several senders run at once."""
        async with LedgerClient(urls, timeout_s=DEADLINE_S) as ledger:
            while self._batches:
                batch = self._batches.pop()
                for receipt in await ledger.record_transactions(batch):
                    self.receipts[receipt.id] = receipt
                if len(self.receipts) >= COUNT // 2:
                    self.half_way.set()


async def same_height(cluster):
    """Waits until all nodes have applied the same index, and returns it."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            heights = set()
            for url in cluster.urls:
                async with LedgerClient([url]) as ledger:
                    view = await ledger.cluster()
                    heights |= {view.applied_index, view.last_index}
            if len(heights) == 1:
                return heights.pop()
            await asyncio.sleep(0.02)


async def wait_for_checkpoint(dsn, cluster_id, index):
    """Waits until PostgreSQL has everything through `index`."""
    async with asyncio.timeout(DEADLINE_S):
        async with await CheckpointStore.connect(dsn, cluster_id=cluster_id) as store:
            while True:
                progress = await store.progress()
                if progress is not None and progress.index >= index:
                    return
                await asyncio.sleep(0.02)


def check_chains(data_dirs, receipts, last):
    """Asserts identical chains that match the receipts exactly. Returns the cluster id."""
    encoded = {}
    cluster_id = b""
    for name, data_dir in data_dirs.items():
        with closing(ChainStore.open(data_dir / "chain", readonly=True)) as chain:
            cluster_id = chain.cluster_id
            blocks = [chain.block(index) for index in range(last + 1)]
        places = {
            str(uuid.UUID(bytes=transaction_id(raw))): (block.index, position, block.hash.hex())
            for block in blocks[1:]
            for position, raw in enumerate(block.transactions)
        }
        assert sum(len(block.transactions) for block in blocks[1:]) == len(places)
        assert {
            one.id: (one.index, one.position, one.block_hash) for one in receipts.values()
        } == places
        encoded[name] = [block.encode() for block in blocks]
    first, *others = encoded.values()
    assert all(first == other for other in others)
    return cluster_id


async def check_histories(urls, workload):
    """Asserts that each user's history, read from one node, equals the receipts.

    All nodes have applied the same blocks, so local reads are enough.
    """
    expected = defaultdict(list)
    for one in workload.receipts.values():
        sent = workload.sent[one.id]
        expected[sent.user_id].append((one.index, one.position, one.id, sent.payload))
    users = list(expected.items())

    async def check(url, share):
        async with LedgerClient([url]) as ledger:
            for user_id, rows in share:
                found = [
                    (item.index, item.position, item.id, item.payload)
                    async for item in ledger.transactions(
                        user_id, order="asc", consistency="local", page_size=500
                    )
                ]
                assert sorted(rows, key=lambda row: row[:2]) == found

    async with asyncio.TaskGroup() as checks:
        for number, url in enumerate(urls):
            checks.create_task(check(url, users[number :: len(urls)]))


async def check_retries(urls, workload):
    """Asserts on every node that a retry returns the first receipt, and other content conflicts."""
    some = list(workload.receipts.values())[:: COUNT // RETRIED]
    for url in urls:
        async with LedgerClient([url]) as ledger:
            again = await ledger.record_transactions([workload.sent[one.id] for one in some])
            assert some == again
            changed = workload.sent[some[0].id]
            with pytest.raises(ConflictError):
                await ledger.record_transaction(
                    user_id=changed.user_id,
                    kind=changed.kind,
                    payload={"changed": True},
                    transaction_id=uuid.UUID(some[0].id),
                )


@pytest.mark.postgres
@pytest.mark.asyncio
@pytest.mark.timeout(300)
async def test_nothing_acknowledged_is_lost_and_nothing_is_recorded_twice(tmp_path):
    """The leader is killed halfway, all nodes restart at the end, and everything is compared."""
    options = ClusterOptions(
        data_dir=tmp_path / "data", shape=Shape(nodes=3, http_port=0), postgres=EMBEDDED
    )
    workload = Workload()
    async with LocalCluster(options) as cluster:
        urls = list(cluster.urls)
        async with asyncio.TaskGroup() as senders:
            for number in range(SENDERS):
                start = number % len(urls)
                senders.create_task(workload.send(urls[start:] + urls[:start]))
            await workload.half_way.wait()
            leader = await cluster.leader()
            assert leader is not None
            await cluster.kill(leader)
        assert workload.sent.keys() == workload.receipts.keys()
        await check_retries(urls, workload)

        await cluster.restart_all()
        await check_retries(urls, workload)
        last = await same_height(cluster)
        cluster_id = check_chains(cluster.data_dirs, workload.receipts, last)
        await check_histories(urls, workload)

        assert cluster.postgres_dsn is not None
        await wait_for_checkpoint(cluster.postgres_dsn, cluster_id, last)
        # One node is enough: the others have the same chain, and their indexes were checked.
        folder = cluster.data_dirs["node1"]
        verdicts = await asyncio.to_thread(
            verify_directory, folder, postgres_dsn=cluster.postgres_dsn
        )
        assert [None] * 3 == [verdict.finding for verdict in verdicts]
        # An election may have added an empty block since.
        assert last <= min(verdict.through for verdict in verdicts)
