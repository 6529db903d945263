"""Runs the quality gates: `python -m tools.check [all | static | packages | tests]`.

- `static` runs ruff, its formatter and mypy.
- `tests` runs every suite once, and then checks that the tests of consensus/ cover 95 % of its
  lines and branches. A failed test is never retried. `tests --thorough` adds all cases of the long
  searches, and `tests ARGS...` is `pytest ARGS...`.
- `all`, the default, runs `static` and, if that passes, `tests`.
- `packages` installs the project in fresh environments; see `tools.packages`.

Suites with real nodes depend on timeouts, so two processes run them at normal priority. The other
suites run concurrently at low priority, and their output is printed at the end. Temporary files go
to tmpfs if it has enough space, because every commit would otherwise wait for the disk.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

ROOT: Final = Path(__file__).resolve().parent.parent
GATED: Final = "consensus"
FLOOR_PERCENT: Final = 95.0
LOW_PRIORITY: Final = 10
AT_ONCE: Final = 2
"""Gates of low priority that run beside those of real clusters and nodes."""
MEMORY: Final = Path("/dev/shm")  # noqa: S108 - a fresh folder in it, for these tests alone
ROOM_BYTES: Final = 4 << 30
THOROUGH: Final = "--thorough"
"""The option of `tests/conftest.py` for every case of the long searches."""

SEARCHES: Final = tuple(
    f"tests/consensus/test_raft_{name}.py"
    for name in ("disks", "idle", "random", "saving", "topologies", "walks")
)
"""Thousands of lives of whole clusters. They run no line that the other tests leave out, and take
three times as long where lines are counted."""
OFFLINE: Final = ("tests/node/offline", "tests/node/cli")
"""Commands on files, and on nodes that are played."""
SIMULATED: Final = ("tests/cluster/simulation", "tests/cluster/test_cli_simulate.py")
STORED: Final = (
    "tests/storage",
    "tests/tools",
    "tests/control/test_raftos_simulated.py",
    "tests/test_house.py",
)
APART: Final = ("tests/consensus", *SIMULATED, *STORED, *OFFLINE)
"""What races against no clock: however slow the machine is, it comes to the same."""
LATE: Final = ("tests/browser", "tests/cluster/bench")
"""Real clusters, once the searches have left them a processor. Each has a process of its own, since
pages are tested on one cluster that runs until the last test is over."""


def suite(*paths: str) -> tuple[str, ...]:
    """Return the command for one pytest process, which also lists its slowest tests."""
    options = ("-p", "no:cacheprovider", "-o", "tmp_path_retention_policy=failed")
    return ("pytest", "--durations=40", "--durations-min=5", *options, *paths)


BESIDE: Final = (
    suite(*SIMULATED),
    suite(*STORED),
    ("coverage", "run", "-m", *suite("tests/consensus", *(f"--ignore={one}" for one in SEARCHES))),
    *(suite(late) for late in LATE),
    suite(*OFFLINE),
    suite(*SEARCHES),
)
"""The longest first, so that none is left alone at the end."""
NODES: Final = suite("tests/node", *(f"--ignore={folder}" for folder in OFFLINE))
REST: Final = suite("tests", *(f"--ignore={folder}" for folder in ("tests/node", *APART, *LATE)))

STATIC_GATES: Final = (
    ("ruff", "check", "."),
    ("ruff", "format", "--check", "."),
    ("mypy",),
)


@dataclass(frozen=True, slots=True)
class Coverage:
    """How much of one package the tests ran."""

    package: str
    lines: int
    covered_lines: int
    branches: int
    covered_branches: int

    @property
    def line_percent(self) -> float:
        """Lines run, in percent; 0 where there are none, for nothing was shown."""
        return 100 * self.covered_lines / self.lines if self.lines else 0.0

    @property
    def branch_percent(self) -> float:
        """Branches taken, in percent; 0 where there are none, for nothing was shown."""
        return 100 * self.covered_branches / self.branches if self.branches else 0.0

    def __str__(self) -> str:
        return (
            f"{self.package}: {self.branch_percent:.1f} % of {self.branches} branches, "
            f"{self.line_percent:.1f} % of {self.lines} lines"
        )


class Ended(NamedTuple):
    """A gate that ran beside others: its exit status, all that it wrote, and how long it took."""

    command: tuple[str, ...]
    status: int
    output: str
    seconds: float


def coverage_of(package: str, report: dict[str, Any]) -> Coverage:
    """One package's share of a report of `coverage json`."""
    summaries = [
        entry["summary"]
        for path, entry in report["files"].items()
        if path.startswith(f"{package}/")
    ]
    return Coverage(
        package=package,
        lines=sum(summary["num_statements"] for summary in summaries),
        covered_lines=sum(summary["covered_lines"] for summary in summaries),
        branches=sum(summary["num_branches"] for summary in summaries),
        covered_branches=sum(summary["covered_branches"] for summary in summaries),
    )


def passes(coverage: Coverage) -> bool:
    """Whether a package is covered as the rules of consensus/ must be."""
    return min(coverage.branch_percent, coverage.line_percent) >= FLOOR_PERCENT


def tool(*command: str) -> int:
    """The exit status of one tool of the environment, run in the checkout."""
    return subprocess.run([sys.executable, "-m", *command], cwd=ROOT, check=False).returncode


