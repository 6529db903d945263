"""The benchmark workloads and measures, and the JSON format of result files.

A figure is one value for a subject (this ledger or another store), a workload and a measure.
Figures are comparable only within one run on one machine, so a result records the machine,
the commit and the library versions. Files of another format version are rejected.
"""

from enum import StrEnum
from pathlib import Path
from typing import Any, Final

import msgspec

FORMAT: Final = 1


class Workload(StrEnum):
    SEQUENTIAL = "sequential submits"
    SINGLE_64 = "64 clients, single submits"
    BATCHED = "batched submits"
    READ_64 = "64 clients, linearizable reads"
    TRANSFER_SEQUENTIAL = "sequential transfers"
    TRANSFER_64 = "64 clients, single transfers"
    TRANSFER_HOT = "64 clients, transfers to one account"
    TRANSFER_BATCHED = "batched transfers"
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
    PAYMENTS_BATCHED = "batched transfers, text ids and a scoped token"
    BALANCES_8 = "balances, 8 workers"
    FOLLOWER_BALANCES_8 = "balances at followers, 8 workers"
    LOCAL_BALANCES_8 = "local balances, 8 workers"
    MANY_BALANCES_8 = "50 balances per call, 8 workers"
    PAGES_8 = "pages of old entries, 8 workers"
    COPY_PAGES_8 = "pages from the copy, 8 workers"
    APPLICATION = "payments of an application that also reads"
    FOLLOWER_PAGES = "payments of an application that reads pages at followers"
    FAILOVER = "failover, default timeouts"


COPY_WORKLOADS: Final = frozenset({Workload.COPY_PAGES_8})
"""The workloads that need a PostgreSQL server with TLS, which only `tools.bench` starts."""


class Measure(StrEnum):
    """The quantity that a figure measures, including its unit."""

    P50_MS = "p50, ms"
    P99_MS = "p99, ms"
    WORST_MS = "worst, ms"
    PER_S = "per s"
    CPU_MS_PER_1000 = "CPU of all servers, ms per 1,000"
    LOOP_MS_PER_1000 = "CPU of the busiest event loop, ms per 1,000"
    CAPACITY_PER_S = "calculated capacity with a machine per node, per s"
    DISK_BYTES = "disk of a node, bytes each"

    @property
    def is_better_higher(self) -> bool:
        return self in {Measure.PER_S, Measure.CAPACITY_PER_S}


class Figure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One measured value: the median over the rounds, unless the measure specifies otherwise."""

    subject: str
    workload: Workload
    measure: Measure
    value: float
    note: str = ""
    """The conditions of the measurement. Runs are compared only if their notes are equal."""


class Subject(msgspec.Struct, frozen=True):
    """A system that was benchmarked."""

    name: str
    version: str
    acknowledgement: str
    """What an acknowledged write means, such as "on the disks of a majority, fsynced"."""


class BenchError(Exception):
    """A workload failed or a result file is unusable. The message is one line."""


class Machine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    cpu: str
    cores: int
    memory_mib: int
    kernel: str
    disk: str
    """The file system that held the data directories."""


class Skipped(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    what: str
    why: str


class Result(msgspec.Struct, frozen=True, kw_only=True):
    format: int = FORMAT
    measured_at: str
    """The time of the run, in RFC 3339 format and UTC."""
    commit: str
    machine: Machine
    versions: dict[str, str] = {}
    seconds: float
    """Duration of each round."""
    rounds: int
    """Number of rounds that each median is taken over."""
    subjects: tuple[Subject, ...] = ()
    figures: tuple[Figure, ...] = ()
    skipped: tuple[Skipped, ...] = ()


def write_result(result: Result, path: Path) -> None:
    text = msgspec.json.format(msgspec.json.encode(result), indent=2)
    try:
        path.write_bytes(text + b"\n")
    except OSError as error:
        raise BenchError(f"cannot write {path}: {error.strerror}") from error


def read_result(path: Path) -> Result:
    """Read a result file. Raises BenchError if it is unreadable or invalid.

    Another release may have other workloads. Their figures are omitted.
    """
    try:
        document = msgspec.json.decode(path.read_bytes(), type=dict[str, Any])
        figures = msgspec.convert(document.get("figures", []), list[dict[str, Any]])
        known = [figure for figure in figures if figure.get("workload") in list(Workload)]
        result = msgspec.convert(document | {"figures": known}, Result)
    except OSError as error:
        raise BenchError(f"cannot read {path}: {error.strerror}") from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise BenchError(f"{path} is not a benchmark result file: {error}") from error
    if result.format != FORMAT:
        raise BenchError(f"{path} has unsupported format {result.format} (expected {FORMAT})")
    return result
