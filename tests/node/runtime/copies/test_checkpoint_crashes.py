"""SIGKILL between any two exchanges with PostgreSQL leaves a chain prefix without duplicates."""

import signal
import subprocess
import sys

import psycopg
import pytest

from bitnexus.storage.postgres.checkpoint import CheckpointStore
from bitnexus.storage.postgres.compare import compare
from tests.node.crash_checkpoint import make_chain
from tests.node.runtime.checkpointers import all_of, compared, copy_all, make_checkpointer
from tests.storage.builders import ROOT

pytestmark = [pytest.mark.postgres, pytest.mark.asyncio]

LEAST_BOUNDARIES = 30
"""Fewer boundaries would mean that the test missed some exchanges."""


class CrashDriver:
    """A process that forks a checkpointer for each boundary."""

    def __init__(self, dsn):
        self._program = subprocess.Popen(
            [sys.executable, "-m", "tests.node.crash_checkpoint", dsn],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def run(self, kill_at):
        """Copy up to a boundary, and return the last confirmed block and how the run ended."""
        self._program.stdin.write(f"{kill_at}\n")
        self._program.stdin.flush()
        copied = -1
        while not (line := self._program.stdout.readline()).startswith("end "):
            assert line, "the program has ended"
            copied = int(line.split()[1])
        return copied, int(line.split()[1])

    def close(self):
        self._program.communicate(timeout=20)


@pytest.fixture
def copies(database):
    program = CrashDriver(database)
    yield program
    program.close()


async def end_of_others(dsn):
    """Wait for other sessions, because the server may still run a killed client's statement."""
    query = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'"
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
        while await (await connection.execute(query)).fetchone() != (1,):
            pass


async def check_prefix(dsn, chain, copied):
    """Check that the tables hold a prefix of the chain that ends exactly at the cursor."""
    async with await CheckpointStore.connect(dsn, cluster_id=chain.cluster_id) as store:
        tables = await store.connection.execute("SELECT to_regclass('bitnexus.checkpoint')")
        if await tables.fetchone() == (None,):
            assert copied == -1
            return
        found = await compare(store, chain, through=chain.commit_index)
    assert found.difference is None
    assert copied <= found.checkpointed_index <= copied + 1


@pytest.mark.parametrize("step", [3, pytest.param(1, marks=pytest.mark.thorough)])
async def test_a_kill_at_every_exchange_copies_nothing_twice(database, copies, step):
    """The next checkpointer resumes from the tables, whatever the killed one had confirmed."""
    chain = make_chain()
    boundary, status, copied = -step, int(signal.SIGKILL), -1
    while status == signal.SIGKILL:
        boundary += step
        with psycopg.connect(database, autocommit=True) as connection:
            connection.execute("DROP SCHEMA IF EXISTS bitnexus CASCADE")
        copied, status = copies.run(boundary)
        await end_of_others(database)
        await check_prefix(database, chain, copied)
        await copy_all(make_checkpointer(database, chain))
        assert all_of(chain) == await compared(database, chain), f"killed at {boundary}"
    assert (0, chain.commit_index) == (status, copied)
    assert boundary >= LEAST_BOUNDARIES
