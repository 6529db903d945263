"""The interface that each benchmarked peer implements, and the code that measures any peer."""

import asyncio
import json
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from statistics import median
from typing import ClassVar, Final, Protocol, Self

from bitnexus.cluster.bench.figures import BenchError, Measure, Subject, Workload
from bitnexus.cluster.bench.plan import Plan, Trial
from bitnexus.cluster.bench.processes import cpu_s, with_children
from bitnexus.cluster.bench.secure_loads import MIXES
from bitnexus.cluster.bench.stage import BATCH, transaction
from bitnexus.cluster.bench.timings import Timings

HOST: Final = "127.0.0.1"
CONTENT: Final = json.dumps(transaction())
"""The record that every peer stores: the same JSON that this ledger receives."""
CLIENTS: Final = {
    Workload.SEQUENTIAL: 1,
    Workload.SINGLE_64: 64,
    Workload.READ_64: 64,
    Workload.BATCHED: 8,
    Workload.TRANSFER_SEQUENTIAL: 1,
    Workload.TRANSFER_64: 64,
    Workload.TRANSFER_HOT: 64,
    Workload.TRANSFER_BATCHED: 1,
    **{workload: mix.tasks or mix.processes for workload, mix in MIXES.items()},
}
"""The number of closed-loop clients for each workload."""
_FAILOVER_DEADLINE_S: Final = 30.0


class Server(Protocol):
    """A server process of a store."""

    @property
    def pid(self) -> int | None:
        """The process id, or None if the server is not running."""


class Store(ABC):
    """A cluster of a peer's servers, with its data in one directory."""

    name: ClassVar[str]
    install: ClassVar[str]
    """Installation instructions, such as "install Debian's package etcd-server"."""
    acknowledgement: ClassVar[str]
    """What an acknowledged write means, such as "on the disks of a majority, fsynced"."""
    workloads: ClassVar[tuple[Workload, ...]]
    """The supported workloads, in the order to run them."""
    failovers: ClassVar[tuple[Workload, ...]] = ()
    batch: ClassVar[int] = BATCH
    """Transactions per batch request."""
    notes: ClassVar[Mapping[Workload, str]] = {}
    """Conditions that are needed to compare a workload's result fairly."""
    throughput_only: ClassVar[frozenset[Workload]] = frozenset()
    """Workloads whose latencies are meaningless, so that only throughput is reported."""

    leader: str
    servers: Mapping[str, Server]

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    @staticmethod
    @abstractmethod
    def version() -> str | None:
        """Return the installed version, or None if the store is not installed."""

    @abstractmethod
    async def start(self) -> None:
        """Start the servers and wait until all follow one leader. Raises BenchError."""

    @abstractmethod
    async def load(self, workload: Workload, clients: int, seconds: int) -> Timings:
        """Run a workload for `seconds`. Raises BenchError."""

    async def prepare(self, workload: Workload) -> None:  # noqa: B027 - most workloads need nothing
        """Store the data that a workload reads, before the measurement starts."""

    async def fail_over(self) -> None:
        """Kill the leader, and write until a survivor acknowledges it."""
        raise NotImplementedError

    @abstractmethod
    async def end(self) -> None:
        """Kill all servers. Idempotent."""

    @classmethod
    @asynccontextmanager
    async def running(cls, directory: Path) -> AsyncIterator[Self]:
        """Run a new cluster of this store during the block."""
        store = cls(directory)
        try:
            await store.start()
            yield store
        finally:
            await store.end()

    @classmethod
    def subject(cls) -> Subject:
        return Subject(
            name=cls.name,
            version=cls.version() or "unknown",
            acknowledgement=cls.acknowledgement,
        )

    def processes(self, *names: str) -> list[int]:
        """Return the pids of the named servers (default: all) and of their descendants.

        Descendants matter because PostgreSQL starts a process for each connection.
        """
        pids = [self.servers[name].pid for name in names or self.servers]
        return with_children(pid for pid in pids if pid is not None)


async def measure(store: Store, workload: Workload, plan: Plan) -> tuple[Trial, str]:
    """Measure one workload on a running store. Return the values and their note."""
    if workload in store.failovers:
        return await _measure_failovers(store, workload, plan.failovers)
    is_batched = workload in {Workload.BATCHED, Workload.TRANSFER_BATCHED}
    clients, batch = CLIENTS[workload], store.batch if is_batched else 1
    await store.prepare(workload)
    before_s = cpu_s(store.processes())
    timings = await store.load(workload, clients, max(1, round(plan.seconds)))
    values = timings.measures(batch=batch, used_s=cpu_s(store.processes()) - before_s)
    if clients == 1 and not is_batched:
        del values[Measure.PER_S]  # implied by the latency
    if workload in MIXES and MIXES[workload].per_s:
        del values[Measure.PER_S]  # the rate is given
    if workload in store.throughput_only:
        del values[Measure.P50_MS], values[Measure.P99_MS]
    return values, store.notes.get(workload, "")


async def _measure_failovers(store: Store, workload: Workload, times: int) -> tuple[Trial, str]:
    """Time `kill -9` of the leader until the next acknowledged write, on new clusters."""
    await store.end()  # free the machine for the new clusters
    loop = asyncio.get_running_loop()
    times_ms = []
    for number in range(times):
        directory = store.directory / f"{workload.name}-{number}"
        directory.mkdir()
        async with type(store).running(directory) as fresh:
            began = loop.time()
            with suppress(TimeoutError):
                async with asyncio.timeout(_FAILOVER_DEADLINE_S):
                    await fresh.fail_over()
                times_ms.append(1_000 * (loop.time() - began))
    if not times_ms:
        raise BenchError(f"no surviving node accepted a write within {_FAILOVER_DEADLINE_S:g} s")
    notes = [store.notes.get(workload, "")]
    if len(times_ms) < times:
        lost = times - len(times_ms)
        notes.append(f"{lost} of {times} clusters took no write in {_FAILOVER_DEADLINE_S:g} s")
    values = {Measure.P50_MS: median(times_ms), Measure.WORST_MS: max(times_ms)}
    return values, "; ".join(filter(None, notes))
