"""Runs the comparison: rounds that alternate between this ledger and its peers.

The machine's speed drifts, so the subjects alternate and each figure is the median of the rounds.
Each subject starts with fresh servers and runs alone. Workloads that are measured only once run
first. For the payment workloads, a baseline release instead runs alongside this release, and the
two clusters alternate in short turns.
"""

import asyncio
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import httpx
import msgspec
import psycopg

from bitnexus.cluster.bench.figures import COPY_WORKLOADS, BenchError, Result, Workload
from bitnexus.cluster.bench.loads import LOADS
from bitnexus.cluster.bench.plan import LEDGER, Plan, Recorder, merge
from bitnexus.cluster.bench.run import measure as measure_ledger
from bitnexus.cluster.bench.run import result_of, try_part
from bitnexus.cluster.bench.secure_loads import SECURE_LOADS, measure_secure_loads
from bitnexus.cluster.bench.stage import options_for, running
from tools.bench.copy_reads import measure_copy_reads
from tools.bench.double_entry import DoubleEntry
from tools.bench.etcd import Etcd
from tools.bench.store import Store, measure

PEERS: Final[tuple[type[Store], ...]] = (Etcd, DoubleEntry)
BASELINE: Final = "baseline release"
PAIRED: Final = frozenset(SECURE_LOADS)
"""The workloads that alternate with a baseline in short turns."""
IN_TURNS: Final = frozenset({*LOADS, *SECURE_LOADS})
"""The workloads that the ledger and a baseline run in every round. The others run once."""
STEP_TIMEOUT_S: Final = 900.0
_EXPECTED: Final = (BenchError, OSError, httpx.HTTPError, psycopg.Error)
"""Errors that mean a peer failed. Any other error is a bug in the benchmark and ends the run."""


async def run_all(
    plan: Plan,
    peers: Sequence[type[Store]],
    *,
    with_ledger: bool,
    report: Callable[[str], None],
    baseline: Path | None = None,
) -> Result:
    """Measure the ledger and the installed peers.

    `baseline` is the interpreter of an environment with another release, which is also a peer.
    """
    ours = plan.workloads if with_ledger else frozenset[Workload]()
    base = await measure_ledger(replace(plan, workloads=ours - IN_TURNS), report=report)
    recorder = Recorder(report, [*base.subjects], [*base.figures], [*base.skipped])
    present = [peer for peer in peers if peer.version() is not None]
    for peer in peers:
        if peer not in present:
            recorder.skip(peer.name, peer.install)
    paired = replace(plan, workloads=ours & PAIRED if baseline else frozenset(), rounds=1)
    ours -= paired.workloads
    copy_plan = replace(plan, workloads=ours & COPY_WORKLOADS)
    for number in range(1, plan.rounds + 1):
        recorder.report = _numbered(report, f"round {number} of {plan.rounds}")
        pair = Recorder(recorder.report)
        await try_part(paired, partial(_measure_pair, baseline, paired, pair), pair)
        results = [result_of(paired, base.machine, pair)]
        copy = Recorder(recorder.report)
        await try_part(copy_plan, partial(measure_copy_reads, copy_plan, copy), copy)
        results.append(result_of(copy_plan, base.machine, copy))
        if ours & IN_TURNS:
            turn = replace(plan, workloads=ours & IN_TURNS, rounds=1)
            results.append(await measure_ledger(turn, report=recorder.report))
            await _measure_baseline(baseline, turn, recorder)
        for measured in results:
            recorder.subjects += measured.subjects
            recorder.figures += measured.figures
            recorder.skipped += measured.skipped
        for peer in tuple(present):
            if not await take_turn(peer, plan, recorder, is_last=number == plan.rounds):
                present.remove(peer)
    return msgspec.structs.replace(
        base,
        subjects=tuple(dict.fromkeys(recorder.subjects)),
        figures=tuple(merge(recorder.figures)),
        skipped=tuple(dict.fromkeys(recorder.skipped)),
    )


async def _measure_pair(python: Path | None, plan: Plan, recorder: Recorder) -> None:
    with tempfile.TemporaryDirectory(prefix="bitnexus-bench-") as name:
        async with (
            running(options_for(Path(name, "current"), nodes=3)) as ours,
            running(options_for(Path(name, "baseline"), nodes=3, python=str(python))) as theirs,
        ):
            await measure_secure_loads({LEDGER: ours, BASELINE: theirs}, plan, recorder)


async def _measure_baseline(python: Path | None, plan: Plan, recorder: Recorder) -> None:
    if python is not None and plan.workloads:
        report = _numbered(recorder.report, BASELINE)
        measured = await measure_ledger(replace(plan, python=str(python)), report=report)
        recorder.add_as(BASELINE, measured.figures)
        for one in measured.skipped:
            recorder.skip(f"{BASELINE}, {one.what}", one.why)


async def take_turn(peer: type[Store], plan: Plan, recorder: Recorder, *, is_last: bool) -> bool:
    """Start a peer and measure one round. Return False if it fails to start.

    Failover is measured only in the last round.
    """
    failovers = peer.failovers if is_last else ()
    recorder.report(f"{peer.name}: starting")
    with tempfile.TemporaryDirectory(prefix="bitnexus-bench-") as name:
        is_started = False
        try:
            async with peer.running(Path(name)) as store:
                is_started = True
                recorder.subjects.append(peer.subject())
                for workload in (*peer.workloads, *failovers):
                    if plan.wants(workload):
                        await _take_step(store, workload, plan, recorder)
        except _EXPECTED as error:
            recorder.skip(peer.name, _words(error))
        return is_started


async def _take_step(store: Store, workload: Workload, plan: Plan, recorder: Recorder) -> None:
    recorder.report(f"{store.name}: {workload}")
    try:
        async with asyncio.timeout(STEP_TIMEOUT_S):
            values, note = await measure(store, workload, plan)
    except _EXPECTED as error:
        recorder.skip(f"{store.name}, {workload}", _words(error))
    else:
        recorder.add(store.name, workload, values, note)


def _numbered(report: Callable[[str], None], prefix: str) -> Callable[[str], None]:
    return lambda line: report(f"{prefix}: {line}")


def _words(error: BaseException) -> str:
    return " ".join(str(error).split()) or type(error).__name__
