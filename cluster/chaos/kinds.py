"""The kinds of faults, their parameters and their defaults.

A kind's row is the whole of its interface: whom it strikes unless told, for how long, and the
numbers that belong to it alone. Relies on nothing.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum, unique
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping


@unique
class FaultKind(StrEnum):
    """One kind of fault, by the word that scenarios use."""

    KILL = "kill"
    """SIGKILL, and the process stays down for a while."""
    CRASH_LOOP = "crash-loop"
    """SIGKILL again and again, each soon after the start: also in the midst of recovery."""
    PAUSE = "pause"
    """SIGSTOP, then SIGCONT: the process is there, its sockets are open, and it does nothing."""
    STOP = "stop"
    """SIGTERM, and the process stays down for a while: a planned stop."""
    ROLLING_RESTART = "rolling-restart"
    """SIGTERM and a start for each node in turn, the next when the one before has caught up."""
    CLOCK_STEP = "clock-step"
    """The wall clock of the process jumps, and jumps back at the end."""
    DISK_FULL = "disk-full"
    """The file system says to the process that next to nothing is free."""

    ISOLATE = "isolate"
    """No node reaches the target, and the target reaches none."""
    ONE_WAY = "one-way"
    """What the target sends to other nodes does not arrive, or (`direction`) what is sent to it."""
    CUT_LINK = "cut-link"
    """The target and one other node cannot reach each other; a third reaches both.

    Of several targets by name, no one reaches another.
    """
    SPLIT = "split"
    """Two sides that do not reach each other; the target is the smaller one, or is in it."""
    BRIDGE = "bridge"
    """Two halves that reach each other only through the target, which is in both."""
    RING = "ring"
    """Each node reaches its two neighbours alone."""
    FLAP = "flap"
    """The target is isolated and back, many times."""
    SWIZZLE = "swizzle"
    """The targets are isolated one by one and come back one by one in another order."""
    SLOW_LINKS = "slow-links"
    """What the target sends and is sent comes late, by a delay that differs each time."""
    NARROW_LINKS = "narrow-links"
    """So many bytes a second and no more pass to the target and from it."""
    RESET_LINKS = "reset-links"
    """Every connection of the target is reset, and again while the fault lasts."""
    BLACK_HOLE = "black-hole"
    """What is sent to the target is taken and thrown away."""
    CUT_CLIENTS = "cut-clients"
    """Clients do not reach the target."""
    LOST_ANSWERS = "lost-answers"
    """Clients reach the target, and its answers do not reach them."""
    RESET_CLIENTS = "reset-clients"
    """Every connection of a client to the target is reset, and again while the fault lasts."""

    POSTGRES_STOP = "postgres-stop"
    """PostgreSQL is stopped at once ("immediate"), and comes back by recovery."""
    POSTGRES_PAUSE = "postgres-pause"
    """PostgreSQL does nothing, and its connections stay open."""
    POSTGRES_LOCK = "postgres-lock"
    """Somebody holds the tables of the checkpoints locked."""

    TRANSFER = "transfer"
    """The leader hands over, to the target where that is a node by name."""
    MEMBER_CHANGE = "member-change"
    """A new node joins and votes, and leaves again at the end."""
    WIPE = "wipe"
    """The target's data folder is lost: it is removed, and joins anew under a new key."""
    WRONG_CLUSTER = "wrong-cluster"
    """A node of another cluster with the target's keys runs at the same addresses."""
    DUPLICATE = "duplicate-identity"
    """A second process with a copy of the target's keys and chain takes part."""


@dataclass(frozen=True, slots=True)
class FaultDefaults:
    """What a kind of fault does where a scenario does not say."""

    target: str
    for_s: tuple[float, float]
    """How long it lasts in a mix, from and to; a fault by itself takes the middle."""
    numbers: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    """The numbers of this kind alone, each with its range in a mix."""
    weight: float = 1.0
    """How often it comes up in a mix that does not say."""


