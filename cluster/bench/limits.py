"""Measures the machine's limits, and maps each of the ledger's figures to the limit that bounds it.

Each limit is measured in the same run as the ledger, in a separate process (`probe` or `echo`).
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.cluster.bench.figures import Figure, Measure, Workload
from bitnexus.cluster.bench.plan import MACHINE
from bitnexus.cluster.bench.probe import HASHED_BYTES
from bitnexus.cluster.bench.processes import run_program, serving
from bitnexus.cluster.bench.stage import single_body, submit_for
from bitnexus.cluster.bench.timings import Timings
from bitnexus.cluster.bench.wrk import MISSING

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from bitnexus.cluster.bench.plan import Plan, Recorder, Trial
    from bitnexus.cluster.bench.wrk import Wrk

ECHO_CLIENTS: Final = 64
_VERIFYING_NODES: Final = 3
_PROBE: Final = "bitnexus.cluster.bench.probe"
_ECHO: Final = "bitnexus.cluster.bench.echo"
_ENVIRONMENTS: Final = {Workload.LMDB_1: 1, Workload.LMDB_3: 3}

_BOUNDS: Final[Mapping[tuple[Workload, Measure], tuple[Workload, ...]]] = {
    # A single write waits for one HTTP exchange, one round trip between members and one durable
    # commit while the other members commit too.
    (Workload.SEQUENTIAL, Measure.P50_MS): (Workload.HTTP_ECHO, Workload.ZEROMQ, Workload.LMDB_3),
    (Workload.VERIFY, Measure.MB_PER_S): (Workload.SHA256,),
    (Workload.TRANSFER_SIGNED, Measure.PER_S): (Workload.ED25519,),
    (Workload.CHECKPOINT, Measure.PER_S): (Workload.BARE_COPY,),
    # Concurrent clients are bounded by the HTTP throughput of one process.
    **{
        (workload, Measure.PER_S): (Workload.HTTP_ECHO,)
        for workload in (
            *(Workload.SINGLE_64, Workload.SINGLE_256, Workload.PAYLOAD_100),
            *(Workload.NODES_1, Workload.NODES_5),
            *(Workload.READ_64, Workload.LOCAL_READ_64, Workload.HISTORY),
        )
    },
}
"""For each figure, the machine limits whose sum is its best possible value."""


@dataclass(frozen=True, slots=True)
class Bound:
    """The best possible value of a figure, and the names of the limits that add up to it."""

    value: float
    made_of: str


async def measure_limits(directory: Path, plan: Plan, recorder: Recorder, wrk: Wrk | None) -> None:
    for workload in recorder.wanted(plan, (Workload.FDATASYNC,)):
        trials = [
            await _probe(plan, "fdatasync", _fresh(directory, f"fdatasync{number}"))
            for number in range(plan.rounds)
        ]
        recorder.add_median(
            MACHINE, workload, trials, "4 KiB into a file that has its room already"
        )
    for workload in recorder.wanted(plan, _ENVIRONMENTS):
        trials = [
            await _probe_lmdb(
                directory / f"{workload.name}-{number}", plan, _ENVIRONMENTS[workload]
            )
            for number in range(plan.rounds)
        ]
        recorder.add_median(
            MACHINE, workload, trials, "a record of 4 KiB, each environment by itself"
        )
    for workload in recorder.wanted(plan, (Workload.ZEROMQ,)):
        async with serving(_PROBE, ["zeromq-server"]) as line:
            endpoint, key = msgspec.json.decode(line, type=tuple[str, str])
            trials = [await _probe(plan, "zeromq", endpoint, key) for _ in range(plan.rounds)]
        recorder.add_median(MACHINE, workload, trials, "256 B, two processes, CURVE")
    for workload in recorder.wanted(plan, (Workload.SHA256,)):
        speeds = [await _probe(plan, "sha256") for _ in range(plan.rounds)]
        scale = HASHED_BYTES / 1_000_000
        trials = [{Measure.MB_PER_S: scale * one[Measure.PER_S]} for one in speeds]
        recorder.add_median(MACHINE, workload, trials, "one core")
    for workload in recorder.wanted(plan, (Workload.ED25519,)):
        trials = [await _probe_ed25519(plan) for _ in range(plan.rounds)]
        recorder.add_median(MACHINE, workload, trials, "libsodium, up to three cores")
    for workload in recorder.wanted(plan, (Workload.HTTP_ECHO,)):
        await _measure_echo(plan, recorder, workload, wrk)


def bound_of(figure: Figure, figures: Sequence[Figure]) -> Bound | None:
    """Return a figure's bound from the limits of the same run, or None if it has none."""
    limits = {(one.workload, one.measure): one.value for one in figures if one.subject == MACHINE}
    parts = _BOUNDS.get((figure.workload, figure.measure), ())
    measure = figure.measure
    if not parts or any((part, measure) not in limits for part in parts):
        return None
    return Bound(sum(limits[part, measure] for part in parts), " + ".join(parts))


async def _probe(plan: Plan, what: str, *arguments: str) -> Trial:
    probed = await run_program(_PROBE, [what, str(plan.seconds), *arguments], Timings)
    return probed.measures()


async def _probe_lmdb(directory: Path, plan: Plan, environments: int) -> Trial:
    """Commit to several LMDB environments in parallel processes, and return the mean results."""
    trials = await asyncio.gather(
        *(_probe(plan, "lmdb", _fresh(directory, str(number))) for number in range(environments))
    )
    return {
        measure: sum(trial[measure] for trial in trials) / environments for measure in trials[0]
    }


async def _probe_ed25519(plan: Plan) -> Trial:
    """Return the rate of signed transactions if three nodes did nothing but verify them."""
    cores = min(os.cpu_count() or 1, _VERIFYING_NODES)
    trials = await asyncio.gather(*(_probe(plan, "ed25519") for _ in range(cores)))
    return {Measure.PER_S: sum(trial[Measure.PER_S] for trial in trials) / _VERIFYING_NODES}


def _fresh(directory: Path, name: str) -> str:
    (directory / name).mkdir(parents=True)
    return str(directory / name)


async def _measure_echo(
    plan: Plan, recorder: Recorder, workload: Workload, wrk: Wrk | None
) -> None:
    async with serving(_ECHO) as port:
        url, body = f"http://127.0.0.1:{port}", single_body()
        latencies = [
            Timings.of(await asyncio.to_thread(submit_for, url, body, plan.seconds))
            for _ in range(plan.rounds)
        ]
        single = [{Measure.P50_MS: one.p50_ms, Measure.P99_MS: one.p99_ms} for one in latencies]
        recorder.add_median(MACHINE, workload, single, "one client, without ASGI")
        if wrk is None:
            recorder.skip(f"{workload}, {ECHO_CLIENTS} clients", MISSING)
            return
        loads = [
            await wrk.post(url, body, clients=ECHO_CLIENTS, seconds=plan.seconds)
            for _ in range(plan.rounds)
        ]
    trials = [{Measure.PER_S: load.per_s} for load in loads]
    recorder.add_median(MACHINE, workload, trials, f"{ECHO_CLIENTS} clients, without ASGI")
