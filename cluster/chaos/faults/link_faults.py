"""Network faults. Each fault applies a condition to some links, and removes it at the end.

A fault removes only its own conditions, so a link that two faults cut stays cut until both end.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from random import Random
from typing import Final

from bitnexus.cluster.chaos.fault_context import UNTIL_HEALED_S, Effect, FaultContext, choose
from bitnexus.cluster.chaos.kinds import FaultKind
from bitnexus.cluster.chaos.scenario import Injection
from bitnexus.cluster.chaos.sites.proxy import Condition
from bitnexus.cluster.chaos.targets import Names, Pair, SkippedError, both_ways, pairs_of

_CUT: Final = Condition(cut=True)
_DISCONNECT_SHARE: Final = 0.5
"""The share of a swizzle's duration spent disconnecting nodes. Reconnecting takes the rest."""
_ROUND_S: Final = 4.0
"""The length of one round of a swizzle that repeats until it is healed."""


@asynccontextmanager
async def impair_links(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Cut, black-hole or slow the selected links for the duration of the fault."""
    random, links = injection.random, context.site.links
    targets, pairs = _select(context, injection, random)
    condition = _condition_of(injection)
    links.put(injection.number, pairs, condition)
    try:
        blocks = condition.cut or condition.swallow or condition.drops_responses
        measure = partial(links.effect_of, injection.number)
        yield Effect(targets, cuts=pairs if blocks else (), measure=measure)
    finally:
        links.lift(injection.number)


def _select(
    context: FaultContext, injection: Injection, random: Random
) -> tuple[Names, tuple[Pair, ...]]:
    """Return a fault's targets and links. Raise SkippedError if it would affect no link."""
    targets = choose(context, injection, random)
    pairs = pairs_of(injection, context.site.names, targets, random)
    if not pairs:
        raise SkippedError("a single-node cluster has no links between nodes")
    return targets, pairs


def _condition_of(injection: Injection) -> Condition:
    numbers = injection.numbers
    match injection.kind:
        case FaultKind.BLACK_HOLE:
            return Condition(swallow=True)
        case FaultKind.LOST_ANSWERS:
            return Condition(drops_responses=True)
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
    targets, pairs = _select(context, injection, injection.random)
    counts = {"connections_reset": 0}

    def reset() -> bool:
        counts["connections_reset"] += context.site.links.reset(pairs)
        return any(counts.values())

    async def during() -> None:
        async for _ in context.turns(injection.numbers["every_s"], injection.for_s):
            reset()
        await context.prolong(injection, lambda: any(counts.values()) or reset())

    yield Effect(targets, cuts=pairs, counts=counts, during=during)


@asynccontextmanager
async def flap(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Alternate between isolating and reconnecting the targets every `every_s` seconds."""
    targets, pairs = _select(context, injection, injection.random)
    links = context.site.links
    measure = partial(links.effect_of, injection.number)

    async def during() -> None:
        is_cut = False
        async for _ in context.turns(injection.numbers["every_s"], injection.for_s):
            is_cut = not is_cut
            if is_cut:
                links.put(injection.number, pairs, _CUT)
            else:
                links.lift(injection.number)
        if not any(measure().values()):  # the fault may be prolonged
            links.put(injection.number, pairs, _CUT)

    try:
        yield Effect(targets, cuts=pairs, measure=measure, during=during)
    finally:
        links.lift(injection.number)


@asynccontextmanager
async def swizzle(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Isolate nodes one by one, then reconnect them in random order (FoundationDB's swizzle)."""
    random = injection.random
    targets, pairs = _select(context, injection, random)
    names, links = context.site.names, context.site.links
    measure = partial(links.effect_of, injection.number)
    repeats = injection.for_s >= UNTIL_HEALED_S
    step_s = (_ROUND_S if repeats else injection.for_s) * _DISCONNECT_SHARE / len(targets)

    async def one_round() -> bool:
        for target in targets:
            links.put(injection.number, both_ways((target,), names), _CUT)
            if not await context.wait(random.uniform(0, 2 * step_s)):
                return False
        isolated = set(targets)
        for target in random.sample(targets, len(targets)):
            isolated.remove(target)
            connected = [name for name in names if name not in isolated]
            links.lift(injection.number, both_ways((target,), connected))
            if not await context.wait(random.uniform(0, 2 * step_s)):
                return False
        return True

    async def during() -> None:
        while await one_round() and repeats:
            pass
        if not any(measure().values()):  # the fault may be prolonged
            links.put(injection.number, pairs, _CUT)

    try:
        yield Effect(targets, cuts=pairs, measure=measure, during=during)
    finally:
        links.lift(injection.number)
