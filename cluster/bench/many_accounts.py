"""`bitnexus bench accounts`: compares a ledger of many accounts and transfers with a small ledger.

The clusters run at the same time and take turns, because the machine's speed drifts. The small
ledger is reported as a peer, so the result shows the ratios. Each turn ends when the date indexes
are idle, because their deferred work would slow the next cluster.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from dataclasses import replace
from decimal import Decimal
from http import HTTPStatus
from itertools import count, repeat
from pathlib import Path
from random import randint
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.cluster.bench.bank import ACCOUNTS_PATH
from bitnexus.cluster.bench.connection import Connection, make_get
from bitnexus.cluster.bench.figures import BenchError, Measure, Workload
from bitnexus.cluster.bench.loads import LOADS, measure_loads
from bitnexus.cluster.bench.machine import describe_machine
from bitnexus.cluster.bench.plan import LEDGER, Recorder, merge
from bitnexus.cluster.bench.prefill import BUSY, prefill
from bitnexus.cluster.bench.processes import cpu_s, own_memory_mib
from bitnexus.cluster.bench.run import result_of
from bitnexus.cluster.bench.stage import ACCOUNTS, BATCH, exchange_for, get, options_for, running
from bitnexus.cluster.bench.timings import Timings
from bitnexus.node.protocol.account_types import TrialBalance

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.cluster.bench.figures import Result
    from bitnexus.cluster.bench.plan import Plan
    from bitnexus.cluster.bench.stage import Stage
    from bitnexus.cluster.local.supervisor import ClusterOptions

SMALL: Final = "small ledger"
BASELINE: Final = "baseline release"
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
        *(Workload.BALANCE, Workload.STATEMENT, Workload.HOLD_BATCHED, Workload.EXPIRY),
        Workload.CAPTURE_BATCHED,
    }
)
_NEWER_THAN_BASELINE: Final = frozenset({Workload.CAPTURE_BATCHED, Workload.PAYMENTS})
"""These need `POST /operations`, which version 0.3 lacks."""
_PAGE_TIMEOUT_S: Final = 60
_TRIAL_BALANCE_PATH: Final = (
    f"/api/v1/ledger/trial-balance?limit=1000&timeout_ms={_PAGE_TIMEOUT_S * 500}"
)
_TRIAL_BALANCES: Final = {
    Workload.TRIAL_BALANCE: "",
    Workload.TRIAL_BALANCE_LATE: "&by=date&at=2999-12-31",
    Workload.TRIAL_BALANCE_EARLY: "&by=date&at=2000-12-31",
}
_RECOVERIES: Final = Workload.RECOVERY, Workload.RECOVERY_KILLED
OWN_WORKLOADS: Final = frozenset(
    {*_TRIAL_BALANCES, *_RECOVERIES, Workload.BUSY_BALANCE, Workload.PAST_BALANCE}
)
"""The workloads that no other benchmark measures."""
_COLD: Final = frozenset({Workload.RESTART, Workload.TRANSFER_COLD, Workload.PAYMENTS})
"""These workloads restart nodes."""


async def measure_many_accounts(
    plan: Plan,
    *,
    accounts: int,
    transfers: int,
    baseline: str | None = None,
    report: Callable[[str], None],
) -> Result:
    """Grow a ledger to the given size and measure it. Raises BenchError and OSError.

    `baseline` is a Python with another release, which runs a second ledger of the same size.
    """
    recorder, few = Recorder(report), min(accounts, ACCOUNTS)
    large = accounts, transfers, transfers // _BUSY_SHARE
    ledgers = {
        LEDGER: (sys.executable, large),
        SMALL: (sys.executable, (few, _SMALL_TRANSFERS_EACH * few, _FEW_ENTRIES)),
    }
    if baseline is not None:
        ledgers[BASELINE] = baseline, large
    with tempfile.TemporaryDirectory(prefix="bitnexus-accounts-") as name:
        machine = describe_machine(Path(name))
        report(f"writing {accounts:,} accounts and {transfers:,} transfers")
        async with AsyncExitStack() as clusters:
            stages = {}
            for number, (subject, (python, sizes)) in enumerate(ledgers.items()):
                options = options_for(Path(name) / str(number), nodes=3, python=python)
                await _create(options, python, *sizes)
                stage = stages[subject] = await clusters.enter_async_context(running(options))
                stage.accounts, stage.has_accounts = sizes[0], True
            await _compare(stages, plan, recorder)
    recorder.figures = merge(recorder.figures)
    return result_of(plan, machine, recorder)


async def _create(
    options: ClusterOptions, python: str, accounts: int, transfers: int, busy: int
) -> None:
    async with running(options) as stage:
        await stage.rest()
        data_dirs = list(stage.cluster.data_dirs.values())
    await asyncio.to_thread(
        prefill, data_dirs, accounts=accounts, transfers=transfers, busy=busy, python=python
    )


async def _compare(stages: dict[str, Stage], plan: Plan, recorder: Recorder) -> None:
    for stage in stages.values():
        await stage.drain_date_indexes()
    # The trial balances come first, because the other workloads add transfers.
    for workload in recorder.wanted(plan, _TRIAL_BALANCES):
        for subject, stage in stages.items():
            await stage.cluster.restart_all()  # drops what the previous report has cached
            await _trial_balance(stage, "")  # loads the accounts
            used_s = await _trial_balance(stage, _TRIAL_BALANCES[workload])
            recorder.add(subject, workload, {Measure.SERVER_CPU_S: used_s})
    if plan.workloads <= _TRIAL_BALANCES.keys():
        return
    recorder.report("filling the caches")
    for subject in stages.keys() - {SMALL}:
        await _rate(stages[subject], _WARM_UP_ROUNDS * plan.seconds)
        await stages[subject].drain_date_indexes()
    for workloads in [_WARM] * plan.rounds + [_COLD]:
        for subject, stage in stages.items():
            turn = Recorder(recorder.report)
            unsupported = _NEWER_THAN_BASELINE if subject == BASELINE else frozenset()
            if wanted := workloads & plan.workloads - unsupported:
                await measure_loads(stage, replace(plan, workloads=wanted, rounds=1), turn, None)
            if workloads is _WARM:
                await _read_busy_account(stage, plan, turn)
                used = max(own_memory_mib(stage.processes(one)) for one in stage.urls)
                turn.add(LEDGER, Workload.MEMORY, {Measure.MIB: used}, "the largest node")
            recorder.add_as(subject, turn.figures)
    for workload in recorder.wanted(plan, _RECOVERIES):
        rate = await _rate(stages[SMALL], plan.seconds) / 2
        await stages[SMALL].drain_date_indexes()
        for subject, stage in stages.items():
            values = await _recover(stage, rate, plan, kills=workload is Workload.RECOVERY_KILLED)
            note = f"until half of the small ledger's rate, at most {_MAX_RECOVERY_S} s"
            recorder.add(subject, workload, values, note)
            await stage.drain_date_indexes()


async def _trial_balance(stage: Stage, query: str) -> float:
    """Read all pages of a trial balance, and return the CPU seconds of the servers."""
    await stage.rest()
    url = f"{await stage.leader_url()}{_TRIAL_BALANCE_PATH}{query}"
    started_s, total = cpu_s(stage.all_processes()), Decimal()

    def read_page(after: str | None) -> str | None:
        nonlocal total
        with Connection(url, timeout_s=_PAGE_TIMEOUT_S) as connection:
            response = connection.exchange(make_get(url + (f"&after={after}" if after else "")))
        if response.status != HTTPStatus.OK:
            raise BenchError(f"a trial balance failed: {response.body[:200]!r}")
        page = msgspec.json.decode(response.body, type=TrialBalance)
        total += sum(one.balance for one in page.sums)
        return page.next

    after = None
    while after := await asyncio.to_thread(read_page, after):
        pass
    if total:
        raise BenchError(f"a trial balance sums to {total} instead of zero")
    return cpu_s(stage.all_processes()) - started_s


async def _recover(stage: Stage, rate: float, plan: Plan, *, kills: bool) -> dict[Measure, float]:
    """Restart all nodes right after a load, and send transfers until they reach `rate`."""
    await _rate(stage, plan.seconds)
    cluster = stage.cluster
    if kills:
        await asyncio.gather(*map(cluster.kill, cluster.names))
    await asyncio.gather(*map(cluster.stop_node, cluster.names))
    launched = time.perf_counter()
    await asyncio.gather(*map(cluster.start_node, cluster.names))
    await stage.leader()
    elected = time.perf_counter()
    while await _rate(stage, 1.0) < rate and time.perf_counter() - elected < _MAX_RECOVERY_S:
        pass
    return {
        Measure.START_MS: (elected - launched) * 1_000,
        Measure.P50_MS: (time.perf_counter() - elected) * 1_000,
        Measure.SERVER_CPU_S: cpu_s(stage.all_processes()),
    }


async def _rate(stage: Stage, seconds: float) -> float:
    """Send batched transfers, and return the transfers per second."""
    timings = await LOADS[Workload.TRANSFER_BATCHED].run(stage, None, seconds)
    return timings.per_s * BATCH


async def _read_busy_account(stage: Stage, plan: Plan, recorder: Recorder) -> None:
    """Measure the newest balance of the account `BUSY`, and its balance at random blocks."""
    url = await stage.leader_url()
    path = f"{url}{ACCOUNTS_PATH}/{BUSY}"
    first = json.loads(await asyncio.to_thread(get, f"{path}/entries?order=asc&limit=1"))
    last = json.loads(await asyncio.to_thread(get, f"{path}/entries?limit=1"))
    low, high = (page["entries"][0]["index"] for page in (first, last))
    past = (make_get(f"{path}?at_index={randint(low, high)}") for _ in count())
    loads = {Workload.BUSY_BALANCE: repeat(make_get(path)), Workload.PAST_BALANCE: past}
    for workload in recorder.wanted(plan, loads):
        requests, seconds = loads[workload], plan.seconds / 2
        timings = Timings.of(await asyncio.to_thread(exchange_for, url, requests, seconds))
        recorder.add(LEDGER, workload, {Measure.P50_MS: timings.p50_ms})
