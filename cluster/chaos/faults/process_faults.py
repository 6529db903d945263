"""Process faults for nodes: kills, pauses, stops, clock steps and bad disks.

Faults may overlap, because `Site` counts the faults that keep each node down, and `World` keeps
each fault's values.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final

from bitnexus.cluster.chaos.fault_context import UNTIL_HEALED_S, Effect, FaultContext, choose
from bitnexus.cluster.chaos.history import FaultRecord
from bitnexus.cluster.chaos.kinds import SLOW_CPU_RUN_S
from bitnexus.cluster.chaos.scenario import Injection
from bitnexus.cluster.chaos.world import Counted, World

_CAUGHT_UP_S: Final = 10.0
_SERVING_S: Final = 30.0
"""How long a fault waits for a restarted node to respond before it counts as healed anyway."""
_FREE_BYTES: Final = (0, 8 << 20, 64 << 20)
"""The possible free space on a full disk. Some values still allow saving the term and vote."""
_SHORTEST_LIFE_S: Final = 0.05
_USUAL_LIFE_S: Final = 1.5
"""The longest time between two kills of a crash loop that has no duration."""
_RESTART_S: Final = 5.0
"""How long a crash loop waits for the supervisor, whose longest delay is 1 s in a chaos run."""
_SUSPEND_EVERY_S: Final = 0.05


@asynccontextmanager
async def kill(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Kill all targets at once with SIGKILL, and keep them down until the fault ends."""
    targets = choose(context, injection, injection.random)
    counts = _count_running(context, targets, "nodes_killed")
    context.site.kill(targets)
    try:
        yield Effect(targets, down=targets, counts=counts)
    finally:
        await release_nodes(context, targets)


