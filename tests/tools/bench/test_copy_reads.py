"""The benchmark of pages from the PostgreSQL copy."""

import pytest

from bitnexus.cluster.bench.figures import Measure, Workload
from bitnexus.cluster.bench.plan import Plan, Recorder
from bitnexus.cluster.local.postgres import find_programs
from tools.bench import copy_reads

pytestmark = [pytest.mark.postgres, pytest.mark.asyncio]


@pytest.mark.thorough
@pytest.mark.timeout(600)
async def test_pages_are_measured_on_a_real_cluster(monkeypatch):
    """The embedded PostgreSQL has no TLS, so this test connects without it."""

    async def embedded():
        return find_programs()

    async def keep_plain(_directory, dsn):
        return dsn

    monkeypatch.setattr(copy_reads, "programs_on_path", embedded)
    monkeypatch.setattr(copy_reads, "enable_tls", keep_plain)
    monkeypatch.setattr("bitnexus.cluster.bench.secure_loads._RECORDS", 0)
    monkeypatch.setattr("bitnexus.cluster.bench.stage._DATES_IDLE_S", 0.1)
    pages = copy_reads.MIXES[Workload.PAGES_8]._replace(processes=2)
    monkeypatch.setitem(copy_reads.MIXES, Workload.PAGES_8, pages)
    recorder = Recorder(lambda _line: None)
    await copy_reads.measure_copy_reads(Plan(seconds=0.2), recorder)
    measured = [one.workload for one in recorder.figures if one.measure is Measure.P50_MS]
    assert [Workload.COPY_PAGES_8] == measured
