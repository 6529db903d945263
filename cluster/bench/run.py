"""Runs the ledger's workloads of a benchmark plan.

A workload that fails is recorded as skipped, and the run continues.
"""

import tempfile
from collections.abc import Awaitable, Callable
from collections.abc import Set as AbstractSet
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

from bitnexus.cluster.bench.failover import measure_failovers
from bitnexus.cluster.bench.figures import BenchError, Machine, Result, Subject, Workload
from bitnexus.cluster.bench.loads import LOADS, measure_loads
from bitnexus.cluster.bench.machine import describe_commit, describe_machine, describe_versions
from bitnexus.cluster.bench.plan import LEDGER, Plan, Recorder
from bitnexus.cluster.bench.secure_loads import SECURE_LOADS
from bitnexus.cluster.bench.stage import options_for, running
from bitnexus.cluster.errors import ClusterError
from bitnexus.node import VERSION
from bitnexus.node.client.errors import LedgerClientError

_ON_THREE_NODES: Final = (*({load} for load in LOADS), set(SECURE_LOADS))
"""Workloads that run in this order on one cluster."""
_EXPECTED: Final = (BenchError, ClusterError, LedgerClientError, OSError, TimeoutError)


async def measure(plan: Plan, *, report: Callable[[str], None]) -> Result:
    """Run the plan's workloads, sending a progress line to `report` for each step."""
    recorder = Recorder(report)
    with tempfile.TemporaryDirectory(prefix="bitnexus-bench-") as name:
        directory = Path(name)
        machine = describe_machine(directory)
        part = _only(plan, set().union(*_ON_THREE_NODES))
        await try_part(part, partial(_measure_three, directory / "three", part, recorder), recorder)
        part = _only(plan, {Workload.FAILOVER})
        await try_part(
            part, partial(measure_failovers, directory / "failover", part, recorder), recorder
        )
    return result_of(plan, machine, recorder)


def result_of(plan: Plan, machine: Machine, recorder: Recorder) -> Result:
    """Return the result of a finished run."""
    if any(one.subject == LEDGER for one in recorder.figures):
        recorder.subjects.append(Subject(LEDGER, VERSION, "on the disks of a majority, fsynced"))
    return Result(
        measured_at=datetime.now(UTC).isoformat(timespec="seconds"),
        commit=describe_commit(),
        machine=machine,
        versions=describe_versions(),
        seconds=plan.seconds,
        rounds=plan.rounds,
        subjects=tuple(recorder.subjects),
        figures=tuple(recorder.figures),
        skipped=tuple(recorder.skipped),
    )


def _only(plan: Plan, workloads: AbstractSet[Workload]) -> Plan:
    return replace(plan, workloads=plan.workloads & workloads)


async def try_part(part: Plan, work: Callable[[], Awaitable[None]], recorder: Recorder) -> None:
    """Run part of the plan. If it fails, record its unmeasured workloads as skipped."""
    if not part.workloads:
        return
    before = {one.workload for one in recorder.figures}
    try:
        await work()
    except* _EXPECTED as errors:
        measured = {one.workload for one in recorder.figures} - before
        causes = "; ".join(f"{type(one).__name__}: {one}" for one in _leaves(errors))
        recorder.skip(", ".join(sorted(part.workloads - measured)), causes)


def _leaves(group: BaseExceptionGroup[Exception]) -> list[BaseException]:
    found: list[BaseException] = []
    for one in group.exceptions:
        found += _leaves(one) if isinstance(one, BaseExceptionGroup) else [one]
    return found


async def _measure_three(directory: Path, plan: Plan, recorder: Recorder) -> None:
    async with running(options_for(directory, nodes=3, python=plan.python)) as stage:
        for workloads in _ON_THREE_NODES:
            part = _only(plan, workloads)
            await try_part(part, partial(measure_loads, stage, part, recorder), recorder)
