"""Benchmarks double entry in SQL (`double_entry.sql`) on PostgreSQL with a synchronous standby."""

import asyncio
import sys
from pathlib import Path
from typing import Final

import psycopg

from bitnexus.cluster.bench.figures import BenchError, Workload
from bitnexus.cluster.bench.secure_loads import MIXES, READ_PAGES
from bitnexus.cluster.bench.stage import ACCOUNTS, BATCH
from bitnexus.cluster.bench.timings import Timings
from tools.bench import payments
from tools.bench.loads import pgbench
from tools.bench.postgres import NO_TLS, PRIMARY, Postgres, enable_tls, programs_on_path

_SCHEMA: Final = Path(__file__).with_suffix(".sql")
_LAST: Final = ACCOUNTS - 1
_SOURCE: Final = f"\\set a random(1, {_LAST})\n"
_SPREAD: Final = (
    f"{_SOURCE}\\set b (:a + random(1, {_LAST})) % {ACCOUNTS}\n"
    "SELECT transfer(uuidv7(), :a, :b, 100);"
)
_SCRIPTS: Final = {
    Workload.TRANSFER_SEQUENTIAL: _SPREAD,
    Workload.TRANSFER_64: _SPREAD,
    Workload.TRANSFER_HOT: f"{_SOURCE}SELECT transfer(uuidv7(), :a, 0, 100);",
    Workload.TRANSFER_BATCHED: (
        f"SELECT count(transfer(uuidv7(), a, (a + random(1, {_LAST})) % {ACCOUNTS}, 100)) "  # noqa: S608 - constants
        f"FROM (SELECT random(0, {_LAST}) AS a FROM generate_series(1, {BATCH})) sources;"
    ),
}


class DoubleEntry(Postgres):
    """Accounts, transfers and entries in tables, with one function call per transfer."""

    name = "SQL double entry"
    workloads = (*_SCRIPTS, *MIXES)
    notes = {  # noqa: RUF012 - never changed
        Workload.TRANSFER_BATCHED: "one client, because concurrent batches deadlock",
        **{workload: mix.note for workload, mix in MIXES.items()},
    }
    throughput_only = frozenset({Workload.TRANSFER_BATCHED})
    _tls_dsn: str | None = None
    _has_dormant = False

    async def start(self) -> None:
        """Start the servers, create the tables and open the accounts."""
        self.programs = await programs_on_path()
        await super().start()
        async with await psycopg.AsyncConnection.connect(self.dsn, autocommit=True) as connection:
            await connection.execute(_SCHEMA.read_bytes())
            await connection.execute(
                "INSERT INTO accounts (id, floor) SELECT generate_series(0, %s::int), -1e12",
                (_LAST,),
            )
            await connection.execute("VACUUM ANALYZE accounts")
        if self.programs is not None:
            self._tls_dsn = await enable_tls(self.directory / PRIMARY, self.dsn)
        await payments.create(self.dsn)

    async def prepare(self, workload: Workload) -> None:
        """Fill the dormant wallets before the first workload that reads their pages."""
        if workload in READ_PAGES and not self._has_dormant:
            await asyncio.to_thread(payments.fill_dormant, self.dsn)
            self._has_dormant = True

    async def load(self, workload: Workload, clients: int, seconds: int) -> Timings:
        """Load the primary."""
        if mix := MIXES.get(workload):
            if self._tls_dsn is None:
                raise BenchError(NO_TLS)
            return await mix.run(sys.executable, payments.__file__, seconds, self._tls_dsn)
        sql, directory = _SCRIPTS[workload] + "\n", self.directory
        return await pgbench(
            sql, clients=clients, seconds=seconds, directory=directory, dsn=self.dsn
        )
