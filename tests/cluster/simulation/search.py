"""The bounded search for a seed that reaches a state, and scenarios that make that state likely.

No test may depend on one seed, because any change of the random draws gives that seed another run.
"""

import re
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import count, islice
from unittest import mock

from bitnexus.cluster.simulation.faults import Scenario
from bitnexus.cluster.simulation.plans import from_seed
from bitnexus.cluster.simulation.world import World, simulate

MAX_RUNS = 300
"""A search misses a state that one run in 20 reaches with a probability of 2e-7."""


@dataclass(frozen=True)
class Narrowed(Scenario):
    """A scenario that leaves less to its seed."""

    faults: Mapping | None = None
    """The rate of each fault, in place of the rates that the seed draws from the profile."""
    fixed: Mapping = field(default_factory=dict)
    """The fields of `Conditions` that the seed does not draw."""
    script: Callable | None = None
    """A function that `run` calls with the world after `seconds`, before the faults end."""

    def rates(self):
        if self.faults is None:
            return super().rates()
        return {kind: rate for kind, rate in self.faults.items() if kind not in self.without}

    @cached_property
    def conditions(self):
        return replace(super().conditions, **self.fixed)


def run(scenario):
    """Simulate a narrowed scenario with its script."""
    heal = World._heal

    def play_and_heal(world):
        if scenario.script is not None:
            scenario.script(world)
        heal(world)

    with mock.patch.object(World, "_heal", play_and_heal):
        return simulate(scenario)


def seeds_of(scenario):
    """Yield the scenario with the seeds 0, 1, 2 and so on."""
    return (replace(scenario, seed=seed) for seed in count())


def default_runs():
    """Yield the runs of the default seeds. There are enough to select those with rare settings."""
    return map(from_seed, range(100 * MAX_RUNS))


def search(results, is_wanted):
    """Return the first wanted result. Fail if there is none among the first `MAX_RUNS`."""
    violations = Counter()
    for result in islice(results, MAX_RUNS):
        if is_wanted(result):
            return result
        violations[str(getattr(result, "violation", None))[:100]] += 1
    raise AssertionError(
        f"none of {violations.total()} runs has the wanted result. "
        f"Their most frequent violations are {violations.most_common(3)}"
    )


def find_violation(pattern, results):
    """Return the first result whose violation matches `pattern`."""
    return search(results, lambda result: result and re.search(pattern, result.violation or ""))


def assert_reached(wanted, scenarios):
    """Simulate until all `wanted` faults and states have occurred. Each run must pass."""
    missing = set(wanted)

    def completes(result):
        assert result.violation is None, f"seed {result.scenario.seed}: {result.violation}"
        missing.difference_update(result.faults, result.coverage)
        return not missing

    try:
        search(map(simulate, scenarios), completes)
    except AssertionError as error:
        error.add_note(f"not reached: {sorted(missing)}")
        raise
