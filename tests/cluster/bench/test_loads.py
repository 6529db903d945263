"""How loads are turned into figures for batches and each kind of client."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from bitnexus.cluster.bench import loads
from bitnexus.cluster.bench.figures import Measure, Workload
from bitnexus.cluster.bench.loads import LOADS, measure_loads
from bitnexus.cluster.bench.plan import Plan, Recorder
from bitnexus.cluster.bench.stage import Stage
from bitnexus.cluster.bench.timings import Timings

pytestmark = pytest.mark.asyncio


def replace_load(monkeypatch: pytest.MonkeyPatch, workload: Workload, load: object) -> None:
    """Replace a workload's clients with `load`."""

    async def run(*_: object) -> Timings:
        return load()

    monkeypatch.setitem(LOADS, workload, replace(LOADS[workload], run=run))


class IndexingStage:
    """A fake node that takes one second to index a load, on a fake clock and CPU."""

    def __init__(self) -> None:
        self.urls = {"node1": "http://one"}
        self.now_s = self.used_s = 0.0
        self.has_load = False

    async def drain_date_indexes(self) -> float:
        return 0.0

    def all_processes(self) -> list[int]:
        return []

    async def rest(self) -> None:
        """Index the load."""
        if self.has_load:
            self.now_s += 1.0
            self.used_s += 1.0
            self.has_load = False

    def load(self, *_: object) -> Timings:
        """Run four batches in one second of wall time and CPU time."""
        self.now_s += 1.0
        self.used_s += 1.0
        self.has_load = True
        return Timings(count=4, per_s=4.0, p50_ms=1.0, p99_ms=1.0)


@pytest.fixture
def indexing(monkeypatch: pytest.MonkeyPatch) -> IndexingStage:
    """An IndexingStage whose loads and clocks replace the real ones."""
    stage = IndexingStage()

    for workload in (Workload.BATCHED, Workload.SINGLE_64):
        replace_load(monkeypatch, workload, stage.load)
    monkeypatch.setattr(loads, "time", SimpleNamespace(perf_counter=lambda: stage.now_s))
    monkeypatch.setattr(loads, "cpu_s", lambda _: stage.used_s)
    return stage


async def test_batches_count_until_they_are_indexed(indexing: IndexingStage) -> None:
    """Four batches take two seconds with indexing."""
    stage: Stage = indexing  # type: ignore[assignment] # a partial fake
    recorder = Recorder(lambda _line: None)
    plan = Plan(rounds=1, workloads=frozenset({Workload.BATCHED, Workload.SINGLE_64}))
    await measure_loads(stage, plan, recorder)

    values = {(one.workload, one.measure): one.value for one in recorder.figures}
    assert 2_000.0 == values[Workload.BATCHED, Measure.PER_S]
    assert 500.0 == values[Workload.BATCHED, Measure.CPU_MS_PER_1000]
    assert 2.0 == values[Workload.SINGLE_64, Measure.PER_S]


async def test_rates_include_the_remaining_work_of_the_date_index(indexing):
    async def drain():
        return 2.0

    indexing.drain_date_indexes, recorder = drain, Recorder(lambda _line: None)
    plan = Plan(rounds=1, workloads=frozenset({Workload.BATCHED, Workload.SINGLE_64}))
    await measure_loads(indexing, plan, recorder)

    assert [1.0, 1_000.0] == [one.value for one in recorder.figures if one.measure is Measure.PER_S]
