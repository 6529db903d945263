"""`bitnexus bench accounts`: compares a ledger of many accounts and transfers with a small ledger.

Both clusters run at the same time and take turns, because the machine's speed drifts. The small
ledger is reported as a peer, so the result shows the ratios.
"""

from __future__ import annotations

import asyncio
import tempfile
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.bench.bank import open_accounts, transfer_requests
from bitnexus.cluster.bench.figures import Measure, Workload
from bitnexus.cluster.bench.loads import BATCHES_IN_FLIGHT, measure_loads
from bitnexus.cluster.bench.machine import describe_machine
from bitnexus.cluster.bench.plan import LEDGER, Recorder, merge
from bitnexus.cluster.bench.processes import own_memory_mib
from bitnexus.cluster.bench.run import result_of
from bitnexus.cluster.bench.stage import BATCH, exchange_for, options_for, running

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.cluster.bench.figures import Result
    from bitnexus.cluster.bench.plan import Plan
    from bitnexus.cluster.bench.stage import Stage

SMALL: Final = "small ledger"
_SMALL_TRANSFERS_EACH: Final = 10
_WARM: Final = frozenset(
    {
        *(Workload.TRANSFER_BATCHED, Workload.TRANSFER_SKEWED, Workload.TRANSFER_STALL),
        *(Workload.BALANCE, Workload.STATEMENT),
    }
)
_COLD: Final = frozenset({Workload.RESTART, Workload.TRANSFER_COLD})


async def measure_many_accounts(
    plan: Plan, *, accounts: int, transfers: int, report: Callable[[str], None]
) -> Result:
    """Grow a ledger to the given size and measure it. Raises BenchError and OSError."""
    recorder = Recorder(report)
    with tempfile.TemporaryDirectory(prefix="bitnexus-accounts-") as name:
        machine = describe_machine(Path(name))
        async with (
            running(options_for(Path(name) / "large", nodes=3)) as large,
            running(options_for(Path(name) / "small", nodes=3)) as small,
        ):
            large.accounts, small.accounts = accounts, min(accounts, small.accounts)
            await _grow(large, transfers, report)
            await _grow(small, _SMALL_TRANSFERS_EACH * small.accounts, report)
            for workloads in [_WARM] * plan.rounds + [_COLD]:
                for subject, stage in ((LEDGER, large), (SMALL, small)):
                    turn = Recorder(report)
                    await measure_loads(
                        stage, replace(plan, workloads=workloads, rounds=1), turn, None
                    )
                    if workloads is _WARM:
                        used = max(own_memory_mib(stage.processes(one)) for one in stage.urls)
                        turn.add(LEDGER, Workload.MEMORY, {Measure.MIB: used}, "the largest node")
                    recorder.add_as(subject, turn.figures)
    recorder.figures = merge(recorder.figures)
    return result_of(plan, machine, recorder)


async def _grow(stage: Stage, transfers: int, report: Callable[[str], None]) -> None:
    report(f"opening {stage.accounts:,} accounts")
    await open_accounts(stage)
    report(f"recording {transfers:,} transfers")
    url, batches = await stage.leader_url(), -(-transfers // BATCH)
    shares = [len(range(first, batches, BATCHES_IN_FLIGHT)) for first in range(BATCHES_IN_FLIGHT)]
    loads = [islice(transfer_requests(url, stage.accounts), share) for share in shares]
    await asyncio.gather(*(asyncio.to_thread(exchange_for, url, load) for load in loads))
    await stage.rest()
