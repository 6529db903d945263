"""The relay's position, lag and filters, against nodes in this process."""

import asyncio
import json
import shutil
from collections import defaultdict
from contextlib import asynccontextmanager, suppress

import pytest

from bitnexus import DeclinedError, LedgerClient
from bitnexus.cluster.relay.relay import Relay
from bitnexus.node.client.errors import PositionError
from bitnexus.node.runtime.node import Node
from tests.node.books_stage import served_books
from tests.node.real_nodes import cluster_folders
from tests.stream_server import stream_server
from tests.support.http_servers import http_api

pytestmark = pytest.mark.asyncio


class Receiver:
    """Stands in for the sender. A delivery ends when the test asks for the next webhook."""

    def __init__(self):
        self.queue, self.is_waiting = asyncio.Queue(), False

    async def deliver(self, webhook):
        self.last = webhook
        self.queue.put_nowait(json.loads(webhook.body)["data"])
        await self.queue.join()

    async def next(self):
        if self.is_waiting:
            self.queue.task_done()
        self.is_waiting = True
        return await self.queue.get()


@asynccontextmanager
async def running(ledger, file, warn=print, timeout_s=30, **options):
    receiver = Receiver()
    relay = Relay(ledger, receiver, file, **options)
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(relay.run(timeout_s, warn))
        yield relay, receiver
        task.cancel()


@asynccontextmanager
async def served(config):
    async with Node(config) as node, http_api(node) as server, LedgerClient(server.url) as ledger:
        yield ledger


async def test_restore_that_removes_the_block_in_flight_is_reported(tmp_path):
    (config,), file = cluster_folders(tmp_path, 1, initial_chain_format=3), tmp_path / "position"
    async with served(config) as ledger:
        await ledger.open_account("kept", currency="EUR")
    shutil.copytree(config.data_dir, tmp_path / "backup")
    async with served(config) as ledger, running(ledger, file) as (_, receiver):
        await ledger.open_account("lost", currency="EUR")
        assert ["kept", "lost"] == [(await receiver.next())["account"] for _ in range(2)]
    shutil.rmtree(config.data_dir)
    (tmp_path / "backup").rename(config.data_dir)
    async with served(config) as ledger:
        await ledger.open_account("new", currency="EUR")
        with pytest.raises(PositionError, match="restored from a backup"):
            await asyncio.wait_for(Relay(ledger, Receiver(), file).run(30, print), 30)


async def test_webhook_id_survives_the_loss_and_repetition_of_operations(tmp_path):
    (config,), ids = cluster_folders(tmp_path, 1, initial_chain_format=3), defaultdict(list)
    backup = shutil.copytree(config.data_dir, tmp_path / "backup")
    for history in "lost", "recovered":
        shutil.rmtree(config.data_dir)
        shutil.copytree(backup, config.data_dir)
        async with (
            served(config) as ledger,
            running(ledger, tmp_path / f"{history}.json") as (_, receiver),
        ):
            for name in "ab":
                await ledger.open_account(name, currency="EUR", floor=None, id=name)
            await ledger.transfer("a", "b", "1", "EUR", id="payment")
            await ledger.transfer("a", "b", "1", "EUR", id="hold", hold_s=1)
            for _ in range(5):
                await receiver.next()
                ids[history].append(receiver.last.id)
    assert 5 == len(set(ids["lost"]))
    assert ids["lost"] == ids["recovered"]


async def test_operations_with_the_same_id_in_two_clusters_have_other_webhook_ids(tmp_path):
    ids = set()
    for shard in tmp_path / "first", tmp_path / "second":
        shard.mkdir()
        (config,) = cluster_folders(shard, 1, initial_chain_format=3)
        async with served(config) as ledger, running(ledger, shard / "position") as (_, receiver):
            await ledger.open_account("ada", currency="EUR", id="opening")
            await receiver.next()
            ids.add(receiver.last.id)
    assert 2 == len(ids)


