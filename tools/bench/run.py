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
import psycopg

from bitnexus.cluster.bench.figures import COPY_WORKLOADS, BenchError, Result, Workload
from bitnexus.cluster.bench.loads import LOADS
from bitnexus.cluster.bench.plan import LEDGER, Plan, Recorder
from bitnexus.cluster.bench.run import measure_ledger, result_of, try_part
from bitnexus.cluster.bench.secure_loads import SECURE_LOADS, measure_secure_loads
from bitnexus.cluster.bench.stage import temporary_stage
from tools.bench.copy_reads import measure_copy_reads
from tools.bench.double_entry import DoubleEntry
from tools.bench.etcd import Etcd
from tools.bench.store import Store, measure

PEERS: Final[tuple[type[Store], ...]] = (Etcd, DoubleEntry)
BASELINE: Final = "baseline release"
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
    recorder = Recorder(report)
    ours = plan.only(Workload if with_ledger else ())
    await measure_ledger(ours.only({Workload.FAILOVER}), recorder)
    present = [peer for peer in peers if peer.version() is not None]
    for peer in peers:
        if peer not in present:
            recorder.skip(peer.name, peer.install)
    for number in range(1, plan.rounds + 1):
        recorder.report = _numbered(report, f"round {number} of {plan.rounds}")
        await _measure_releases(replace(ours, rounds=1), baseline, recorder)
        for peer in tuple(present):
            if not await take_turn(peer, plan, recorder, is_last=number == plan.rounds):
                present.remove(peer)
    return result_of(plan, recorder)


async def _measure_releases(plan: Plan, baseline: Path | None, recorder: Recorder) -> None:
    """Measure one round of this release, and of the baseline if there is one."""
    await try_part(plan.only(COPY_WORKLOADS), measure_copy_reads, recorder)
    if baseline is None:
        await measure_ledger(plan.only({*LOADS, *SECURE_LOADS}), recorder)
        return
    await try_part(plan.only(SECURE_LOADS), partial(_measure_pair, baseline), recorder)
    plain = plan.only(LOADS)
    await measure_ledger(plain, recorder)
    labelled = replace(recorder, report=_numbered(recorder.report, BASELINE))  # shares the lists
    await measure_ledger(replace(plain, python=str(baseline), subject=BASELINE), labelled)


async def _measure_pair(python: Path, plan: Plan, recorder: Recorder) -> None:
    async with (
        temporary_stage(nodes=3) as ours,
        temporary_stage(nodes=3, python=str(python)) as theirs,
    ):
        await measure_secure_loads({LEDGER: ours, BASELINE: theirs}, plan, recorder)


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
