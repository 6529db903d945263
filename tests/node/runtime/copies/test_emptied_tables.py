"""A checkpointer reports each emptied table, also after it has copied further blocks."""

import asyncio

import psycopg
import pytest

from bitnexus.node.runtime.copies import checkpointer as module
from bitnexus.storage.postgres.checkpoint import CheckpointStore, prepare
from bitnexus.storage.postgres.lost_rows import find_emptied_table
from tests.node.runtime.checkpointers import make_checkpointer, running
from tests.postgres_fixture import Chain
from tests.storage.bank import Bank
from tests.storage.postgres.copies import copy_blocks
from tests.support.waiting import until

pytestmark = [pytest.mark.postgres, pytest.mark.asyncio]


class BankChain(Chain):
    """A chain with an open hold, and a last payment that is not committed yet."""

    def __init__(self):
        bank = Bank()
        bank.trade()
        bank.seal(version=3)
        bank.decide(bank.transfer("bank", "ada", "1", hold_s=999))
        bank.decide(bank.transfer("bank", "ada", "1"), bank.open("bob"))
        self.blocks = bank.chain
        self.cluster_id = bank.genesis.hash
        self.commit_index = len(self.blocks) - 2

    async def wait_committed(self, _beyond):
        await asyncio.sleep(0.001)
        return self.commit_index


def execute(dsn, statement):
    with psycopg.connect(dsn) as connection:
        connection.execute(f"SET search_path = bitnexus; {statement}")


@pytest.mark.parametrize(
    "tables",
    [
        *("blocks", "transactions", "decisions", "entries", "account_states", "hold_states"),
        "decisions, entries, account_states, hold_states",
        "blocks, transactions, decisions, entries",
    ],
)
async def test_an_emptied_table_raises_an_alarm_until_its_remedy(database, monkeypatch, tables):
    monkeypatch.setattr(module, "TABLE_CHECK_S", 0)
    chain = BankChain()
    await copy_blocks(database, chain.blocks[:-1])
    execute(database, f"TRUNCATE {tables}")
    chain.commit_index += 1
    await copy_blocks(database, chain.blocks, first=chain.commit_index)
    checkpointer = make_checkpointer(database, chain)
    async with running(checkpointer):
        await until(lambda: checkpointer.table_alarm is not None)
        text = checkpointer.table_alarm.text
    assert f"bitnexus.{tables.partition(',')[0]} has lost rows" in text
    execute(database, text.partition(" run ")[2].partition(", so")[0].partition(" (docs")[0])
    async with running(checkpointer):
        await until(lambda: checkpointer.table_alarm is None and checkpointer.lag == 0)


@pytest.mark.parametrize("table", ["checkpoint", "schema_version"])
async def test_an_emptied_table_of_the_progress_stops_the_copy_with_an_alarm(database, table):
    chain = BankChain()
    await copy_blocks(database, chain.blocks[:-1])
    execute(database, f"TRUNCATE {table}")
    checkpointer = make_checkpointer(database, chain)
    async with running(checkpointer):
        await until(lambda: checkpointer.alarm is not None)


@pytest.mark.parametrize("is_prepared", [True, False])
async def test_an_intact_copy_of_any_length_has_no_emptied_table(database, is_prepared):
    chain = BankChain()
    async with await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as store:
        assert None is await find_emptied_table(store.connection)
        if is_prepared:
            await prepare(database, role=None, chain_format=None)
        await store.ensure_schema()
        for block in chain.blocks:
            assert None is await find_emptied_table(store.connection)
            await store.append([block])
        assert None is await find_emptied_table(store.connection)


async def test_a_lock_on_another_partition_does_not_stop_the_copy(database, monkeypatch):
    """VACUUM FULL and a move to another tablespace hold this lock for a long time."""
    monkeypatch.setattr(module, "TABLE_CHECK_S", 0)
    chain = BankChain()
    await copy_blocks(database, chain.blocks[:-1])
    execute(database, "SELECT make_partitions(4096)")
    chain.commit_index += 1
    checkpointer = make_checkpointer(database, chain)
    with psycopg.connect(database) as maintenance:
        maintenance.execute("LOCK bitnexus.entries_4096")
        async with running(checkpointer):
            await until(lambda: checkpointer.lag == 0)
    assert 0 == checkpointer.errors


async def test_an_idle_copy_reports_emptied_blocks_and_no_divergence(database):
    chain = BankChain()
    await copy_blocks(database, chain.blocks[:-1])
    execute(database, "TRUNCATE blocks")
    checkpointer = make_checkpointer(database, chain)
    async with running(checkpointer):
        alarm = await until(lambda: checkpointer.alarm)
    assert "bitnexus.blocks has lost rows" in alarm.text