async def test_lag_counts_from_the_oldest_undelivered_webhook(tmp_path):
    async with served(cluster_folders(tmp_path, 1, initial_chain_format=3)[0]) as ledger:
        opened = [await ledger.open_account(name, currency="EUR") for name in "abcd"]
        first = opened[1].read_index
        status = await Relay(ledger, Receiver(), tmp_path / "position", from_index=first).status()
        assert (3, None) == (status.lag_blocks, status.lag_s)
        async with running(ledger, tmp_path / "position", from_index=first) as (relay, receiver):
            assert ["b", "c"] == [(await receiver.next())["account"] for _ in range(2)]
            status = await relay.status()
            assert (first + 1, 1, 2) == (status.index, status.delivered, status.lag_blocks)
            assert status.lag_s > 0
            await receiver.next()
            with suppress(TimeoutError):
                await asyncio.wait_for(receiver.next(), 0.1)
            status = await relay.status()
            assert (3, 0, 0) == (status.delivered, status.lag_blocks, status.lag_s)


async def test_relay_outlasts_an_unreachable_cluster(tmp_path):
    warnings = asyncio.Queue()
    async with stream_server(lambda _, out: out.close()) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with (
            LedgerClient(url, timeout_s=0.1) as ledger,
            running(ledger, tmp_path / "position", warnings.put_nowait, 0.1) as (relay, _),
        ):
            for _ in range(2):
                assert "the event stream is unavailable" in await warnings.get()
            status = await relay.status()
    assert (None, None) == (status.lag_blocks, status.lag_s)


async def pay_in_every_way(node, payer, payee):
    """Record each kind of transfer and follow-up."""
    paid = await node.transfer(payer, payee, "3", "EUR", metadata={"balance": 1, "account": "x"})
    await node.reverse(paid.id, amount="1")
    hold = await node.transfer(payer, payee, "9", "EUR", hold_s=600)
    await node.increase(hold.id, amount="1")
    await node.void(hold.id, amount="1")
    await node.capture(hold.id, amount="5")
    await node.transfer([payer], payee, currency="EUR", up_to="2")
    with pytest.raises(DeclinedError):
        await node.transfer(payer, payee, "1000", "EUR")


async def test_prefix_hides_the_same_balances_as_a_scope(tmp_path):
    async with served_books(tmp_path) as books:
        _, ada, shop = await books.open()
        first = (await books.node.transfer(ada, shop, "50", "EUR")).index + 1
        await pay_in_every_way(books.node, ada, shop)
        await pay_in_every_way(books.node, shop, ada)
        await books.node.update_account(shop, metadata={"tier": 1})
        url, sent = str(books.http.base_url.join("/")), {}
        for token, prefix in (("shop", ""), ("admin", "shop"), ("admin", "")):
            file = tmp_path / f"{token}-{prefix}"
            async with (
                LedgerClient(url, token=books.tokens[token]) as ledger,
                running(ledger, file, prefix=prefix, from_index=first) as (_, receiver),
            ):
                sent[token, prefix] = events = [await receiver.next()]
                while events[-1]["kind"] != "update":
                    events.append(await receiver.next())
    assert sent["shop", ""] == sent["admin", "shop"]
    assert [None, "53.00"] == [line["balance"] for line in sent["admin", "shop"][0]["postings"]]
    assert ["47.00", "53.00"] == [line["balance"] for line in sent["admin", ""][0]["postings"]]


async def test_declined_follow_up_of_an_unknown_transfer_reaches_only_unrestricted_relays(tmp_path):
    async with served_books(tmp_path) as books:
        _, ada, shop = await books.open()
        first = (await books.node.transfer(ada, shop, "1", "EUR")).index + 1
        with pytest.raises(DeclinedError):
            await books.node.void("no-such-hold")
        await books.node.transfer(ada, shop, "1", "EUR")
        url, reasons = str(books.http.base_url.join("/")), []
        for token, prefix in (("admin", ""), ("admin", "shop"), ("shop", "")):
            file = tmp_path / f"{token}-{prefix}"
            async with (
                LedgerClient(url, token=books.tokens[token]) as ledger,
                running(ledger, file, prefix=prefix, from_index=first) as (_, receiver),
            ):
                reasons.append((await receiver.next())["reason"])
    assert ["unknown_transfer", None, None] == reasons
