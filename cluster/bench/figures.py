"""The benchmark workloads and measures, and the JSON format of result files.

A figure is one value for a subject (this ledger, another store or the machine), a workload and a
measure. Figures are comparable only within one run on one machine, so a result records the machine,
the commit and the library versions. Files of another format version are rejected.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from pathlib import Path

FORMAT: Final = 1


class Workload(StrEnum):
    SEQUENTIAL = "sequential submits"
    SEQUENTIAL_FOLLOWER = "sequential submits through a follower"
    SINGLE_64 = "64 clients, single submits"
    SINGLE_256 = "256 clients, single submits"
    CLIENT_64 = "Python client over HTTP, 64 at once"
    BATCHED = "batched submits"
    BATCHED_RANDOM = "batched submits, random ids"
    OVERLOAD = "load beyond capacity"
    PORT_SEQUENTIAL = "client port, sequential submits"
    PORT_64 = "client port, 64 clients"
    PORT_64_APART = "client port, 64 connections"
    PORT_256 = "client port, 256 clients"
    PORT_BATCHED = "client port, batched submits"
    PORT_READY = "client port, batches encoded beforehand"
    READ_64 = "64 clients, linearizable reads"
    LOCAL_READ_64 = "64 clients, local reads"
    HISTORY = "user history page"
    TRANSFER_SEQUENTIAL = "sequential transfers"
    TRANSFER_64 = "64 clients, single transfers"
    TRANSFER_TASKS = "Python tasks, single transfers"
    TRANSFER_HOT = "64 clients, transfers to one account"
    TRANSFER_BATCHED = "batched transfers"
    TRANSFER_SKEWED = "batched transfers, skewed accounts"
    TRANSFER_SIGNED = "batched signed transfers"
    HOLD_BATCHED = "batched holds"
    CAPTURE_BATCHED = "batched captures"
    EXPIRY = "expiries"
    PAYMENTS = "payment mix"
    PAYMENTS_SEQUENTIAL = "payment mix, sequential"
    PAYMENTS_8 = "payment mix, 8 workers"
    PAYMENTS_32 = "payment mix, 32 workers"
    PAYMENTS_LOW_RATE = "payment mix, 20 per second"
    PAYMENTS_RATE = "payment mix, 200 per second"
    ONE_FEE = "payment mix, one fee account"
    ONE_FEE_8 = "payment mix, 8 workers, one fee account"
    ONE_FEE_32 = "payment mix, 32 workers, one fee account"
    ONE_FEE_RATE = "payment mix, 200 per second, one fee account"
    PAYMENTS_SPREAD = "payment mix, 32 workers, an address per node"
    PAYMENTS_BATCHED = "batched transfers, text ids and a scoped token"
    BALANCES_8 = "balances, 8 workers"
    LOCAL_BALANCES_8 = "local balances, 8 workers"
    MANY_BALANCES_8 = "50 balances per call, 8 workers"
    PAGES_8 = "pages of old entries, 8 workers"
    COPY_PAGES_8 = "pages from the copy, 8 workers"
    PARTITIONED_PAGES_8 = "pages from the copy with 11 partitions, 8 workers"
    APPLICATION = "payments of an application that also reads"
    FOLLOWER_PAGES = "payments of an application that reads pages at followers"
    LOCAL_PAGES = "payments of an application that reads local pages at followers"
    COPY_PAGES = "payments of an application that reads pages from the copy"
    MIXED = "batches, half submits and half transfers"
    TRANSFER_STALL = "stall of the event loop under batched transfers"
    SIGNED_STALL = "stall of the event loop under batched signed transfers"
    BALANCE_64 = "64 clients, linearizable balance reads"
    BALANCE = "sequential balance reads"
    STATEMENT = "sequential statement pages"
    RESTART = "restart of a killed follower"
    TRANSFER_COLD = "batched transfers after a restart of all nodes"
    RECOVERY = "recovery of the throughput after a restart of all nodes"
    RECOVERY_KILLED = "recovery of the throughput after all nodes were killed"
    TRIAL_BALANCE = "trial balance"
    TRIAL_BALANCE_LATE = "trial balance by a booking date after all transfers"
    TRIAL_BALANCE_EARLY = "trial balance by a booking date before all transfers"
    BUSY_BALANCE = "balance of an account with many entries"
    PAST_BALANCE = "past balance of an account with many entries"
    IMPORT_JSON = "submit --file, JSON lines"
    IMPORT_CSV = "submit --file, CSV"
    VERIFY_COMMAND = "verify --data-dir"
    FAILOVER = "failover, default timeouts"
    FAILOVER_TUNED = "failover, tuned timeouts"
    IDLE = "idle servers"
    MEMORY = "memory of a node"
    CATCH_UP = "catch-up of an empty node"
    VERIFY = "verify the chain"
    CHECKPOINT = "checkpoint to PostgreSQL"
    BARE_COPY = "bare COPY to PostgreSQL"
    PAYLOAD_100 = "64 clients, payload of 100 B"
    PAYLOAD_1K = "64 clients, payload of 1 KB"
    PAYLOAD_16K = "64 clients, payload of 16 KB"
    NODES_1 = "64 clients, one node"
    NODES_5 = "64 clients, five nodes"
    STALL = "stall of the event loop under batches"
    FDATASYNC = "fdatasync"
    LMDB_1 = "durable LMDB commit, one environment"
    LMDB_3 = "durable LMDB commit, three environments at once"
    ZEROMQ = "ZeroMQ round trip"
    SHA256 = "SHA-256 of 1 MiB pieces"
    ED25519 = "Ed25519 verification by three nodes"
    HTTP_ECHO = "HTTP echo on the same server stack"


COPY_WORKLOADS: Final = frozenset(
    {Workload.COPY_PAGES_8, Workload.PARTITIONED_PAGES_8, Workload.COPY_PAGES}
)
"""The workloads that need a PostgreSQL server with TLS, which only `tools.bench` starts."""


class Measure(StrEnum):
    """The quantity that a figure measures, including its unit."""

    P50_MS = "p50, ms"
    P99_MS = "p99, ms"
    WORST_MS = "worst, ms"
    PER_S = "per s"
    MB_PER_S = "MB/s"
    CPU_MS_PER_1000 = "CPU of all servers, ms per 1,000"
    LOOP_MS_PER_1000 = "CPU of the busiest event loop, ms per 1,000"
    CAPACITY_PER_S = "calculated capacity with a machine per node, per s"
    CORE_PERCENT = "CPU of all servers, % of a core"
    COMMAND_CPU_S = "CPU of the command, s"
    SERVER_CPU_S = "CPU of all servers, s"
    START_MS = "start until a leader, ms"
    MIB = "MiB"
    DISK_BYTES = "disk of a node, bytes each"

    @property
    def is_better_higher(self) -> bool:
        return self in {Measure.PER_S, Measure.MB_PER_S, Measure.CAPACITY_PER_S}


class Figure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One measured value: the median over the rounds, unless the measure specifies otherwise."""

    subject: str
    workload: Workload
    measure: Measure
    value: float
    note: str = ""
    """The conditions of the measurement. Runs are compared only if their notes are equal."""


