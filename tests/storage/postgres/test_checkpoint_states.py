"""The state tables behind `balances` and `open_holds`: their triggers, installation and checks."""

import asyncio
from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import psycopg
import pytest

from bitnexus.cluster.cli.audits.verify import verify_directory
from bitnexus.consensus.block import transaction_id
from bitnexus.node.protocol.input.operations import (
    postings_of,
    transfer_operation,
    update_operation,
)
from bitnexus.storage.postgres import checkpoint
from bitnexus.storage.postgres.checkpoint import CheckpointStore, prepare
from bitnexus.storage.postgres.compare import compare
from tests.node.archive_stage import make_folder
from tests.storage.bank import ANN, Bank
from tests.storage.postgres.copies import as_node, fetch

pytestmark = [pytest.mark.postgres, pytest.mark.asyncio]

ACCOUNTS = "SELECT * FROM bitnexus.accounts ORDER BY account"
HOLDS = "SELECT * FROM bitnexus.open_holds ORDER BY id, account"
HELD_TRANSFERS = """
    SELECT id, deadline, line ->> 'account', (line ->> 'amount')::numeric, line ->> 'currency'
    FROM bitnexus.transfers, jsonb_array_elements(remaining) AS line
    WHERE status = 'held' ORDER BY 1, 3
"""
FOLLOW_UPS = [
    *((action, {}) for action in ("capture", "void", "reverse")),
    *((action, {"amount": "1"}) for action in ("capture", "void", "increase")),
    ("capture", {"amount": "2", "final": False}),
    ("capture", {"amount": "999"}),  # declined
    ("increase", {"hold_s": 500}),
]


def random_chain():
    """Return a chain of formats 2 and 3, with every kind of follow-up and account update."""
    bank, random, holds = Bank(), Random(1), []
    bank.trade_signed()
    bank.seal(version=3)
    lines = [("bank", "-6"), ("bank", "1"), ("ada", "1"), ("ada", "-1"), ("shop", "5")]
    netted = postings_of((*line, "EUR") for line in lines)
    for number in range(30):
        due = [transaction_id(one) for one in holds[-12:-11]]
        holds.append(transfer_operation(netted, hold_s=3, operation_id=f"netted-{number}"))
        holds.append(bank.transfer("bank", "ada", "5", hold_s=3))
        follow_ups = [
            bank.follow_up(action, random.choice(holds[-8:]), **terms)
            for action, terms in random.choices(FOLLOW_UPS, k=3)
        ]
        bank.now_us += 1_000_000
        bank.decide(*holds[-2:], *follow_ups, bank.open(f"new-{number}"), due_holds=due)
    terms = {"floor": "-1", "ceiling": "9", "frozen": "all", "keys": [ANN], "metadata": {"a": 1}}
    bank.decide(update_operation("new-0", **terms), update_operation("new-1", closed=True))
    return bank.chain


BLOCKS = random_chain()
HALF = len(BLOCKS) // 2


def like_0_4():
    """Keep nodes and `prepare` from installing revisions."""
    return patch.object(checkpoint, "update_views", AsyncMock())


@asynccontextmanager
async def copied(dsn, blocks):
    async with await CheckpointStore.connect(dsn, cluster_id=BLOCKS[0].hash) as store:
        with like_0_4():
            await store.ensure_schema()
            await store.append(blocks)
        yield store


async def difference(store):
    chain = SimpleNamespace(committed_blocks=AsyncMock(side_effect=lambda first, _: BLOCKS[first:]))
    return (await compare(store, chain, through=BLOCKS[-1].index)).difference


async def assert_current(store):
    assert await fetch(store, HELD_TRANSFERS) == await fetch(store, HOLDS) != []
    assert await difference(store) is None


@pytest.mark.parametrize("batch", [1, 7, 100])
async def test_the_triggers_keep_the_state_equal_to_the_history(database, batch):
    assert 4 == await prepare(database, role=None, chain_format=3)
    async with copied(database, BLOCKS[:1]) as store:
        for first in range(1, len(BLOCKS), batch):
            await store.append(BLOCKS[first : first + batch])
            assert await fetch(store, HELD_TRANSFERS) == await fetch(store, HOLDS)
        await assert_current(store)


async def test_a_node_revises_an_existing_database_and_stops_reading_the_history(database):
    async with copied(database, BLOCKS) as store:
        assert await difference(store) is None
        accounts = await fetch(store, ACCOUNTS)
        await store.connection.execute("CREATE VIEW report AS TABLE bitnexus.balances")
        await store.ensure_schema()
        assert (None, repr(accounts)) == (store.views_error, repr(await fetch(store, ACCOUNTS)))
        await assert_current(store)
        plan = str(await fetch(store, "EXPLAIN SELECT * FROM report, bitnexus.open_holds"))
        assert [] == [table for table in ("entries", "decisions") if table in plan]
        async with await psycopg.AsyncConnection.connect(database) as reader:
            await reader.execute(ACCOUNTS)
            assert 4 == await prepare(database, role=None)  # it replaces no view again


@pytest.mark.parametrize("role", [None, "a node's"])
async def test_an_append_only_role_maintains_the_state_but_cannot_change_it(database, role):
    async with as_node(database) as dsn:
        with like_0_4():
            await prepare(database, role=None, chain_format=3)
        async with copied(dsn, BLOCKS[:HALF]) as store:
            await store.ensure_schema()
            assert "bitnexus checkpoint prepare" in str(store.views_error)
            await prepare(database, role=role)
            await store.append(BLOCKS[HALF:])
            await assert_current(store)
            for statement in (
                "UPDATE bitnexus.account_states SET balance = 0",
                "DELETE FROM bitnexus.hold_states",
                "SELECT bitnexus.rebuild_states()",
                "SELECT bitnexus.track_accounts()",
            ):
                with pytest.raises(psycopg.errors.InsufficientPrivilege):
                    await store.connection.execute(statement)
            with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="cannot update"):
                await store.connection.execute("UPDATE bitnexus.balances SET balance = 0")


