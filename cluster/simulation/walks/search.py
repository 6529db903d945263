"""Runs the walks of a seed, and minimizes a walk that fails."""

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from bitnexus.cluster.bench.timings import no_collection
from bitnexus.cluster.simulation.faults import SimulatedFault
from bitnexus.cluster.simulation.known_signatures import remember_signatures
from bitnexus.cluster.simulation.walks.recovery import Recovery
from bitnexus.cluster.simulation.walks.short import ShortWalk
from bitnexus.cluster.simulation.walks.timed import TimedWalk
from bitnexus.cluster.simulation.walks.untimed import UntimedWalk
from bitnexus.cluster.simulation.walks.walk import Walk
from bitnexus.cluster.simulation.world import FAILURES

_LONG_WALKS: Final = (UntimedWalk, TimedWalk, UntimedWalk, TimedWalk)
WALKS: Final[tuple[type[Walk], ...]] = (*_LONG_WALKS, *[ShortWalk] * 6)
"""The walks of each seed. Together, they take about as long as its simulation."""
MAX_RUNS: Final = 200
"""The maximum number of runs spent on minimizing one failure."""


@dataclass(frozen=True, slots=True)
class FailedWalk:
    seed: int
    number: int
    """The walk's position in `WALKS`."""
    steps: tuple[int, ...]
    violation: str
    violation_us: int
    faults: tuple[SimulatedFault, ...]
    trace: tuple[str, ...]

    @property
    def trace_hash(self) -> str:
        return blake2b("\n".join(self.trace).encode(), digest_size=16).hexdigest()


@dataclass(frozen=True, slots=True)
class WalksResult:
    walks: int
    failed: FailedWalk | None


def run_walks(seed: int) -> WalksResult:
    """Run the walks of a seed until a walk fails."""
    for number, kind in enumerate(WALKS):
        steps = range(kind.STEPS)
        if run_walk(seed, number, steps, is_traced=False):
            return WalksResult(number + 1, run_walk(seed, number, steps, is_traced=True))
    return WalksResult(len(WALKS), None)


def run_walk(seed: int, number: int, steps: Sequence[int], *, is_traced: bool) -> FailedWalk | None:
    """Run these steps of a walk and then its recovery. Return None if every check passes."""
    walk = WALKS[number](f"{seed}/{number}", is_traced=is_traced)
    cluster = walk.cluster
    try:
        with remember_signatures(), no_collection():
            walk.run(steps)
            Recovery(walk).check()
    except FAILURES as error:
        violation = f"{type(error).__name__}: {error}"
        cluster.note(f"VIOLATION {violation}")
        return FailedWalk(
            seed=seed,
            number=number,
            steps=tuple(steps),
            violation=violation,
            violation_us=cluster.now_us,
            faults=tuple(sorted(walk.faults)),
            trace=tuple(cluster.trace),
        )
    return None


def shrink_walk(failed: FailedWalk) -> FailedWalk:
    """Return the failing walk with the shortest trace found, by omitting runs of steps.

    Like `campaign.shrink`, the search omits halves, quarters and so on, and accepts any violation.
    """
    best = failed
    runs = 0
    size = len(best.steps)
    while size:
        for start in reversed(range(0, len(best.steps), size)):
            if runs == MAX_RUNS:
                return best
            runs += 1
            steps = best.steps[:start] + best.steps[start + size :]
            smaller = run_walk(best.seed, best.number, steps, is_traced=True)
            if smaller is not None and len(smaller.trace) <= len(best.trace):
                best = smaller
        size //= 2
    return best
