"""Measures failover time: from `kill -9` of the leader to the next acknowledged write.

The write is sent to a surviving node right after the kill and waits there for a new leader.
"""

import asyncio
import time
from statistics import median

from bitnexus.cluster.bench.figures import Measure, Workload
from bitnexus.cluster.bench.plan import LEDGER, Plan, Recorder
from bitnexus.cluster.bench.stage import (
    SUBMIT_PATH,
    Stage,
    post,
    single_body,
    temporary_stage,
)


async def measure_failovers(plan: Plan, recorder: Recorder) -> None:
    """Measure failover with the default timeouts, if the plan has that workload."""
    for workload in recorder.wanted(plan, (Workload.FAILOVER,)):
        async with temporary_stage(nodes=3) as stage:
            times_s = [await _fail_over(stage) for _ in range(plan.failovers)]
        values = {Measure.P50_MS: 1_000 * median(times_s), Measure.WORST_MS: 1_000 * max(times_s)}
        recorder.add(LEDGER, workload, values, f"{plan.failovers} times kill -9 of the leader")


async def _fail_over(stage: Stage) -> float:
    await stage.rest()
    leader = await stage.leader()
    url = await stage.follower_url() + SUBMIT_PATH
    await asyncio.to_thread(post, url, single_body())
    started = time.perf_counter()
    await stage.cluster.kill(leader)
    await asyncio.to_thread(post, url, single_body())
    return time.perf_counter() - started
