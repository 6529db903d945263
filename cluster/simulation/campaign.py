"""Runs many walks and simulations in parallel, sums their statistics, and shrinks a failing run.

Workers share no state, so the results do not depend on how the seeds are distributed.
"""

import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from multiprocessing import resource_tracker
from multiprocessing.context import SpawnContext, SpawnProcess
from multiprocessing.popen_spawn_posix import Popen
from multiprocessing.process import BaseProcess
from typing import Final

from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, Scenario, SimulatedFault
from bitnexus.cluster.simulation.nemesis import missed_faults
from bitnexus.cluster.simulation.walks.search import FailedWalk, WalksResult, run_walks
from bitnexus.cluster.simulation.world import Result, simulate

MAX_RUNS: Final = 100
"""The maximum number of runs spent on shrinking one failure."""
MIN_NODES: Final = 3
"""The size of the smallest cluster that survives a crash."""
MIN_SECONDS: Final = 0.06
DECIMALS: Final = 3
"""The precision of a shrunk duration, low enough to be passed exactly on a command line."""
_MARGIN_S: Final = 0.01
_STOP_SIGNALS: Final = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
KEY_STATES: Final = (
    "leaders elected",
    "tails truncated",
    "leaders elected again after a truncation",
    "commits by a bare majority",
    "reads confirmed by a majority",
    "fetches served by deposed leaders",
    "members promoted",
    "ids sent by several clients at once",
    "payment rules in effect before healing",
    "evictions from the account cache",
    "evictions from the block cache",
    "evictions from the transfer cache",
    "final retries",
)
"""The states that a summary lists even if no run has reached them."""


@dataclass(slots=True)
class Summary:
    runs: int = 0
    """The number of full simulations. Only `walks` and `failed` include the walks."""
    walks: int = 0
    simulated_s: float = 0.0
    cpu_s: float = 0.0
    events: int = 0
    blocks: int = 0
    operations: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    coverage: Counter[str] = field(default_factory=Counter)
    runs_reaching: Counter[str] = field(default_factory=Counter)
    """The number of runs that reached each state in `coverage`."""
    failed: list[Result | FailedWalk] = field(default_factory=list)
    incomplete: dict[int, list[str]] = field(default_factory=dict)
    """The scheduled faults that were skipped or had no effect, by seed."""

    @property
    def speed(self) -> float:
        """Simulated seconds per CPU second."""
        return self.simulated_s / self.cpu_s if self.cpu_s else 0.0

    def add_walks(self, result: WalksResult) -> None:
        self.walks += result.walks
        if result.failed is not None:
            self.failed.append(result.failed)

    def add(self, result: Result, cpu_s: float) -> None:
        self.runs += 1
        self.simulated_s += result.simulated_us / MICROS_PER_SECOND
        self.cpu_s += cpu_s
        self.events += result.events
        self.blocks += result.blocks
        self.operations += result.operations
        self.faults.update(result.faults)
        self.coverage.update(result.coverage)
        self.runs_reaching.update(result.coverage.keys())
        if result.violation is not None:
            self.failed.append(result)
        elif missed := missed_faults(result.coverage):
            self.incomplete[result.scenario.seed] = missed


def run_campaign(
    jobs: Iterable[Scenario | int],
    *,
    workers: int | None,
    on_run: Callable[[int, Result | FailedWalk], None],
) -> Summary:
    """Run each scenario, and the walks of each seed, in the order of `jobs`, which may be endless.

    `on_run` receives the number of finished simulations, with each simulation and each failed walk.
    """
    summary = Summary()
    for result, cpu_s in _results(iter(jobs), workers or os.cpu_count() or 1):
        if isinstance(result, WalksResult):
            summary.add_walks(result)
            if result.failed is not None:
                on_run(summary.runs, result.failed)
        else:
            summary.add(result, cpu_s)
            on_run(summary.runs, result)
    return summary


def _results(
    jobs: Iterator[Scenario | int], workers: int
) -> Iterator[tuple[Result | WalksResult, float]]:
    first_jobs = list(islice(jobs, workers))
    if len(first_jobs) <= 1:
        yield from map(_timed, chain(first_jobs, jobs))
        return
    # A signal can reach the whole process group. A worker that dies while it holds a queue's lock
    # deadlocks the pool, so the children inherit a blocking mask, and only this process reacts.
    with ExitStack() as stack:
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
        try:
            resource_tracker.ensure_running()  # unblocks SIGINT and SIGTERM
            signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
            pool = stack.enter_context(_WorkerContext().Pool(len(first_jobs)))
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        yield from pool.imap(_timed, chain(first_jobs, jobs))


