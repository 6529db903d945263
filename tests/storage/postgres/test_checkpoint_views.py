"""Inherited references and memos in `bitnexus.transfers`, and the update of that view."""

import psycopg
import pytest

from bitnexus.storage.postgres import checkpoint
from bitnexus.storage.postgres.checkpoint import CheckpointStore, prepare
from bitnexus.storage.postgres.schema import OutdatedViewsError, installed_version
from tests.storage.bank import Bank
from tests.storage.postgres.copies import as_node, copy_blocks, fetch
from tools.bench.tokens import records

pytestmark = [pytest.mark.postgres, pytest.mark.asyncio]

QUERY = (
    "SELECT operation, memo, reference FROM bitnexus.transfers {} ORDER BY block_index, position"
)
FOLLOW_UPS = QUERY.format("WHERE original IS NOT NULL")
INHERITED = [
    ("capture", "Tea", "order-0"),
    ("capture", "Tea", "invoice"),
    ("void", "Sold out", "order-2"),
    ("void", None, None),  # declined
    ("reverse", "Tea", "order-0"),
    ("reverse", "Tea", "invoice"),
]


def chain():
    bank = Bank()
    bank.switch()
    holds = [
        bank.transfer("bank", "shop", "5", hold_s=9, memo="Tea", reference=f"order-{number}")
        for number in range(3)
    ]
    captures = [
        bank.follow_up("capture", holds[0]),
        bank.follow_up("capture", holds[1], reference="invoice"),
    ]
    bank.decide(bank.open("bank", floor=None), bank.open("shop"), *holds, *captures)
    bank.decide(bank.follow_up("void", holds[2], memo="Sold out"), bank.follow_up("void", holds[2]))
    bank.decide(*(bank.follow_up("reverse", capture) for capture in captures))
    bank.decide(*(bank.transfer("bank", "shop", "1", reference=f"r{n}") for n in range(1000)))
    return bank.chain


BLOCKS = chain()


async def connected(dsn):
    return await CheckpointStore.connect(dsn, cluster_id=BLOCKS[0].hash)


async def copy_like_0_3(dsn, monkeypatch):
    async def keep_views(_connection):
        pass

    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "update_views", keep_views)
        await copy_blocks(dsn, BLOCKS)


async def test_a_search_finds_the_follow_ups_through_the_indexes(database):
    await copy_blocks(database, BLOCKS)
    async with await connected(database) as store:
        assert INHERITED == await fetch(store, FOLLOW_UPS)
        assert [(1009,)] == await fetch(store, "SELECT count(*) FROM bitnexus.transfers")
        await store.connection.execute("ANALYZE")
        search = QUERY.format("WHERE reference = 'order-0'")
        assert ["transfer", "capture", "reverse"] == [row[0] for row in await fetch(store, search)]
        first = QUERY.format("") + " LIMIT 5"
        for query in (search, first, QUERY.format("WHERE block_index = 4 AND position = 1")):
            assert "Seq Scan" not in str(await fetch(store, f"EXPLAIN {query}"))


async def test_a_node_updates_the_view_of_0_3_and_keeps_the_schema_version(database, monkeypatch):
    await copy_like_0_3(database, monkeypatch)
    async with await connected(database) as store:
        assert INHERITED != await fetch(store, FOLLOW_UPS)
        await store.connection.execute("CREATE VIEW report AS SELECT * FROM bitnexus.transfers")
        await store.ensure_schema()
        assert INHERITED == await fetch(store, FOLLOW_UPS.replace("bitnexus.transfers", "report"))
        assert 3 == await installed_version(store.connection)


async def test_an_append_only_role_continues_until_the_owner_updates(database, monkeypatch):
    await copy_like_0_3(database, monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "update_views", lambda connection: connection.execute(""))
        async with as_node(database) as dsn, await connected(dsn) as store:
            patch.undo()
            await store.ensure_schema()
            assert "bitnexus checkpoint prepare" in str(store.views_error)
            await prepare(database, role=None)
            assert INHERITED == await fetch(store, FOLLOW_UPS)


async def test_a_reader_of_the_view_does_not_stop_the_copy(database, monkeypatch):
    await copy_like_0_3(database, monkeypatch)
    async with await psycopg.AsyncConnection.connect(database) as reader:
        await reader.execute(FOLLOW_UPS)
        async with await connected(database) as store:
            await store.ensure_schema()
            assert isinstance(store.views_error, OutdatedViewsError)


async def test_token_records_change_no_view(database):
    bank = Bank()
    bank.trade()
    bank.seal(version=4)
    async with await CheckpointStore.connect(database, cluster_id=bank.genesis.hash) as store:
        await store.ensure_schema()
        await store.append(bank.chain)
        views = await fetch(store, "SELECT viewname FROM pg_views WHERE schemaname = 'bitnexus'")
        queries = [f"SELECT v::text FROM bitnexus.{name} v ORDER BY 1" for (name,) in views]  # noqa: S608 - names from the catalog
        before = [await fetch(store, query) for query in queries]
        assert any(before)
        await store.append([bank.decide(*records(revoked=1, live=1))])
        assert before == [await fetch(store, query) for query in queries]
        payment = bank.transfer("bank", "shop", "1", reference="mixed")
        await store.append([bank.decide(*records(live=1), payment)])
        mixed = "SELECT position FROM bitnexus.transfers WHERE reference = 'mixed'"
        assert [(1,)] == await fetch(store, mixed)
        tokens = "SELECT count(*) FROM bitnexus.transactions WHERE kind = 'token'"
        assert [(4,)] == await fetch(store, tokens)
