"""Measures `bitnexus submit --file` and `bitnexus verify` as whole processes, as users run them."""

from __future__ import annotations

import json
import resource
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.bench.figures import Measure, Workload
from bitnexus.cluster.bench.plan import LEDGER
from bitnexus.cluster.bench.processes import output_of
from bitnexus.cluster.bench.stage import options_for, running

if TYPE_CHECKING:
    from bitnexus.cluster.bench.plan import Plan, Recorder

COMMANDS: Final = frozenset({Workload.IMPORT_JSON, Workload.IMPORT_CSV, Workload.VERIFY_COMMAND})
_USERS: Final = 10_000
_CSV_SHARE: Final = 8
"""A CSV file has this many times fewer rows, because each row is compared with the ledger."""


async def measure_commands(directory: Path, plan: Plan, recorder: Recorder) -> None:
    """Import each file into a new cluster of three nodes, and verify the chain of JSON lines."""
    if plan.wants(Workload.IMPORT_JSON, Workload.VERIFY_COMMAND):
        data_dir = await _import(directory / "json", Workload.IMPORT_JSON, plan, recorder)
        for workload in recorder.wanted(plan, (Workload.VERIFY_COMMAND,)):
            await _run(workload, ("verify", "--data-dir", str(data_dir)), plan, recorder)
    if plan.wants(Workload.IMPORT_CSV):
        await _import(directory / "csv", Workload.IMPORT_CSV, plan, recorder)


async def _import(directory: Path, workload: Workload, plan: Plan, recorder: Recorder) -> Path:
    """Import a generated file, and return the data directory of a node, which has stopped."""
    recorder.report(workload.value)
    async with running(options_for(directory, nodes=3, python=plan.python)) as stage:
        file = _write_file(directory, _rows(workload, plan), is_csv=workload is Workload.IMPORT_CSV)
        command = "submit", "--file", str(file), "--node", await stage.leader_url()
        await _run(workload, command, plan, recorder)
        await stage.rest()
        return next(iter(stage.cluster.data_dirs.values()))


def _rows(workload: Workload, plan: Plan) -> int:
    return plan.file_rows // (_CSV_SHARE if workload is Workload.IMPORT_CSV else 1)


def _write_file(directory: Path, rows: int, *, is_csv: bool) -> Path:
    file = directory / ("rows.csv" if is_csv else "rows.jsonl")
    with file.open("w", encoding="utf-8") as lines:
        lines.write("user_id,kind,date,amount,currency,memo\n" if is_csv else "")
        for number in range(rows):
            user, amount = f"user-{number % _USERS}", f"{number % 997 + 1}.{number % 100:02}"
            if is_csv:
                lines.write(f"{user},deposit,2026-03-31,{amount},EUR,order {number}\n")
            else:
                payload = {"amount": amount, "currency": "EUR", "memo": f"order {number}"}
                line = {"user_id": user, "kind": "deposit", "payload": payload}
                lines.write(json.dumps(line) + "\n")
    return file


async def _run(
    workload: Workload, arguments: tuple[str, ...], plan: Plan, recorder: Recorder
) -> None:
    used_s, started = _children_cpu_s(), time.perf_counter()
    await output_of(str(Path(plan.python).with_name("bitnexus")), *arguments)
    values = {
        Measure.PER_S: _rows(workload, plan) / (time.perf_counter() - started),
        Measure.COMMAND_CPU_S: _children_cpu_s() - used_s,
    }
    if plan.wants(workload):
        recorder.add(LEDGER, workload, values, f"{_rows(workload, plan):,} transactions")


def _children_cpu_s() -> float:
    """Return the CPU time of the child processes that have exited, which excludes the nodes."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
