"""Chain format 3 in exports and in a real PostgreSQL."""

import asyncio
import re
from datetime import date
from types import SimpleNamespace

import psycopg
import pytest
from psycopg.rows import namedtuple_row

from bitnexus.cluster.offline.export import What
from bitnexus.cluster.offline.export_audit import ExportFaultError, audit_export
from bitnexus.cluster.offline.export_proof import proof_path
from bitnexus.storage.postgres.checkpoint import prepare
from bitnexus.storage.postgres.schema import CheckpointSchemaError
from tests.node.archive_stage import export_blocks, json_lines, proof_format
from tests.node.payment_books import blocks_of, payment_ledger
from tests.storage.bank import Bank
from tests.storage.postgres.copies import as_node, compare_and_restore, copy_blocks
from tests.support.manual import examples


@pytest.fixture(scope="module")
def books():
    async def read():
        async with await payment_ledger() as ledger:
            return SimpleNamespace(blocks=await blocks_of(ledger))

    return asyncio.run(read())


def switched_chain():
    """Return a chain with operations of format 2 before and after the switch to format 3."""
    bank = Bank()
    bank.trade_signed()
    bank.seal(version=3)
    bank.decide(bank.transfer("bank", "ada", "1"))
    return bank.chain


@pytest.mark.parametrize("what", list(What))
def test_an_export_states_the_amounts_and_is_verified(books, tmp_path, what):
    export_blocks(books.blocks, file := tmp_path / "export.jsonl", what)
    assert "bitnexus-export/5" == proof_format(file)
    assert (
        books.blocks[-1].hash
        == audit_export(file, cluster_id=books.blocks[0].hash).tally.block_hash
    )
    lines = json_lines(file)
    decisions = [
        one for line in lines for one in line.get("decisions", [line.get("decision")]) if one
    ]
    order = next(one for one in decisions if "draw" in one["terms"].get("options", ()))
    assert "itemized" == order["verdict"]
    assert ["-10", "-20", "30"] == [one["amount"] for one in order["results"][-1]["postings"]]
    (shop,) = decisions[-3]["results"]
    assert ("400.00", "debits") == (shop["ceiling"], shop["frozen"])
    proof = proof_path(file)
    proof.write_bytes(proof.read_bytes().replace(b"export/5", b"export/4"))
    with pytest.raises(ExportFaultError, match="cannot hold a format switch to 5"):
        audit_export(file, cluster_id=books.blocks[0].hash)


def test_a_resumed_export_keeps_its_lines_and_raises_its_format(tmp_path):
    blocks, file = switched_chain(), tmp_path / "export.jsonl"
    export_blocks(blocks[:-2], file, What.BLOCKS, secret=bytes(32))
    assert "bitnexus-export/2" == proof_format(file)
    export_blocks(blocks, file, What.BLOCKS, secret=bytes(32))
    assert "bitnexus-export/3" == proof_format(file)
    assert blocks[-1].hash == audit_export(file, cluster_id=blocks[0].hash).tally.block_hash
    assert not re.search("options|remainder|ceiling", file.read_text())


def select(dsn, query):
    with psycopg.connect(dsn, row_factory=namedtuple_row) as connection:
        return connection.execute(query).fetchall()


@pytest.mark.postgres
def test_the_copy_is_restored_and_answers_the_queries_of_the_manual(books, database):
    assert 5 == asyncio.run(copy_blocks(database, books.blocks))
    assert (None, books.blocks) == asyncio.run(compare_and_restore(database, books.blocks))
    locks = select(database, "SELECT through FROM bitnexus.period_locks ORDER BY block_index")
    assert [(date(2020, 3, 31),), (None,), (date(2020, 2, 29),)] == locks
    assert 6 == len(select(database, "SELECT id FROM bitnexus.transfers WHERE reference = 'r'"))
    for page, heading in (
        ("books/postgresql.md", "Payment rules"),
        ("examples/queries.md", "Atomic groups"),
    ):
        queries = examples(page, "sql", heading)
        assert [] == [query for query in queries if not select(database, query)]


@pytest.mark.postgres
def test_a_change_of_any_new_column_is_found(books, database):
    asyncio.run(copy_blocks(database, books.blocks))
    columns = "amounts requested original_status original_remaining group_position group_size"
    changes = [("decisions", name) for name in (*columns.split(), "through")]
    changes += [("entries", name) for name in ("ceiling", "frozen", "metadata_id")]
    for table, column in changes:
        with psycopg.connect(database, autocommit=True) as connection:
            connection.execute(f"CREATE TEMP TABLE kept AS TABLE bitnexus.{table}")
            connection.execute(f"UPDATE bitnexus.{table} SET {column} = NULL")  # noqa: S608 - constants
            difference, restored = asyncio.run(compare_and_restore(database, books.blocks))
            assert (table, column, books.blocks) == (difference.table, difference.column, restored)
            connection.execute(
                f"TRUNCATE bitnexus.{table}; INSERT INTO bitnexus.{table} TABLE kept"
            )


@pytest.mark.postgres
def test_the_schema_stays_at_version_3_until_the_switch(database):
    blocks = switched_chain()
    assert 3 == asyncio.run(copy_blocks(database, blocks[:-2]))
    query = "SELECT * FROM bitnexus.transfers ORDER BY block_index, position"
    before = select(database, query)
    assert 4 == asyncio.run(copy_blocks(database, blocks, len(blocks) - 2))
    assert before == [row[: len(before[0])] for row in select(database, query)[:-1]]
    assert (None, blocks) == asyncio.run(compare_and_restore(database, blocks))


@pytest.mark.postgres
@pytest.mark.asyncio
@pytest.mark.parametrize("grants_again", [False, True])
async def test_an_append_only_role_continues_after_the_owner_migrates(database, grants_again):
    blocks = switched_chain()
    async with as_node(database) as dsn:
        await prepare(database, role=None, chain_format=2)
        await copy_blocks(dsn, blocks[:-2])
        with pytest.raises(CheckpointSchemaError, match="prepare --chain-format 3"):
            await copy_blocks(dsn, blocks, len(blocks) - 2)
        role = "a node's" if grants_again else None
        assert 4 == await prepare(database, role=role, chain_format=3)
        await copy_blocks(dsn, blocks, len(blocks) - 2)
        assert (None, blocks) == await compare_and_restore(dsn, blocks)
        assert [] == select(dsn, "SELECT * FROM bitnexus.period_locks")