class Subject(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A system that was benchmarked."""

    name: str
    version: str
    acknowledgement: str
    """What an acknowledged write means, such as "on the disks of a majority, fsynced"."""
    is_durable: bool
    """True if an acknowledged write is on disk on a majority of nodes, as in this ledger."""
    own_protocol: tuple[Workload, ...] = ()
    """Workloads that use the store's native protocol and are compared with the client port."""


class BenchError(Exception):
    """A workload failed or a result file is unusable. The message is one line."""


class Machine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    cpu: str
    cores: int
    memory_mib: int
    kernel: str
    disk: str
    """The file system that held the data directories."""


class LoadPoint(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The result of offering open-loop load at one rate, counted in transactions.

    Latencies start at the scheduled send time of a request, and are None if nothing was accepted.
    Shares are fractions of the offered load.
    """

    subject: str
    shape: str
    """Description of a request's contents."""
    multiple: float
    """The offered rate as a multiple of the capacity measured just before."""
    offered_per_s: float
    goodput_per_s: float
    """Transactions accepted per second during the measurement period."""
    p50_ms: float | None
    p99_ms: float | None
    refused_share: float
    """The share of transactions rejected with status 429."""
    failed_share: float
    """The share that failed with a status other than 429 or with a broken connection."""
    unserved_share: float
    """The share that got no response in time, usually because no connection was free."""
    answer_p99_ms: float | None = None
    """p99 latency of accepted requests, measured from the actual send time."""
    stall_ms: float | None = None
    """The worst event-loop timer delay on any node during the load."""
    elections: int | None = None
    """Number of elections during the load."""
    memory_mib: float | None = None
    """Anonymous memory of the leader and its index process at the end of the load."""


class Skipped(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    what: str
    why: str


class Run(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    format: int = FORMAT
    measured_at: str
    """The time of the run, in RFC 3339 format and UTC."""
    commit: str
    machine: Machine
    versions: dict[str, str] = {}


class Result(Run, frozen=True, forbid_unknown_fields=True, kw_only=True):
    seconds: float
    """Duration of each round."""
    rounds: int
    """Number of rounds that each median is taken over."""
    subjects: tuple[Subject, ...] = ()
    figures: tuple[Figure, ...] = ()
    load: tuple[LoadPoint, ...] = ()
    skipped: tuple[Skipped, ...] = ()


class SizeFigures(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    transactions: int
    per_s: float
    """Transactions committed and indexed per second, over the last 500,000."""
    fresh_per_s: float | None = None
    """The throughput of a new cluster for half as many transactions, measured halfway through."""
    cpu_us_each: float
    """CPU time per transaction, summed over all processes of all nodes."""
    disk_bytes_each: float
    """Size of one node's chain and index, per transaction."""
    disk_ratio: float
    """`disk_bytes_each` divided by the encoded size of a transaction."""
    node_mib: float
    index_mib: float
    """The highest RssAnon of any node's main process and index process, respectively."""
    restart_s: float
    """Time from the restart of a killed follower until it is ready."""
    page_p50_ms: float
    page_p99_ms: float
    receipt_p50_ms: float
    receipt_p99_ms: float
    """Read latencies on the restarted follower, whose block cache is cold."""
    fresh_page_p50_ms: float | None = None
    fresh_page_p99_ms: float | None = None
    fresh_receipt_p50_ms: float | None = None
    fresh_receipt_p99_ms: float | None = None
    """The same latencies on the new cluster, measured with alternating requests."""
    bare_p50_ms: float | None = None
    bare_p99_ms: float | None = None
    """Latency of a request that reads no data: the baseline for the lookups above."""


class EndFigures(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    verify_mb_per_s: float
    sha256_mb_per_s: float
    """SHA-256 throughput on one core in 1 MiB pieces, measured just before verification."""
    rebuild_s: float
    rebuild_per_s: float
    catch_up_s: float
    catch_up_per_s: float


class Growth(Run, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The result of `bitnexus bench growth`."""

    time_ordered_ids: bool
    raw_bytes_each: int
    sizes: tuple[SizeFigures, ...]
    end: EndFigures


def write_result(result: Result | Growth, path: Path) -> None:
    text = msgspec.json.format(msgspec.json.encode(result), indent=2)
    try:
        path.write_bytes(text + b"\n")
    except OSError as error:
        raise BenchError(f"cannot write {path}: {error.strerror}") from error


def read_any(path: Path) -> Result | Growth:
    """Read a result file of either kind. Raises BenchError if it is unreadable or invalid."""
    try:
        data = path.read_bytes()
        is_growth = "sizes" in msgspec.json.decode(data, type=dict[str, msgspec.Raw])
        kind: type[Result | Growth] = Growth if is_growth else Result
        result = msgspec.json.decode(data, type=kind)
    except OSError as error:
        raise BenchError(f"cannot read {path}: {error.strerror}") from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise BenchError(f"{path} is not a benchmark result file: {error}") from error
    if result.format != FORMAT:
        raise BenchError(f"{path} has unsupported format {result.format} (expected {FORMAT})")
    return result


def read_result(path: Path) -> Result:
    """Read a `bitnexus bench` result file. Raise BenchError if it is invalid or a growth result."""
    result = read_any(path)
    if isinstance(result, Growth):
        detail = "is a growth result, which cannot be compared: use `bitnexus bench show`"
        raise BenchError(f"{path} {detail}")
    return result
