"""Executes a fault plan: starts each fault on schedule, heals it and records it.

Faults may overlap. An unexpected exception in a fault ends the run.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Final

from msgspec.structs import replace

from bitnexus.cluster.chaos.fault_context import Effect, FaultContext
from bitnexus.cluster.chaos.faults import (
    link_faults,
    member_faults,
    postgres_faults,
    process_faults,
    storage_faults,
)
from bitnexus.cluster.chaos.faults.readiness import wait_until_ready
from bitnexus.cluster.chaos.history import FaultRecord, SkippedFault
from bitnexus.cluster.chaos.kinds import PARTITION_FAULTS, POSTGRES_FAULTS, FaultKind
from bitnexus.cluster.chaos.scenario import Injection
from bitnexus.cluster.chaos.targets import SkippedError

KINDS: Final[
    Mapping[FaultKind, Callable[[FaultContext, Injection], AbstractAsyncContextManager[Effect]]]
] = {
    FaultKind.KILL: process_faults.kill,
    FaultKind.CRASH_LOOP: process_faults.crash_loop,
    FaultKind.PAUSE: process_faults.pause,
    FaultKind.STOP: process_faults.stop,
    FaultKind.ROLLING_RESTART: process_faults.rolling_restart,
    FaultKind.CLOCK_STEP: process_faults.clock_step,
    FaultKind.DISK_FULL: process_faults.disk_full,
    FaultKind.SLOW_DISK: process_faults.slow_disk,
    FaultKind.POWER_CUT: storage_faults.power_cut,
    FaultKind.FAILED_SYNC: storage_faults.failed_sync,
    FaultKind.FLIP_BITS: storage_faults.flip_bits,
    FaultKind.OLD_COPY: storage_faults.old_copy,
    FaultKind.SLOW_CPU: process_faults.slow_cpu,
    **dict.fromkeys(PARTITION_FAULTS, link_faults.impair_links),
    FaultKind.FLAP: link_faults.flap,
    FaultKind.SWIZZLE: link_faults.swizzle,
    FaultKind.SLOW_LINKS: link_faults.impair_links,
    FaultKind.NARROW_LINKS: link_faults.impair_links,
    FaultKind.RESET_LINKS: link_faults.reset_links,
    FaultKind.CUT_CLIENTS: link_faults.impair_links,
    FaultKind.LOST_ANSWERS: link_faults.impair_links,
    FaultKind.RESET_CLIENTS: link_faults.reset_links,
    FaultKind.POSTGRES_STOP: postgres_faults.stop_postgres,
    FaultKind.POSTGRES_PAUSE: postgres_faults.pause_postgres,
    FaultKind.POSTGRES_LOCK: postgres_faults.lock_postgres,
    FaultKind.TRANSFER: member_faults.transfer,
    FaultKind.MEMBER_CHANGE: member_faults.member_change,
    FaultKind.WIPE: member_faults.wipe,
    FaultKind.WRONG_CLUSTER: member_faults.wrong_cluster,
    FaultKind.DUPLICATE: member_faults.duplicate,
}

_LATE_S: Final = 0.1
"""The shortest wait for a target that a fault's record reports."""


