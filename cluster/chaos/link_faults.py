"""Network faults. Each fault applies a condition to some links, and removes it at the end.

A fault removes only its own conditions, so a link that two faults cut stays cut until both end.
"""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.chaos.fault_context import Effect, both_ways, choose, pairs_of
from bitnexus.cluster.chaos.kinds import FaultKind
from bitnexus.cluster.chaos.proxy import Condition

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from bitnexus.cluster.chaos.fault_context import FaultContext
    from bitnexus.cluster.chaos.scenario import Injection

_CUT: Final = Condition(cut=True)
_DISCONNECT_SHARE: Final = 0.5
"""The share of a swizzle's duration spent disconnecting nodes. Reconnecting takes the rest."""


@asynccontextmanager
async def impair_links(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Cut, black-hole or slow the selected links for the duration of the fault."""
    random, links = injection.random, context.site.links
    targets = choose(context, injection, random)
    pairs = pairs_of(injection, context.site.names, targets, random)
    condition = _condition_of(injection)
    links.put(injection.number, pairs, condition)
    try:
        yield Effect(targets, cuts=pairs if condition.cut or condition.swallow else ())
    finally:
        links.lift(injection.number)


def _condition_of(injection: Injection) -> Condition:
    numbers = injection.numbers
    match injection.kind:
        case FaultKind.BLACK_HOLE:
            return Condition(swallow=True)
        case FaultKind.SLOW_LINKS | FaultKind.NARROW_LINKS:
            return Condition(
                delay_s=numbers.get("delay_ms", 0.0) / 1_000,
                jitter_s=numbers.get("jitter_ms", 0.0) / 1_000,
                bytes_per_s=numbers.get("bytes_per_s"),
            )
        case _:
            return _CUT


@asynccontextmanager
async def reset_links(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Reset the connections on the selected links every `every_s` seconds."""
    targets = choose(context, injection, injection.random)
    pairs = pairs_of(injection, context.site.names, targets, injection.random)

    async def during() -> None:
        async for _ in context.turns(injection.numbers["every_s"], injection.for_s):
            context.site.links.reset(pairs)

    yield Effect(targets, cuts=pairs, during=during)


@asynccontextmanager
async def flap(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Alternate between isolating and reconnecting the targets every `every_s` seconds."""
    targets = choose(context, injection, injection.random)
    pairs = both_ways(targets, context.site.names)
    links = context.site.links

    async def during() -> None:
        is_cut = False
        async for _ in context.turns(injection.numbers["every_s"], injection.for_s):
            is_cut = not is_cut
            if is_cut:
                links.put(injection.number, pairs, _CUT)
            else:
                links.lift(injection.number)

    try:
        yield Effect(targets, cuts=pairs, during=during)
    finally:
        links.lift(injection.number)


@asynccontextmanager
async def swizzle(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Isolate nodes one by one, then reconnect them in random order (FoundationDB's swizzle)."""
    random = injection.random
    targets = choose(context, injection, random)
    names, links = context.site.names, context.site.links
    step_s = injection.for_s * _DISCONNECT_SHARE / len(targets)

    async def during() -> None:
        for target in targets:
            links.put(injection.number, both_ways((target,), names), _CUT)
            if not await context.wait(random.uniform(0, 2 * step_s)):
                return
        for target in random.sample(targets, len(targets)):
            links.lift(injection.number, both_ways((target,), names))
            if not await context.wait(random.uniform(0, 2 * step_s)):
                return

    try:
        yield Effect(targets, cuts=both_ways(targets, names), during=during)
    finally:
        links.lift(injection.number)
