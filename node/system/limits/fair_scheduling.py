"""Shares event-loop time fairly among the sources of requests.

Raft heartbeats run on the same event loop as the HTTP server. Without scheduling, thousands of
ready requests would all run before the next heartbeat, and one busy source would delay all others.
A source is any string that identifies a client. The source that has used the least time runs next,
and an idle source earns no credit (start-time fair queueing, Goyal et al. 1996).

    scheduler = FairScheduler()                 # one per server
    scheduler.run(source, connection.parse)     # a function: runs now if there is time, else later

    await scheduler.take(source)                # a coroutine: call this before each step
    body = encode(rows)                         # timed until the next await

    await scheduler.pace(source, read_page)     # a coroutine that is scheduled after every await

    slots = FairSemaphore(2)                    # work in threads, which compete for the GIL
    async with slots.take(source, timeout_s=10):
        rows = await asyncio.to_thread(read_rows)

Steps are not preempted, so keep each under about 2 ms. The scheduler's queue is unbounded: stop
reading from a connection while it waits, so that it queues at most one step. Not thread-safe.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from heapq import heappop, heappush
from typing import Any, Final

TURN_S: Final = 0.005
"""The time slice per event-loop iteration. The last step may exceed it."""
MAX_STEPS: Final = 16
"""The limit on coroutine steps per event-loop iteration, even if recent steps were short."""

_DECAY: Final = 0.9
"""The factor by which the estimated step time decays after each shorter step."""
_KEPT_SOURCES: Final = 1_024
"""Above this many sources, idle sources are forgotten unless they exceeded their fair share."""

type _Work = tuple[Callable[[], object], float] | asyncio.Future[None]


class NoSlotError(Exception):
    """No slot of a `FairSemaphore` became free before the timeout."""


class _Source[Item]:
    """The queued items of one source, and the time that the source has used."""

    __slots__ = ("items", "used_s")

    def __init__(self, used_s: float) -> None:
        self.items: deque[Item] = deque()
        self.used_s = used_s


class FairQueue[Item]:
    """A queue that returns the oldest item of the source that has used the least time."""

    def __init__(self) -> None:
        self._sources: dict[str, _Source[Item]] = {}
        self._order: list[tuple[float, int, str]] = []
        """A heap of the sources with queued items, keyed by their used time when pushed."""
        self._puts = 0
        self._count = 0
        self._level_s = 0.0
        """The virtual time: each source's usage under equal sharing. New sources start here."""
        self._max_sources = _KEPT_SOURCES

    def __len__(self) -> int:
        return self._count

    def put(self, source: str, item: Item) -> None:
        """Append an item to its source's queue."""
        known = self._sources.get(source)
        if known is None:
            known = self._sources[source] = _Source(self._level_s)
        if not known.items:
            known.used_s = max(known.used_s, self._level_s)
            self._push(source, known)
        known.items.append(item)
        self._count += 1

    def pop(self) -> tuple[str, Item]:
        """Remove and return the next source and item. The queue must not be empty."""
        while True:
            used_s, _, source = heappop(self._order)
            known = self._sources[source]
            if known.used_s <= used_s:
                break
            self._push(source, known)  # The source was charged after it was pushed.
        item = known.items.popleft()
        self._count -= 1
        if known.items:
            self._push(source, known)
        elif not self._count:
            self._sources.clear()  # Usage matters only while items are queued.
        elif len(self._sources) > self._max_sources:
            self._forget_idle()
        return source, item

    def charge(self, source: str, seconds: float) -> None:
        """Add to a source's used time. A negative value corrects an overestimate."""
        known = self._sources.get(source)
        if known is not None:
            known.used_s += seconds
            self._level_s += seconds / max(1, len(self._order))

    def _push(self, source: str, known: _Source[Item]) -> None:
        self._puts += 1  # Break ties in FIFO order.
        heappush(self._order, (known.used_s, self._puts, source))

    def _forget_idle(self) -> None:
        self._sources = {
            source: known
            for source, known in self._sources.items()
            if known.items or known.used_s > self._level_s
        }
        self._max_sources = max(_KEPT_SOURCES, 2 * len(self._sources))


