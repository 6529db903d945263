"""One run: the machine's limits, then this ledger; what needs an untouched ledger comes first.

What cannot be run is noted and the rest goes on. Relies on the modules that measure.
"""

from __future__ import annotations

import tempfile
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.bench.failover import measure_failovers
from bitnexus.cluster.bench.figures import BenchError, Measure, Result, Subject, Workload
from bitnexus.cluster.bench.growth import measure_archive, measure_catch_up, measure_memory
from bitnexus.cluster.bench.limits import measure_limits
from bitnexus.cluster.bench.loads import LOADS, measure_loads
from bitnexus.cluster.bench.machine import look_at_commit, look_at_machine, look_at_versions
from bitnexus.cluster.bench.overload import measure_overload
from bitnexus.cluster.bench.plan import LEDGER, Book
from bitnexus.cluster.bench.processes import idle_percent
from bitnexus.cluster.bench.stage import options_for, running
from bitnexus.cluster.bench.wrk import find_wrk
from bitnexus.cluster.errors import ClusterError
from bitnexus.node import VERSION
from bitnexus.node.client.errors import LedgerClientError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from collections.abc import Set as AbstractSet

    from bitnexus.cluster.bench.plan import Plan
    from bitnexus.cluster.bench.stage import Stage
    from bitnexus.cluster.bench.wrk import Wrk

_OTHER_SIZES: Final = {Workload.NODES_1: 1, Workload.NODES_5: 5}
_LIMITS: Final = (
    Workload.FDATASYNC,
    Workload.LMDB_1,
    Workload.LMDB_3,
    Workload.ZEROMQ,
    Workload.SHA256,
    Workload.HTTP_ECHO,
)
_ON_CLUSTERS_OF_THEIR_OWN: Final = (
    {Workload.NODES_1},
    {Workload.NODES_5},
    {Workload.FAILOVER},
    {Workload.FAILOVER_TUNED},
    {Workload.CATCH_UP},
    {Workload.VERIFY, Workload.CHECKPOINT, Workload.BARE_COPY},
)
"""Those that share a ledger stand together."""
_ON_THREE_NODES: Final = (
    {Workload.IDLE},
    {Workload.MEMORY},
    *(
        {load, Workload.STALL} if load is Workload.BATCHED else {load}
        for load in LOADS
        if load not in _OTHER_SIZES
    ),
    {Workload.OVERLOAD},
)
"""In this order in one cluster, the first two while it is young; those of a load stand together."""
_EXPECTED: Final = (BenchError, ClusterError, LedgerClientError, OSError, TimeoutError)


async def measure(plan: Plan, *, report: Callable[[str], None]) -> Result:
    """Measure what the plan asks for; says each step to `report`, one line each."""
    book = Book(report)
    with tempfile.TemporaryDirectory(prefix="bitnexus-bench-") as name:
        folder = Path(name)
        wrk = find_wrk(folder)
        machine = look_at_machine(folder)
        for limit in _LIMITS:
            part = _only(plan, {limit})
            await _try(part, partial(measure_limits, folder, part, book, wrk), book)
        part = _only(plan, set().union(*_ON_THREE_NODES))
        await _try(part, partial(_measure_three, folder / "three", part, book, wrk), book)
        for workloads in _ON_CLUSTERS_OF_THEIR_OWN:
            part = _only(plan, workloads)
            await _try(part, partial(_measure_alone, folder, part, book, wrk), book)
    if any(one.subject == LEDGER for one in book.figures):
        book.subjects.append(
            Subject(LEDGER, VERSION, "on the disks of a majority, fsynced", is_durable=True)
        )
    return Result(
        measured_at=datetime.now(UTC).isoformat(timespec="seconds"),
        commit=look_at_commit(),
        machine=machine,
        versions=look_at_versions(),
        seconds=plan.seconds,
        rounds=plan.rounds,
        subjects=tuple(book.subjects),
        figures=tuple(book.figures),
        load=tuple(book.load),
        skipped=tuple(book.skipped),
    )


def _only(plan: Plan, workloads: AbstractSet[Workload]) -> Plan:
    return replace(plan, workloads=plan.workloads & workloads)


async def _try(part: Plan, work: Callable[[], Awaitable[None]], book: Book) -> None:
    """Measure a part of the plan, if there is any; note what it misses where it fails."""
    if not part.workloads:
        return
    before = {one.workload for one in book.figures}
    try:
        await work()
    except* _EXPECTED as errors:
        measured = {one.workload for one in book.figures} - before
        causes = "; ".join(f"{type(one).__name__}: {one}" for one in _leaves(errors))
        book.skip(", ".join(sorted(part.workloads - measured)), causes)


def _leaves(group: BaseExceptionGroup[Exception]) -> list[BaseException]:
    found: list[BaseException] = []
    for one in group.exceptions:
        found += _leaves(one) if isinstance(one, BaseExceptionGroup) else [one]
    return found


async def _measure_three(folder: Path, plan: Plan, book: Book, wrk: Wrk | None) -> None:
    """Everything that is measured on one and the same cluster of three."""
    async with running(options_for(folder, nodes=3)) as stage:
        for workloads in _ON_THREE_NODES:
            part = _only(plan, workloads)
            await _try(part, partial(_measure_stage, stage, part, book, wrk), book)


async def _measure_stage(stage: Stage, plan: Plan, book: Book, wrk: Wrk | None) -> None:
    for workload in book.wanted(plan, (Workload.IDLE,)):
        await stage.rest()
        used = await idle_percent(stage.all_processes(), plan.seconds)
        book.add(LEDGER, workload, {Measure.CORE_PERCENT: used})
    await measure_memory(stage, plan, book)
    await measure_loads(stage, plan, book, wrk)
    await measure_overload(stage, plan, book)


async def _measure_alone(folder: Path, plan: Plan, book: Book, wrk: Wrk | None) -> None:
    for workload, nodes in _OTHER_SIZES.items():
        if not plan.wants(workload):
            continue
        async with running(options_for(folder / f"nodes-{nodes}", nodes=nodes)) as stage:
            await measure_loads(stage, _only(plan, {workload}), book, wrk)
    await measure_failovers(folder, plan, book)
    await measure_catch_up(folder / "catch-up", plan, book)
    await measure_archive(folder / "archive", plan, book)