async def test_a_superuser_installs_the_tables_for_their_owner(database):
    async with as_node(database) as dsn:
        with psycopg.connect(database) as superuser:
            superuser.execute("DROP SCHEMA bitnexus CASCADE")
            superuser.execute('CREATE SCHEMA bitnexus AUTHORIZATION "a node\'s"')
        async with copied(dsn, BLOCKS) as store:
            await prepare(database, role=None)
            await store.connection.execute("SELECT bitnexus.rebuild_states()")
            assert await fetch(store, ACCOUNTS)
            await assert_current(store)


async def test_a_blocked_view_stops_neither_the_copy_nor_the_state_tables(database):
    async with (
        copied(database, BLOCKS[:HALF]) as store,
        await psycopg.AsyncConnection.connect(database) as reader,
    ):
        await reader.execute(ACCOUNTS)
        await store.ensure_schema()
        assert "stored_balances" in str(store.views_error)
        await store.append(BLOCKS[HALF:])
        await assert_current(store)


async def test_a_wrong_state_is_reported_and_can_be_rebuilt(database):
    changes = {
        "UPDATE account_states SET balance = balance + 1e-18": "changed in column balance",
        "UPDATE account_states SET frozen = NULL": "changed in column frozen",
        "DELETE FROM account_states WHERE account = 'ada'": "account_states: missing",
        "INSERT INTO account_states (account) VALUES ('eve')": "account_states: extra",
        "UPDATE hold_states SET postings = '[]'": "hold_states: changed in column postings",
        "DELETE FROM hold_states": "hold_states: missing",
        "ALTER TABLE hold_states DROP CONSTRAINT hold_states_pkey;"
        " INSERT INTO hold_states TABLE hold_states": "hold_states: extra",
    }
    async with copied(database, BLOCKS) as store:
        await store.ensure_schema()
        for statement, expected in changes.items():
            await store.connection.execute(f"SET search_path = bitnexus; {statement}")
            assert str(await difference(store)).endswith(expected)
            await store.connection.execute("SELECT bitnexus.rebuild_states()")
        await assert_current(store)


async def test_a_renamed_table_or_an_added_column_does_not_hide_a_wrong_balance(database):
    async with copied(database, BLOCKS) as store:
        await store.ensure_schema()
        for statement in (
            (
                "ALTER TABLE account_states ADD stored jsonb; UPDATE account_states AS own"
                """ SET balance = 1e6, stored = to_jsonb(own) - 'stored' || '{"nth": 1}'"""
            ),
            "ALTER TABLE hold_states RENAME TO other",
        ):
            await store.connection.execute(f"SET search_path = bitnexus; {statement}")
            assert str(await difference(store)).endswith("changed in column balance")


async def test_a_statement_timeout_does_not_apply_to_the_revisions(database):
    async with copied(database, BLOCKS) as store:
        await store.connection.execute("""
            CREATE FUNCTION check_timeout() RETURNS event_trigger LANGUAGE plpgsql
                AS $$ BEGIN ASSERT current_setting('statement_timeout') = '0'; END $$;
            CREATE EVENT TRIGGER check_timeout ON ddl_command_end EXECUTE FUNCTION check_timeout();
            SET statement_timeout = '1h'
        """)
        await store.ensure_schema()
        assert store.views_error is None
        assert [("1h",)] == await fetch(store, "SHOW statement_timeout")


async def verified(database, tmp_path, blocks):
    directory = make_folder(tmp_path / "node", blocks, committed=blocks[-1].index)
    return (await asyncio.to_thread(verify_directory, directory, postgres_dsn=database))[-1]


@pytest.mark.parametrize("length", [1, HALF])
async def test_verify_accepts_a_copy_that_is_ahead(database, tmp_path, length):
    async with copied(database, BLOCKS) as store:
        await store.ensure_schema()
    copy = await verified(database, tmp_path, BLOCKS[:length])
    assert (None, length - 1) == (copy.finding, copy.through)
    assert sum(len(one.transactions) for one in BLOCKS[:length]) == copy.transactions
    assert f"{len(BLOCKS) - length} signed blocks ahead of this chain" == copy.note


@pytest.mark.parametrize(("step", "expected"), [(0, "entries: extra"), (1, "is missing")])
async def test_verify_rejects_rows_that_the_role_appends_after_the_chain(
    database, tmp_path, step, expected
):
    async with as_node(database) as dsn:
        await prepare(database, role="a node's", chain_format=3)
        async with copied(dsn, BLOCKS) as store:
            await store.connection.execute(
                "UPDATE bitnexus.checkpoint SET index = index + %s", [step]
            )
            await store.connection.execute("""
                CREATE TEMP TABLE forged AS TABLE bitnexus.entries LIMIT 1;
                UPDATE forged SET balance = 1e6, version = 999, block_index = index
                    FROM bitnexus.checkpoint;
                INSERT INTO bitnexus.entries TABLE forged
            """)
            assert await fetch(store, "SELECT FROM bitnexus.balances WHERE balance = 1e6")
    assert expected in str((await verified(database, tmp_path, BLOCKS[:HALF])).finding)


async def test_verify_rejects_an_unsigned_block_after_the_chain(database, tmp_path):
    async with copied(database, BLOCKS) as store:
        await store.connection.execute(
            "UPDATE bitnexus.blocks SET signature = %s WHERE index = %s", [bytes(64), HALF + 1]
        )
    assert "is not signed" in str((await verified(database, tmp_path, BLOCKS[:HALF])).finding)
