"""`bitnexus bench growth`: measures a cluster as its chain grows to millions of transactions.

Three nodes receive batches with random or time-ordered ids. The same measurements are repeated at
each size. At the end, a new node joins, and a stopped node's chain is verified and its index
rebuilt.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from threading import Lock
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.bench.connection import Connection, make_get, make_post
from bitnexus.cluster.bench.figures import BenchError, EndFigures, Growth, SizeFigures
from bitnexus.cluster.bench.growth import verify_mb_per_s
from bitnexus.cluster.bench.machine import describe_commit, describe_machine, describe_versions
from bitnexus.cluster.bench.probe import HASHED_BYTES, probe_sha256
from bitnexus.cluster.bench.processes import cpu_s, own_memory_mib
from bitnexus.cluster.bench.stage import (
    BATCH,
    SUBMIT_PATH,
    options_for,
    post,
    running,
    transaction,
    wait_applied,
)
from bitnexus.cluster.bench.timings import Timings
from bitnexus.cluster.local.directory import free_ports
from bitnexus.cluster.local.process import Backoff, Program, SupervisedProcess
from bitnexus.cluster.local.supervisor import node_command
from bitnexus.cluster.new.node import NewNode, init_node, introduce
from bitnexus.consensus.block import encode_transaction
from bitnexus.node.config import CHAIN_DIRECTORY, INDEX_DIRECTORY
from bitnexus.node.index.batches import apply_through
from bitnexus.node.index.stored import open_index
from bitnexus.node.protocol.input.uuid7 import Uuid7Source, uuid_text
from bitnexus.node.recovery.bootstrap import MEMBER_FILE
from bitnexus.storage.chain.store import ChainStore

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from bitnexus.cluster.bench.stage import Stage

SIZES: Final = (100_000, 1_000_000, 5_000_000, 10_000_000)
_NODES: Final = 3
_LAST: Final = 500_000
"""The number of most recent transactions over which throughput is measured at each size."""
_LOOKUPS: Final = 400
_PAGE: Final = 100
CONNECTIONS: Final = 8
USERS: Final = 100_000
REGULARS: Final = 40
"""The number of heavy users. They get a tenth of all transactions, so their histories are long."""
_PAUSE_S: Final = 0.05
_TEXT: Final = (
    '{"id":"%s","user_id":"user-%06d","kind":"deposit","payload":'
    '{"amount":12345,"currency":"EUR","memo":"benchmark transaction"}}'
)
_REQUEST_TIMEOUT_S: Final = 10.0
_HASHING_S: Final = 1.0
_STOP_S: Final = 10.0
_JOINING: Final = "node-that-joins"


async def measure_growth(
    directory: Path, transactions: int, *, time_ordered: bool, report: Callable[[str], None]
) -> Growth:
    """Load `transactions` (a multiple of BATCH) into a new cluster, measuring at each size.

    Raises:
        BenchError, OSError: the cluster failed.
    """
    reached = [size for size in SIZES if size < transactions] + [transactions]
    sizes: list[SizeFigures] = []
    async with running(options_for(directory, nodes=_NODES)) as stage:
        grown = _Ledger(stage, Loader(await stage.leader_url() + SUBMIT_PATH, time_ordered))
        for size in reached:
            report(f"loading up to {size:,} transactions")
            count = min(size - grown.loader.recorded, _LAST)
            await asyncio.to_thread(grown.loader.load, size - grown.loader.recorded - count)
            await stage.rest()
            sizes.append(await _measure_size(grown, count, directory))
            report(f"at {size:,}: {sizes[-1].per_s:,.0f} transactions/s")
        end = await measure_end(stage, directory, transactions, report=report)
    return Growth(
        measured_at=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        commit=describe_commit(),
        machine=describe_machine(directory),
        versions=describe_versions(),
        time_ordered_ids=time_ordered,
        raw_bytes_each=raw_bytes(),
        sizes=tuple(sizes),
        end=EndFigures(**end),
    )


@dataclass(frozen=True, slots=True)
class _Ledger:
    stage: Stage
    loader: Loader

    async def load(self, count: int) -> tuple[float, float]:
        """Record and index `count` more transactions. Return the elapsed and total CPU seconds."""
        processes = self.stage.all_processes()
        used_s, started = cpu_s(processes), time.perf_counter()
        await asyncio.to_thread(self.loader.load, count)
        await self.stage.rest()
        return time.perf_counter() - started, cpu_s(processes) - used_s


async def _measure_size(grown: _Ledger, count: int, directory: Path) -> SizeFigures:
    """Record `count` more transactions, and compare the grown cluster with a new cluster.

    A machine's speed can vary by 50 % from hour to hour. The new cluster is therefore loaded
    halfway through, and reads alternate between the two. Both serve the reads from a restarted
    follower with a cold block cache.
    """
    half = (count // BATCH + 1) // 2 * BATCH
    first_s, first_cpu_s = await grown.load(half)
    with TemporaryDirectory(dir=directory) as own:
        async with running(options_for(Path(own), nodes=_NODES)) as stage:
            url = await stage.leader_url() + SUBMIT_PATH
            small = _Ledger(stage, Loader(url, grown.loader.time_ordered))
            small_s, _ = await small.load(half)
            second_s, second_cpu_s = await grown.load(count - half)
            figures = _sizes_of(grown)
            small_url, _ = await small.stage.restart_follower()
            grown_url, restart_s = await grown.stage.restart_follower()
            asked = (small_url, small.loader), (grown_url, grown.loader)
            small_found, found = await asyncio.to_thread(_look_up, *asked)
    del small_found["bare"]
    return SizeFigures(
        transactions=grown.loader.recorded,
        per_s=count / (first_s + second_s),
        fresh_per_s=half / small_s,
        cpu_us_each=(first_cpu_s + second_cpu_s) * 1_000_000 / count,
        restart_s=restart_s,
        **figures,
        **_latencies(found),
        **{f"fresh_{name}": value for name, value in _latencies(small_found).items()},
    )


def _latencies(found: dict[str, Timings]) -> dict[str, float]:
    """Return the percentiles keyed by their `SizeFigures` field names."""
    p50 = {f"{what}_p50_ms": timings.p50_ms for what, timings in found.items()}
    return p50 | {f"{what}_p99_ms": timings.p99_ms for what, timings in found.items()}


def _sizes_of(ledger: _Ledger) -> dict[str, float]:
    """Return the nodes' disk and memory use, keyed by their `SizeFigures` field names."""
    stage = ledger.stage
    memory = [
        (own_memory_mib([main]), own_memory_mib(children))
        for main, *children in (stage.processes(name) for name in stage.urls)
    ]
    disk_bytes_each = stage.disk_bytes() / ledger.loader.recorded
    return {
        "disk_bytes_each": disk_bytes_each,
        "disk_ratio": disk_bytes_each / raw_bytes(),
        "node_mib": max(main for main, _ in memory),
        "index_mib": max(index for _, index in memory),
    }


