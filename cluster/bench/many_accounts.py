"""`bitnexus bench accounts`: compares a ledger of many accounts and transfers with a small ledger.

Both clusters run at the same time and take turns, because the machine's speed drifts. The small
ledger is reported as a peer, so the result shows the ratios.
"""

from __future__ import annotations

import asyncio
import json
import tempfile
import time
from dataclasses import replace
from itertools import count, repeat
from pathlib import Path
from random import randint
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.bench.bank import ACCOUNTS_PATH
from bitnexus.cluster.bench.connection import make_get
from bitnexus.cluster.bench.figures import Measure, Workload
from bitnexus.cluster.bench.loads import LOADS, measure_loads
from bitnexus.cluster.bench.machine import describe_machine
from bitnexus.cluster.bench.plan import LEDGER, Recorder, merge
from bitnexus.cluster.bench.prefill import BUSY, prefill
from bitnexus.cluster.bench.processes import own_memory_mib
from bitnexus.cluster.bench.run import result_of
from bitnexus.cluster.bench.stage import ACCOUNTS, BATCH, exchange_for, get, options_for, running
from bitnexus.cluster.bench.timings import Timings

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.cluster.bench.figures import Result
    from bitnexus.cluster.bench.plan import Plan
    from bitnexus.cluster.bench.stage import Stage

SMALL: Final = "small ledger"
_SMALL_TRANSFERS_EACH: Final = 10
_BUSY_SHARE: Final = 10
"""In the large ledger, one transfer in this many credits the account `BUSY`."""
_FEW_ENTRIES: Final = 100
"""The number of transfers to that account in the small ledger."""
_WARM_UP_ROUNDS: Final = 8
_MAX_RECOVERY_S: Final = 60
_WARM: Final = frozenset(
    {
        *(Workload.TRANSFER_BATCHED, Workload.TRANSFER_SKEWED, Workload.TRANSFER_STALL),
        *(Workload.BALANCE, Workload.STATEMENT),
    }
)
OWN_WORKLOADS: Final = frozenset({Workload.RECOVERY, Workload.BUSY_BALANCE, Workload.PAST_BALANCE})
"""The workloads that no other benchmark measures."""
_COLD: Final = frozenset({Workload.RESTART, Workload.TRANSFER_COLD})


async def measure_many_accounts(
    plan: Plan, *, accounts: int, transfers: int, report: Callable[[str], None]
) -> Result:
    """Grow a ledger to the given size and measure it. Raises BenchError and OSError."""
    recorder = Recorder(report)
    with tempfile.TemporaryDirectory(prefix="bitnexus-accounts-") as name:
        machine = describe_machine(Path(name))
        few = min(accounts, ACCOUNTS)
        report(f"writing {accounts:,} accounts and {transfers:,} transfers")
        await _create(Path(name) / "large", accounts, transfers, transfers // _BUSY_SHARE)
        await _create(Path(name) / "small", few, _SMALL_TRANSFERS_EACH * few, _FEW_ENTRIES)
        async with (
            running(options_for(Path(name) / "large", nodes=3)) as large,
            running(options_for(Path(name) / "small", nodes=3)) as small,
        ):
            large.accounts, small.accounts = accounts, few
            large.has_accounts = small.has_accounts = True
            await _compare({LEDGER: large, SMALL: small}, plan, recorder)
    recorder.figures = merge(recorder.figures)
    return result_of(plan, machine, recorder)


async def _create(directory: Path, accounts: int, transfers: int, busy: int) -> None:
    async with running(options_for(directory, nodes=3)) as stage:
        await stage.rest()
        data_dirs = list(stage.cluster.data_dirs.values())
    await asyncio.to_thread(prefill, data_dirs, accounts=accounts, transfers=transfers, busy=busy)


async def _compare(stages: dict[str, Stage], plan: Plan, recorder: Recorder) -> None:
    recorder.report("filling the caches")
    await _rate(stages[LEDGER], _WARM_UP_ROUNDS * plan.seconds)
    for workloads in [_WARM] * plan.rounds + [_COLD]:
        for subject, stage in stages.items():
            turn = Recorder(recorder.report)
            await measure_loads(stage, replace(plan, workloads=workloads, rounds=1), turn, None)
            if workloads is _WARM:
                await _read_busy_account(stage, plan.seconds / 2, turn)
                used = max(own_memory_mib(stage.processes(one)) for one in stage.urls)
                turn.add(LEDGER, Workload.MEMORY, {Measure.MIB: used}, "the largest node")
            recorder.add_as(subject, turn.figures)
    recorder.report(Workload.RECOVERY.value)
    wanted = await _rate(stages[SMALL], plan.seconds) / 2
    for subject, stage in stages.items():
        await stage.cluster.restart_all()
        started, elapsed_s, rate = time.perf_counter(), 0.0, 0.0
        while rate < wanted and elapsed_s < _MAX_RECOVERY_S:
            rate = await _rate(stage, 1.0)
            elapsed_s = time.perf_counter() - started
        note = f"until half of the small ledger's rate, at most {_MAX_RECOVERY_S} s"
        recorder.add(subject, Workload.RECOVERY, {Measure.P50_MS: elapsed_s * 1_000}, note)


async def _rate(stage: Stage, seconds: float) -> float:
    """Send batched transfers, and return the transfers per second."""
    timings = await LOADS[Workload.TRANSFER_BATCHED].run(stage, None, seconds)
    return timings.per_s * BATCH


async def _read_busy_account(stage: Stage, seconds: float, recorder: Recorder) -> None:
    """Measure the newest balance of the account `BUSY`, and its balance at random blocks."""
    url = await stage.leader_url()
    path = f"{url}{ACCOUNTS_PATH}/{BUSY}"
    first = json.loads(await asyncio.to_thread(get, f"{path}/entries?order=asc&limit=1"))
    last = json.loads(await asyncio.to_thread(get, f"{path}/entries?limit=1"))
    low, high = (page["entries"][0]["index"] for page in (first, last))
    past = (make_get(f"{path}?at_index={randint(low, high)}") for _ in count())
    loads = {Workload.BUSY_BALANCE: repeat(make_get(path)), Workload.PAST_BALANCE: past}
    for workload, requests in loads.items():
        timings = Timings.of(await asyncio.to_thread(exchange_for, url, requests, seconds))
        recorder.add(LEDGER, workload, {Measure.P50_MS: timings.p50_ms})
