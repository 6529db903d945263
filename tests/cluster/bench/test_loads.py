"""How loads are turned into figures for batches, stalls and each kind of client."""

from __future__ import annotations

import os
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from bitnexus.cluster.bench import loads
from bitnexus.cluster.bench.figures import Measure, Workload
from bitnexus.cluster.bench.loads import LOADS, measure_loads
from bitnexus.cluster.bench.plan import Plan, Recorder
from bitnexus.cluster.bench.timings import Timings

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bitnexus.cluster.bench.stage import Stage

pytestmark = pytest.mark.asyncio


class ScriptedStage:
    """A fake cluster of two nodes that report the given event-loop stalls."""

    def __init__(self, stalls_us: Iterator[int]) -> None:
        self.urls = {"node1": "http://one", "node2": "http://two"}
        self._stalls_us = stalls_us

    async def leader_url(self) -> str:
        return self.urls["node1"]

    async def follower_url(self) -> str:
        return self.urls["node2"]

    async def rest(self) -> None:
        """Return at once."""

    async def drain_date_indexes(self) -> float:
        return 0.0

    def all_processes(self) -> list[int]:
        return [os.getpid()]

    async def metrics(self, name: str) -> dict[str, float]:
        assert name in self.urls
        return {"loop_stall_worst_us": float(next(self._stalls_us))}


def replace_load(monkeypatch: pytest.MonkeyPatch, workload: Workload, load: object) -> None:
    """Replace a workload's clients with `load`."""

    async def run(*_: object) -> Timings:
        return load()

    monkeypatch.setitem(LOADS, workload, replace(LOADS[workload], run=run))


async def test_the_worst_stall_is_that_of_any_round_and_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Reading the metrics resets the worst stall, so they are read after each round."""
    timings = Timings(count=7, per_s=3.0, p50_ms=1.0, p99_ms=1.0)
    replace_load(monkeypatch, Workload.BATCHED, lambda: timings)
    stage: Stage = ScriptedStage(iter([5_000, 90_000, 7_000, 8_000]))  # type: ignore[assignment] # a partial fake
    recorder = Recorder(lambda _line: None)
    workloads = frozenset({Workload.BATCHED, Workload.STALL})
    await measure_loads(stage, Plan(seconds=1.0, rounds=2, workloads=workloads), recorder, None)

    values = {(one.workload, one.measure): one.value for one in recorder.figures}
    assert 90.0 == values[Workload.STALL, Measure.WORST_MS]
    assert 3_000.0 == pytest.approx(values[Workload.BATCHED, Measure.PER_S], rel=0.1)


class IndexingStage(ScriptedStage):
    """A fake node that takes one second to index a load, on a fake clock and CPU."""

    def __init__(self) -> None:
        super().__init__(iter(()))
        self.urls = {"node1": "http://one"}
        self.now_s = self.used_s = 0.0
        self.has_load = False

    async def leader(self) -> str:
        return "node1"

    async def rest(self) -> None:
        """Index the load. As on a real node, polling for the end resets the worst stall."""
        if self.has_load:
            self.now_s += 1.0
            self.used_s += 1.0
            self.has_load = False

    async def metrics(self, name: str) -> dict[str, float]:
        """Report a stall if the metrics have not been polled since the load."""
        assert name in self.urls
        return {"loop_stall_worst_us": 5_000.0 * self.has_load}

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
    plan = Plan(
        rounds=1, workloads=frozenset({Workload.BATCHED, Workload.STALL, Workload.SINGLE_64})
    )
    await measure_loads(stage, plan, recorder, None)

    values = {(one.workload, one.measure): one.value for one in recorder.figures}
    assert 2_000.0 == values[Workload.BATCHED, Measure.PER_S]
    assert 500.0 == values[Workload.BATCHED, Measure.CPU_MS_PER_1000]
    assert 5.0 == values[Workload.STALL, Measure.WORST_MS]
    assert 2.0 == values[Workload.SINGLE_64, Measure.PER_S]


async def test_rates_include_the_remaining_work_of_the_date_index(indexing):
    async def drain():
        return 2.0

    indexing.drain_date_indexes, recorder = drain, Recorder(lambda _line: None)
    plan = Plan(rounds=1, workloads=frozenset({Workload.BATCHED, Workload.SINGLE_64}))
    await measure_loads(indexing, plan, recorder, None)

    assert [1.0, 1_000.0] == [one.value for one in recorder.figures if one.measure is Measure.PER_S]
