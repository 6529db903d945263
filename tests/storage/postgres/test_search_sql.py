"""The search indexes, and the manual's SQL on a server with PostgreSQL's default settings."""

import asyncio
import re
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import psycopg
import pytest
from psycopg import errors
from psycopg.conninfo import make_conninfo

from bitnexus import id_to_uuid
from bitnexus.cluster.local.postgres import EmbeddedPostgres
from bitnexus.storage.postgres.checkpoint import prepare
from bitnexus.storage.postgres.schema import CheckpointSchemaError
from tests.node.cli_stage import run
from tests.node.payment_books import blocks_of, opened_ledger
from tests.storage.postgres.copies import compare_and_restore, copy_blocks
from tests.support.manual import examples, examples_in, text_of

pytestmark = pytest.mark.postgres

MANUAL, SEARCH, EXAMPLES = (
    text_of(name) for name in ("books/postgresql.md", "develop/search.md", "examples/queries.md")
)
QUERIES = dict(
    one.removeprefix("-- ").split("\n", 1)
    for one in examples_in(MANUAL + SEARCH + EXAMPLES, "sql")
    if one.startswith("-- ")
)
INDEXES = "SELECT indisvalid FROM pg_index WHERE indexrelid::regclass::text ~ '[a-z]_search_'"
OLD_LEDGER = """
    SELECT bitnexus.add_partition(4096 * n, 4096 * (n + 1)) FROM generate_series(1, 14) AS n;
    INSERT INTO bitnexus.decisions
        (id, block_index, position, operation, scope, status, reference, date, metadata, raw)
    SELECT md5(n::text)::uuid, n, 9, 'transfer', 'ada', 'posted', 'r' || n,
        date '2020-01-01' + n / 100, jsonb_build_object('invoice', n), ''
    FROM generate_series(0, 15 * 4096 - 1, 4) AS n;
    INSERT INTO bitnexus.entries
        (id, block_index, position, account, version, currency, decimals, amount, balance, held,
        closed, date)
    SELECT id, block_index, 9, 'ada', 2, 'EUR', 2, block_index, 0, 0, false, date
    FROM bitnexus.decisions WHERE position = 9;
"""
"""Fills 15 partitions."""


@pytest.fixture(scope="module")
def server():
    with TemporaryDirectory(prefix="bitnexus-test-") as folder, asyncio.Runner() as runner:
        settings = {"wal_level": "logical", "fsync": "off"}
        server = EmbeddedPostgres(Path(folder) / "postgres", settings=settings, stop_timeout_s=0)
        dsn = runner.run(server.start())
        try:
            sql(dsn, "CREATE ROLE admin LOGIN CREATEROLE CREATEDB; CREATE ROLE reader LOGIN")
            yield dsn
        finally:
            runner.run(server.stop())


@pytest.fixture
def dsn(server):
    """The database that the manual's statements create for an administrator without superuser."""
    setup = MANUAL.partition("psql -U postgres")[2].partition("```")[0]
    for statement in re.findall(r'-c "(\w.*?)"', setup):
        sql(make_conninfo(server, user="admin"), statement)
    yield make_conninfo(server, user="bitnexus_node", dbname="ledger")
    sql(server, "DROP DATABASE ledger WITH (FORCE)")
    sql(server, "DROP ROLE bitnexus_node")


@pytest.fixture(scope="module")
def blocks():
    async def record():
        async with await opened_ledger() as ledger:
            ada, invoice = "ada:wallet", {"invoice": "2026-0017", "note": 1}
            taxed = [(ada, "-49.90", "EUR"), ("shop", "41.93", "EUR"), ("fees", "7.97", "EUR")]
            await ledger.transfer(
                postings=taxed, id="order-17", metadata=invoice, date="2026-03-01"
            )
            await ledger.reverse("order-17", id="refund", metadata=invoice, date="2026-04-01")
            await ledger.transfer(ada, "shop", "49.9", "EUR", id="plain", date="2026-03-31")
            await ledger.transfer(["ada:voucher", ada], "shop", "49.90", "EUR", id="sources")
            await ledger.transfer(ada, "shop", "60", "EUR", id="hold", hold_s=60, metadata=invoice)
            await ledger.capture("hold", amount="49.90", id="capture", date="2026-02-28")
            await ledger.reverse("capture", amount="1", id="back")
            await ledger.transfer(ada, "shop", "49.91", "EUR", metadata={"invoice": "2026-00170"})
            await ledger.open_account("tagged", currency="EUR", metadata=invoice)
            await ledger.transfer(ada, "shop", "1", "EUR", metadata={"customer": LONG}, memo=MEMO)
            return await blocks_of(ledger)

    return asyncio.run(record())