class _Worker(SpawnProcess):
    @staticmethod
    def _Popen(process: BaseProcess) -> Popen:  # noqa: N802 - a hook of `multiprocessing`
        """Make termination send SIGKILL, because a worker blocks SIGTERM.

        If a second Ctrl-C interrupts the pool's cleanup, the interpreter's exit handler terminates
        the workers through this object, and waits for them.
        """
        popen = Popen(process)
        popen.terminate = popen.kill  # type: ignore[method-assign]  # `Popen` has no hook for it
        return popen


class _WorkerContext(SpawnContext):
    Process = _Worker


def _timed(job: Scenario | int) -> tuple[Result | WalksResult, float]:
    """Run a job, and return its result and the CPU seconds that it took."""
    start_s = time.process_time()
    result = simulate(job) if isinstance(job, Scenario) else run_walks(job)
    return result, time.process_time() - start_s


def shrink(failed: Result) -> Result:
    """Return the smallest failing run found, which may be `failed` itself.

    The search reduces the duration, the fault kinds, the clients and the nodes. A step is kept if
    the run still fails with any violation. Each fault kind has its own random stream, so removing
    one does not affect the others. Kinds are removed by halves, quarters and so on ("delta
    debugging", Zeller and Hildebrandt 2002).
    """
    search = _Search(failed)
    while search.narrow() and search.runs < MAX_RUNS:
        pass
    search.leave_out_unused()
    return search.best


def injected_kinds(result: Result) -> list[SimulatedFault]:
    """Return the kinds of random fault that a run has injected, and that its trace shows."""
    return [kind for kind in result.scenario.fault_kinds() if kind in result.faults]


class _Search:
    """The state of shrinking: the smallest failing run so far, and the number of runs used."""

    def __init__(self, failed: Result) -> None:
        self.best = failed
        self.runs = 0

    def narrow(self) -> bool:
        """Try each reduction once, and return whether any succeeded."""
        before = self.best
        self._shorten()
        self._leave_out(self._unused_kinds())
        self._leave_out_by_parts()
        while self._scenario.clients > 1 and self._fails(clients=self._scenario.clients - 1):
            pass
        if self._scenario.nodes - 2 >= MIN_NODES:
            self._fails(nodes=self._scenario.nodes - 2)
        return self.best is not before

    def leave_out_unused(self) -> None:
        """Omit each kind that the run never injects, even if the other steps used up the runs."""
        self.runs = 0
        self._leave_out(self._unused_kinds())
        for kind in self._unused_kinds():
            self._leave_out([kind])

    def _unused_kinds(self) -> list[SimulatedFault]:
        injected = injected_kinds(self.best)
        return [kind for kind in self._scenario.fault_kinds() if kind not in injected]

    @property
    def _scenario(self) -> Scenario:
        return self.best.scenario

    def _shorten(self) -> None:
        """End the run just after the violation, or halve it if the violation followed healing."""
        seconds = self.best.violation_us / MICROS_PER_SECOND - self._scenario.warm_up_s + _MARGIN_S
        if seconds >= self._scenario.seconds:
            seconds = self._scenario.seconds / 2
        seconds = round(max(MIN_SECONDS, seconds), DECIMALS)
        if seconds < self._scenario.seconds - 2 * _MARGIN_S:
            self._fails(seconds=seconds)

    def _leave_out_by_parts(self) -> None:
        size = (len(self._scenario.fault_kinds()) + 1) // 2
        while size:
            kinds = self._scenario.fault_kinds()
            for start in range(0, len(kinds), size):
                self._leave_out(kinds[start : start + size])
            size //= 2

    def _leave_out(self, kinds: list[SimulatedFault]) -> None:
        if kinds:
            self._fails(without=(*self._scenario.without, *kinds))

    def _fails(self, **smaller: object) -> bool:
        """Rerun the smallest scenario with these changes. If it fails, keep it and return True."""
        if self.runs == MAX_RUNS:
            return False
        self.runs += 1
        result = simulate(replace(self._scenario, **smaller))  # type: ignore[arg-type]  # by field
        if result.violation is None:
            return False
        self.best = result
        return True
