"""`bitnexus.entries_page` equals the node's pages, for every read-only role and at a fixed cost."""

import asyncio
from contextlib import suppress
from datetime import datetime
from random import Random

import psycopg
import pytest
from psycopg import errors
from psycopg.rows import dict_row

from bitnexus import DeclinedError, InvalidContentError
from bitnexus.storage.postgres.checkpoint import prepare
from bitnexus.testing import AsyncMemoryLedger
from tests.node.books.list_model import History
from tests.node.payment_books import blocks_of, payment_ledger
from tests.storage.postgres.copies import as_node, as_reader, copy_blocks, execute, like_0_10

pytestmark = pytest.mark.postgres

PAGE = "SELECT * FROM bitnexus.entries_page(%s, %s, %s)"
NAMES = ("a", "a:1", "a:10", "B")
OMITTED_FIELDS = {"signers", "author", "freeze"}
"""Every other field of an entry must be a column, so a new field cannot miss the function."""
WITHOUT_AUTHORS = "bitnexus.entries, bitnexus.transfers, bitnexus.balances"
NARROW_PARTITIONS = """
    DROP TABLE bitnexus.blocks_0, bitnexus.transactions_0, bitnexus.decisions_0, bitnexus.entries_0;
    DELETE FROM bitnexus.partitions;
    SELECT bitnexus.add_partition({0} * n, {0} * (n + 1)) FROM generate_series(0, 10) AS n;
"""


async def generate(seed):
    """Return the blocks of a ledger with random operations, and each account's entries."""
    random, ids = Random(seed), ["stay"]

    def texts():
        return {
            "memo": random.choice([None, None, f"Grüße '{len(ids)}'"]),
            "reference": random.choice([None, None, f"r{len(ids)}"]),
        }

    def pay(hold_s):
        amounts = [random.randrange(1, 9) for _ in range(random.randrange(1, 4))]
        postings = [(random.choice(NAMES), one, "JPY") for one in (*amounts, -sum(amounts))]
        return ledger.transfer(postings=postings, hold_s=hold_s, **texts())

    steps = [
        lambda _, __: pay(random.choice([None, 30])),
        lambda _, __: ledger.transfer(*random.sample(NAMES, 2), "9", "JPY", hold_s=30, **texts()),
        lambda one, part: ledger.capture(one, amount=part, final=random.random() < 0.5, **texts()),
        lambda one, part: ledger.void(one, amount=part, **texts()),
        lambda one, part: ledger.reverse(one, amount=part, **texts()),
        lambda one, _: ledger.increase(one, amount="3"),
        lambda hold, _: ledger.capture(hold, amount="11", force=True, **texts()),
    ]
    async with await payment_ledger() as ledger:
        for name in NAMES:
            await ledger.open_account(name, currency="JPY", floor=None)
        for _ in range(120):
            original, part = random.choice(ids[-3:]), random.choice([None, "2"])
            with suppress(DeclinedError, InvalidContentError):
                ids.append((await random.choice(steps)(original, part)).id)
            await ledger.advance(seconds=2)
        names = [one.account async for one in ledger.accounts()]
        entries = {name: [one async for one in ledger.entries(name)] for name in names}
        return await blocks_of(ledger), entries


@pytest.fixture(scope="module")
def ledger():
    return asyncio.run(generate(0))


