"""A chain with accounts is restored, continued and repaired from a real PostgreSQL."""

import asyncio
from contextlib import aclosing, closing
from tempfile import TemporaryFile
from types import SimpleNamespace

import psycopg
import pytest

from bitnexus.cluster.errors import CommandError
from bitnexus.cluster.offline.audit import ChainAuditor, audit_store
from bitnexus.cluster.offline.chain_builder import ChainRefusedError
from bitnexus.cluster.offline.restore import open_postgres, restore_chain, restore_errors
from bitnexus.cluster.offline.tail import Tail
from bitnexus.cluster.recovery.copies import extend
from bitnexus.node.recovery.copies.postgres import PostgresCopy
from bitnexus.node.recovery.copies.repair import read_copies
from bitnexus.storage.chain.store import ChainStore
from tests.storage.bank import Bank, stored_chain
from tests.storage.postgres.copies import copy_blocks

pytestmark = pytest.mark.postgres

BLOCKS = Bank().trade_signed()


@pytest.fixture
def dsn(database):
    asyncio.run(copy_blocks(database, BLOCKS))
    return database


def test_the_chain_is_restored(dsn, tmp_path):
    restore_chain(open_postgres(dsn), tmp_path / "chain")
    with closing(ChainStore.open(tmp_path / "chain", readonly=True)) as chain:
        assert BLOCKS == [chain.block(block.index) for block in BLOCKS]


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE bitnexus.decisions SET raw = set_byte(raw, 40, get_byte(raw, 40) # 1)",
        "UPDATE bitnexus.decisions SET raw = substr(raw, 1, 50)",
        "DELETE FROM bitnexus.decisions",
    ],
)
def test_a_changed_decision_stops_the_restore(dsn, tmp_path, statement):
    with psycopg.connect(dsn) as connection:
        connection.execute(f"{statement} WHERE block_index = 4 AND position = 3")
    source = open_postgres(dsn)
    with pytest.raises(CommandError, match="verification: block 4: "), restore_errors(source):
        restore_chain(source, tmp_path / "chain")


def extend_from_postgres(dsn, tail):
    async def read():
        async with aclosing(PostgresCopy(dsn, tail.cluster_id)) as copy:
            await extend(copy, tail, BLOCKS[-1].index)

    asyncio.run(read())


def test_a_recovery_appends_the_switch_and_the_decisions(dsn, tmp_path):
    auditor = ChainAuditor()
    with closing(stored_chain(tmp_path / "chain", BLOCKS[:2])) as chain, TemporaryFile() as spool:
        assert not any(step.finding for step in audit_store(chain, auditor=auditor))
        extend_from_postgres(dsn, tail := Tail(chain, spool, lambda: auditor))
        tail.save()
        assert [None] * len(BLOCKS) == [step.finding for step in audit_store(chain)]


def test_a_deferred_recovery_checks_the_signature_of_each_newer_block(dsn, tmp_path):
    with psycopg.connect(dsn) as connection:
        statement = "UPDATE bitnexus.blocks SET signature = %s WHERE signature = %s"
        connection.execute(statement, (bytes(64), BLOCKS[4].signature))
    with (
        closing(stored_chain(tmp_path / "chain", BLOCKS[:2])) as chain,
        TemporaryFile() as spool,
        pytest.raises(ChainRefusedError, match="block 4: is not signed"),
    ):
        extend_from_postgres(dsn, Tail(chain, spool, lambda: ChainAuditor.deferring(chain)))


def test_a_repair_gets_the_exact_blocks(dsn):
    offered = []
    config = SimpleNamespace(postgres_dsn=dsn, backup_repository=None)
    asyncio.run(read_copies(config, BLOCKS[0].hash, [2, 4, 8], offered.append))
    assert [BLOCKS[2], BLOCKS[4], BLOCKS[8]] == offered
