"""The context of a fault (site, observer, journal), and the selection of its targets.

Chaos runs and the simulator share the selection of nodes and links, so a scenario means the same in
both.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from bitnexus.cluster.chaos.history import CLIENTS
from bitnexus.cluster.chaos.kinds import FaultKind
from bitnexus.cluster.local.process import wait_for_event
from bitnexus.consensus.quorum import majority_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
    from random import Random

    from psycopg import AsyncConnection

    from bitnexus.cluster.chaos.clients.observer import Observer
    from bitnexus.cluster.chaos.journal import Journal
    from bitnexus.cluster.chaos.scenario import Injection
    from bitnexus.cluster.chaos.sites.site import Site

Names = tuple[str, ...]
Pair = tuple[str, str]

UNTIL_HEALED_S: Final = 1_000_000.0
"""The duration of a test's fault without `for_s`, which lasts until the test heals it."""
_PROLONG_S: Final = 5.0
"""How much longer, in effective time, a scheduled fault may last while it has had no effect."""
_POLL_S: Final = 0.02
_SMALLEST_RING: Final = 4
_SMALLEST_BRIDGE: Final = 3


@dataclass(slots=True)
class FaultContext:
    site: Site
    observer: Observer
    journal: Journal
    healing: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when all faults must end."""
    changing: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held during a membership change."""
    disturbed_s: float = 0.0
    """The effective time at which a fault last started or ended."""
    impaired: Counter[str] = field(default_factory=Counter)
    """How many faults impair each node or PostgreSQL, without those that are already healing."""
    table_locks: list[AsyncConnection[Any]] = field(default_factory=list)
    """The connection that locks the tables, once for each fault that needs the lock."""
    locking: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while that connection is opened."""

    async def wait(self, seconds: float) -> bool:
        """Sleep for `seconds`. Return False early if healing begins."""
        return not await wait_for_event(self.healing, seconds)

    async def until(self, is_true: Callable[[], bool], limit_s: float) -> bool:
        """Poll a condition for `limit_s` of effective time, also during healing, and return it."""
        if is_true():
            return True
        until_s = self.observer.effective_s + limit_s
        while not self.site.is_stopping and self.observer.effective_s <= until_s:
            await asyncio.sleep(_POLL_S)
            if is_true():
                return True
        return False

    async def prolong(self, injection: Injection, has_effect: Callable[[], bool]) -> None:
        """Give a scheduled fault more time if it has had no effect yet."""
        if injection.is_scheduled:
            await self.until(has_effect, _PROLONG_S)

    async def turns(self, every_s: float, for_s: float) -> AsyncIterator[None]:
        """Yield at once and every `every_s` seconds, until `for_s` passes or healing begins."""
        now = asyncio.get_running_loop().time
        end_s = now() + for_s
        yield
        while end_s - now() > every_s and await self.wait(every_s):
            yield
        await self.wait(end_s - now())


@dataclass(slots=True)
class Effect:
    """The targets of an active fault, and its measured effect."""

    targets: tuple[str, ...] = ()
    down: tuple[str, ...] = ()
    cuts: tuple[Pair, ...] = ()
    counts: dict[str, int] = field(default_factory=dict)
    """The measured effect, read after the fault has ended. If all counts are 0, it had none."""
    measure: Callable[[], dict[str, int]] | None = None
    """Returns the current counts of a fault whose effect depends on what the nodes or clients do.

    A scheduled fault then lasts longer, up to a limit, until a count is above 0.
    """
    notes: dict[str, object] = field(default_factory=dict)
    during: Callable[[], Awaitable[None]] | None = None
    """Work to run while the fault lasts. If None, the fault just waits for its duration."""


def choose(context: FaultContext, injection: Injection, random: Random) -> tuple[str, ...]:
    """Select a fault's target nodes, given the current leader, or raise SkippedError."""
    leader = context.observer.leader()
    if injection.target == "leader" and leader is None:
        raise SkippedError("the cluster has no leader")
    require_follower(injection, context.site.names)
    return pick(injection.target, context.site.names, leader, random)


def require_follower(injection: Injection, names: Names) -> None:
    """Raise SkippedError if a scheduled fault for a follower would select the only node."""
    if injection.is_scheduled and injection.target == "follower" and len(names) == 1:
        raise SkippedError("a single-node cluster has no follower")


class SkippedError(Exception):
    """A fault cannot be injected now. The message gives the reason."""


class NoEffectError(SkippedError):
    """A test's fault ended without an effect, so the test did not exercise that failure."""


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
