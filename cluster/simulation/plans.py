"""Builds the settings and the fault plan of a run, from a scenario file or from a seed.

Each kind of random fault has its own random stream, so excluding one kind does not change the
faults of the others. `campaign.shrink` depends on that.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Final, NamedTuple

import msgspec

from bitnexus.cluster.chaos.kinds import FaultKind
from bitnexus.cluster.chaos.scenario import ACCOUNT_KINDS, Injection, plan
from bitnexus.cluster.chaos.scenario import Scenario as ScenarioFile
from bitnexus.cluster.simulation.faults import Scenario, SimulatedFault

MAX_CLIENTS: Final = 12
"""The maximum number of clients. More clients slow a run down without finding more bugs."""
MINUTE_S: Final = 60
ONE: Final = ("leader", "random")
"""Targets one node. Half of the time it is the leader, whose failure has the most impact."""
USUALLY_ONE: Final = (*ONE * 9, "majority", "all")
"""Targets one node, or sometimes several nodes at once, as in a power failure."""


class RandomInjection(Injection, frozen=True, kw_only=True):
    """A fault that was drawn from a profile. `kind` is the closest kind in scenario files."""

    fault: SimulatedFault
    is_aimed: bool = False


@dataclass(frozen=True, slots=True)
class Recipe:
    """The choices and ranges from which one kind of random fault is drawn."""

    kinds: tuple[FaultKind, ...]
    targets: tuple[str, ...] = ONE
    for_s: tuple[float, float] = (0.0, 0.0)
    numbers: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    is_skewed: bool = False
    """If True, short durations are much more likely than long durations."""

    def draw(self, fault: SimulatedFault, at_s: float, random: Random) -> RandomInjection:
        shortest_s, longest_s = self.for_s
        if self.is_skewed:
            for_s = shortest_s * (longest_s / shortest_s) ** (random.random() ** 2)
        else:
            for_s = random.uniform(shortest_s, longest_s)
        return RandomInjection(
            fault=fault,
            number=0,
            kind=random.choice(self.kinds),
            at_s=at_s,
            for_s=for_s,
            target=random.choice(self.targets),
            direction="out" if random.getrandbits(1) else "in",
            numbers={name: random.uniform(*limits) for name, limits in self.numbers.items()},
            seed=random.getrandbits(64),
        )


_KILL: Final = (FaultKind.KILL,)
_PAUSE: Final = (FaultKind.PAUSE,)
_SIDE: Final = (*ONE, "minority", "majority")
RECIPES: Final[Mapping[SimulatedFault, Recipe]] = {
    SimulatedFault.CRASH_ONE: Recipe(_KILL, ONE, (0.02, 2.0)),
    SimulatedFault.CRASH_AT_SAVE: Recipe(_KILL, USUALLY_ONE),
    SimulatedFault.CRASH_AT_COMMIT: Recipe(_KILL, USUALLY_ONE),
    SimulatedFault.CRASH_AT_INDEX: Recipe(_KILL, USUALLY_ONE),
    SimulatedFault.CRASH_IN_RECOVERY: Recipe(_KILL, USUALLY_ONE),
    SimulatedFault.CRASH_MAJORITY: Recipe(_KILL, ("majority",), (0.02, 2.0)),
    SimulatedFault.CRASH_ALL: Recipe(_KILL, ("all",), (0.02, 2.0)),
    SimulatedFault.PARTITION: Recipe((FaultKind.ISOLATE, FaultKind.SPLIT), _SIDE, (0.05, 6.0)),
    SimulatedFault.ONE_WAY: Recipe((FaultKind.ONE_WAY,), _SIDE, (0.05, 4.0)),
    SimulatedFault.LINK: Recipe((FaultKind.CUT_LINK,), ("random",), (0.05, 8.0)),
    SimulatedFault.FLAP: Recipe((FaultKind.FLAP,), _SIDE, (1.0, 5.0), {"every_s": (0.05, 0.5)}),
    SimulatedFault.SWIZZLE: Recipe(
        (FaultKind.SWIZZLE,), ("minority", "majority", "all"), (1.0, 4.0)
    ),
    SimulatedFault.SLOW_NETWORK: Recipe(
        (FaultKind.SLOW_LINKS,), ("all",), (0.3, 8.0), {"jitter_ms": (2.0, 150.0)}
    ),
    SimulatedFault.DEPOSED_LEADER: Recipe((FaultKind.ISOLATE,), ("leader",), (0.8, 1.6)),
    SimulatedFault.PAUSE: Recipe(_PAUSE, ONE, (0.1, 30.0), is_skewed=True),
    SimulatedFault.LOOP_STALL: Recipe(_PAUSE, ONE, (0.1, 5.0)),
    SimulatedFault.DISK_STALL: Recipe(_PAUSE, ("random",), (0.1, 4.0)),
    SimulatedFault.SLOW_DISK: Recipe(_PAUSE, ("random",), (0.0, 6.0)),
    SimulatedFault.FULL_DISK: Recipe((FaultKind.DISK_FULL,), USUALLY_ONE, (0.2, 6.0)),
    SimulatedFault.CORRUPT_READ: Recipe((FaultKind.WIPE,), ("random",), (0.3, 8.0)),
    SimulatedFault.CLOCK_STEP: Recipe(
        (FaultKind.CLOCK_STEP,), ("random",), (1.0, 30.0), {"step_s": (-3600.0, 3600.0)}
    ),
    SimulatedFault.MEMBER_CHANGE: Recipe((FaultKind.MEMBER_CHANGE,)),
    SimulatedFault.TRANSFER: Recipe((FaultKind.TRANSFER,), ("none", "node1", "node2", "node3")),
    SimulatedFault.WIPED_DISK: Recipe((FaultKind.WIPE,), (*ONE, "random")),
    SimulatedFault.OLDER_DISK: Recipe((FaultKind.OLD_COPY,), ("random",), (0.4, 6.0)),
}


class RunSize(NamedTuple):
    """The choices for one kind of run, and the percentage of seeds that select this kind."""

    percent: int
    workload: str
    nodes: tuple[int, ...]
    clients: tuple[int, ...]
    seconds: float
    profile: str = "swarm"


RUN_SIZES: Final = (
    RunSize(46, "records", (3, 3, 3, 3, 4, 5), (1, 2, 3), 5.0),
    RunSize(8, "records", (3, 3, 4, 5), (1, 2), 8.0, "restores"),
    RunSize(3, "records", (5, 7), (6,), 10.0),
    RunSize(1, "records", (3, 5), (3,), 60.0),
    RunSize(4, "accounts", (3,), (1,), 2.4),
    RunSize(32, "payments", (3,), (1,), 2.4),
    RunSize(6, "mixed", (3, 3, 5), (1, 2), 1.5),
)
"""Most runs are small, because they reach far more elections and truncations per CPU second."""
SWITCHES_FIRST: Final = 0.85


def from_seed(seed: int) -> Scenario:
    """Draw all settings of a simulation. Replacing one setting does not affect the others."""
    random = Scenario(seed).stream("settings")
    (size,) = random.choices(RUN_SIZES, [one.percent for one in RUN_SIZES])
    return Scenario(
        seed,
        profile=size.profile,
        nodes=random.choice(size.nodes),
        clients=random.choice(size.clients),
        seconds=size.seconds,
        workload=size.workload,
        switches_first=random.random() < SWITCHES_FIRST,
        abandons_writes=bool(random.getrandbits(1)),
        varies_requests=True,
        varies_conditions=True,
    )


def random_plan(scenario: Scenario) -> Iterator[RandomInjection]:
    """Draw the faults of the scenario's profile, each kind as a Poisson process."""
    for fault, per_minute in scenario.rates().items():
        if fault in RECIPES and per_minute > 0.0:
            random, at_s = scenario.stream(f"nemesis {fault}"), 0.0
            while (at_s := at_s + random.expovariate(per_minute / MINUTE_S)) < scenario.seconds:
                injection = RECIPES[fault].draw(fault, scenario.warm_up_s + at_s, random)
                is_aimed = scenario.profile == "swarm" and injection.seed % 2 == 0
                yield msgspec.structs.replace(injection, is_aimed=is_aimed)


def name_of(injection: Injection) -> SimulatedFault | FaultKind:
    """Return the name under which a fault is traced and counted."""
    return injection.fault if isinstance(injection, RandomInjection) else injection.kind


def from_file(file: ScenarioFile, *, seed: int, source: str) -> Scenario:
    """Build a simulation from a scenario file. `source` is the file's name on the command line.

    The file's workloads set only the number of clients and the simulated workload.
    """
    kinds = {one.kind for one in file.workloads}
    workload = next((kind for kind in ("payments", "accounts") if kind in kinds), "records")
    workload = "mixed" if "holds" in kinds else workload
    uncounted = ACCOUNT_KINDS if workload == "mixed" else ()  # `mixed` adds its account clients
    clients = sum(one.clients for one in file.workloads if one.kind not in uncounted)
    return Scenario(
        seed=seed,
        nodes=file.nodes,
        seconds=file.duration_s,
        profile="calm",
        clients=min(MAX_CLIENTS, max(1, clients)),
        plan=plan(msgspec.structs.replace(file, seed=seed)),
        source=source,
        workload=workload,
    )
