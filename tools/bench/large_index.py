"""Measures lookups and the largest merge in a table of synthetic ids, for `tools.bench.large`.

Four equal runs have four fifths of the ids, so their merge is the largest that such a table can
have. Each lower level has three runs. The index's own writer stores the runs.

Usage: `python -m tools.bench.large_index DIRECTORY FILTER_BYTES lookups|merge`.
"""

from __future__ import annotations

import os
import resource
import sys
import time
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
import numpy as np

from bitnexus.cluster.bench.processes import own_memory_mib, print_json
from bitnexus.node.system.allocator import keep_freed_memory
from bitnexus.storage.lmdb.environment import MIB, Environment, Layout, create_environment
from bitnexus.storage.sorted_runs.columns import no_records
from bitnexus.storage.sorted_runs.merging import MERGED_RUNS, SMALL_RUN, Plan, RunWriter
from bitnexus.storage.sorted_runs.runs import KEY_BYTES, RunReader, databases_of
from tools.bench.large_jobs import Figures

if TYPE_CHECKING:
    from collections.abc import Iterator

_TABLE: Final = "ids"
_LAYOUT: Final = Layout("synthetic", 1, databases_of(_TABLE), readahead=False)
_LOOKUPS: Final = 100


def write_runs(path: Path, ids: int) -> None:
    """Create a table of about this many random ids. This needs 30 bytes of memory per id."""
    create_environment(path, _LAYOUT, map_bytes=MIB, fill=lambda _txn, _databases: None)
    random, first, runs = np.random.default_rng(1), 0, []
    with closing(Environment(path, _LAYOUT, readonly=False, reserve_bytes=0)) as environment:
        writer, manifest = RunWriter(_TABLE, environment.databases, filtered=True), Plan().manifest
        _write(environment, writer, Plan())
        for level, count in _shape(ids):
            records = random.integers(0, 2**64, (3, count), np.uint64)
            records[0].sort()
            records[2] = np.arange(first, first := first + count)
            plan = environment.read(partial(writer.plan, records=records))
            runs.append(msgspec.structs.replace(plan.manifest.runs[0], level=level))
            # The runs are listed only at the end, so that no merge begins.
            plan.manifest = manifest = msgspec.structs.replace(plan.manifest, runs=())
            _write(environment, writer, plan)
            del plan
        _write(environment, writer, Plan(manifest=msgspec.structs.replace(manifest, runs=(*runs,))))


def _shape(ids: int) -> list[tuple[int, int]]:
    """Return the level and the size of each run, oldest first."""
    sizes = [ids // (MERGED_RUNS + 1)]
    while sizes[0] // MERGED_RUNS >= SMALL_RUN:
        sizes.insert(0, sizes[0] // MERGED_RUNS)
    levels = list(enumerate(sizes))
    return sorted(levels * (MERGED_RUNS - 1) + levels[-1:], reverse=True)


def _write(environment: Environment, writer: RunWriter, plan: Plan) -> None:
    work = partial(writer.write, plan=plan)
    environment.write(work, needed_bytes=plan.size_bytes, may_use_reserve=True)


def _lookups(path: Path, filter_bytes: int) -> Iterator[tuple[str, Figures]]:
    environment = Environment(path, _LAYOUT, readonly=True, reserve_bytes=0)
    reader = RunReader(
        _TABLE, environment.databases, filter_bytes=filter_bytes, read_slice=environment.read_slice
    )

    def look_up(count: int) -> Iterator[object]:
        for _ in range(_LOOKUPS):
            keys = [os.urandom(KEY_BYTES) for _ in range(count)]
            yield environment.read_buffers(partial(reader.find, keys=keys))

    yield "loading the filters", _measure(map(environment.read_buffers, [reader.load_filters]))
    yield "one new id", _measure(look_up(1), _LOOKUPS)
    yield "100 new ids", _measure(look_up(100), _LOOKUPS)


def _merge(path: Path, filter_bytes: int) -> Iterator[tuple[str, Figures]]:
    """Merge the largest runs, but omit the last commit, so that the table can be measured again."""
    environment = Environment(path, _LAYOUT, readonly=False, reserve_bytes=0)
    writer = RunWriter(
        _TABLE,
        environment.databases,
        filtered=True,
        filter_bytes=filter_bytes,
        read_slice=environment.read_slice,
    )
    runs, next_plan = (
        environment.read(writer.manifest).runs,
        partial(writer.plan, records=no_records()),
    )

    def commits() -> Iterator[None]:
        while (plan := environment.read(next_plan)).manifest.runs == runs:
            _write(environment, writer, plan)
            yield

    yield "largest merge", _measure(commits())


def _measure(steps: Iterator[object], calls: int = 1) -> Figures:
    """Run the steps in this process. The stall is the duration of the longest step."""
    blocks = resource.getrusage(resource.RUSAGE_SELF).ru_inblock
    cpu_s, ends_s, memory_mib = time.process_time(), [time.perf_counter()], 0.0
    for number, _ in enumerate(steps):
        if number % calls == 0:
            memory_mib = max(memory_mib, own_memory_mib([os.getpid()]))
        ends_s.append(time.perf_counter())
    return Figures(
        cpu_ms=(time.process_time() - cpu_s) * 1_000 / calls,
        elapsed_ms=(ends_s[-1] - ends_s[0]) * 1_000 / calls,
        read_kib=(resource.getrusage(resource.RUSAGE_SELF).ru_inblock - blocks) / 2 / calls,
        stall_ms=float(np.diff(ends_s).max()) * 1_000,
        memory_mib=memory_mib,
    )


if __name__ == "__main__":
    keep_freed_memory()
    _job = {"lookups": _lookups, "merge": _merge}[sys.argv[3]]
    print_json(dict(_job(Path(sys.argv[1]), int(sys.argv[2]))))