@asynccontextmanager
async def stop(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    targets = choose(context, injection, injection.random)
    counts = _count_running(context, targets, "nodes_stopped")
    held: list[str] = []
    try:
        for name in targets:
            held.append(name)
            await context.site.hold(name)
        yield Effect(targets, down=targets, counts=counts)
    finally:
        await release_nodes(context, held)


def _count_running(context: FaultContext, names: Sequence[str], label: str) -> dict[str, int]:
    """Count the running nodes under `label`, and the others if the fault delays their restart."""
    site = context.site
    running = sum(site.pid(name) is not None for name in names)
    waiting = sum(not site.is_lost(name) for name in names) - running
    return {label: running} | ({"nodes_kept_down": waiting} if waiting else {})


@asynccontextmanager
async def pause(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    targets = choose(context, injection, injection.random)
    pids = {name: context.site.pid(name) for name in targets}
    async with suspended(context, injection, Effect(targets, down=targets)) as effect:
        yield effect
    if restarted := [name for name in targets if context.site.pid(name) != pids[name]]:
        await wait_until_serving(context, restarted)


@asynccontextmanager
async def suspended(
    context: FaultContext, injection: Injection, effect: Effect
) -> AsyncIterator[Effect]:
    """Suspend all processes of the effect's targets, also those that start during the fault."""
    pids: set[int] = set()

    def suspend() -> dict[str, int]:
        for name in effect.targets:
            pids.update(context.site.suspend(name))
        return {"processes_paused": len(pids)}

    async def during() -> None:
        async for _ in context.turns(_SUSPEND_EVERY_S, injection.for_s):
            suspend()

    effect.during, effect.measure = during, suspend
    for name in effect.targets:
        context.site.pause(name)
    try:
        yield effect
    finally:
        for name in effect.targets:
            context.site.resume(name)


@asynccontextmanager
async def crash_loop(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Kill the targets repeatedly, each time shortly after the supervisor restarts them."""
    random, site = injection.random, context.site
    targets = choose(context, injection, random)
    times = round(injection.numbers["times"])
    longest_s = max(_SHORTEST_LIFE_S, 2 * injection.for_s / times)
    if injection.for_s >= UNTIL_HEALED_S:
        longest_s = _USUAL_LIFE_S
    label = "restarts_killed" if times > 1 else "nodes_killed"
    killed: set[int | None] = {None}

    def crash() -> int:
        running = {pid: name for name in targets if (pid := site.pid(name)) not in killed}
        killed.update(running)
        for name in running.values():
            site.crash(name)
        return len(running)

    def may_end() -> bool:
        return context.healing.is_set() and (counts[label] > 0 or not injection.is_scheduled)

    def have_restarted() -> bool:
        awaited = [name for name in targets if not (site.is_held(name) or site.is_lost(name))]
        return may_end() or all(site.pid(name) not in killed for name in awaited)

    async def during() -> None:
        for _ in range(times - 1):
            await context.wait(random.uniform(0, longest_s))
            await context.until(have_restarted, _RESTART_S)
            await asyncio.sleep(_SHORTEST_LIFE_S)
            if may_end():
                return
            counts[label] += crash()
            if context.healing.is_set():
                return

    first = crash()
    counts = {label: 0 if times > 1 else first}
    yield Effect(targets, down=targets, counts=counts, during=during)
    await wait_until_serving(context, targets)


@asynccontextmanager
async def rolling_restart(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Restart the targets one at a time, waiting for each to catch up.

    A scheduled restart continues to the last target, even if healing begins.
    """
    targets = choose(context, injection, injection.random)
    counts = {"nodes_restarted": 0}

    async def during() -> None:
        for name in targets:
            if context.healing.is_set() and not injection.is_scheduled:
                return
            if name not in context.site.nodes:
                continue
            start_us = context.journal.now_us
            leader = context.observer.leader()
            try:
                await context.site.hold(name)
            finally:
                await release_nodes(context, [name])
            counts["nodes_restarted"] += 1
            await _caught_up(context, name)
            end_us = context.journal.now_us
            context.journal.add(
                FaultRecord(
                    kind=injection.kind,
                    targets=(name,),
                    parameters={"number": injection.number},
                    start_us=start_us,
                    end_us=end_us,
                    down=(name,),
                    leader=leader,
                )
            )

    yield Effect(targets, counts=counts, during=during)


@asynccontextmanager
async def clock_step(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Offset each target's wall clock by `step_s` seconds until the fault ends."""
    targets = choose(context, injection, injection.random)
    worlds, measure = _worlds(context, targets, Counted.CLOCK_READS_SHIFTED)
    for world in worlds:
        world.step_clock(injection.numbers["step_s"], fault=injection.number)
    try:
        yield Effect(targets, measure=measure)
    finally:
        for world in worlds:
            world.step_clock(0.0, fault=injection.number)


@asynccontextmanager
async def disk_full(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    random = injection.random
    targets = choose(context, injection, random)
    free_bytes = random.choice(_FREE_BYTES)
    worlds, measure = _worlds(context, targets, Counted.SPACE_CHECKS_LIMITED)
    for world in worlds:
        world.limit_free(free_bytes, fault=injection.number)
    try:
        yield Effect(targets, down=targets, measure=measure, notes={"free_bytes": free_bytes})
    finally:
        for world in worlds:
            world.limit_free(None, fault=injection.number)


@asynccontextmanager
async def slow_disk(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Delay the targets' syncs. They count as down, so only a healthy majority must commit."""
    targets = choose(context, injection, injection.random)
    worlds, measure = _worlds(context, targets, Counted.SYNCS_DELAYED)
    delay_s = injection.numbers["delay_ms"] / 1_000
    for world in worlds:
        world.delay_syncs(delay_s)
    try:
        yield Effect(targets, down=targets, measure=measure)
    finally:
        for world in worlds:
            world.delay_syncs(-delay_s)


def _worlds(
    context: FaultContext, names: Sequence[str], counted: Counted
) -> tuple[list[World], Callable[[], dict[str, int]]]:
    """Return the nodes' worlds, and a function that returns a count's increase from now on."""
    worlds = [world for name in names if (world := context.site.nodes[name].world)]

    def total() -> int:
        return sum(world.count(counted) for world in worlds)

    before = total()
    return worlds, lambda: {counted.name.lower(): max(0, total() - before)}


@asynccontextmanager
async def slow_cpu(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Suspend and resume the targets periodically. They count as down, as for `slow_disk`."""
    targets = choose(context, injection, injection.random)
    delay_s = injection.numbers["delay_ms"] / 1_000
    counts = {"suspensions": 0}

    async def during() -> None:
        loop = asyncio.get_running_loop()
        end_s = loop.time() + injection.for_s
        while loop.time() < end_s:
            for name in targets:
                context.site.pause(name)
                counts["suspensions"] += context.site.pid(name) is not None
            try:
                await context.wait(min(delay_s, end_s - loop.time()))
            finally:
                for name in targets:
                    context.site.resume(name)
            if not await context.wait(SLOW_CPU_RUN_S):
                return

    yield Effect(targets, down=targets, counts=counts, during=during)


async def release_nodes(context: FaultContext, names: Sequence[str]) -> None:
    await asyncio.gather(*(context.site.release(name) for name in names))
    await wait_until_serving(context, names)


async def wait_until_serving(context: FaultContext, names: Sequence[str]) -> None:
    """Wait until the nodes respond, except for nodes that another fault keeps down.

    A start can take seconds on a busy machine. The fault must count as active until then, because
    losing another node in that time can cost the majority.
    """
    site, observer = context.site, context.observer
    if site.is_stopping:
        return
    await observer.look()  # observations from before the restart are stale

    def all_serve() -> bool:
        waited_for = [name for name in names if not (site.is_lost(name) or site.is_down(name))]
        return all(observer.latest.get(name) is not None for name in waited_for)

    await context.until(all_serve, _SERVING_S)


async def _caught_up(context: FaultContext, name: str) -> None:
    """Wait, with a timeout, until a node has applied the leader's current commit index."""
    wanted = context.observer.seen()
    index = 0 if wanted is None else wanted.commit_index

    def is_there() -> bool:
        seen = context.observer.latest.get(name)
        has_applied = seen is not None and seen.applied_index >= index
        return has_applied or context.site.is_lost(name) or context.site.is_down(name)

    if not await context.until(is_there, _CAUGHT_UP_S):
        context.journal.say(f"{name} has not caught up within {_CAUGHT_UP_S:g} s of its restart")
