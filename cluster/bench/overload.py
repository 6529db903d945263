"""Measures goodput, latency and rejections when a cluster is overloaded.

A closed loop first measures the capacity. `generator` then offers multiples of it in an open loop.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.cluster.bench.figures import LoadPoint, Measure, Workload
from bitnexus.cluster.bench.generator import LoadSpec, Report
from bitnexus.cluster.bench.plan import LEDGER
from bitnexus.cluster.bench.processes import own_memory_mib, run_program

if TYPE_CHECKING:
    from bitnexus.cluster.bench.plan import Plan, Recorder
    from bitnexus.cluster.bench.stage import Stage

CONNECTIONS: Final = 512
GRACE_S: Final = 5.0
RAMP_SHARE: Final = 0.2
"""The warm-up fraction of a round, during which the queues fill with at most 0.5 s of work."""
_GENERATOR: Final = "bitnexus.cluster.bench.generator"


@dataclass(frozen=True, slots=True)
class Shape:
    """The transactions per request, and the number of connections used to measure capacity."""

    name: str
    transactions: int
    connections: int


SINGLE: Final = Shape("single submits", 1, 256)
BATCHES: Final = Shape("batches of 250", 250, 64)
"""The batch size is large enough that all connections together overflow a node's queue."""


async def measure_overload(stage: Stage, plan: Plan, recorder: Recorder) -> None:
    for workload in recorder.wanted(plan, (Workload.OVERLOAD,)):
        points = []
        for shape in (SINGLE, BATCHES):
            points += await _measure_shape(stage, plan, recorder, shape)
        recorder.load += points
        for point in points:
            if point.multiple == max(plan.multiples):
                values = {Measure.PER_S: point.goodput_per_s}
                if point.p99_ms is not None:
                    values[Measure.P99_MS] = point.p99_ms
                note = f"{point.shape}, {point.multiple:g} times the capacity offered"
                recorder.add(LEDGER, workload, values, note)


def make_point(
    shape: Shape,
    multiple: float,
    spec: LoadSpec,
    report: Report,
    *,
    stall_ms: float,
    elections: int,
    memory_mib: float,
) -> LoadPoint:
    offered = report.accepted + report.refused + report.failed + report.unanswered
    whole = max(1, offered)
    return LoadPoint(
        subject=LEDGER,
        shape=shape.name,
        multiple=multiple,
        offered_per_s=offered / spec.seconds,
        goodput_per_s=_goodput_per_s(spec, report),
        p50_ms=report.p50_ms,
        p99_ms=report.p99_ms,
        refused_share=report.refused / whole,
        failed_share=report.failed / whole,
        unserved_share=report.unanswered / whole,
        answer_p99_ms=report.answer_p99_ms,
        stall_ms=stall_ms,
        elections=elections,
        memory_mib=memory_mib,
    )


def _goodput_per_s(spec: LoadSpec, report: Report) -> float:
    return report.in_time / (spec.seconds - spec.ramp_s)


async def _measure_shape(
    stage: Stage, plan: Plan, recorder: Recorder, shape: Shape
) -> list[LoadPoint]:
    url = await stage.leader_url()
    await stage.rest()
    closed = LoadSpec(
        url=url,
        seconds=plan.seconds,
        ramp_s=RAMP_SHARE * plan.seconds,
        connections=shape.connections,
        transactions=shape.transactions,
    )
    capacity_per_s = _goodput_per_s(closed, await _offer(closed))
    points = []
    for multiple in plan.multiples:
        recorder.report(
            f"{Workload.OVERLOAD}: {shape.name}, {multiple:g} times {capacity_per_s:,.0f}/s"
        )
        await stage.rest()
        spec = LoadSpec(
            url=await stage.leader_url(),
            seconds=plan.seconds,
            ramp_s=RAMP_SHARE * plan.seconds,
            connections=CONNECTIONS,
            transactions=shape.transactions,
            rate_per_s=max(1.0, multiple * capacity_per_s / shape.transactions),
            grace_s=GRACE_S,
        )
        points.append(await _measure_point(stage, shape, multiple, spec))
    return points


async def _measure_point(stage: Stage, shape: Shape, multiple: float, spec: LoadSpec) -> LoadPoint:
    """Run one load and collect node metrics. The first read resets the worst-stall metric."""
    leader = await stage.leader()
    before = [await stage.metrics(name) for name in stage.urls]
    report = await _offer(spec)
    memory_mib = own_memory_mib(stage.processes(leader))
    after = [await stage.metrics(name) for name in stage.urls]
    return make_point(
        *(shape, multiple, spec, report),
        stall_ms=max(one["loop_stall_worst_us"] for one in after) / 1_000,
        elections=int(max(one["term"] for one in after) - max(one["term"] for one in before)),
        memory_mib=memory_mib,
    )


async def _offer(spec: LoadSpec) -> Report:
    return await run_program(_GENERATOR, [msgspec.json.encode(spec).decode()], Report)
