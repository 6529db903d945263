"""Measures what one slow member costs: `python -m tools.bench.sick [--baseline PYTHON] [CASE...]`.

The first table divides the rate with a slow member by the rate with that member stopped. The second
table compares this release with an earlier release in cases that must not get worse. Both are
printed as Markdown. The exit code is 1 if a cell of this ledger in the first table misses the
target. The results are only meaningful on an idle machine.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import os
import shutil
import sys
from contextlib import AsyncExitStack
from fnmatch import fnmatch
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.processes import output_of
from tools.bench import sick_stage as stage
from tools.bench.etcd import Etcd
from tools.bench.sick_stage import NAMES, Calls, Clients

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

TARGET: Final = 0.7
SETTLE_S: Final = 15.0
"""The time after a fault from which the target applies."""
FAULTS: Final = {
    "sync-50": "Syncs take 50 ms longer",
    "sync-400": "Syncs take 400 ms longer",
    "throttled": "Stopped for 90 ms of every 100",
    "frozen": "Frozen",
}
ROLES: Final = {"leader": NAMES, "follower": NAMES[::-1]}
"""The order of the clients' addresses. The first member gets the fault."""
KINDS: Final = {
    "writes": "Python writes",
    "reads": "Python reads",
    "typescript": "TypeScript",
    "etcd": "etcd",
}
_LOAD: Final = Path(__file__).with_name("sick_load.py")


class Comparison(NamedTuple):
    """A case that runs with both releases. `old` nodes run the earlier release in both runs."""

    title: str
    fault: str = ""
    targets: Sequence[str] = ()
    kinds: Sequence[str] = ("writes", "reads")
    old: Sequence[str] = ()
    seconds: float = SETTLE_S


COMPARISONS: Final = {
    "same/healthy": Comparison("No fault"),
    "same/all-sync-50": Comparison("All syncs take 50 ms longer", "sync-50", NAMES),
    "same/all-throttled": Comparison("All stop for 90 ms of every 100", "throttled", NAMES),
    "same/all-stall": Comparison("All stall for 0.7 s of every second", "stalls", NAMES),
    "same/saturated": Comparison("Saturated by 256 tasks", kinds=("saturating",)),
    "same/distant": Comparison("One follower is 40 ms away", "distant", NAMES[2:]),
    "same/mixed": Comparison("Both followers run the earlier release", old=NAMES[1:]),
    "same/one-stall": Comparison("The leader stalls for 3 s", "one-stall", NAMES[:1], seconds=5),
    "same/crash": Comparison("The leader crashes", "crash", NAMES[:1], seconds=3),
}
CASES: Final = (
    *(f"{role}/{fault}" for role in ROLES for fault in FAULTS),
    *("etcd/throttled", "etcd/frozen"),
    *COMPARISONS,
)


class Cell(NamedTuple):
    """The calls with a slow member, and with that member stopped."""

    slow: Calls
    stopped: Calls

    @property
    def is_met(self) -> bool:
        return _ratio(self.slow, self.stopped) >= TARGET and not self.slow.failed

    def __str__(self) -> str:
        failed = f" ({self.slow.failed} failed)" if self.slow.failed else ""
        return f"{_ratio(self.slow, self.stopped):.2f}{failed}"


async def measure_ledger(
    role: str, fault: str, commands: Mapping[str, Sequence[str]], seconds: float
) -> dict[str, Cell]:
    async with AsyncExitStack() as stack:
        site, order = await stage.start_cluster(stack, [sys.executable] * 3), ROLES[role]
        clients = Clients(stack)
        await clients.start(commands, [site.nodes[name].url for name in order])
        async with stage.running(stage.inject(fault, site, order[0])):
            slow = await clients.measure(seconds, after_s=SETTLE_S)
            site.kill(order[:1])
        stopped = await clients.measure(seconds, after_s=2)
    return {kind: Cell(slow[kind], stopped[kind]) for kind in commands}


async def measure_etcd(fault: str, seconds: float) -> dict[str, Cell]:
    if shutil.which("etcd") is None:
        raise BenchError("etcd is missing: install Debian's package etcd-server")
    async with AsyncExitStack() as stack:
        etcd = Etcd(stage.temporary_directory(stack))
        stack.push_async_callback(etcd.end)
        await etcd.start()
        clients, leader = Clients(stack), etcd.servers[etcd.leader]
        urls = sorted(etcd.urls.values(), key=lambda url: url != etcd.urls[etcd.leader])
        await clients.start(_python_clients(sys.executable, ["etcd"]), urls)
        async with stage.running(stage.suspend(fault, leader.pid)):
            slow = await clients.measure(seconds, after_s=SETTLE_S)
            await leader.kill()
        stopped = await clients.measure(seconds, after_s=5)
    return {"etcd": Cell(slow["etcd"], stopped["etcd"])}


