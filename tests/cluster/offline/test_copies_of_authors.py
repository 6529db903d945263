"""The authors of chain format 4 in exports and in a real PostgreSQL."""

import asyncio
import json
from random import Random

import psycopg
import pytest
from psycopg import errors
from psycopg.conninfo import make_conninfo

from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.offline.export import What
from bitnexus.cluster.offline.export_audit import ExportFaultError, audit_export
from bitnexus.consensus.accounts.blocks import BlockBuilder
from bitnexus.consensus.accounts.results import DeclineReason
from bitnexus.consensus.block import transaction_id
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.protocol.input import operations
from bitnexus.storage.postgres.checkpoint import CheckpointStore
from bitnexus.storage.postgres.compare import compare
from bitnexus.storage.postgres.read import stored_blocks
from bitnexus.storage.postgres.schema import installed_version
from tests.postgres_fixture import Chain
from tests.storage.bank import Bank
from tests.support.manual import examples

NAME = "desk-2"
PAYEES = [f"payee-{number}" for number in range(20)]


class AuthorsBank(Bank):
    """A chain that switches to format 4. `authors` has the author of each decision, in order."""

    def __init__(self):
        super().__init__()
        self.authors = []
        self.now_us = 1_780_000_000_000_000  # in 2026, as in the manual's query
        self.seal(version=3)
        self.decide_as(None, self.open("bank", floor=None), self.open("ada"))
        self.seal(version=4)
        self.decide_as(NAME, self.conditional("order", None), *map(self.open, PAYEES))
        legs = [("bank", -len(PAYEES), "EUR"), *((name, 1, "EUR") for name in PAYEES)]
        self.decide_as(
            NAME,
            self.transfer("bank", "ada", "5", hold_s=60, memo="x" * 1000),
            self.transfer("ada", "bank", "500"),
            operations.transfer_operation(operations.postings_of(legs)),
            operations.update_operation("ada", frozen="debits"),
            operations.lock_operation("2001-01-31"),
        )
        self.decide_as("x" * 63, self.transfer("bank", "ada", "1"))
        self.decide_as(None, self.transfer("bank", "ada", "1"))

    def decide_as(self, author, *requests):
        changes = BlockBuilder(
            requests,
            self,
            timestamp_us=self.now_us,
            salts=iter(lambda: self.random.randbytes(16), None),
            chain_format=4,
            authors=author and dict.fromkeys(map(transaction_id, requests), author),
        ).finish()
        self.seal(list(changes.decisions.values()))
        self.authors += [author] * len(requests)


@pytest.fixture(scope="module")
def bank():
    return AuthorsBank()


@pytest.mark.parametrize("what", list(What))
def test_export_has_authors_that_the_verifier_checks(what, served, command, tmp_path):
    command("cluster upgrade")
    _, ada, shop = served.open()
    with served.ledger("teller") as ledger:
        paid = ledger.transfer(ada, shop, "1", "EUR")
        ledger.record_transaction(user_id=ada, kind="note", payload={}, if_last=None)
        cluster_id = bytes.fromhex(ledger.cluster().cluster_id)
    export = f"export --node {served.url} --what {what} --output {tmp_path}/"
    command(f"{export}scoped.jsonl", ExitCode.NOT_ALLOWED, token="ada")
    assert not any(b"teller" in one.read_bytes() for one in tmp_path.iterdir())
    command(f"{export}all.jsonl")
    text = (file := tmp_path / "all.jsonl").read_text()
    lines = [json.loads(line) for line in text.splitlines()]
    found = [one for line in lines for one in line.get("decisions", [line.get("decision")]) if one]
    assert ["admin", "teller", "teller"] == [one["author"] for one in found[-3:]]
    assert (paid.id, len(found)) == (found[-2]["id"], text.count('"author"'))
    audit_export(file, cluster_id=cluster_id)
    for forged in ('"author":"seller",', ""):
        file.write_text(text.replace('"author":"teller",', forged, 1))
        with pytest.raises(ExportFaultError):
            audit_export(file, cluster_id=cluster_id)


