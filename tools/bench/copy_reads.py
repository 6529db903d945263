"""Measures pages that an application reads from the ledger's PostgreSQL copy, over TLS."""

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import psycopg

from bitnexus.cluster.bench.figures import BenchError, Measure, Workload
from bitnexus.cluster.bench.plan import LEDGER, Plan, Recorder
from bitnexus.cluster.bench.processes import with_children
from bitnexus.cluster.bench.secure_loads import MIXES, measure_round, prepare_stage, secured
from bitnexus.cluster.bench.stage import Stage, options_for
from bitnexus.cluster.local.supervisor import LocalCluster
from tools.bench.postgres import NO_TLS, enable_tls, programs_on_path, start_server


class _StageWithCopy(Stage):
    """A cluster whose CPU time includes that of its PostgreSQL server."""

    def __init__(self, cluster: LocalCluster, postgres_pid: int) -> None:
        super().__init__(cluster)
        self._postgres_pid = postgres_pid

    def all_processes(self) -> list[int]:
        return [*super().all_processes(), *with_children([self._postgres_pid])]


async def measure_copy_reads(plan: Plan, recorder: Recorder) -> None:
    """Measure one round of pages from the copy on a new cluster. Raises BenchError."""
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
        await copy.execute("VACUUM ANALYZE")
        recorder.report(Workload.COPY_PAGES_8)
        application = MIXES[Workload.PAGES_8]._replace(copy_dsn=dsn)
        (trial,) = await measure_round(application, {stage: settings}, [plan.seconds])
        values = dict(trial)
        del values[Measure.LOOP_MS_PER_1000], values[Measure.CAPACITY_PER_S]  # the loops are idle
        recorder.add(LEDGER, Workload.COPY_PAGES_8, values, application.note)
