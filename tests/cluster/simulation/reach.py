"""Checks which faults and states a scenario reaches."""

from collections import Counter
from dataclasses import replace

from bitnexus.cluster.simulation.world import simulate


def not_reached(wanted, scenario, *, seeds):
    """Runs seeds until all `wanted` faults and states occur, and returns the missing ones."""
    reached = Counter()
    for seed in seeds:
        result = simulate(replace(scenario, seed=seed))
        assert result.violation is None, f"seed {seed}: {result.violation}"
        reached.update(result.faults)
        reached.update(result.coverage)
        if wanted <= reached.keys():
            break
    return wanted - reached.keys()