FAULT_DEFAULTS: Final[Mapping[FaultKind, FaultDefaults]] = {
    FaultKind.KILL: FaultDefaults("random", (0.1, 4.0), weight=6.0),
    FaultKind.CRASH_LOOP: FaultDefaults("random", (2.0, 6.0), {"times": (3, 8)}, weight=2.0),
    FaultKind.PAUSE: FaultDefaults("random", (0.1, 8.0), weight=4.0),
    FaultKind.STOP: FaultDefaults("random", (0.1, 3.0), weight=2.0),
    FaultKind.ROLLING_RESTART: FaultDefaults("all", (5.0, 15.0), weight=0.5),
    FaultKind.CLOCK_STEP: FaultDefaults(
        "random", (1.0, 8.0), {"step_s": (-3600.0, 3600.0)}, weight=2.0
    ),
    FaultKind.DISK_FULL: FaultDefaults("random", (1.0, 5.0), weight=1.0),
    FaultKind.ISOLATE: FaultDefaults("random", (0.5, 6.0), weight=4.0),
    FaultKind.ONE_WAY: FaultDefaults("random", (0.5, 5.0), weight=3.0),
    FaultKind.CUT_LINK: FaultDefaults("random", (0.5, 8.0), weight=3.0),
    FaultKind.SPLIT: FaultDefaults("minority", (0.5, 6.0), weight=3.0),
    FaultKind.BRIDGE: FaultDefaults("random", (1.0, 6.0), weight=1.0),
    FaultKind.RING: FaultDefaults("all", (1.0, 6.0), weight=1.0),
    FaultKind.FLAP: FaultDefaults("random", (2.0, 6.0), {"every_s": (0.1, 0.8)}, weight=2.0),
    FaultKind.SWIZZLE: FaultDefaults("all", (2.0, 6.0), weight=2.0),
    FaultKind.SLOW_LINKS: FaultDefaults(
        "all", (1.0, 8.0), {"delay_ms": (1.0, 40.0), "jitter_ms": (0.0, 60.0)}, weight=2.0
    ),
    FaultKind.NARROW_LINKS: FaultDefaults(
        "random", (1.0, 6.0), {"bytes_per_s": (200_000.0, 1_000_000.0)}, weight=1.0
    ),
    FaultKind.RESET_LINKS: FaultDefaults("random", (0.1, 3.0), {"every_s": (0.1, 1.0)}, weight=2.0),
    FaultKind.BLACK_HOLE: FaultDefaults("random", (0.5, 5.0), weight=2.0),
    FaultKind.CUT_CLIENTS: FaultDefaults("random", (0.5, 5.0), weight=1.0),
    FaultKind.LOST_ANSWERS: FaultDefaults("random", (0.5, 5.0), weight=2.0),
    FaultKind.RESET_CLIENTS: FaultDefaults(
        "random", (0.1, 3.0), {"every_s": (0.1, 1.0)}, weight=1.0
    ),
    FaultKind.POSTGRES_STOP: FaultDefaults("none", (0.5, 5.0), weight=1.0),
    FaultKind.POSTGRES_PAUSE: FaultDefaults("none", (0.5, 5.0), weight=1.0),
    FaultKind.POSTGRES_LOCK: FaultDefaults("none", (0.5, 5.0), weight=1.0),
    FaultKind.TRANSFER: FaultDefaults("random", (0.0, 0.0), weight=2.0),
    FaultKind.MEMBER_CHANGE: FaultDefaults("none", (1.0, 6.0), weight=0.5),
    FaultKind.WIPE: FaultDefaults("random", (0.0, 0.0), weight=0.5),
    FaultKind.WRONG_CLUSTER: FaultDefaults("random", (1.0, 5.0), weight=0.5),
    FaultKind.DUPLICATE: FaultDefaults("random", (1.0, 5.0), weight=0.5),
}

GROUPS: Final = frozenset({"random", "leader", "follower", "majority", "minority", "all", "none"})
"""Whom a fault may strike, beside nodes by name."""
DIRECTIONS: Final = ("out", "in")
"""Of a one-way cut: what the target sends is lost, or what it is sent."""
POSTGRES_FAULTS: Final = frozenset(
    {FaultKind.POSTGRES_STOP, FaultKind.POSTGRES_PAUSE, FaultKind.POSTGRES_LOCK}
)
MEMBER_FAULTS: Final = frozenset({FaultKind.MEMBER_CHANGE, FaultKind.WIPE})
"""One at a time, while everybody else is up: a person changes members so, too."""