class FairScheduler:
    """Runs a few milliseconds of work per event-loop iteration, shared fairly among sources."""

    def __init__(
        self, *, turn_s: float = TURN_S, clock: Callable[[], float] = time.thread_time
    ) -> None:
        """Create a scheduler. `clock` returns per-thread CPU seconds, to exclude other threads."""
        self._turn_s = self._left_s = turn_s
        self._clock = clock
        self._queue: FairQueue[_Work] = FairQueue()
        self._is_due = False
        """True if `_begin` is scheduled for the next iteration."""
        self._is_working = False
        self._step_s = turn_s
        """The estimated time of a coroutine step: a decaying maximum of recent steps."""
        self._step_began_s = 0.0
        self._stepped_s = 0.0
        """The measured time of the coroutine steps since this time slice began."""
        self._previous_s = 0.0
        """The time that was used of the previous time slice."""
        self._newest_turn: asyncio.Future[None] | None = None

    @property
    def waiting(self) -> int:
        """The number of queued steps."""
        return len(self._queue)

    @property
    def is_overdrawn(self) -> bool:
        """True if steps that took longer than estimated have used up this time slice."""
        return self._stepped_s > self._turn_s

    @property
    def is_free(self) -> bool:
        """True if a paced step may run at once, because nothing is queued and time is left.

        The previous time slice counts too, because it may have ended in this iteration.
        """
        return not self._queue and self._left_s > self._previous_s + self._stepped_s

    def run(self, source: str, work: Callable[[], object], *, more_s: float = 0.0) -> None:
        """Call `work` now if the queue is empty and time is left. Otherwise queue it.

        `more_s` is the estimated extra time used by a task that `work` starts.
        """
        if self._is_working or self._queue or self._left_s <= 0:
            self._queue.put(source, (work, more_s))
        else:
            self._work(source, work, more_s)
        self._expect_next()

    def run_now[Item](self, source: str, work: Callable[[], Item]) -> Item:
        """Call `work`, and charge its time to this time slice. Check `is_free` first."""
        try:
            return self._work(source, work, 0.0)
        finally:
            self._expect_next()

    async def take(self, source: str) -> None:
        """Wait until the source is scheduled. The caller is then timed until its next await.

        Await this directly. Inside `asyncio.wait_for` or `gather`, the wrong task would be timed.
        """
        await self.queue_turn(source)
        while self.is_overdrawn:
            await self.queue_turn(source)

    async def pace[Item](self, source: str, work: Callable[[], Awaitable[Item]]) -> Item:
        """Run `work` so that its first step and each step after a wait are scheduled as by `run`.

        Otherwise all reads that wait for one event, such as a read barrier, would resume together.
        """
        return await _Paced(self, source, work().__await__())

    def queue_turn(self, source: str) -> asyncio.Future[None]:
        """Return a future that completes when the source is scheduled. Await it at once."""
        turn = self._newest_turn = asyncio.get_running_loop().create_future()
        self._queue.put(source, turn)
        self._expect_next()
        return turn

    def is_newest_turn(self, awaited: object) -> bool:
        """Return True if `awaited` is the latest result of `queue_turn`."""
        return awaited is self._newest_turn

    def _expect_next(self) -> None:
        if not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._begin)

    def _begin(self) -> None:
        """Start a new time slice and run queued work until it is used up."""
        self._is_due = False
        self._previous_s = max(self._turn_s - self._left_s, self._stepped_s)
        self._left_s, self._stepped_s = self._turn_s, 0.0
        if not self._queue:
            return
        try:
            while self._queue and self._left_s > 0:
                source, work = self._queue.pop()
                if isinstance(work, tuple):
                    self._work(source, *work)
                elif not work.done():  # Otherwise the waiting task was cancelled.
                    self._resume_step(source, work)
        finally:
            self._expect_next()  # Runs after the resumed steps, even if some work raised.

    def _work[Item](self, source: str, work: Callable[[], Item], more_s: float) -> Item:
        began_s = self._clock()
        self._is_working = True
        try:
            return work()
        finally:
            self._is_working = False
            used_s = self._clock() - began_s + more_s
            self._left_s -= used_s
            self._queue.charge(source, used_s)

    def _resume_step(self, source: str, turn: asyncio.Future[None]) -> None:
        """Resume a coroutine in the next iteration. Charge an estimate now and correct it later.

        The loop runs callbacks in order, so the step runs between the two clock readings.
        """
        guess_s = self._step_s
        self._left_s -= guess_s
        self._queue.charge(source, guess_s)
        loop = asyncio.get_running_loop()
        loop.call_soon(self._note_step_begin)
        turn.set_result(None)
        loop.call_soon(self._note_step_end, source, guess_s)

    def _note_step_begin(self) -> None:
        self._step_began_s = self._clock()

    def _note_step_end(self, source: str, guess_s: float) -> None:
        used_s = self._clock() - self._step_began_s
        self._stepped_s += used_s
        self._queue.charge(source, used_s - guess_s)
        self._step_s = max(used_s, _DECAY * self._step_s, self._turn_s / MAX_STEPS)