def sql(dsn, query, *values):
    with psycopg.connect(dsn, autocommit=True) as connection:
        cursor = connection.execute(query, values or None)
        return [row[0] for row in cursor] if cursor.description else None


async def copy(dsn, blocks):
    """Copy the blocks, and check that the copy equals them and can restore them."""
    chain = Chain()
    chain.blocks, chain.commit_index = blocks, blocks[-1].index
    async with await CheckpointStore.connect(dsn, cluster_id=blocks[0].hash) as store:
        await store.ensure_schema()
        await store.append(blocks)
        assert (4, None) == (await installed_version(store.connection), store.views_error)
        assert (await compare(store, chain, through=chain.commit_index)).difference is None
        restored = stored_blocks(store, through=chain.commit_index, on_change=pytest.fail)
        assert blocks == [one async for one in restored]


@pytest.fixture
def copied(bank, database):
    asyncio.run(copy(database, bank.chain))
    return database


@pytest.mark.postgres
def test_postgres_returns_each_author(bank, copied):
    query = "SELECT bitnexus.author(raw) FROM bitnexus.{} ORDER BY block_index, position"
    assert bank.authors == sql(copied, query.format("decisions"))
    assert {None} == set(sql(copied, query.format("transactions")))
    documented, *_ = examples("books/postgresql.md", "sql", "Authors")
    assert bank.authors.count(NAME) == len(sql(copied, documented))


@pytest.mark.postgres
def test_node_adds_the_function_to_an_existing_database(bank, copied):
    async def restart():
        async with await CheckpointStore.connect(copied, cluster_id=bank.genesis.hash) as store:
            await store.ensure_schema()

    sql(copied, "DROP FUNCTION bitnexus.author")
    asyncio.run(restart())
    assert NAME in sql(copied, "SELECT bitnexus.author(raw) FROM bitnexus.decisions")


@pytest.mark.postgres
def test_function_decodes_parts_of_any_size_and_ignores_forged_endings(copied):
    random, expected, raws = Random(4), [], []
    forged = ENCODER.encode(bytes(16) + ENCODER.encode("forged"))
    for _ in range(300):
        sizes = random.choices(
            [0, 200, 300, 70_000], [30, 9, 9, 1], k=random.choice([1, 2, 15, 16])
        )
        parts = [random.randbytes(16) + b"\x96" + bytes(size) + forged for size in sizes]
        expected.append(author := random.choice([None, "a" * random.choice([1, 31, 32, 63])]))
        parts += [random.randbytes(16) + ENCODER.encode(author)] if author else []
        verdict = random.choice(["accepted", "v" * 32, *(one.value for one in DeclineReason)])
        raws.append(ENCODER.encode((random.randbytes(16), verdict, parts)))
    assert expected == sql(copied, "SELECT bitnexus.author(unnest(%s::bytea[]))", raws)


@pytest.mark.postgres
def test_role_without_the_decisions_sees_no_author(copied):
    names = sql(
        copied,
        "SELECT oid::regclass::text FROM pg_class WHERE relkind IN ('r', 'p', 'v')"
        " AND relnamespace = 'bitnexus'::regnamespace AND relname !~ '^decisions'",
    )
    assert {"bitnexus.transfers", "bitnexus.entries", "bitnexus.transactions"} <= set(names)
    sql(copied, "CREATE ROLE analyst LOGIN; GRANT USAGE ON SCHEMA bitnexus TO analyst")
    analyst, dump = make_conninfo(copied, user="analyst"), "SELECT one::text FROM {} AS one"
    try:
        sql(copied, f"GRANT SELECT ON {', '.join(names)} TO analyst")
        visible = str([sql(analyst, dump.format(name)) for name in names])
        assert (True, False, False) == tuple(
            text in visible for text in (PAYEES[0], NAME, NAME.encode().hex())
        )
        assert NAME.encode().hex() in str(sql(copied, dump.format("bitnexus.decisions")))
        with pytest.raises(errors.InsufficientPrivilege):
            sql(analyst, "SELECT bitnexus.author(raw) FROM bitnexus.decisions")
    finally:
        sql(copied, "DROP OWNED BY analyst; DROP ROLE analyst")
