"""Selects the nodes and links that a fault affects.

Chaos runs and the simulator share this selection, so a scenario means the same in both.
"""

from collections.abc import Iterable
from random import Random
from typing import Final

from bitnexus.cluster.chaos.history import CLIENTS
from bitnexus.cluster.chaos.kinds import FaultKind
from bitnexus.cluster.chaos.scenario import Injection
from bitnexus.consensus.quorum import majority_of

type Names = tuple[str, ...]
type Pair = tuple[str, str]

_SMALLEST_RING: Final = 4
_SMALLEST_BRIDGE: Final = 3


class SkippedError(Exception):
    """A fault cannot be injected now. The message gives the reason."""


def require_follower(injection: Injection, names: Names) -> None:
    """Raise SkippedError if a scheduled fault for a follower would select the only node."""
    if injection.is_scheduled and injection.target == "follower" and len(names) == 1:
        raise SkippedError("a single-node cluster has no follower")


def pick(wanted: str | list[str], names: Names, leader: str | None, random: Random) -> Names:
    """Resolve a target to current node names. Raise SkippedError if none matches."""
    if isinstance(wanted, list):
        found = tuple(name for name in wanted if name in names)
    elif wanted in names:
        found = (wanted,)
    else:
        found = _group(wanted, names, leader, random)
    if not found:
        raise SkippedError(f"no current member matches the target {wanted}")
    return found


def pairs_of(
    injection: Injection, names: Names, targets: Names, random: Random
) -> tuple[Pair, ...]:
    """Return the directed links that a network fault affects, or raise SkippedError."""
    match injection.kind:
        case FaultKind.ONE_WAY:
            others = [name for name in names if name not in targets] or list(names)
            is_out = injection.direction == "out"
            return between(targets, others) if is_out else between(others, targets)
        case FaultKind.CUT_LINK:
            return _cut_link(names, targets, injection, random)
        case FaultKind.SPLIT:
            return _split(names, targets, random)
        case FaultKind.BRIDGE:
            return _bridge(names, targets, random)
        case FaultKind.RING:
            return _ring(names, random)
        case FaultKind.BLACK_HOLE:
            return between(names, targets)
        case FaultKind.LOST_ANSWERS:
            return between(targets, (CLIENTS,))
        case FaultKind.CUT_CLIENTS | FaultKind.RESET_CLIENTS:
            names = (CLIENTS,)
    return both_ways(targets, names)


def between(one: Iterable[str], others: Iterable[str]) -> tuple[Pair, ...]:
    targets = tuple(others)
    return tuple((source, target) for source in one for target in targets if source != target)


def both_ways(one: Iterable[str], others: Iterable[str]) -> tuple[Pair, ...]:
    sources, targets = tuple(one), tuple(others)
    return tuple(dict.fromkeys((*between(sources, targets), *between(targets, sources))))


def _group(wanted: str, names: Names, leader: str | None, random: Random) -> Names:
    majority = majority_of(len(names))
    match wanted:
        case "all":
            return tuple(random.sample(names, len(names)))
        case "majority":
            return tuple(random.sample(names, majority))
        case "minority":
            return tuple(random.sample(names, max(1, len(names) - majority)))
        case "leader":
            return (leader or random.choice(names),)
        case "follower":
            others = [name for name in names if name != leader]
            return (random.choice(others or names),)
        case "random" | "none":
            return (random.choice(names),)
        case _:
            return ()


def _cut_link(
    names: Names, targets: Names, injection: Injection, random: Random
) -> tuple[Pair, ...]:
    if isinstance(injection.target, list) and len(targets) > 1:
        return both_ways(targets, targets)
    others = [name for name in names if name not in targets]
    if not others:
        others, targets = list(names[1:]), names[:1]
    if not others:
        raise SkippedError("a single-node cluster has no links")
    return both_ways(targets, [random.choice(others)])


def _split(names: Names, targets: Names, random: Random) -> tuple[Pair, ...]:
    """Partition the targets from the other nodes, adding nodes to form the largest minority."""
    smaller = len(names) - majority_of(len(names))
    side = list(targets)[: max(1, len(names) - 1)]
    others = [name for name in names if name not in side]
    if len(side) < smaller:
        side += random.sample(others, smaller - len(side))
    return both_ways(side, [name for name in names if name not in side])


def _bridge(names: Names, targets: Names, random: Random) -> tuple[Pair, ...]:
    if len(names) < _SMALLEST_BRIDGE:
        raise SkippedError(f"a bridge needs at least {_SMALLEST_BRIDGE} nodes")
    others = [name for name in names if name != targets[0]]
    one = random.sample(others, len(others) // 2)
    return both_ways(one, [name for name in others if name not in one])


def _ring(names: Names, random: Random) -> tuple[Pair, ...]:
    if len(names) < _SMALLEST_RING:
        raise SkippedError(f"a ring needs at least {_SMALLEST_RING} nodes, not {len(names)}")
    order = random.sample(names, len(names))
    neighbours = {
        pair
        for one, other in zip(order, [*order[1:], order[0]], strict=True)
        for pair in ((one, other), (other, one))
    }
    return tuple(pair for pair in between(names, names) if pair not in neighbours)
