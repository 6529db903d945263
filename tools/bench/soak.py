"""Checks that a cluster stays stable under a long, steady load of payments and reports."""

import argparse
import asyncio
import base64
import json
import math
import os
import shutil
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import replace
from datetime import UTC, date, datetime
from itertools import count, cycle
from pathlib import Path
from statistics import median
from typing import Final

import uvloop

from bitnexus.cluster.bench import payments
from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.processes import (
    cpu_s,
    output_of,
    own_memory_mib,
    status_kib,
    with_children,
)
from bitnexus.cluster.bench.secure_loads import secured
from bitnexus.cluster.bench.stage import Stage, options_for, running, runs_module, wait_until
from bitnexus.cluster.bench.timings import Timings
from bitnexus.cluster.local.supervisor import EMBEDDED
from bitnexus.cluster.output import print_line, print_lines
from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.node import index
from bitnexus.node.client.errors import LedgerClientError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.config import NODE_FILE
from bitnexus.node.proofs.policy import Policy
from bitnexus.node.recovery.copies import backup_process
from tools.bench.careless import CarelessClient
from tools.bench.soak_verdict import REFERENCE, find_growth

JUDGED_MINUTES: Final = 60
_PAYERS: Final = 32
_CYCLE_S: Final = 4
"""Each payer makes the 16 calls of the mix in this time, and one set of reports is read.

A generation of `TransferCache` must fill in less than a third of `JUDGED_MINUTES`, so that the
cache reaches its peak in both compared thirds. At this rate, it takes about 13 minutes.
"""
_CYCLE_WEBHOOKS: Final = _PAYERS * (payments.CYCLE + 1)  # the group has two operations
_REPORTED: Final = payments.NAME % payments.WALLETS
_REPORTED_DAY: Final = date(2020, 1, 31)
_REPORTED_ENTRIES: Final = 20
_BACKUP_POLL_S: Final = 0.05
"""A backup process runs for about a second, so one sample per second would miss its peak."""
_BITNEXUS: Final = (sys.executable, "-P", "-m", "bitnexus.cluster")


class _Receiver:
    """Counts the webhooks that arrive in the order of the chain, without repetitions."""

    def __init__(self) -> None:
        self.received = 0
        self.place: tuple[int, ...] = (0, 0)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while head := await reader.readuntil(b"\r\n\r\n"):
                length = head.lower().partition(b"\r\ncontent-length:")[2].partition(b"\r\n")[0]
                data = json.loads(await reader.readexactly(int(length)))["data"]
                place = data.get("index") or data["read_index"], data["position"]
                if place > self.place:
                    self.received, self.place = self.received + 1, place
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")