def _look_up(*asked: tuple[str, Loader]) -> list[dict[str, Timings]]:
    """Time history pages, receipts and /livez, alternating between the given nodes.

    The first half is a warm-up, because a restarted node loads and verifies its filters on first
    use.
    """
    latencies: list[dict[str, list[float]]] = [
        {"page": [], "receipt": [], "bare": []} for _ in asked
    ]
    with ExitStack() as open_connections:
        connections = [open_connections.enter_context(Connection(url)) for url, _ in asked]
        random = Random(2)
        for _ in range(2 * _LOOKUPS):
            user = f"user-{random.randrange(REGULARS):06d}"
            for (url, loader), connection, its in zip(asked, connections, latencies, strict=True):
                targets = (
                    f"{SUBMIT_PATH}/{user}?limit={_PAGE}&order=asc&consistency=local",
                    f"/api/v1/ledger/receipts/{random.choice(loader.ids)}?consistency=local",
                    "/livez",
                )
                for target, of_one_kind in zip(targets, its.values(), strict=True):
                    of_one_kind.append(_ask(connection, url, target))
    return [{what: Timings.of(each[_LOOKUPS:]) for what, each in its.items()} for its in latencies]


def _ask(connection: Connection, url: str, target: str) -> float:
    request = make_get(url + target)
    asked = time.perf_counter()
    response = connection.exchange(request)
    latency = time.perf_counter() - asked
    if response.status != HTTPStatus.OK:
        raise BenchError(f"{target} returned status {response.status}: {response.body[:200]!r}")
    return latency


def raw_bytes() -> int:
    """Return the encoded size of one benchmark transaction."""
    loaded = transaction() | {"user_id": "user-000000"}
    return len(encode_transaction(transaction_id=bytes(16), **loaded))  # type: ignore[arg-type]  # keys match


