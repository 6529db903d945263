"""A real PostgreSQL for tests, and a small chain to copy into it.

One server serves a whole run of pytest, and `database` gives each test a database without
checkpoints.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import psycopg
import pytest
import pytest_asyncio

from bitnexus.cluster.local.postgres import EmbeddedPostgres
from bitnexus.consensus.block import Block, encode_transaction
from bitnexus.storage.postgres.checkpoint import CheckpointStore
from tests.storage.builders import Author, make_genesis


class Chain:
    """A growing chain of one member, as the source for a checkpointer or a comparison.

    It serves only committed blocks. Chains with the same name share their genesis block.
    """

    def __init__(self, name: str = "test", *, seed: int = 7) -> None:
        genesis = make_genesis(name=name)
        self.cluster_id = genesis.hash
        self.blocks = [genesis]
        self.commit_index = 0
        self._author = Author(genesis=genesis)
        self._author.random.seed(seed)
        self._grown = asyncio.Condition()

    def transaction(self, payload: object, *, user_id: str = "alice") -> bytes:
        """Encode a transaction with a unique id."""
        return encode_transaction(
            transaction_id=self._author.random.randbytes(16),
            user_id=user_id,
            kind="deposit",
            payload=payload,
        )

    def add(self, transactions: Sequence[bytes]) -> Block:
        """Seal a block and commit it."""
        self.blocks.append(self._author.seal(transactions))
        self.commit_index += 1
        return self.blocks[-1]

    def grow(self, *, blocks: int, transactions: int = 3) -> None:
        """Add blocks of that many ordinary transactions each."""
        for _ in range(blocks):
            self.add(
                [self.transaction({"amount": n, "memo": "Grüße"}) for n in range(transactions)]
            )

    async def commit(self, *, blocks: int, transactions: int = 3) -> None:
        """Add blocks, and wake the waiting tasks."""
        async with self._grown:
            self.grow(blocks=blocks, transactions=transactions)
            self._grown.notify_all()

    async def wait_committed(self, beyond: int) -> int:
        """Wait until the commit index exceeds `beyond`, and return it."""
        async with self._grown:
            await self._grown.wait_for(lambda: self.commit_index > beyond)
        return self.commit_index

    async def committed_blocks(self, first: int, max_bytes: int) -> list[Block]:
        """Return committed blocks from `first` on, within `max_bytes` but at least one."""
        if not 0 <= first <= self.commit_index:
            raise LookupError(first)
        found: list[Block] = []
        size_bytes = 0
        for block in self.blocks[first : self.commit_index + 1]:
            size_bytes += block.size_bytes
            if found and size_bytes > max_bytes:
                break
            found.append(block)
        return found


@pytest.fixture(scope="session")
def postgres() -> Iterator[str]:
    """Run one PostgreSQL for all tests that request it, and yield its DSN."""
    with TemporaryDirectory(prefix="bitnexus-test-") as folder, asyncio.Runner() as runner:
        # The data is discarded afterwards, so there is no need for a clean shutdown.
        server = EmbeddedPostgres(Path(folder) / "postgres", stop_timeout_s=0)
        yield runner.run(server.start())
        runner.run(server.stop())


@pytest.fixture
def database(postgres: str) -> str:
    """Drop the checkpoint schema, and return the DSN."""
    with psycopg.connect(postgres, autocommit=True) as connection:
        connection.execute("DROP SCHEMA IF EXISTS bitnexus CASCADE")
    return postgres


@pytest.fixture
def chain() -> Chain:
    return Chain()


@pytest_asyncio.fixture
async def store(database: str, chain: Chain) -> AsyncIterator[CheckpointStore]:
    """A store for the chain's cluster, with its tables created."""
    async with await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as store:
        await store.ensure_schema()
        yield store