def copy_into_partitions(database, blocks):
    asyncio.run(prepare(database, role=None, chain_format=4))
    execute(database, NARROW_PARTITIONS.format(len(blocks) // 11 + 1))
    asyncio.run(copy_blocks(database, blocks))


def all_rows(connection, account, page_size):
    rows = connection.execute(PAGE, (account, page_size, None)).fetchall()
    while rows[-1]["next"] is not None:
        assert 0 == len(rows) % page_size
        rows += connection.execute(PAGE, (account, page_size, rows[-1]["next"])).fetchall()
    return rows


def assert_equal_pages(dsn, entries, page_sizes=(1000,)):
    with psycopg.connect(dsn, row_factory=dict_row) as connection:
        for account, expected in entries.items():
            for page_size in page_sizes:
                rows = all_rows(connection, account, page_size)
                assert len(expected) == len(rows)
                for entry, row in zip(expected, rows, strict=True):
                    assert_equal_row(account, entry, row)


def assert_equal_row(account, entry, row):
    fields = set(entry.__struct_fields__) - OMITTED_FIELDS
    expected = {name: getattr(entry, name) for name in fields}
    for name in ("amount", "balance", "held", "date", "transfer"):
        expected[name] = str(getattr(entry, name))
        row[name] = str(row[name])  # also compares the number of decimals
    expected["account"] = account
    expected["forced"] = bool(entry.forced)
    expected["block_index"] = expected.pop("index")
    expected["recorded_at"] = datetime.fromisoformat(expected.pop("timestamp"))
    del row["next"]
    assert expected == row


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 10))]
)
def test_pages_equal_the_pages_of_the_node(database, ledger, seed):
    blocks, entries = asyncio.run(generate(seed)) if seed else ledger
    kinds = {one.kind for rows in entries.values() for one in rows}
    assert 9 == len(kinds)
    assert any(entry.forced for rows in entries.values() for entry in rows)
    copy_into_partitions(database, blocks)
    assert_equal_pages(database, entries, page_sizes=(1, 7, 1000))


async def generate_lists(seed):
    """Return the blocks of a ledger, and the model of the node's lists."""
    history = History(Random(seed))
    async with AsyncMemoryLedger() as ledger:
        await history.write(ledger, batches=12)
        return await blocks_of(ledger), list(history.lists())


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 10))]
)
def test_entries_and_open_holds_equal_the_model_of_the_lists(database, seed):
    blocks, lists = asyncio.run(generate_lists(seed))
    copy_into_partitions(database, blocks)
    holds = "SELECT id::text FROM bitnexus.open_holds WHERE account = %s AND sign(amount) = %s"
    with psycopg.connect(database, row_factory=dict_row) as connection:
        for path, query, _, expected in lists:
            match path.split("/"):
                case ["accounts", name, "holds" | "incoming-holds" as kind]:
                    rows = connection.execute(holds, (name, -1 if kind == "holds" else 1))
                    assert sorted(expected) == sorted(row["id"] for row in rows)
                case ["accounts", name, "entries"] if query == {"by": "time", "order": "desc"}:
                    for page_size in range(1, len(expected) + 2):
                        ids = [row["transfer"] for row in all_rows(connection, name, page_size)]
                        assert expected == [one and str(one) for one in ids]


@pytest.mark.parametrize("tables", ["ALL TABLES IN SCHEMA bitnexus", WITHOUT_AUTHORS])
def test_read_only_role_from_0_10_waits_and_reads_pages(database, ledger, tables):
    blocks, entries = ledger
    with like_0_10():
        asyncio.run(copy_blocks(database, blocks))
    with as_reader(database, tables) as viewer:
        asyncio.run(prepare(database, role=None))
        if tables == WITHOUT_AUTHORS:
            execute(database, "GRANT SELECT ON bitnexus.entry_details TO viewer")
        execute(viewer, "SELECT bitnexus.wait_for_block(%s)", blocks[-1].index)
        assert_equal_pages(viewer, entries)


@pytest.mark.parametrize("tables", [WITHOUT_AUTHORS, "bitnexus.entries, bitnexus.decisions"])
def test_role_without_all_sources_gets_no_page(database, tables):
    with like_0_10():
        asyncio.run(prepare(database, role=None, chain_format=4))
    with as_reader(database, tables) as viewer:
        asyncio.run(prepare(database, role=None))
        with pytest.raises(errors.InsufficientPrivilege, match="entry_details"):
            execute(viewer, PAGE, "shop", 20, None)


