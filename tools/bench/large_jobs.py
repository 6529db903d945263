"""Runs one node on a ledger of `large_ledger.py`, and measures each job of `tools.bench.large`."""

from __future__ import annotations

import os
import resource
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Final, NamedTuple
from uuid import UUID, uuid4

import msgspec

from bitnexus import Ledger
from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.payments import MERCHANTS, NAME, WALLETS, ClientPayments, batches, calls
from bitnexus.cluster.bench.processes import find_in, with_children
from bitnexus.cluster.bench.stage import get, parse_metrics, runs_module
from bitnexus.node.config import load_config
from bitnexus.node.index import process as index_process
from tools.bench.aging_cost import measured, settle
from tools.bench.aging_node import DATE_INDEX_METRIC, RunningNode, evict
from tools.bench.large_ledger import PER_BLOCK, SUMMARY_FILE, LargeLedger, transfer_ids

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

CALLS: Final = 1_600
BATCHES: Final = 100
REFUNDS: Final = 500
STATEMENTS: Final = 3
_TIMEOUT_S: Final = 600
_SAVE_S: Final = 1.5
"""The time after which an idle node has begun to save its date index."""


class Figures(NamedTuple):
    """The cost of a job. The first three figures are per call."""

    cpu_ms: float
    elapsed_ms: float
    read_kib: float
    stall_ms: float
    memory_mib: float


class LargeNode(ExitStack):
    """A node and its client, which the `with` block stops. Raises BenchError and OSError."""

    def __init__(self, path: Path, launcher: Sequence[str] = ()) -> None:
        super().__init__()
        self._data_dir, self._launcher, self._random = path / "node1", launcher, Random()
        self._ledger = msgspec.json.decode((path / SUMMARY_FILE).read_bytes(), type=LargeLedger)
        self._url = f"http://127.0.0.1:{load_config(self._data_dir).http_port}"
        self._client = self.enter_context(Ledger(self._url, timeout_s=_TIMEOUT_S))
        self._stall_us = 0.0

    def prepare(self) -> None:
        """Run the node until it has built both indexes and has loaded all accounts."""
        self._start()
        self._drain()
        settle(sys.maxsize)

    def run_jobs(self) -> Iterator[tuple[str, Figures]]:
        """Yield the name and the figures of each job."""
        client, customers, random = self._client, self._ledger.customers, self._random
        mix = calls(ClientPayments(client), random.randrange(100_000), customers)
        batch = batches(client, PER_BLOCK, random, customers)
        evict(self._data_dir)  # cached pages would not count towards the node's limit
        jobs: dict[str, tuple[Callable[[], object], int]] = {
            "cold start": (self._start, 1),
            "first batch": (batch.__next__, 1),
            "payment mix": (mix.__next__, CALLS),
            "batch of 100": (batch.__next__, BATCHES),
            "old refund": (self._refund, REFUNDS),
            "month's statement": (self._read_statement, STATEMENTS),
            "killed index process": (self._kill_index_process, 1),
        }
        for name, (call, count) in jobs.items():
            yield name, self._measure(call, count)
        self._node.process.kill()
        self._node.process.wait()
        yield "restart after SIGKILL", self._measure(self._start, 1)

    def _measure(self, call: Callable[[], object], count: int) -> Figures:
        """Measure sequential calls. All figures but the elapsed time include the deferred work."""
        before_kib, self._stall_us = _read_kib(), 0.0
        with measured() as cost:
            started_s = time.perf_counter()
            for _ in range(count):
                call()
            elapsed_s = time.perf_counter() - started_s
            self._drain()
        return Figures(
            cpu_ms=cost.cpu_s * 1_000 / count,
            elapsed_ms=elapsed_s * 1_000 / count,
            read_kib=(_read_kib() - before_kib) / count,
            stall_ms=self._stall_us / 1_000,
            memory_mib=cost.memory_mib,
        )

    def _drain(self) -> None:
        last = self._metric("applied_index")
        for name in ("indexed_index", DATE_INDEX_METRIC):
            while self._metric(name) < last:
                time.sleep(0.25)
        time.sleep(_SAVE_S)
        settle()
        self._metric("applied_index")

    def _metric(self, name: str) -> float:
        """Return a metric, and keep the longest stall, which each scrape resets."""
        metrics = parse_metrics(get(f"{self._url}/metrics"))
        self._stall_us = max(self._stall_us, metrics["loop_stall_worst_us"])
        return metrics[name]

    def _start(self) -> None:
        log = self._data_dir.with_suffix(".log")
        command = sys.executable, "-P", "-m", "bitnexus.node", "--data-dir", self._data_dir
        with log.open("ab") as file:
            process = self.enter_context(subprocess.Popen([*self._launcher, *command], stderr=file))
        self.callback(process.terminate)
        self._node = RunningNode(process, self._url, log)
        self._pay_when_ready()

    def _pay_when_ready(self) -> None:
        self._node.wait_ready()
        customer = NAME % self._random.choice(self._ledger.customers)
        self._client.transfer(customer, NAME % WALLETS, "1", "EUR", id=uuid4())

    def _refund(self) -> None:
        """Refund a cent of a payment in the older half of the history."""
        block = self._random.randrange(self._ledger.transfers // PER_BLOCK // 2)
        original = UUID(bytes=self._random.choice(transfer_ids(block)))
        self._client.reverse(original, amount="0.01", id=uuid4())

    def _read_statement(self) -> None:
        merchant, ledger = NAME % (WALLETS + self._random.randrange(MERCHANTS)), self._ledger
        pages = self._client.statement(
            merchant, since=ledger.first_day, until=ledger.last_day, page_size=1_000
        )
        if not sum(len(page.rows) for page in pages):
            raise BenchError(f"the statement of {merchant} has no entries")

    def _kill_index_process(self) -> None:
        (killed,) = self._index_processes()
        os.kill(killed, signal.SIGKILL)
        self._node.wait_until(lambda: self._index_processes() - {killed})
        self._pay_when_ready()

    def _index_processes(self) -> set[int]:
        pids = with_children([self._node.process.pid])
        return {pid for pid in pids if runs_module(pid, index_process.__name__)}


def _read_kib() -> float:
    """Return how much the running and the exited descendants have read from disk."""
    total = resource.getrusage(resource.RUSAGE_CHILDREN).ru_inblock * 512
    for pid in with_children([os.getpid()])[1:]:
        with suppress(OSError):
            text = Path(f"/proc/{pid}/io").read_text(encoding="ascii")
            total += int(find_in(text, r"read_bytes: (\d+)")[0])
    return total / 1_024