def tool_beside(*command: str, niceness: int = LOW_PRIORITY) -> tuple[int, str]:
    """The exit status of one tool that gives way to others, and all that it wrote."""
    with subprocess.Popen(
        [sys.executable, "-m", *command],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
    ) as process:
        os.setpriority(os.PRIO_PROCESS, process.pid, niceness)
        output, _ = process.communicate()
    return process.returncode, output


def run(*command: str) -> bool:
    """Run one gate, and tell; returns whether it passed."""
    return run_timed(*command) == 0


def run_timed(*command: str) -> int:
    """Run one gate, tell how it ended and how long it took, and return its exit status."""
    started = time.monotonic()
    status = tool(*command)
    tell(command, status, time.monotonic() - started)
    return status


def tell(command: Sequence[str], status: int, seconds: float) -> None:
    """Say whether a gate passed, and how long it took."""
    verdict = "passed" if status == 0 else f"FAILED (status {status})"
    print(f"{' '.join(command)}: {verdict} in {seconds:.1f} s", flush=True)


def check_static() -> bool:
    """Run every static gate, also after one failed: each has something to say."""
    verdicts = [run(*gate) for gate in STATIC_GATES]
    return all(verdicts)


def check_tests(arguments: list[str]) -> bool:
    """Run the tests the arguments choose, or every suite and the coverage gate."""
    if arguments not in ([], [THOROUGH]):
        return run("pytest", *arguments)
    waiting = deque((*gate, *arguments) for gate in BESIDE)
    nodes = deque([(*NODES, *arguments)])

    def run_nodes() -> list[Ended]:
        return run_beside(nodes, 0) + run_beside(waiting, LOW_PRIORITY)

    with files_in_memory(), ThreadPoolExecutor() as beside:
        others = [beside.submit(run_nodes)]
        others += [beside.submit(run_beside, waiting, LOW_PRIORITY) for _ in range(AT_ONCE)]
        try:
            rest = (*REST, *arguments)
            statuses = {rest: run_timed(*rest)}
            ended = run_beside(waiting, LOW_PRIORITY)
            ended += [one for other in others for one in other.result()]
        finally:
            waiting.clear()  # after a Ctrl-C nothing else begins
    for command, status, output, seconds in ended:
        print(output, end="")
        tell(command, status, seconds)
        statuses[command] = status
    return not any(statuses.values()) and check_coverage()


@contextmanager
def files_in_memory() -> Iterator[None]:
    """Give tests a folder in memory for their files, if it has room and programs run from there."""
    try:
        found = os.statvfs(MEMORY)
    except OSError:
        found = None
    if (
        found is None
        or found.f_bavail * found.f_frsize < ROOM_BYTES
        or found.f_flag & os.ST_NOEXEC
        or "TMPDIR" in os.environ  # somebody has chosen
    ):
        yield
        return
    tempfile.gettempdir()  # from now on this process keeps its own
    with tempfile.TemporaryDirectory(
        prefix="t", dir=MEMORY, ignore_cleanup_errors=True
    ) as os.environ["TMPDIR"]:
        # As /tmp is: some tests start programs as another user.
        Path(os.environ["TMPDIR"]).chmod(0o1777)
        try:
            yield
        finally:
            del os.environ["TMPDIR"]


def run_beside(waiting: deque[tuple[str, ...]], niceness: int) -> list[Ended]:
    """Run one gate after the other while any waits."""
    ended: list[Ended] = []
    while True:
        try:
            command = waiting.popleft()
        except IndexError:  # another thread may have taken the last one
            return ended
        started = time.monotonic()
        status, output = tool_beside(*command, niceness=niceness)
        ended.append(Ended(command, status, output, time.monotonic() - started))


def check_coverage() -> bool:
    """Judge the run just measured; lists the gaps where consensus/ is under its floor."""
    with tempfile.TemporaryDirectory() as folder:
        written = Path(folder) / "coverage.json"
        if tool("coverage", "json", "--quiet", "-o", str(written)):
            return False
        report = json.loads(written.read_bytes())
    print(coverage_of(GATED, report))
    if passes(coverage_of(GATED, report)):
        return True
    tool("coverage", "report", "--show-missing", f"--include={GATED}/*")
    print(f"{GATED} must have {FLOOR_PERCENT:.0f} % of its branches and lines run")
    return False


def main() -> None:
    """Run what the first argument asks for; the exit status says whether all of it passed."""
    mode, *arguments = sys.argv[1:] or ["all"]
    try:
        sys.exit(0 if check(mode, arguments) else 1)
    except KeyboardInterrupt:  # what was interrupted has said so itself
        sys.exit(130)


def check(mode: str, arguments: list[str]) -> bool:
    """Run one mode's gates; leaves with a message where there is no such mode."""
    match mode:
        case "all" if not arguments:
            return check_static() and check_tests([])
        case "static" if not arguments:
            return check_static()
        case "packages":
            return run("tools.packages", *arguments)
        case "tests":
            return check_tests(arguments)
        case _:
            sys.exit(
                "tools/check: expected `all`, `static`, `packages` or `tests ARGS...`, "
                f"not `{mode}`"
            )


if __name__ == "__main__":
    main()
