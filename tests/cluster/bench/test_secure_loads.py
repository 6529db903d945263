"""The payment workloads on a real node with TLS and a scoped token."""

import pytest

from bitnexus.cluster.bench.figures import Measure, Workload
from bitnexus.cluster.bench.plan import Plan, Recorder
from bitnexus.cluster.bench.secure_loads import measure_secure_loads
from bitnexus.cluster.bench.stage import options_for, running, runs_module


@pytest.mark.asyncio
async def test_tasks_workers_and_batches_are_measured_and_plain_http_returns(tmp_path, monkeypatch):
    monkeypatch.setattr("bitnexus.cluster.bench.stage._DATES_IDLE_S", 0.1)
    workloads = {Workload.PAYMENTS, Workload.PAYMENTS_8, Workload.PAYMENTS_BATCHED}
    recorder = Recorder(lambda _line: None)
    async with running(options_for(tmp_path, nodes=1)) as stage:
        plan = Plan(seconds=0.2, rounds=1, workloads=frozenset(workloads))
        await measure_secure_loads({"one": stage}, plan, recorder)
        assert await stage.is_ready("node1")
        assert 1 == sum(runs_module(pid, "date_process") for pid in stage.all_processes())
    rates = {one.workload: one.value for one in recorder.figures if one.measure is Measure.PER_S}
    assert workloads == rates.keys()
    assert min(rates.values()) > 0
    for workload in workloads:
        values = {one.measure: one.value for one in recorder.figures if one.workload is workload}
        assert 0 < values[Measure.LOOP_MS_PER_1000] <= values[Measure.CPU_MS_PER_1000]
        capacity = 1_000_000 / values[Measure.LOOP_MS_PER_1000]
        assert pytest.approx(capacity) == values[Measure.CAPACITY_PER_S]