async def measure_release(case: Comparison, python: str, baseline: str) -> tuple[list[Calls], int]:
    """Return the calls of each kind from the start of the fault, and the number of new terms."""
    async with AsyncExitStack() as stack:
        pythons = [baseline if name in case.old else python for name in NAMES]
        site = await stage.start_cluster(stack, pythons, has_proxies=case.fault == "distant")
        clients, urls = Clients(stack), [node.url for node in site.nodes.values()]
        await clients.start(_python_clients(python, case.kinds), urls)
        term = await stage.term_of(site)
        async with stage.running(*(stage.inject(case.fault, site, one) for one in case.targets)):
            calls = await clients.measure(case.seconds)
        return list(calls.values()), await stage.term_of(site) - term


async def print_targets(cases: Sequence[str], seconds: float) -> bool:
    """Print the first table, and return True if this ledger met the target in every cell."""
    is_met = True
    async with AsyncExitStack() as stack:
        commands = _python_clients(sys.executable, ["writes", "reads"])
        commands["typescript"] = await _typescript_client(stage.temporary_directory(stack))
        _print_header("Member", "Fault", *KINDS.values())
        for role, fault in ((role, fault) for role in ROLES for fault in FAULTS):
            cells: dict[str, Cell] = {}
            if f"{role}/{fault}" in cases:
                cells = await measure_ledger(role, fault, commands, seconds)
                is_met &= all(cell.is_met for cell in cells.values())
            if role == "leader" and f"etcd/{fault}" in cases:
                cells |= await measure_etcd(fault, seconds)
            if cells:
                _print_row(role.title(), FAULTS[fault], *(cells.get(kind, "") for kind in KINDS))
            for kind, (slow, stopped) in cells.items():
                print(f"  {kind}: {slow.per_s:.0f} and {stopped.per_s:.0f}/s", file=sys.stderr)
    return is_met


async def print_comparisons(cases: Sequence[Comparison], baseline: str) -> None:
    """Print the second table. Each pair has this release first."""
    _print_header(
        "Case", "Writes/s", "Write ratio", "Read ratio", "Failed calls", "Elections", "Longest gap"
    )
    for case in cases:
        old, old_terms = await measure_release(case, baseline, baseline)
        new, new_terms = await measure_release(case, sys.executable, baseline)
        ratios = [f"{_ratio(*pair):.2f}" for pair in zip(new, old, strict=True)]
        _print_row(
            case.title,
            f"{new[0].per_s:,.0f} and {old[0].per_s:,.0f}",
            *[*ratios, ""][:2],
            " and ".join(str(sum(one.failed for one in calls)) for calls in (new, old)),
            f"{new_terms} and {old_terms}",
            f"{new[0].longest_gap_s:.2f} and {old[0].longest_gap_s:.2f} s",
        )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.bench.sick", description=__doc__)
    parser.add_argument("patterns", nargs="*", metavar="CASE", help=f"globs of {', '.join(CASES)}")
    parser.add_argument("--baseline", metavar="PYTHON", help="an interpreter with an older release")
    parser.add_argument("--seconds", type=float, default=4, help="duration of each target's rates")
    arguments = parser.parse_args()
    patterns = arguments.patterns or ["*"]
    for pattern in patterns:
        if not any(fnmatch(case, pattern) for case in CASES):
            parser.error(f"no case matches {pattern!r}; choose from {', '.join(CASES)}")
    cases = [case for case in CASES if any(fnmatch(case, pattern) for pattern in patterns)]
    compared = [COMPARISONS[case] for case in cases if case in COMPARISONS]
    if compared and not shutil.which(arguments.baseline or ""):
        parser.error("the cases same/* need --baseline with the path of a Python interpreter")
    try:
        is_met = len(cases) == len(compared) or asyncio.run(print_targets(cases, arguments.seconds))
        if compared:
            asyncio.run(print_comparisons(compared, arguments.baseline))
    except BenchError as error:
        print(f"tools.bench.sick: {error}", file=sys.stderr)
        return 1
    return 0 if is_met else 1


def _python_clients(python: str, kinds: Sequence[str]) -> dict[str, Sequence[str]]:
    return {kind: (python, "-P", str(_LOAD), kind) for kind in kinds}


async def _typescript_client(directory: Path) -> Sequence[str]:
    """Compile the TypeScript package in `directory`, and return the command of its clients."""
    modules = Path(os.environ.get("NODE_PATH", ""))
    compiler, package = modules / "typescript/bin/tsc", directory / "package"
    if not (shutil.which("node") and compiler.exists()):
        raise BenchError("install Node.js, and set NODE_PATH to the npm packages of .ci/run")
    ignored = shutil.ignore_patterns("node_modules", "dist")
    shutil.copytree(_LOAD.parents[1] / "client/typescript", package, ignore=ignored)
    (package / "node_modules").symlink_to(modules)
    await output_of("node", str(compiler), "--noCheck", "--project", str(package))
    return ("node", str(_LOAD.with_suffix(".cjs")), str(package))


def _ratio(calls: Calls, reference: Calls) -> float:
    return calls.per_s / reference.per_s if reference.per_s else math.nan


def _print_header(*titles: str) -> None:
    print()
    _print_row(*titles)
    print("|---" * len(titles) + "|")


def _print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


if __name__ == "__main__":
    sys.exit(main())