class _Soak:
    """The load and its measurements. `nodes` has one client for each node."""

    def __init__(
        self, stage: Stage, nodes: Sequence[LedgerClient], receiver: _Receiver, relay_pid: int
    ) -> None:
        self._stage, self._nodes = stage, nodes
        self._receiver, self._relay_pid = receiver, relay_pid
        self._latencies_s = defaultdict[str, list[float]](list)
        self._alarms: set[str] = set()

    async def run(
        self, client: LedgerClient, careless: Sequence[CarelessClient], minutes: float
    ) -> list[str]:
        """Print a row for each minute, wait for the consumers, and return the findings."""
        for wallet in range(_REPORTED_ENTRIES):
            await client.transfer(payments.NAME % wallet, _REPORTED, "1", "EUR", date=_REPORTED_DAY)
        payers = [payments.calls(payments.ClientPayments(client), one) for one in range(_PAYERS)]
        policy = Policy((await client.cluster()).cluster_id)
        reports = (_report(self._nodes[one % len(self._nodes)], policy) for one in count())
        mistakes = (asyncio.to_thread(_make_mistakes, one) for one in cycle(careless))
        cycles, rows = math.ceil(60 * min(minutes, 1) / _CYCLE_S), []
        for minute in range(1, math.ceil(minutes) + 1):
            row = {"end min": minute} | await self._interval(payers, reports, mistakes, cycles)
            rows.append(row)
            header = zip(*map(str.split, row), strict=True) if minute == 1 else ()
            for cells in (*header, map(round, row.values())):
                print_line("".join(f"{cell:>7}" for cell in cells))
        # The last block has one webhook, so a relay without lag has delivered everything.
        await client.transfer(payments.NAME % 0, _REPORTED, "1", "EUR")
        await wait_until(
            self._has_no_lag, what="backup, PostgreSQL and relay", timeout_s=120, poll_s=1
        )
        findings = sorted(self._alarms)
        expected = payments.ACCOUNTS + _REPORTED_ENTRIES + len(rows) * cycles * _CYCLE_WEBHOOKS + 1
        if self._receiver.received != expected:
            findings.append(f"the relay delivered {self._receiver.received} of {expected} webhooks")
        if minutes < JUDGED_MINUTES:
            print_line(f"Growth is not checked in a run of less than {JUDGED_MINUTES} minutes.")
            return findings
        return findings + find_growth(rows)

    async def _interval(
        self,
        payers: Sequence[Iterator[Awaitable[object]]],
        reports: Iterator[Awaitable[object]],
        mistakes: Iterator[Awaitable[object]],
        cycles: int,
    ) -> dict[str, float]:
        """Run the load, and return its latencies and the highest value of each sampled figure."""
        started, used_s = time.monotonic(), cpu_s(with_children([os.getpid()]))
        row: dict[str, float] = {}
        tasks_us = []
        async with asyncio.TaskGroup() as group:
            for payer in payers:
                group.create_task(self._pace("pay", payer, started, cycles, payments.CYCLE))
            group.create_task(self._pace("report", reports, started, cycles, 1))
            group.create_task(self._pace("refuse", mistakes, started, cycles, 1))
            while time.monotonic() < started + cycles * _CYCLE_S - 1 or not row:
                tasks_us.append(_reference_task_us())
                backup_mib = await self._watch_backups(seconds=1)
                sample = self._resources() | {"backup MiB": backup_mib} | await self._lags()
                row = {name: max(value, row.get(name, 0)) for name, value in sample.items()}
        del self._latencies_s["refuse"]
        for kind in ("pay", "report"):
            timings = Timings.of(self._latencies_s.pop(kind))
            row |= {f"{kind} p50": timings.p50_ms, f"{kind} p99": timings.p99_ms}
        row[REFERENCE] = median(tasks_us)
        used_s = cpu_s(with_children([os.getpid()])) - used_s
        return row | {"CPU %": 100 * used_s / (time.monotonic() - started)}

    async def _pace(
        self, kind: str, calls: Iterator[Awaitable[object]], due: float, cycles: int, per_cycle: int
    ) -> None:
        """Make calls at a fixed rate. A call's latency counts from its scheduled time."""
        for _ in range(cycles * per_cycle):
            await next(calls)
            self._latencies_s[kind].append(time.monotonic() - due)
            due += _CYCLE_S / per_cycle
            await asyncio.sleep(due - time.monotonic())

    async def _watch_backups(self, *, seconds: float) -> float:
        """Return the peak memory of the largest backup process, which an overlap cannot raise."""
        peak_mib, end = 0.0, time.monotonic() + seconds
        while time.monotonic() < end:
            for pid in self._stage.all_processes():
                if runs_module(pid, backup_process.__name__):
                    peak_mib = max(peak_mib, own_memory_mib([pid]))
            await asyncio.sleep(_BACKUP_POLL_S)
        return peak_mib

    def _resources(self) -> dict[str, float]:
        """Return the memory and descriptors of each node, and of the other kinds of processes."""
        trees = {name: self._stage.processes(name) for name in self._stage.urls}
        # Backup processes are short-lived, so a chance overlap would set the peak of the children.
        children = (pid for tree in trees.values() for pid in tree[1:])
        indexes = [pid for pid in children if runs_module(pid, index.__name__)]
        kinds = {name: tree[:1] for name, tree in trees.items()} | {
            "child": indexes,
            "relay": [self._relay_pid],
            "client": [os.getpid()],
        }
        if not _descriptors(self._relay_pid):
            raise BenchError("the relay has exited")
        memory = {f"{kind} MiB": own_memory_mib(pids) for kind, pids in kinds.items()}
        lasting = [*(tree[0] for tree in trees.values()), *indexes]
        memory["VmPTE KiB"] = sum(status_kib(pid, "VmPTE") for pid in lasting) / len(trees)
        return memory | {
            f"{kind} fds": sum(map(_descriptors, pids)) for kind, pids in kinds.items()
        }

    async def _lags(self) -> dict[str, float]:
        """Record the nodes' alarms, and return each consumer's lag in blocks."""
        views = [await node.cluster() for node in self._nodes]
        alarms = {
            f"{view.node} raised {alarm}"
            for view in views
            for alarm in view.alarms
            if Alarm.parse(alarm).code is not AlarmCode.DISKFILLS  # three days would need 160 GB
        }
        for alarm in alarms - self._alarms:
            print_line(alarm)
        self._alarms |= alarms
        newest = max(view.applied_index for view in views)
        return {
            "backup lag": newest - max(view.backup.index for view in views if view.backup),
            "SQL lag": newest - max(view.checkpoint.index for view in views if view.checkpoint),
            "relay lag": newest - self._receiver.place[0],
        }

    async def _has_no_lag(self) -> bool:
        return not any((await self._lags()).values())


