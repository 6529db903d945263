"""Measures the starts, recoveries and disk use of a large ledger. `costs.py` times its reads.

Each job runs directly after a restart, on ledgers of several sizes from `old_ledger.py`.

Usage: `python -m tools.bench.aging [--payments N...] [--only PATTERN...]`.
"""

import argparse
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import astuple
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

import psycopg

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.output import print_line
from bitnexus.node.system.files.folder_lock import DirectoryLock
from tools.bench.aging_cost import Cost
from tools.bench.aging_jobs import all_jobs
from tools.bench.aging_node import Subject
from tools.bench.old_ledger import SUMMARY_FILE, VARIANTS, build

_ROW: Final = "{:32}{:>20}{:>10}{:>10}{:>8}{:>15}"
_FORMATS: Final = (".4f", ".3f", ".0f", ",")


def main(arguments: Sequence[str]) -> int:
    """Run the benchmark and print a table. Return 1 if a job failed in this checkout."""
    parser = _parser()
    options, jobs = parser.parse_args(arguments), all_jobs()
    for pattern in options.only:
        if not any(fnmatchcase(name, pattern) for name in jobs):
            parser.error(f"no job matches {pattern!r}. The jobs are: {' '.join(jobs)}")
    if options.keep:
        options.keep.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(prefix="bitnexus-aging-", dir=options.keep) as directory,
        DirectoryLock(Path(options.keep or directory, f"{options.variant}.lock")),
    ):
        subjects = dict(_subjects(options, Path(directory).resolve()))
        print_line(_ROW.format("job", "payments", "CPU s", "elapsed s", "MiB", "result bytes"))
        succeeded = [
            _compare(name, job, subjects, options.rounds)
            for name, job in jobs.items()
            if any(fnmatchcase(name, pattern) for pattern in options.only)
        ]
    return int(not all(succeeded))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--payments", type=int, nargs="+", default=[100_000, 1_000_000], help="the ledgers' sizes")
    add("--variant", choices=VARIANTS, default="quiet", help="the kind of history")
    add("--only", nargs="+", default=["*"], metavar="PATTERN", help="jobs, such as 'takeover/*'")
    add("--keep", type=Path, metavar="DIRECTORY", help="keep and reuse the ledgers here")
    add("--baseline", metavar="PYTHON", help="the interpreter of another release, from 0.4 on")
    add("--cold", action="store_true", help="start each job without its files in the page cache")
    add("--rounds", type=int, default=1, help="report the fastest of this many runs")
    return parser


def _subjects(
    options: argparse.Namespace, temporary: Path
) -> Iterator[tuple[tuple[str, int], Subject]]:
    """Build the missing ledgers, and yield a subject for each release and size."""
    pythons = {"current": sys.executable}
    if options.baseline:
        pythons["baseline"] = str(Path(options.baseline).absolute())
    for payments in options.payments:
        source = (options.keep or temporary).resolve() / f"{options.variant}-{payments}"
        if not (source / SUMMARY_FILE).exists():
            build(source, payments, options.variant, python=options.baseline or sys.executable)
        for release, python in pythons.items():
            kept, scratch = source.with_suffix(f".{release}"), temporary / "job"
            yield (release, payments), Subject(python, source, kept, scratch, options.cold)


def _compare(
    name: str, job: Callable[[Subject], Cost], subjects: dict[tuple[str, int], Subject], rounds: int
) -> bool:
    """Print a job's costs and their ratios. Return False if the job failed in this checkout."""
    costs = {}
    for (release, payments), subject in subjects.items():
        label = f"{release} {payments:,}".removeprefix("current ")
        try:
            runs = [_run(job, subject) for _ in range(max(1, rounds))]
        except (BenchError, OSError, psycopg.Error) as error:
            print_line(f"{name:32}{label:>20}  failed: {' '.join(str(error).split())}")
            continue
        costs[release, payments] = cost = min(map(astuple, runs))
        print_line(_ROW.format(name, label, *map(format, cost, _FORMATS)))
    sizes = sorted({payments for _, payments in subjects})
    smallest, largest = ("current", sizes[0]), ("current", sizes[-1])
    for label, above, below in (
        ("growth", largest, smallest),
        ("baseline / current", ("baseline", sizes[-1]), largest),
    ):
        if above != below and above in costs and below in costs:
            pairs = zip(costs[above], costs[below], strict=True)
            print_line(_ROW.format(name, label, *(f"{a / b:.2f}x" if b else "" for a, b in pairs)))
    return all(("current", payments) in costs for payments in sizes)


def _run(job: Callable[[Subject], Cost], subject: Subject) -> Cost:
    subject.scratch.mkdir()
    try:
        return job(subject)
    finally:
        shutil.rmtree(subject.scratch)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