class _Paced[Item](Generator[Any, None, Item]):
    """Passes on what a coroutine waits for, and then waits for a turn if the scheduler is busy."""

    def __init__(
        self, scheduler: FairScheduler, source: str, steps: Generator[Any, None, Item]
    ) -> None:
        self._scheduler = scheduler
        self._source = source
        self._steps = steps
        self._needs_turn = True

    def __await__(self) -> Generator[Any, None, Item]:
        return self

    def send(self, _: None, /) -> object:
        scheduler, step = self._scheduler, partial(self._steps.send, None)
        if scheduler.is_overdrawn or (self._needs_turn and not scheduler.is_free):
            return self._turn()
        return self._wait_for(scheduler.run_now(self._source, step) if self._needs_turn else step())

    def throw(self, *error: Any) -> object:  # noqa: ANN401 - the arguments of `Generator.throw`
        try:
            return self._wait_for(self._steps.throw(*error))
        finally:
            del error  # Break the reference cycle through the error's traceback.

    def _wait_for(self, awaited: object) -> object:
        if awaited is None:  # `asyncio.sleep(0)`
            return self._turn()
        self._needs_turn = not self._scheduler.is_newest_turn(awaited)
        return awaited

    def _turn(self) -> object:
        self._needs_turn = False
        return next(self._scheduler.queue_turn(self._source).__await__())


class FairSemaphore:
    """A semaphore that grants the next slot to the source that has used the least time."""

    def __init__(self, limit: int, *, clock: Callable[[], float] = time.perf_counter) -> None:
        """`limit` is the number of slots. `clock` returns seconds."""
        self._free = limit
        self._clock = clock
        self._queue: FairQueue[asyncio.Future[None]] = FairQueue()
        self.refused = 0
        """The number of waits that timed out."""

    @property
    def waiting(self) -> int:
        """The number of tasks waiting for a slot."""
        return len(self._queue)

    def take(self, source: str, *, timeout_s: float | None = None) -> Slot:
        """Hold a slot during the `async with` block. Raises NoSlotError on timeout."""
        return Slot(self, source, timeout_s)

    async def acquire(self, source: str, timeout_s: float | None) -> float:
        """Wait for a slot, and return the time to pass to `release`. Raises NoSlotError."""
        if self._free:  # a slot is free only while no task waits
            self._free -= 1
        else:
            await self._wait(source, timeout_s)
        return self._clock()

    def release(self, source: str, began_s: float) -> None:
        """Free a slot, and charge its time to the source."""
        self._queue.charge(source, self._clock() - began_s)
        self._free += 1
        self._serve()

    async def _wait(self, source: str, timeout_s: float | None) -> None:
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.put(source, turn)
        try:
            async with asyncio.timeout(timeout_s):
                await turn
        except BaseException as error:
            if not turn.cancelled():  # A slot was granted at the same moment.
                self._free += 1
                self._serve()
            if isinstance(error, TimeoutError):
                self.refused += 1
                raise NoSlotError(f"no slot became free within {timeout_s:g} s") from None
            raise

    def _serve(self) -> None:
        while self._free and self._queue:
            _, turn = self._queue.pop()
            if not turn.done():  # Otherwise the waiting task was cancelled.
                turn.set_result(None)
                self._free -= 1


class Slot:
    """Holds one slot of a `FairSemaphore`, at a fraction of the cost of an async generator."""

    def __init__(self, slots: FairSemaphore, source: str, timeout_s: float | None) -> None:
        self._slots = slots
        self._source = source
        self._timeout_s = timeout_s

    async def __aenter__(self) -> None:
        self._began_s = await self._slots.acquire(self._source, self._timeout_s)

    async def __aexit__(self, *_error: object) -> None:
        self._slots.release(self._source, self._began_s)