async def _report(node: LedgerClient, policy: Policy) -> None:
    """Read reports by booking date whose size is constant, although their accounts stay busy."""
    day = _REPORTED_DAY
    today = datetime.now(UTC).date()
    await node.trial_balance_page(prefix=payments.SCOPE, at=today, by="date", limit=200)
    [page] = [one async for one in node.statement(_REPORTED, since=day, until=day)]
    proved = await node.statement_proof(
        _REPORTED, since=day, until=day, by="date", short=True, policy=policy
    )
    if (sizes := {len(page.rows), len(proved.entries)}) != {_REPORTED_ENTRIES}:
        raise BenchError(f"a statement and its proof have {sizes} of {_REPORTED_ENTRIES} entries")


def _reference_task_us() -> float:
    """Time fixed work by its CPU time, which a busier cluster does not raise by preempting it."""
    began_s = time.thread_time()
    json.loads(json.dumps({str(number): [number] for number in range(2_000)}))
    return 1e6 * (time.thread_time() - began_s)


def _make_mistakes(client: CarelessClient) -> None:
    client.send_forbidden_batch()
    client.abandon_batch()
    client.fail_handshake()


def _descriptors(pid: int) -> int:
    with suppress(FileNotFoundError, ProcessLookupError, PermissionError):  # the process has exited
        return len(list(Path(f"/proc/{pid}/fd").iterdir()))
    return 0


@asynccontextmanager
async def _relay(
    receiver: _Receiver, position: Path, urls: str, token: str, ca_file: str
) -> AsyncIterator[int]:
    """Run `bitnexus relay` and its receiver during the block. Yield the relay's process id."""
    environment = {
        "BITNEXUS_NODES": urls,
        "BITNEXUS_TOKEN": token,
        "BITNEXUS_WEBHOOK_SECRET": "whsec_" + base64.b64encode(os.urandom(32)).decode(),
        "SSL_CERT_FILE": ca_file,
    }
    inherited = {name: one for name, one in os.environ.items() if not name.startswith("BITNEXUS_")}
    async with await asyncio.start_server(receiver.serve, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        relay = await asyncio.create_subprocess_exec(
            *(*_BITNEXUS, "relay", url, "--position-file", position, "--prefix", payments.SCOPE),
            env=inherited | environment,
            stdout=asyncio.subprocess.DEVNULL,
        )
        try:
            yield relay.pid
        finally:
            with suppress(ProcessLookupError):
                relay.terminate()
            await relay.wait()


async def _run(directory: Path, minutes: float, findings: list[str]) -> None:
    options = replace(options_for(directory / "cluster", nodes=3), postgres=EMBEDDED, restart=False)
    async with running(options) as stage, AsyncExitStack() as stack:
        if (dsn := stage.cluster.postgres_dsn) is None:
            raise BenchError("the soak test needs the embedded PostgreSQL, which is not available")
        await payments.open_accounts(stage)
        data_dirs = stage.cluster.data_dirs.values()
        backups = f"backup_repository = '{directory / 'backups'}'\nbackup_interval_s = 10\n"
        for file in (data_dir / NODE_FILE for data_dir in data_dirs):
            file.write_text(backups + file.read_text())
        enter, receiver = stack.enter_async_context, _Receiver()
        urls, token, ca_file = await enter(secured(stage))
        client, *nodes = [
            await enter(LedgerClient(one, token=token, ca_file=ca_file))
            for one in (urls, *urls.split(","))
        ]
        relay_pid = await enter(_relay(receiver, directory / "position", urls, token, ca_file))
        careless = [CarelessClient(url, token, ca_file) for url in urls.split(",")]
        findings += await _Soak(stage, nodes, receiver, relay_pid).run(client, careless, minutes)
        first, *others = map(str, data_dirs)
        await output_of(*_BITNEXUS, "verify", "--backup-of", first)
        await output_of(*_BITNEXUS, "verify", "--data-dir", first, "--postgres", dsn)
        for other in others:
            await output_of(*_BITNEXUS, "verify", "--data-dir", other)
        print_line(
            f"Verified the nodes, the backup and PostgreSQL. Webhooks: {receiver.received:,}"
        )


def main(arguments: Sequence[str]) -> int:
    """Run the soak test. If it fails, keep the cluster's files and return 1."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=JUDGED_MINUTES, help="default: 60")
    minutes = parser.parse_args(arguments).minutes
    if not 0 < minutes < math.inf:
        parser.error("--minutes must be a positive number")
    directory = Path(tempfile.mkdtemp(prefix="bitnexus-soak-"))
    print_line(f"Data and logs are in {directory}, which is removed if the test passes.")
    findings: list[str] = []
    try:
        uvloop.run(_run(directory, minutes, findings))
    except* (BenchError, LedgerClientError) as errors:
        findings += map(str, errors.exceptions)
    print_lines([f"FAILED: {finding}" for finding in findings] or ["PASSED"])
    if not findings:
        shutil.rmtree(directory)
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
