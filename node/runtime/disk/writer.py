"""The writer thread, which saves and repairs blocks with one durable write at a time.

It uses a queue instead of an executor, because an executor costs two futures and three event-loop
iterations per save, and every acknowledgement waits for a save.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue

from bitnexus.consensus.block import Block
from bitnexus.consensus.ready import Save
from bitnexus.node.runtime.reporting.histogram import Histogram
from bitnexus.node.system.aio.failure_guard import FailureGuard
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import NoSpaceError


class WriterThread:
    """Writes to the chain in FIFO order. Callbacks run on the event loop that called `start`."""

    def __init__(
        self,
        chain: ChainStore,
        *,
        on_saved: Callable[[Save], None],
        on_refused: Callable[[Save, NoSpaceError], None],
        on_repaired: Callable[[int, bool], None],
        on_unrepaired: Callable[[int, NoSpaceError], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        """Set the callbacks for the results of writes.

        Args:
            chain: the block store.
            on_saved: a save is durable.
            on_refused: a save wrote nothing because the disk is full.
            on_repaired: a repair ended. The flag is False if another block now has that index.
            on_unrepaired: a repair did not fit, even into the disk's reserve.
            on_failure: a write failed. The thread exits, because the disk's state is unknown.
        """
        self.durations = Histogram()
        """The time that each successful save took."""
        self.waits_s: deque[float] = deque(maxlen=64)
        """The durations of the latest saves, minus the CPU time that the process used meanwhile.

        They are scaled to two syncs, so that they compare disks and not sizes of blocks.
        """
        self._chain = chain
        self._on_saved = on_saved
        self._on_refused = on_refused
        self._on_repaired = on_repaired
        self._on_unrepaired = on_unrepaired
        self._on_failure = on_failure
        self._wanted: SimpleQueue[Save | Block | Callable[[], None] | None] = SimpleQueue()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread."""
        loop = asyncio.get_running_loop()
        # A daemon thread does not block interpreter exit. Call `close` to finish pending saves.
        self._thread = threading.Thread(target=self._work, args=(loop,), name="saver", daemon=True)
        self._thread.start()

    def save(self, save: Save) -> None:
        """Queue a save. Does not block."""
        self._wanted.put(save)

    def repair(self, block: Block) -> None:
        """Queue a block that replaces its damaged copy. Does not block."""
        self._wanted.put(block)

    def run(self, work: Callable[[], None]) -> None:
        """Queue an arbitrary write to the chain's files. Does not block.

        The write is silently dropped if the disk is full, so it must be safe to redo later.
        """
        self._wanted.put(work)

    async def close(self) -> None:
        """Wait for the queued writes and stop the thread. Safe to call before `start`."""
        if self._thread is not None:
            self._wanted.put(None)
            await asyncio.to_thread(self._thread.join)

    def _work(self, loop: asyncio.AbstractEventLoop) -> None:
        def fail(fault: BaseException) -> None:
            loop.call_soon_threadsafe(self._on_failure, fault)

        guard = FailureGuard(fail)
        while not guard.failed and (wanted := self._wanted.get()) is not None:
            with guard:
                loop.call_soon_threadsafe(self._carry_out(wanted))

    def _carry_out(self, wanted: Save | Block | Callable[[], None]) -> Callable[[], None]:
        """Perform one durable write and return the callback that reports its result."""
        if callable(wanted):
            with suppress(NoSpaceError):
                wanted()
            return lambda: None
        if isinstance(wanted, Block):
            try:
                is_repaired = self._chain.repair(wanted)
            except NoSpaceError as error:
                return partial(self._on_unrepaired, wanted.index, error)
            return partial(self._on_repaired, wanted.index, is_repaired)
        started_s, cpu_s = time.monotonic(), time.process_time()
        try:
            self._chain.save(
                hard_state=wanted.hard_state,
                truncate_from=wanted.truncate_from,
                blocks=wanted.blocks,
            )
        except NoSpaceError as error:
            return partial(self._on_refused, wanted, error)
        took_s = time.monotonic() - started_s
        self.durations.observe(took_s)
        waited_s = took_s - (time.process_time() - cpu_s)
        self.waits_s.append(waited_s * 2 / self._chain.last_save_syncs)
        return partial(self._on_saved, wanted)