class Nemesis:
    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._tasks: set[asyncio.Task[FaultRecord | None]] = set()
        self.active: dict[int, Injection] = {}

    async def carry_out(self, plan: Iterable[Injection], duration_s: float) -> None:
        """Start each fault at its planned offset from now, and return after `duration_s`.

        While a scheduled fault waits for its target, or a scheduled leadership transfer is in
        progress, the plan's clock stops. The faults therefore keep their order and their overlaps.
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        for injection in plan:
            if not await self._context.wait(began + injection.at_s - loop.time()):
                return
            due, ready = loop.time(), loop.create_future()
            task = self.begin(injection, ready=ready)
            if injection.is_scheduled:
                awaited = {task} if injection.kind is FaultKind.TRANSFER else {task, ready}
                await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
                began += loop.time() - due
        await self._context.wait(began + duration_s - loop.time())

    def begin(
        self,
        injection: Injection,
        *,
        ready: asyncio.Future[None] | None = None,
        begun: asyncio.Future[Effect] | None = None,
    ) -> asyncio.Task[FaultRecord | None]:
        """Start one fault. Its task returns its record once it is healed, or None if it is skipped.

        `ready` completes when the injection starts. `begun` receives the fault's effect once it is
        active, or SkippedError.
        """
        task = asyncio.create_task(
            self._attempt(injection, ready, begun), name=f"fault {injection.kind}"
        )
        self._tasks.add(task)
        return task

    async def heal(self) -> None:
        """End all faults and wait until they are healed. Re-raise a fault's exception.

        Cancelling this call, as Ctrl-C does, does not interrupt the healing. It can be called
        again.
        """
        self._context.healing.set()
        if self._tasks:
            await asyncio.wait(self._tasks)
        self.raise_failure()

    def give_up(self) -> None:
        """Cancel all faults without waiting for repairs, because the site is shutting down."""
        self._context.healing.set()
        for task in self._tasks:
            task.cancel()

    def raise_failure(self) -> None:
        """Re-raise the unexpected exception of any finished fault."""
        for task in self._tasks:
            if task.done() and not task.cancelled():
                task.result()

    async def _attempt(
        self,
        injection: Injection,
        ready: asyncio.Future[None] | None,
        begun: asyncio.Future[Effect] | None,
    ) -> FaultRecord | None:
        journal = self._context.journal
        due_us = journal.now_us
        try:
            if injection.is_scheduled:
                await wait_until_ready(self._context, injection)
                if (late_s := round((journal.now_us - due_us) / 1e6, 1)) >= _LATE_S:
                    journal.say(f"{injection.kind} starts {late_s:g} s late")
                    injection = replace(injection, numbers=injection.numbers | {"late_s": late_s})
            if ready is not None:
                ready.set_result(None)
            return await self._strike(injection, begun)
        except SkippedError as reason:
            if begun is not None and not begun.done():
                begun.set_exception(reason)
            journal.skipped[injection.kind] += 1
            journal.add(
                SkippedFault(
                    kind=injection.kind,
                    at_us=journal.now_us,
                    reason=str(reason),
                    is_scheduled=injection.is_scheduled,
                )
            )
            journal.say(f"{injection.kind} skipped: {reason}")
            return None

    async def _strike(
        self, injection: Injection, begun: asyncio.Future[Effect] | None
    ) -> FaultRecord:
        context = self._context
        start_us, leader = context.journal.now_us, context.observer.leader()
        effect: Effect | None = None
        self.active[injection.number] = injection
        context.disturbed_s = context.observer.effective_s
        try:
            async with KINDS[injection.kind](context, injection) as effect:
                if begun is not None:
                    begun.set_result(effect)
                context.journal.faults[injection.kind] += 1
                context.journal.say(f"{injection.kind}: {', '.join(effect.targets) or 'all'}")
                await _sustain(context, injection, effect)
        finally:
            del self.active[injection.number]
            context.disturbed_s = context.observer.effective_s
            if effect is not None:
                # During shutdown no node is restarted, so the fault has no end time.
                end_us = None if context.site.is_stopping else context.journal.now_us
                record = _line(injection, effect, start_us, end_us, leader)
                context.journal.add(record)
        return record


async def _sustain(context: FaultContext, injection: Injection, effect: Effect) -> None:
    """Keep an active fault up for its duration, and measure its effect."""
    impaired = effect.targets if injection.kind in POSTGRES_FAULTS else effect.down
    context.impaired.update(impaired)
    try:
        if effect.during is not None:
            await effect.during()
        else:
            await context.wait(injection.for_s)
        if (measure := effect.measure) is not None:
            await context.prolong(injection, lambda: any((effect.counts | measure()).values()))
            effect.counts |= measure()
    finally:
        context.impaired.subtract(impaired)


def _line(
    injection: Injection, effect: Effect, start_us: int, end_us: int | None, leader: str | None
) -> FaultRecord:
    parameters: dict[str, object] = {"number": injection.number, **injection.numbers}
    if injection.kind is FaultKind.ONE_WAY:
        parameters["direction"] = injection.direction
    return FaultRecord(
        kind=injection.kind,
        targets=effect.targets,
        parameters=parameters | effect.notes,
        start_us=start_us,
        end_us=end_us,
        down=effect.down,
        cuts=effect.cuts,
        leader=leader,
        effect=effect.counts,
        is_scheduled=injection.is_scheduled,
    )
