"""What a peer of the benchmark is: how it is started, how clients load it, and what it promises.

Each is measured in the same way, on fresh servers that have the machine to themselves. Relies on
`cluster.local` for processes.
"""

from __future__ import annotations

import asyncio
import json
from abc import ABC, abstractmethod
from contextlib import asynccontextmanager, suppress
from statistics import median
from typing import TYPE_CHECKING, ClassVar, Final, Protocol, Self

from bitnexus.cluster.bench.failover import TUNED_ELECTION_MS, TUNED_HEARTBEAT_MS
from bitnexus.cluster.bench.figures import BenchError, Measure, Subject, Workload
from bitnexus.cluster.bench.processes import cpu_s, idle_percent, own_memory_mib, with_children
from bitnexus.cluster.bench.stage import BATCH, transaction

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping
    from pathlib import Path

    from bitnexus.cluster.bench.plan import Plan, Trial
    from bitnexus.cluster.bench.timings import Timings

HOST: Final = "127.0.0.1"
CONTENT: Final = json.dumps(transaction())
"""What every subject is given to keep, as often as it can: what this ledger is given."""
CLIENTS: Final = {
    Workload.SEQUENTIAL: 1,
    Workload.SINGLE_64: 64,
    Workload.SINGLE_256: 256,
    Workload.READ_64: 64,
    Workload.LOCAL_READ_64: 64,
    Workload.PORT_SEQUENTIAL: 1,
    Workload.PORT_64: 64,
    Workload.PORT_256: 256,
    Workload.BATCHED: 8,
}
"""How many load a store at once, each waiting for its answer."""
TUNED_NOTE: Final = (
    f"heartbeat {TUNED_HEARTBEAT_MS} ms, "
    f"election timeout {TUNED_ELECTION_MS[0]} to {TUNED_ELECTION_MS[1]} ms"
)
_FAILOVER_DEADLINE_S: Final = 30.0


class Server(Protocol):
    """A process of a store."""

    @property
    def pid(self) -> int | None:
        """Its id while it runs."""


class Store(ABC):
    """Servers that keep their data in a folder."""

    name: ClassVar[str]
    install: ClassVar[str]
    """How a person gets it, such as "install Debian's package etcd-server"."""
    acknowledgement: ClassVar[str]
    """What an acknowledged write means, such as "on the disks of a majority, fsynced"."""
    is_durable: ClassVar[bool] = True
    own_protocol: ClassVar[tuple[Workload, ...]] = ()
    workloads: ClassVar[tuple[Workload, ...]]
    """What it is loaded with, in a good order."""
    failovers: ClassVar[tuple[Workload, ...]] = ()
    batch: ClassVar[int] = BATCH
    """Transactions in one request of a batch."""
    notes: ClassVar[Mapping[Workload, str]] = {}
    """What a reader must know to compare it fairly."""
    rates_alone: ClassVar[frozenset[Workload]] = frozenset()
    """Where its latencies say nothing."""

    leader: str
    servers: Mapping[str, Server]

    def __init__(self, folder: Path, *, is_tuned: bool = False) -> None:
        """`is_tuned`: with the short timeouts of the tuned failover."""
        self.folder = folder
        self.is_tuned = is_tuned

    @staticmethod
    @abstractmethod
    def version() -> str | None:
        """What the installed program says; None where it is not installed."""

    @abstractmethod
    async def start(self) -> None:
        """Start the servers, and wait until all follow one leader; raises BenchError."""

    @abstractmethod
    async def load(self, workload: Workload, clients: int, seconds: int) -> Timings:
        """Load it for so long; raises BenchError."""

    @abstractmethod
    async def fill(self, transactions: int) -> str:
        """Keep so many, before the leader's memory is read; what there is then, in words."""

    async def fail_over(self) -> None:
        """Kill the leader, and write until a survivor acknowledges it."""
        raise NotImplementedError

    @abstractmethod
    async def end(self) -> None:
        """Kill what runs; harmless when repeated."""

    @classmethod
    @asynccontextmanager
    async def running(cls, folder: Path, *, is_tuned: bool = False) -> AsyncIterator[Self]:
        """One that runs within the block."""
        store = cls(folder, is_tuned=is_tuned)
        try:
            await store.start()
            yield store
        finally:
            await store.end()

    @classmethod
    def subject(cls) -> Subject:
        """As results describe it."""
        return Subject(
            name=cls.name,
            version=cls.version() or "unknown",
            acknowledgement=cls.acknowledgement,
            is_durable=cls.is_durable,
            own_protocol=cls.own_protocol,
        )

    def processes(self, *names: str) -> list[int]:
        """The processes of some servers, or of all, with everything that they have started.

        PostgreSQL has a process for each connection, whose time counts all the same.
        """
        pids = [self.servers[name].pid for name in names or self.servers]
        return with_children(pid for pid in pids if pid is not None)


async def measure(store: Store, workload: Workload, plan: Plan) -> tuple[Trial, str]:
    """One workload on a store that runs: the values, and on which terms. Raises BenchError."""
    if workload is Workload.IDLE:
        return {Measure.CORE_PERCENT: await idle_percent(store.processes(), plan.seconds)}, ""
    if workload is Workload.MEMORY:
        note = await store.fill(plan.transactions)
        return {Measure.MIB: own_memory_mib(store.processes(store.leader))}, note
    if workload in store.failovers:
        return await _measure_failovers(store, workload, plan.failovers)
    clients, batch = CLIENTS[workload], store.batch if workload is Workload.BATCHED else 1
    before_s = cpu_s(store.processes())
    timings = await store.load(workload, clients, max(1, round(plan.seconds)))
    values = timings.measures(batch=batch, used_s=cpu_s(store.processes()) - before_s)
    if clients == 1:
        del values[Measure.PER_S]  # it says what the latency does
    if workload in store.rates_alone:
        del values[Measure.P50_MS], values[Measure.P99_MS]
    return values, store.notes.get(workload, "")


async def _measure_failovers(store: Store, workload: Workload, times: int) -> tuple[Trial, str]:
    """`kill -9` of the leader until a survivor acknowledges a write; on fresh nodes each time."""
    await store.end()  # it is only in the way by now
    is_tuned = workload is Workload.FAILOVER_TUNED
    loop = asyncio.get_running_loop()
    times_ms = []
    for number in range(times):
        folder = store.folder / f"{workload.name}-{number}"
        folder.mkdir()
        async with type(store).running(folder, is_tuned=is_tuned) as fresh:
            began = loop.time()
            with suppress(TimeoutError):
                async with asyncio.timeout(_FAILOVER_DEADLINE_S):
                    await fresh.fail_over()
                times_ms.append(1_000 * (loop.time() - began))
    if not times_ms:
        raise BenchError(f"no survivor took a write within {_FAILOVER_DEADLINE_S:g} s")
    notes = [TUNED_NOTE if is_tuned else store.notes.get(workload, "")]
    if len(times_ms) < times:
        lost = times - len(times_ms)
        notes.append(f"{lost} of {times} clusters took no write in {_FAILOVER_DEADLINE_S:g} s")
    values = {Measure.P50_MS: median(times_ms), Measure.WORST_MS: max(times_ms)}
    return values, "; ".join(filter(None, notes))
