"""The context of a fault (site, observer, journal), and the choice of its targets.

Whom it strikes and which ways it closes is one definition, by name, for real processes and
simulated ones, so that a scenario means the same to each. Relies on the site and its observer, but
for that.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.chaos.history import CLIENTS
from bitnexus.cluster.chaos.kinds import FaultKind
from bitnexus.consensus.quorum import majority_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
    from random import Random

    from bitnexus.cluster.chaos.journal import Journal
    from bitnexus.cluster.chaos.observer import Observer
    from bitnexus.cluster.chaos.scenario import Injection
    from bitnexus.cluster.chaos.site import Site

Names = tuple[str, ...]
Pair = tuple[str, str]

_SMALLEST_RING: Final = 4
_SMALLEST_BRIDGE: Final = 3


@dataclass(slots=True)
class FaultContext:
    site: Site
    observer: Observer
    journal: Journal
    healing: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when all faults are to end."""
    changing: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held by whoever changes the membership."""

    async def wait(self, seconds: float) -> bool:
        """Let time pass; False where the faults were told to end before it was over."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.healing.wait(), max(0.0, seconds))
        return not self.healing.is_set()

    async def turns(self, every_s: float, for_s: float) -> AsyncIterator[None]:
        """Now and every so often, until so much time has passed or the faults are to end."""
        yield
        while for_s > every_s and await self.wait(every_s):
            for_s -= every_s
            yield
        await self.wait(for_s)


@dataclass(slots=True)
class Effect:
    """What a fault does while it lasts: whom it strikes, and what availability may suffer."""

    targets: tuple[str, ...] = ()
    down: tuple[str, ...] = ()
    cuts: tuple[Pair, ...] = ()
    notes: dict[str, object] = field(default_factory=dict)
    during: Callable[[], Awaitable[None]] | None = None
    """What goes on until the end, instead of waiting for it."""


def choose(context: FaultContext, injection: Injection, random: Random) -> tuple[str, ...]:
    """The nodes that a fault strikes, by who leads now; raises SkippedError."""
    return pick(injection.target, context.site.names, context.observer.leader(), random)


class SkippedError(Exception):
    """A fault that cannot strike now; the message says why."""


def pick(wanted: str | list[str], names: Names, leader: str | None, random: Random) -> Names:
    """The nodes that are meant, of those there are now; raises SkippedError."""
    if isinstance(wanted, list):
        found = tuple(name for name in wanted if name in names)
    elif wanted in names:
        found = (wanted,)
    else:
        found = _group(wanted, names, leader, random)
    if not found:
        raise SkippedError(f"there is no {wanted} now")
    return found


def pairs_of(
    injection: Injection, names: Names, targets: Names, random: Random
) -> tuple[Pair, ...]:
    """The ways that a fault of the network closes; raises SkippedError."""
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
        raise SkippedError("one node has no links")
    return both_ways(targets, [random.choice(others)])


def _split(names: Names, targets: Names, random: Random) -> tuple[Pair, ...]:
    """The targets on one side, joined by others until it is as large as a minority can be."""
    smaller = len(names) - majority_of(len(names))
    side = list(targets)[: max(1, len(names) - 1)]
    others = [name for name in names if name not in side]
    if len(side) < smaller:
        side += random.sample(others, smaller - len(side))
    return both_ways(side, [name for name in names if name not in side])


def _bridge(names: Names, targets: Names, random: Random) -> tuple[Pair, ...]:
    if len(names) < _SMALLEST_BRIDGE:
        raise SkippedError("a bridge needs two sides and somebody between")
    others = [name for name in names if name != targets[0]]
    one = random.sample(others, len(others) // 2)
    return both_ways(one, [name for name in others if name not in one])


def _ring(names: Names, random: Random) -> tuple[Pair, ...]:
    if len(names) < _SMALLEST_RING:
        raise SkippedError(f"in a ring of {len(names)} everybody is a neighbour")
    order = random.sample(names, len(names))
    neighbours = {
        pair
        for one, other in zip(order, [*order[1:], order[0]], strict=True)
        for pair in ((one, other), (other, one))
    }
    return tuple(pair for pair in between(names, names) if pair not in neighbours)
