"""Runs the ledger's workloads of a benchmark plan.

A workload that fails is recorded as skipped, and the run continues.
"""

import tempfile
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

from bitnexus.cluster.bench.failover import measure_failovers
from bitnexus.cluster.bench.figures import BenchError, Result, Subject, Workload
from bitnexus.cluster.bench.loads import LOADS, measure_loads
from bitnexus.cluster.bench.machine import describe_commit, describe_machine, describe_versions
from bitnexus.cluster.bench.plan import LEDGER, Plan, Recorder, merge
from bitnexus.cluster.bench.secure_loads import SECURE_LOADS
from bitnexus.cluster.bench.stage import temporary_stage
from bitnexus.cluster.errors import ClusterError
from bitnexus.node import VERSION
from bitnexus.node.client.errors import LedgerClientError

_ON_THREE_NODES: Final = (*({load} for load in LOADS), set(SECURE_LOADS))
"""Workloads that run in this order on one cluster."""
_EXPECTED: Final = (BenchError, ClusterError, LedgerClientError, OSError, TimeoutError)


async def measure(plan: Plan, *, report: Callable[[str], None]) -> Result:
    """Run the plan's workloads, sending a progress line to `report` for each step."""
    recorder = Recorder(report)
    await measure_ledger(plan, recorder)
    return result_of(plan, recorder)


async def measure_ledger(plan: Plan, recorder: Recorder) -> None:
    """Record the plan's workloads on new clusters."""
    await try_part(plan.only(chain(*_ON_THREE_NODES)), _measure_three, recorder)
    await try_part(plan.only({Workload.FAILOVER}), measure_failovers, recorder)


def result_of(plan: Plan, recorder: Recorder) -> Result:
    """Return the result of a finished run."""
    if any(one.subject == LEDGER for one in recorder.figures):
        recorder.subjects.insert(0, Subject(LEDGER, VERSION, "on the disks of a majority, fsynced"))
    return Result(
        measured_at=datetime.now(UTC).isoformat(timespec="seconds"),
        commit=describe_commit(),
        machine=describe_machine(Path(tempfile.gettempdir())),
        versions=describe_versions(),
        seconds=plan.seconds,
        rounds=plan.rounds,
        subjects=tuple(dict.fromkeys(recorder.subjects)),
        figures=tuple(merge(recorder.figures)),
        skipped=tuple(dict.fromkeys(recorder.skipped)),
    )


async def try_part(
    part: Plan, work: Callable[[Plan, Recorder], Awaitable[None]], recorder: Recorder
) -> None:
    """Run part of the plan. If it fails, record its unmeasured workloads as skipped."""
    if not part.workloads:
        return
    before = len(recorder.figures)
    try:
        await work(part, recorder)
    except* _EXPECTED as errors:
        measured = {figure.workload for figure in recorder.figures[before:]}
        causes = "; ".join(f"{type(one).__name__}: {one}" for one in _leaves(errors))
        subject = [] if part.subject == LEDGER else [part.subject]
        recorder.skip(", ".join([*subject, *sorted(part.workloads - measured)]), causes)


def _leaves(group: BaseExceptionGroup[Exception]) -> list[BaseException]:
    found: list[BaseException] = []
    for one in group.exceptions:
        found += _leaves(one) if isinstance(one, BaseExceptionGroup) else [one]
    return found


async def _measure_three(plan: Plan, recorder: Recorder) -> None:
    async with temporary_stage(nodes=3, python=plan.python) as stage:
        for workloads in _ON_THREE_NODES:
            await try_part(plan.only(workloads), partial(measure_loads, stage), recorder)