LONG = Random(1).randbytes(3000).hex()
MEMO = LONG[:1024]


def sql(dsn, query, *values):
    with psycopg.connect(dsn, autocommit=True) as connection:
        cursor = connection.execute(query, values or None)
        return cursor.fetchall() if cursor.description else None


def build(dsn):
    return asyncio.run(prepare(dsn, role=None, chain_format=3, search_indexes=True))


def test_queries_find_exactly_the_matching_transfers(dsn, blocks):
    asyncio.run(copy_blocks(dsn, blocks[:-1]))
    result = run("checkpoint", "prepare", "--postgres", dsn, "--search-indexes")
    assert "version 5; the search indexes are complete" in result.stdout
    asyncio.run(copy_blocks(dsn, blocks, len(blocks) - 1))  # has a long metadata value
    assert (None, blocks) == asyncio.run(compare_and_restore(dsn, blocks))
    sql(dsn, "GRANT USAGE ON SCHEMA bitnexus TO reader")
    sql(dsn, "GRANT SELECT ON ALL TABLES IN SCHEMA bitnexus TO reader")
    reader = make_conninfo(dsn, user="reader")
    for name, ids in {
        "By invoice": "order-17 refund hold capture back",
        "By amount": "capture sources plain refund order-17",
        "By booking date": "plain order-17",
        "By id": "order-17",
    }.items():
        assert [*map(id_to_uuid, ids.split())] == [row[0] for row in sql(reader, QUERIES[name])]
    assert "reversed" == sql(reader, QUERIES["By id"])[0][2]
    sql(reader, "SELECT bitnexus.wait_for_block(%s)", blocks[-1].index)


def test_old_ledger_is_searched_by_index_and_without_jit(dsn, server):
    assert [("on",)] == sql(dsn, "SHOW jit")
    asyncio.run(prepare(dsn, role=None, chain_format=None))
    sql(dsn, OLD_LEDGER)
    build(dsn)
    assert "Seq Scan" not in str(sql(dsn, f"EXPLAIN {QUERIES['Forced operations']}"))
    for name, subject in {
        "invoice": "metadata",
        "amount": "amount",
        "booking date": "date",
    }.items():
        plan = str(sql(dsn, f"EXPLAIN {QUERIES[f'By {name}']}"))
        assert 15 == len(set(re.findall(rf"\w+_search_{subject}", plan)))
        assert "Seq Scan" not in plan
    reader = make_conninfo(server, dbname="ledger")
    assert [("off",)] == sql(reader, "SHOW jit")
    for query in QUERIES.values():
        sql(reader, query)


def test_jit_setting_of_the_owner_is_kept_and_other_roles_need_none(dsn, server, blocks):
    sql(dsn, "GRANT CREATE ON DATABASE ledger TO reader")
    guest = make_conninfo(dsn, user="reader")
    assert 4 == asyncio.run(prepare(guest, role=None, chain_format=3))
    sql(dsn, "ALTER DATABASE ledger SET jit = on")
    asyncio.run(copy_blocks(make_conninfo(server, dbname="ledger"), blocks))
    assert [("on",)] == sql(dsn, "SHOW jit")


def test_indexes_need_the_tables_for_accounts(dsn):
    with pytest.raises(CheckpointSchemaError, match="--chain-format"):
        asyncio.run(prepare(dsn, role=None, search_indexes=True))
    assert [(None,)] == sql(dsn, "SELECT to_regnamespace('bitnexus')")


@pytest.mark.asyncio
async def test_copy_continues_during_a_build_that_is_interrupted_and_resumed(dsn, blocks):
    """An open snapshot keeps the concurrent build waiting."""
    await copy_blocks(dsn, blocks[:-1])
    waiting = "SELECT pid FROM pg_stat_progress_create_index WHERE phase ~ 'old snapshots'"
    async with await psycopg.AsyncConnection.connect(dsn) as report:
        await report.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        building = asyncio.create_task(prepare(dsn, role=None, search_indexes=True))
        while not (found := await asyncio.to_thread(sql, dsn, waiting)):
            assert not building.done()
        await copy_blocks(dsn, blocks, len(blocks) - 1)
        sql(dsn, "SELECT bitnexus.make_partitions(4096)")
        sql(dsn, "SELECT pg_cancel_backend(%s)", *found[0])
        with pytest.raises(errors.QueryCanceled):
            await building
    assert [(False,)] == sql(dsn, INDEXES)
    for _ in range(2):
        await prepare(dsn, role=None, search_indexes=True)
        assert [(True,)] * 3 == sql(dsn, INDEXES)
    sql(dsn, "SELECT bitnexus.make_partitions(max(end_index)) FROM bitnexus.partitions")
    assert [(True,)] * 3 == sql(dsn, INDEXES)
    assert [(4,)] == sql(dsn, "SELECT count(*) FROM pg_indexes WHERE indexdef ~ 'jsonb_path_ops'")


