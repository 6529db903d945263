"""Shares the time of each turn of the event loop fairly among the sources of requests.

A node's heartbeats share one event loop with its HTTP server. Thousands of requests that become
ready at one moment would all run before the next heartbeat, and a source with hundreds of requests
would keep all others waiting. So whoever is about to do work for a client asks here first, and
names the client's source: any text by which clients are told apart. The source that has used the
least time goes next; one that has been idle goes before those that keep the loop busy, and saves
nothing up (start-time fair queueing, Goyal et al. 1996).

Three kinds of work, each with its call:

    turns = FairTurns()                         # one for all connections of a server

    # A function, such as parsing what came and answering it: now if there is time, else later.
    turns.run(source, connection.parse_next)
    turns.run(source, connection.start_task, more_s=0.0001)  # with what the task does at first

    # A coroutine, before each piece of its work: decode, `take`, encode, `take`, write.
    await turns.take(source)
    body = encode(rows)                         # timed until the coroutine next waits

    # Work that is done beside the loop, in threads: few at a time, for they share the interpreter.
    slots = FairSlots(2)
    async with slots.take(source, timeout_s=10):
        rows = await asyncio.to_thread(read_rows)

A piece of work cannot be interrupted: keep each below a millisecond or two, and divide what takes
longer. Who runs little is not slowed down: the first of a turn runs at once, and costs two calls.

Limits. `run` and `take` refuse nobody: a connection that waits should not be read from, so that
each has one piece of work waiting at most. `FairSemaphore.take` raises NoSlotError on timeout;
answer it with 503 and Retry-After. `waiting` and `refused` are there to be shown as metrics. All of
it belongs to the loop that runs it, and is not to be used by other threads. Knows no server.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from contextlib import asynccontextmanager
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final, Generic, TypeAlias, TypeVar

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

TURN_S: Final = 0.005
"""How long the work of one turn of the loop may take; the last piece may go beyond it."""
MOST_STEPS: Final = 16
"""How many coroutines may go on in one turn, however short their steps were of late."""

_FADING: Final = 0.9
"""Of the longest step of late, with each that is shorter."""
_KEPT_SOURCES: Final = 1_024
"""Beyond so many, those are forgotten that do not wait and have used no more than others."""

Item = TypeVar("Item")
_Work: TypeAlias = "tuple[Callable[[], object], float] | asyncio.Future[None]"


class NoSlotError(Exception):
    """A slot did not become free in time: too much is asked for at once."""


class _Source(Generic[Item]):
    """What one source waits for, and how much time it has used."""

    __slots__ = ("items", "used_s")

    def __init__(self, used_s: float) -> None:
        self.items: deque[Item] = deque()
        self.used_s = used_s


class FairQueue(Generic[Item]):
    """Items by their sources: next is the first one of the source that has used the least time."""

    def __init__(self) -> None:
        self._sources: dict[str, _Source[Item]] = {}
        self._order: list[tuple[float, int, str]] = []
        """A heap of the sources that wait, by the time they had used when they were put there."""
        self._puts = 0
        self._count = 0
        self._level_s = 0.0
        """What each source would have used by now if all had the same: newcomers begin there."""
        self._most_sources = _KEPT_SOURCES

    def __len__(self) -> int:
        return self._count

    def put(self, source: str, item: Item) -> None:
        """Add an item behind the others of its source."""
        known = self._sources.get(source)
        if known is None:
            known = self._sources[source] = _Source(self._level_s)
        if not known.items:
            known.used_s = max(known.used_s, self._level_s)
            self._push(source, known)
        known.items.append(item)
        self._count += 1

    def pop(self) -> tuple[str, Item]:
        """Take out the next item; there must be one."""
        while True:
            used_s, _, source = heappop(self._order)
            known = self._sources[source]
            if known.used_s <= used_s:
                break
            self._push(source, known)  # it was charged meanwhile
        item = known.items.popleft()
        self._count -= 1
        if known.items:
            self._push(source, known)
        elif not self._count:
            self._sources.clear()  # who used how much matters while somebody waits
        elif len(self._sources) > self._most_sources:
            self._forget_idle()
        return source, item

    def charge(self, source: str, seconds: float) -> None:
        """Note time that a source has used; less than nothing where it was charged too much."""
        known = self._sources.get(source)
        if known is not None:
            known.used_s += seconds
            self._level_s += seconds / max(1, len(self._order))

    def _push(self, source: str, known: _Source[Item]) -> None:
        self._puts += 1  # among equals, who came first
        heappush(self._order, (known.used_s, self._puts, source))

    def _forget_idle(self) -> None:
        self._sources = {
            source: known
            for source, known in self._sources.items()
            if known.items or known.used_s > self._level_s
        }
        self._most_sources = max(_KEPT_SOURCES, 2 * len(self._sources))


class FairScheduler:
    """Work on the event loop: some milliseconds in each turn, the sources by the time they used."""

    def __init__(
        self, *, turn_s: float = TURN_S, clock: Callable[[], float] = time.thread_time
    ) -> None:
        """`clock` gives seconds, of this thread's CPU: what others do meanwhile is no work."""
        self._turn_s = self._left_s = turn_s
        self._clock = clock
        self._queue: FairQueue[_Work] = FairQueue()
        self._is_due = False
        """Whether the next turn is to be begun: something was done in this one, or waits."""
        self._is_working = False
        self._step_s = turn_s
        """How long the step of a coroutine takes, by the longest of late."""
        self._step_began_s = 0.0

    @property
    def waiting(self) -> int:
        """How many pieces of work wait for their turn."""
        return len(self._queue)

    def run(self, source: str, work: Callable[[], object], *, more_s: float = 0.0) -> None:
        """Call `work`: before this returns if nobody waits and there is time, else in its turn.

        `more_s` is a guess of the time that is used right after it, by a task that it starts.
        """
        if self._is_working or self._queue or self._left_s <= 0:
            self._queue.put(source, (work, more_s))
        else:
            self._work(source, work, more_s)
        self._expect_next()

    async def take(self, source: str) -> None:
        """Return when it is the source's turn; what the caller does until it next waits is timed.

        Await it directly: within `asyncio.wait_for` or `gather` somebody else would be timed.
        """
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.put(source, turn)
        self._expect_next()
        await turn

    def _expect_next(self) -> None:
        if not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._begin)

    def _begin(self) -> None:
        """The loop has got round: do what there is time for."""
        self._is_due = False
        self._left_s = self._turn_s
        if not self._queue:
            return
        try:
            while self._queue and self._left_s > 0:
                source, work = self._queue.pop()
                if isinstance(work, tuple):
                    self._work(source, *work)
                elif not work.done():  # else whoever waited has gone
                    self._let_step(source, work)
        finally:
            self._expect_next()  # after the steps, also where some work has failed

    def _work(self, source: str, work: Callable[[], object], more_s: float) -> None:
        began_s = self._clock()
        self._is_working = True
        try:
            work()
        finally:
            self._is_working = False
            used_s = self._clock() - began_s + more_s
            self._left_s -= used_s
            self._queue.charge(source, used_s)

    def _let_step(self, source: str, turn: asyncio.Future[None]) -> None:
        """Let a coroutine go on in the next turn, at a guess of its time: it is known after that.

        The loop keeps the order of what it is given, so the step is between two looks at the clock.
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
        self._queue.charge(source, used_s - guess_s)
        self._step_s = max(used_s, _FADING * self._step_s, self._turn_s / MOST_STEPS)


class FairSemaphore:
    """Work that goes on beside the loop: so much at a time, the sources by the time they used."""

    def __init__(self, limit: int, *, clock: Callable[[], float] = time.perf_counter) -> None:
        """`limit` is how many may have a slot at a time, `clock` gives seconds."""
        self._free = limit
        self._clock = clock
        self._queue: FairQueue[asyncio.Future[None]] = FairQueue()
        self.refused = 0
        """How many have waited in vain."""

    @property
    def waiting(self) -> int:
        """How many wait for a slot."""
        return len(self._queue)

    @asynccontextmanager
    async def take(self, source: str, *, timeout_s: float | None = None) -> AsyncIterator[None]:
        """Hold a slot within the block; raises NoSlotError where none is free in time."""
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.put(source, turn)
        self._serve()
        try:
            async with asyncio.timeout(timeout_s):
                await turn
        except BaseException as error:
            if not turn.cancelled():  # it was given one in the same moment
                self._free += 1
                self._serve()
            if isinstance(error, TimeoutError):
                self.refused += 1
                raise NoSlotError(f"no slot was free for {timeout_s:g} s") from None
            raise
        began_s = self._clock()
        try:
            yield
        finally:
            self._queue.charge(source, self._clock() - began_s)
            self._free += 1
            self._serve()

    def _serve(self) -> None:
        while self._free and self._queue:
            _, turn = self._queue.pop()
            if not turn.done():  # else whoever waited has gone
                turn.set_result(None)
                self._free -= 1