@dataclass
class Loader:
    """Submits batches to one node from blocking threads, and remembers one id from each batch.

    Bodies are built from a text template, to take little CPU time away from the nodes.
    """

    url: str
    time_ordered: bool
    ids: list[str] = field(default_factory=list)
    recorded: int = 0

    def __post_init__(self) -> None:
        self._lock = Lock()
        self._time_ordered_ids = Uuid7Source()
        self._random = Random(1)

    def load(self, count: int) -> None:
        """Record `count` transactions, which must be a multiple of BATCH.

        Raises:
            OSError, BenchError: a batch was not recorded.
        """
        assert count % BATCH == 0, "count must be a multiple of BATCH"
        waiting = iter(range(count // BATCH))
        with ThreadPoolExecutor(CONNECTIONS) as pool:
            for sending in [pool.submit(self._send, waiting) for _ in range(CONNECTIONS)]:
                sending.result()
        self.recorded += count

    def _send(self, waiting: Iterator[int]) -> None:
        with Connection(self.url) as connection:
            for _ in waiting:
                request = make_post(self.url, self._make_body())
                response = connection.exchange(request)
                while response.status == HTTPStatus.TOO_MANY_REQUESTS:
                    time.sleep(_PAUSE_S)
                    response = connection.exchange(request)
                if response.status != HTTPStatus.CREATED:
                    raise BenchError(
                        f"a batch returned status {response.status}: {response.body[:200]!r}"
                    )

    def _make_body(self) -> bytes:
        with self._lock:
            if self.time_ordered:
                ids = [uuid_text(self._time_ordered_ids.next_bytes()) for _ in range(BATCH)]
            else:
                ids = [uuid_text(os.urandom(16)) for _ in range(BATCH)]
            users = self._random.choices(range(USERS), k=BATCH - BATCH // 10)
            users += self._random.choices(range(REGULARS), k=BATCH // 10)
            self.ids.append(ids[self._random.randrange(BATCH)])
        texts = ",".join([_TEXT % pair for pair in zip(ids, users, strict=True)])
        return b'{"transactions":[' + texts.encode() + b"]}"


async def measure_end(
    stage: Stage, directory: Path, transactions: int, *, report: Callable[[str], None]
) -> dict[str, float]:
    """Measure catch-up, verification and index rebuild, keyed by `EndFigures` field names."""
    report("adding a new node")
    catch_up_s = await _catch_up(stage, directory)
    leader = await stage.leader()
    away = next(name for name in stage.urls if name != leader)
    await stage.cluster.stop_node(away)
    data_dir = stage.cluster.data_dirs[away]
    report("verifying a chain")
    sha256 = await asyncio.to_thread(probe_sha256, _HASHING_S)
    verified = await asyncio.to_thread(verify_mb_per_s, data_dir)
    report("rebuilding an index")
    rebuild_s = await asyncio.to_thread(_rebuild_index, data_dir)
    return {
        "verify_mb_per_s": verified,
        "sha256_mb_per_s": sha256.per_s * HASHED_BYTES / 1_000_000,
        "rebuild_s": rebuild_s,
        "rebuild_per_s": transactions / rebuild_s,
        "catch_up_s": catch_up_s,
        "catch_up_per_s": transactions / catch_up_s,
    }


async def _catch_up(stage: Stage, directory: Path) -> float:
    """Add a new node, and return the seconds until it has applied all committed blocks."""
    url = await stage.leader_url()
    peer, http = free_ports("127.0.0.1", 2, taken=stage.cluster.directory.ports)
    new = NewNode(
        data_dir=directory / _JOINING,
        name=_JOINING,
        peer=f"127.0.0.1:{peer}",
        http=f"127.0.0.1:{http}",
    )
    await asyncio.to_thread(
        lambda: init_node(new, introduce(url, cluster_id=None, timeout_s=_REQUEST_TIMEOUT_S))
    )
    program = Program(
        name=_JOINING, command=node_command(new.data_dir), log=new.data_dir / "log", restart=False
    )
    node = SupervisedProcess(program, report=lambda _line: None, backoff=Backoff())
    await node.start()
    try:
        target = (await stage.metrics(await stage.leader()))["commit_index"]
        started = time.perf_counter()
        member = (new.data_dir / MEMBER_FILE).read_bytes()
        await asyncio.to_thread(post, f"{url}/api/v1/cluster/members", member)
        await wait_applied(f"http://{new.http}", target)
        return time.perf_counter() - started
    finally:
        await node.stop(deadline_s=_STOP_S)


def _rebuild_index(data_dir: Path) -> float:
    shutil.rmtree(data_dir / INDEX_DIRECTORY)
    with closing(ChainStore.open(data_dir / CHAIN_DIRECTORY, readonly=True)) as store:
        started = time.perf_counter()
        index = open_index(data_dir, cluster_id=store.cluster_id, readonly=False)
        with closing(index):
            apply_through(store, index, store.last_index, report=lambda *_: None)
        return time.perf_counter() - started