@pytest.mark.asyncio
async def test_function_of_chain_format_2_survives_the_migration(database, ledger):
    blocks, entries = ledger
    await prepare(database, role=None, chain_format=2)
    with pytest.raises(errors.NoDataFound):
        execute(database, PAGE, "shop", 20, None)
    await copy_blocks(database, blocks)
    async with as_node(database) as node:
        assert_equal_pages(node, entries)


def test_bad_arguments_raise_typed_errors(database, ledger):
    asyncio.run(copy_blocks(database, ledger[0]))
    cursors = ("", "null", "1", "1-", "-1-0", "1-2-3", "1-2\n", "9" * 19 + "-0", "1-" + "9" * 10)
    for arguments, error, text in [
        ((None, 20, None), errors.NullValueNotAllowed, "must not be NULL"),
        (("shop", None, None), errors.NullValueNotAllowed, "must not be NULL"),
        (("shop", 0, None), errors.InvalidParameterValue, "from 1 to 1000, not 0"),
        (("shop", 1001, None), errors.InvalidParameterValue, "from 1 to 1000, not 1001"),
        (("sho", 20, None), errors.NoDataFound, "no account 'sho'"),
        (("shop%'", 20, None), errors.NoDataFound, "no account 'shop%'''"),
        (("shop", 20, "1-0"), errors.InvalidParameterValue, "does not belong to the account"),
        *((("shop", 20, one), errors.InvalidParameterValue, "is not a cursor") for one in cursors),
    ]:
        with pytest.raises(error, match=text):
            execute(database, PAGE, *arguments)


HISTORY = """
    INSERT INTO bitnexus.blocks
    SELECT n, 4, '', 1, '', '', 1, '', n, '', 0, '', '' FROM generate_series({0}, {1}) AS n;
    INSERT INTO bitnexus.decisions (id, block_index, position, operation, scope, original, raw)
    SELECT md5(n::text)::uuid, n, 0, 'capture', '',
        CASE WHEN n % 2 = 1 THEN md5((n - 1)::text)::uuid END, ''
    FROM generate_series({0}, {1}) AS n;
    INSERT INTO bitnexus.entries
        (id, block_index, position, account, version, currency, decimals, amount, balance, held,
        closed, date)
    SELECT md5(n::text)::uuid, n, 0, CASE WHEN n < 30 THEN 'dormant' ELSE 'busy' END, n + 1,
        'EUR', 2, 0, 0, 0, false, '2026-01-01'
    FROM generate_series({0}, {1}) AS n;
"""
"""Fills a range of blocks. Every second decision is a follow-up."""


def buffers_of(connection, account, after=None):
    """Return the number of buffers that a page of 20 entries reads."""
    explain = f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {PAGE}"
    for _ in range(2):  # the first call also reads the catalog
        [([plan],)] = connection.execute(explain, (account, 20, after)).fetchall()
    assert 20 == plan["Plan"]["Actual Rows"]
    return plan["Plan"]["Shared Hit Blocks"] + plan["Plan"]["Shared Read Blocks"]


@pytest.mark.parametrize("analyzed", ["never", "while empty", "at the end"])
def test_cost_does_not_grow_with_the_history(database, analyzed):
    """Until the next ANALYZE, the session keeps the plan that it made for nearly empty tables."""
    asyncio.run(prepare(database, role=None, chain_format=4))
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute(NARROW_PARTITIONS.format(1000))
        if analyzed == "while empty":
            connection.execute("ANALYZE")
        connection.execute(HISTORY.format(0, 99))
        short = buffers_of(connection, "busy")
        connection.execute(HISTORY.format(100, 10_999))
        if analyzed == "at the end":
            connection.execute("ANALYZE")
        for page in [("busy",), ("busy", "5500-0"), ("busy", "60-0"), ("dormant",)]:
            assert buffers_of(connection, *page) < 2 * short
