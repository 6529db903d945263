"""Compares a node with a very long history with a younger node, under a memory limit.

`build` writes the ledgers, and `measure` runs their nodes in turn. `lookups` and `merge` use a
table of synthetic ids instead, for a size whose chain would not fit on the disk.

Usage: `python -m tools.bench.large build|measure|lookups|merge DIRECTORY`.
"""

from __future__ import annotations

import argparse
import json
import shutil
import statistics
import subprocess
import sys
from collections import defaultdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.storage.sorted_runs.runs import DEFAULT_FILTER_BYTES
from tools.bench import large_index
from tools.bench.aging_node import evict
from tools.bench.large_jobs import Figures, LargeNode
from tools.bench.large_ledger import write_chain
from tools.bench.memory_cgroup import memory_limit

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

_HEADINGS: Final = ("CPU ms", "elapsed ms", "read KiB", "stall ms", "MiB")
_FORMATS: Final = (",.2f", ",.2f", ",.0f", ",.0f", ",.0f")


def main(arguments: Sequence[str]) -> None:
    """Run one step, and print its table. Raises BenchError and OSError."""
    steps = {"build": _build, "measure": _measure, "lookups": _synthetic, "merge": _synthetic}
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("step", choices=steps)
    add("directory", type=Path, help="keeps the ledgers, on a real disk")
    add("--transfers", type=int, nargs="+", default=[1_000_000, 40_000_000], help="their sizes")
    add("--accounts", type=int, default=1_000_000, help="the customers of each ledger")
    add("--rounds", type=int, default=3, help="how often `measure` runs each node")
    add("--ids", type=int, default=300_000_000, help="the size of the synthetic table")
    add("--filter-bytes", type=int, default=DEFAULT_FILTER_BYTES, help="the table's filter budget")
    add("--memory-mib", type=int, default=1_024, help="the memory limit, or 0 for none")
    add("--cgroup", type=Path, help="the parent cgroup, by default that of this process")
    options = parser.parse_args(arguments)
    steps[options.step](options)


def _build(options: argparse.Namespace) -> None:
    """Build what is missing. The indexes resume after an interruption, but a chain starts again."""
    for transfers in options.transfers:
        path = options.directory / str(transfers)
        _create(path, partial(write_chain, transfers=transfers, accounts=options.accounts))
        with LargeNode(path) as node:
            node.prepare()


def _create(path: Path, write: Callable[[Path], None]) -> None:
    if not path.exists():
        draft = path.with_suffix(".partial")
        shutil.rmtree(draft, ignore_errors=True)
        write(draft)
        draft.rename(path)


def _measure(options: argparse.Namespace) -> None:
    """Print the medians of the rounds, but the longest stall and the highest memory use."""
    results: dict[str, dict[int, list[Figures]]] = defaultdict(lambda: defaultdict(list))
    for transfers in options.transfers * options.rounds:
        with (
            memory_limit(options.memory_mib, options.cgroup) as launcher,
            LargeNode(options.directory / str(transfers), launcher) as node,
        ):
            for job, figures in node.run_jobs():
                results[job][transfers].append(figures)
    _print_row("job", "transfers", _HEADINGS)
    for job, sizes in results.items():
        rows = []
        for transfers, rounds in sizes.items():
            *costs, stalls, memory = zip(*rounds, strict=True)
            rows.append((*map(statistics.median, costs), max(stalls), max(memory)))
            _print_row(job, f"{transfers:,}", map(format, rows[-1], _FORMATS))
        _print_row(job, "growth", (f"{rows[-1][at] / rows[0][at]:.2f}x" for at in range(2)))


def _synthetic(options: argparse.Namespace) -> None:
    path = options.directory / f"ids-{options.ids}"
    _create(path, partial(large_index.write_runs, ids=options.ids))
    evict(path)
    command = sys.executable, "-m", large_index.__name__, path, options.filter_bytes, options.step
    with memory_limit(options.memory_mib, options.cgroup) as launcher:
        output = subprocess.check_output([*launcher, *map(str, command)])
    _print_row("job", "ids", _HEADINGS)
    for job, figures in json.loads(output).items():
        _print_row(job, f"{options.ids:,}", map(format, figures, _FORMATS))


def _print_row(job: str, size: str, cells: Iterable[str]) -> None:
    sys.stdout.write(f"{job:22}" + "".join(f"{cell:>13}" for cell in (size, *cells)) + "\n")


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except (BenchError, OSError) as error:
        sys.exit(str(error))