def test_lock_of_another_transaction_ends_the_build_with_advice(dsn):
    asyncio.run(prepare(dsn, role=None, chain_format=3))
    with psycopg.connect(dsn) as other:
        other.execute("LOCK bitnexus.entries IN ROW EXCLUSIVE MODE")
        with pytest.raises(CheckpointSchemaError, match="Run the command again"):
            build(dsn)


def test_only_the_safe_indexes_of_the_manual_accept_long_values(dsn, blocks):
    asyncio.run(copy_blocks(dsn, blocks[:-1]))
    sql(dsn, "CREATE INDEX ON bitnexus.decisions USING hash ((metadata ->> 'customer'))")
    sql(dsn, "CREATE INDEX ON bitnexus.decisions (memo, reference)")
    sql(dsn, "CREATE INDEX unsafe ON bitnexus.decisions ((metadata ->> 'customer'))")
    with pytest.raises(errors.ProgramLimitExceeded):
        asyncio.run(copy_blocks(dsn, blocks, len(blocks) - 1))
    sql(dsn, "DROP INDEX bitnexus.unsafe")
    asyncio.run(copy_blocks(dsn, blocks, len(blocks) - 1))


def test_id_to_uuid_equals_the_python_function(dsn):
    random, texts = Random(1), ["order-17", "ada:Grüße ✓", "a\\x00'", "1" * 31, "1" * 33]
    parts = (*"-_{}+ \t\n\x1cxgF0", "0x", "urn:", "uuid:")
    for _ in range(3000):
        text = random.randbytes(16).hex()
        for part in random.choices(parts, k=random.randrange(4)):
            at = random.choice((0, 0, 1, random.randrange(32), 31, 32))
            text = text[:at] + part + text[at + random.choice((0, len(part))) :]
        texts.append(text)
    asyncio.run(prepare(dsn, role=None, chain_format=2))
    found = sql(dsn, "SELECT one, bitnexus.id_to_uuid(one) FROM unnest(%s::text[]) AS one", texts)
    assert [(text, id_to_uuid(text)) for text in texts] == found


@pytest.mark.asyncio
async def test_wait_ends_when_the_copy_has_the_block(dsn, blocks):
    await copy_blocks(dsn, blocks[:-1])
    wait = f"SELECT bitnexus.wait_for_block({blocks[-1].index}, '%s')"
    for statement, error in [
        (wait % "50 ms", errors.QueryCanceled),
        ("BEGIN ISOLATION LEVEL REPEATABLE READ;" + wait % "1 h", errors.InvalidTransactionState),
        ("SELECT bitnexus.wait_for_block(NULL)", errors.NullValueNotAllowed),
    ]:
        with pytest.raises(error):
            sql(dsn, statement)
    waiting = asyncio.create_task(asyncio.to_thread(sql, dsn, wait % "60 s"))
    sleeping = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    while not await asyncio.to_thread(sql, dsn, sleeping):
        assert not waiting.done()
    await copy_blocks(dsn, blocks, len(blocks) - 1)
    await waiting


def test_logical_replica_of_the_manual_receives_new_partitions(dsn, server, blocks):
    publish, add_partition = examples("reference/spec/postgresql.md", "sql", "Logical replication")
    primary, replica = (make_conninfo(server, dbname=name) for name in ("ledger", "replica"))
    asyncio.run(copy_blocks(dsn, blocks))
    sql(dsn, publish)
    sql(server, "CREATE DATABASE replica")
    asyncio.run(prepare(replica, role=None, chain_format=None))
    sql(replica, add_partition)
    # Within one server, the slot must exist before the subscription.
    sql(primary, "SELECT pg_create_logical_replication_slot('copy', 'pgoutput')")
    source = "CONNECTION 'host=/proc/self/cwd dbname=ledger user=postgres' PUBLICATION ledger"
    sql(replica, f"CREATE SUBSCRIPTION copy {source} WITH (create_slot = false)")
    try:
        while sql(replica, "SELECT 1 FROM pg_subscription_rel WHERE srsubstate NOT IN ('s', 'r')"):
            sql(replica, "SELECT pg_sleep(0.05)")
        sql(dsn, OLD_LEDGER)
        sql(dsn, "UPDATE bitnexus.checkpoint SET index = 61439")
        sql(replica, "SELECT bitnexus.wait_for_block(61439, '60 s')")
        for query in "SELECT count(*) FROM bitnexus.decisions", QUERIES["Trial balance"]:
            assert sql(primary, query) == sql(replica, query)
    finally:
        sql(replica, "DROP SUBSCRIPTION copy")
