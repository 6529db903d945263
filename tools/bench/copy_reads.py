"""Measures pages that an application reads from the ledger's PostgreSQL copy, over TLS."""

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import psycopg

from bitnexus.cluster.bench import payments
from bitnexus.cluster.bench.figures import BenchError, Measure, Workload
from bitnexus.cluster.bench.plan import LEDGER, Plan, Recorder
from bitnexus.cluster.bench.processes import with_children
from bitnexus.cluster.bench.secure_loads import MIXES, measure_round, prepare_stage, secured
from bitnexus.cluster.bench.stage import Stage, options_for
from bitnexus.cluster.local.supervisor import LocalCluster
from bitnexus.storage.postgres.rows import BLOCK_COLUMNS
from bitnexus.storage.postgres.schema import wait_for_writer_lock
from tools.bench.postgres import NO_TLS, enable_tls, programs_on_path, start_server

COPY_LOADS: Final = {
    Workload.COPY_PAGES_8: MIXES[Workload.PAGES_8],
    Workload.COPY_PAGES: MIXES[Workload.APPLICATION],
    Workload.PARTITIONED_PAGES_8: MIXES[Workload.PAGES_8],
}
"""The workloads in the order of their measurement. The last one divides the tables."""
PARTITIONS: Final = 11
_TABLES: Final = {"blocks": ", ".join(BLOCK_COLUMNS), "decisions": "*", "entries": "*"}
"""The tables that a page reads, with their columns that are not generated."""


class _StageWithCopy(Stage):
    """A cluster whose CPU time includes that of its PostgreSQL server."""

    def __init__(self, cluster: LocalCluster, postgres_pid: int) -> None:
        super().__init__(cluster)
        self._postgres_pid = postgres_pid

    def all_processes(self) -> list[int]:
        return [*super().all_processes(), *with_children([self._postgres_pid])]


async def measure_copy_reads(plan: Plan, recorder: Recorder) -> None:
    """Measure one round of the plan's `COPY_LOADS` on a new cluster. Raises BenchError."""
    programs = await programs_on_path()
    if programs is None:
        raise BenchError(NO_TLS)
    with TemporaryDirectory(prefix="bitnexus-bench-") as name:
        server, plain_dsn = await start_server(Path(name, "copy"), {}, programs)
        try:
            dsn = await enable_tls(Path(name, "copy"), plain_dsn)
            options = replace(options_for(Path(name, "ledger"), nodes=3), postgres=dsn)
            assert server.pid is not None
            async with LocalCluster(options) as cluster:
                await _measure(_StageWithCopy(cluster, server.pid), dsn, plan, recorder)
        except psycopg.Error as error:
            raise BenchError(f"the copy failed: {error}") from error
        finally:
            await server.stop()


async def _measure(stage: Stage, dsn: str, plan: Plan, recorder: Recorder) -> None:
    await prepare_stage(stage, with_dormant=True)
    filled = int((await stage.metrics(await stage.leader()))["applied_index"])
    async with (
        secured(stage) as settings,
        await psycopg.AsyncConnection.connect(dsn, autocommit=True) as copy,
    ):
        await copy.execute("SELECT bitnexus.wait_for_block(%s, '300 s')", (filled,))
        await stage.drain_date_indexes()
        for workload in recorder.wanted(plan, COPY_LOADS):
            if workload is Workload.PARTITIONED_PAGES_8:
                await divide(copy)
            await copy.execute("VACUUM ANALYZE")
            application = COPY_LOADS[workload]._replace(copy_dsn=dsn)
            (trial,) = await measure_round(application, {stage: settings}, [plan.seconds])
            values = dict(trial)
            if "pay" not in application.steps:  # the event loops are idle
                del values[Measure.LOOP_MS_PER_1000], values[Measure.CAPACITY_PER_S]
            recorder.add(LEDGER, workload, values, application.note)


async def divide(copy: psycopg.AsyncConnection) -> None:
    """Divide the tables of a page into `PARTITIONS`, so that a dormant wallet's page spans them."""
    async with copy.transaction():
        await wait_for_writer_lock(copy)
        firsts, ends = await _ranges(copy)
        for table, columns in _TABLES.items():
            await copy.execute(
                f"CREATE TEMP TABLE saved AS SELECT {columns} FROM bitnexus.{table}".encode()  # noqa: S608 - constants
            )
            found = await copy.execute("SELECT first_index FROM bitnexus.partitions")
            for (first,) in await found.fetchall():
                await copy.execute(f"DROP TABLE bitnexus.{table}_{first}".encode())
            for bounds in zip(firsts, ends, strict=True):
                await copy.execute("SELECT bitnexus.attach_partition(%s, %s, %s)", (table, *bounds))
            target = table if columns == "*" else f"{table} ({columns})"
            await copy.execute(
                f"INSERT INTO bitnexus.{target} TABLE saved; DROP TABLE saved".encode()
            )
        await copy.execute("DELETE FROM bitnexus.partitions")
        await copy.execute(
            "INSERT INTO bitnexus.partitions SELECT unnest(%s::bigint[]), unnest(%s::bigint[])",
            (firsts, ends),
        )


async def _ranges(copy: psycopg.AsyncConnection) -> tuple[list[int], list[int]]:
    """Return the first blocks and the ends of ranges that share a dormant wallet's page evenly."""
    found = await copy.execute(
        "SELECT block_index FROM bitnexus.entries_page(%s, %s) ORDER BY 1",
        (payments.NAME % payments.DORMANT[0], payments.PAGE_ENTRIES),
    )
    blocks = [index for (index,) in await found.fetchall()]
    bounds = [blocks[len(blocks) * number // PARTITIONS] for number in range(1, PARTITIONS)]
    found = await copy.execute("SELECT max(end_index) FROM bitnexus.partitions")
    [(end,)] = await found.fetchall()
    return [0, *bounds], [*bounds, end]
