"""What a benchmark measures, and the file that keeps it, so that the past stays comparable.

A figure belongs to a subject (this ledger, a peer, the machine itself), a workload and a measure.
Only figures of one run on one machine may be compared, as ratios; so a result tells on which
machine, of which commit and with which libraries it was measured. Files of another format are
refused: nothing is guessed. Relies on msgspec.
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
    HTTP_ECHO = "HTTP echo on the same server stack"


class Measure(StrEnum):
    """Which number it is; its unit is part of the name."""

    P50_MS = "p50, ms"
    P99_MS = "p99, ms"
    WORST_MS = "worst, ms"
    PER_S = "per s"
    MB_PER_S = "MB/s"
    CPU_MS_PER_1000 = "CPU of all servers, ms per 1,000"
    CORE_PERCENT = "CPU of all servers, % of a core"
    MIB = "MiB"

    @property
    def is_better_higher(self) -> bool:
        return self in {Measure.PER_S, Measure.MB_PER_S}


class Figure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One measured value: the median of the run's rounds, unless the measure says otherwise."""

    subject: str
    workload: Workload
    measure: Measure
    value: float
    note: str = ""
    """What the reader must know to compare it fairly."""


class Subject(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Something that was measured."""

    name: str
    version: str
    acknowledgement: str
    """What an acknowledged write means, such as "on the disks of a majority, fsynced"."""
    is_durable: bool
    """Whether an acknowledged write is on the disks of a majority of several: who has no such
    disks promises less than this ledger."""
    own_protocol: tuple[Workload, ...] = ()
    """What it was asked in a protocol of its own: held beside this ledger's client port as well."""


class BenchError(Exception):
    """A workload, or a file of results, that is of no use; the message is one line."""


class Machine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    cpu: str
    cores: int
    memory_mib: int
    kernel: str
    disk: str
    """The file system that the ledgers were on."""


class LoadPoint(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """What became of load offered at a rate that nothing slows down, in transactions.

    Latencies count from the moment at which a request was to be sent, not from when it could be.
    The shares are of what was offered. No latency: nothing was accepted.
    """

    subject: str
    shape: str
    """What one request holds."""
    multiple: float
    """Of the capacity measured just before."""
    offered_per_s: float
    goodput_per_s: float
    """Accepted within the time of the load."""
    p50_ms: float | None
    p99_ms: float | None
    refused_share: float
    """Answered 429."""
    failed_share: float
    """Answered with another error, or cut off."""
    unserved_share: float
    """Not answered in time, mostly for want of a connection that was free to send it."""
    answer_p99_ms: float | None = None
    """Of accepted work from when it was sent: the part of its latency that is the server's."""
    stall_ms: float | None = None
    """By how much the timer of any node's loop was late at worst meanwhile."""
    elections: int | None = None
    """How often the cluster had to elect a leader meanwhile."""
    memory_mib: float | None = None
    """The leader's own, with its index process, at the end of the load."""


class Skipped(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    what: str
    why: str


class Run(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    format: int = FORMAT
    measured_at: str
    """RFC 3339, UTC."""
    commit: str
    machine: Machine
    versions: dict[str, str] = {}


class Result(Run, frozen=True, forbid_unknown_fields=True, kw_only=True):
    seconds: float
    """The length of each measured load."""
    rounds: int
    """How many of which a figure is the median."""
    subjects: tuple[Subject, ...] = ()
    figures: tuple[Figure, ...] = ()
    load: tuple[LoadPoint, ...] = ()
    skipped: tuple[Skipped, ...] = ()


class SizeFigures(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    transactions: int
    per_s: float
    """Recorded and indexed a second, of the last 500,000."""
    fresh_per_s: float | None = None
    """The same of half as many in a ledger that was empty, loaded half-way through those."""
    cpu_us_each: float
    """Of all processes of all nodes meanwhile, for each transaction."""
    disk_bytes_each: float
    """On one node's disk, chain and index, for each transaction."""
    disk_ratio: float
    """That to the size of a transaction."""
    node_mib: float
    index_mib: float
    """RssAnon of a node's main and of its index process, of the node where it is most."""
    restart_s: float
    """From the start of a follower's process until it is ready, after a kill."""
    page_p50_ms: float
    page_p99_ms: float
    receipt_p50_ms: float
    receipt_p99_ms: float
    """Of that follower, which has no block in memory yet."""
    fresh_page_p50_ms: float | None = None
    fresh_page_p99_ms: float | None = None
    fresh_receipt_p50_ms: float | None = None
    fresh_receipt_p99_ms: float | None = None
    """The same of the ledger that was empty, asked in turn."""
    bare_p50_ms: float | None = None
    bare_p99_ms: float | None = None
    """Of a request that reads nothing, asked in turn with those: what is left is the look-up's."""


class EndFigures(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    verify_mb_per_s: float
    sha256_mb_per_s: float
    """One core, pieces of 1 MiB, just before."""
    rebuild_s: float
    rebuild_per_s: float
    catch_up_s: float
    catch_up_per_s: float


class Growth(Run, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """One ledger while it grew: a run of `bitnexus bench growth`."""

    time_ordered_ids: bool
    raw_bytes_each: int
    sizes: tuple[SizeFigures, ...]
    end: EndFigures


def write_result(result: Result | Growth, path: Path) -> None:
    """Keep a result as JSON; raises BenchError."""
    text = msgspec.json.format(msgspec.json.encode(result), indent=2)
    try:
        path.write_bytes(text + b"\n")
    except OSError as error:
        raise BenchError(f"cannot write {path}: {error.strerror}") from error


def read_any(path: Path) -> Result | Growth:
    """What a file holds; raises BenchError where that is nothing that can be read."""
    try:
        data = path.read_bytes()
        is_growth = "sizes" in msgspec.json.decode(data, type=dict[str, msgspec.Raw])
        kind: type[Result | Growth] = Growth if is_growth else Result
        result = msgspec.json.decode(data, type=kind)
    except OSError as error:
        raise BenchError(f"cannot read {path}: {error.strerror}") from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise BenchError(f"{path} holds no results: {error}") from error
    if result.format != FORMAT:
        raise BenchError(f"{path} is of format {result.format}; this reads format {FORMAT}")
    return result


def read_result(path: Path) -> Result:
    """The figures in a file; raises BenchError also where it tells of a ledger that grew."""
    result = read_any(path)
    if isinstance(result, Growth):
        words = "tells how a ledger grew: `bitnexus bench show` prints it, and nothing compares it"
        raise BenchError(f"{path} {words}")
    return result
