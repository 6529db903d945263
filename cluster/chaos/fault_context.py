"""The context of a fault in a chaos run (site, observer, journal), and the fault's effect."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final

from psycopg import AsyncConnection

from bitnexus.cluster.chaos.clients.observer import Observer
from bitnexus.cluster.chaos.journal import Journal
from bitnexus.cluster.chaos.scenario import Injection
from bitnexus.cluster.chaos.sites.site import Site
from bitnexus.cluster.chaos.targets import Pair, SkippedError, pick, require_follower
from bitnexus.cluster.local.process import wait_for_event

UNTIL_HEALED_S: Final = 1_000_000.0
"""The duration of a test's fault without `for_s`, which lasts until the test heals it."""
_PROLONG_S: Final = 5.0
"""How much longer, in effective time, a scheduled fault may last while it has had no effect."""
_POLL_S: Final = 0.02


class NoEffectError(SkippedError):
    """A test's fault ended without an effect, so the test did not exercise that failure."""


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
