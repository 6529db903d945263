"""Measures a node's memory under a careless client, and the pauses of its garbage collections."""

from __future__ import annotations

import argparse
import asyncio
import re
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

import uvloop

from bitnexus.cluster.bench import payments
from bitnexus.cluster.bench.figures import Workload
from bitnexus.cluster.bench.loads import LOADS
from bitnexus.cluster.bench.prefill import prefill
from bitnexus.cluster.bench.processes import own_memory_mib
from bitnexus.cluster.bench.secure_loads import secured
from bitnexus.cluster.bench.stage import BATCH, options_for, running
from bitnexus.cluster.local.supervisor import LOG_FILE
from tools.bench.careless import CarelessClient

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

MAX_GROWTH_MIB: Final = 100
MAX_PAUSE_MS: Final = 100
_ALWAYS_COLLECTING: Final = (
    "from bitnexus.node.__main__ import main; from bitnexus.node.process import collector; "
    "collector.GROWTH_BYTES = 0; raise SystemExit(main())"
)


async def _measure_growth(directory: Path, requests: int, python: str) -> bool:
    """Print the growth for each mistake, and return whether all are within the limit."""
    growths_mib = []
    async with running(options_for(directory, nodes=1, python=python)) as stage:
        await payments.open_accounts(stage)
        async with secured(stage) as settings:
            client, pid = CarelessClient(*settings), stage.all_processes()[0]
            for name, call in {
                "failed TLS handshakes": client.fail_handshake,
                "refused batches of 1 MB": client.send_forbidden_batch,
                "abandoned batches of 1 MB": client.abandon_batch,
            }.items():
                growths_mib.append(await asyncio.to_thread(_peak_growth_mib, pid, call, requests))
                sys.stdout.write(f"{requests:,} {name}: {growths_mib[-1]:+.0f} MiB\n")
    return max(growths_mib) <= MAX_GROWTH_MIB


def _peak_growth_mib(pid: int, call: Callable[[], None], count: int) -> float:
    before_mib = peak_mib = own_memory_mib([pid])
    for _ in range(count):
        call()
        peak_mib = max(peak_mib, own_memory_mib([pid]))
    return peak_mib - before_mib


async def _measure_pauses(directory: Path, accounts: int) -> bool:
    """Fill the caches of a node that keeps collecting. Return whether its pauses are short."""
    options = options_for(directory, nodes=1)
    async with running(options) as stage:
        await stage.rest()
        data_dirs = list(stage.cluster.data_dirs.values())
    await asyncio.to_thread(prefill, data_dirs, accounts=accounts, transfers=BATCH, busy=1)
    command = sys.executable, "-P", "-c", _ALWAYS_COLLECTING, "--data-dir", str(data_dirs[0])
    async with running(replace(options, command=lambda _: command)) as stage:
        stage.accounts, stage.has_accounts = accounts, True
        for workload, count in (
            (Workload.TRANSFER_BATCHED, 2 * accounts),  # changes 98% of the accounts
            (Workload.HOLD_BATCHED, accounts // 4),
        ):
            done = 0
            while done < count:
                done += BATCH * (await LOADS[workload].run(stage, None, 5)).count
        used_mib = own_memory_mib(stage.all_processes()[:1])
    log = (data_dirs[0] / LOG_FILE).read_text()
    pauses_ms = list(map(int, re.findall(r"garbage_collected.*cpu_ms=(\d+)", log)))
    sys.stdout.write(
        f"longest of {len(pauses_ms)} collections with {accounts:,} accounts "
        f"in {used_mib:.0f} MiB: {max(pauses_ms)} ms\n"
    )
    return max(pauses_ms) <= MAX_PAUSE_MS


def main(arguments: Sequence[str]) -> int:
    """Run one measurement, and return 1 if it exceeds its limit."""
    parser = argparse.ArgumentParser(description=__doc__)
    steps = parser.add_subparsers(dest="step", required=True)
    growth = steps.add_parser("growth", help="repeat refused and abandoned requests")
    growth.add_argument("--requests", type=int, default=3_000)
    growth.add_argument("--python", default=sys.executable, help="runs the node")
    pauses = steps.add_parser("pauses", help="time the collections of a node with full caches")
    pauses.add_argument("--accounts", type=int, default=1_000_000)
    given = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="bitnexus-memory-") as name:
        if given.step == "growth":
            return int(not uvloop.run(_measure_growth(Path(name), given.requests, given.python)))
        return int(not uvloop.run(_measure_pauses(Path(name), given.accounts)))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
