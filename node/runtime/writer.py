"""The thread that saves and repairs blocks: one durable write at a time, beside the loop.

It is a thread with a queue and not an executor: an executor makes two futures and takes three turns
of the loop for each save, and every acknowledgement waits for a save. A journal in front of LMDB,
with one `fdatasync` for each save where LMDB syncs twice, makes a lone submit 14 % faster and many
at once no faster: too little for a second durable format and its recovery. Relies on
`storage.chain.contract.Chain`, and on an event loop that takes the results.
"""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING

from bitnexus.consensus.block import Block
from bitnexus.node.aio.failure_guard import FailureGuard
from bitnexus.node.runtime.histogram import Histogram
from bitnexus.storage.errors import NoSpaceError

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.consensus.ready import Save
    from bitnexus.storage.chain.contract import Chain


class WriterThread:
    """Carries out saves, in the order given. Its callbacks come on the loop that starts it."""

    def __init__(
        self,
        chain: Chain,
        *,
        on_saved: Callable[[Save], None],
        on_refused: Callable[[Save, NoSpaceError], None],
        on_repaired: Callable[[int, bool], None],
        on_unrepaired: Callable[[int, NoSpaceError], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        """`on_saved` hears of each save that is durable, `on_failure` of the first that failed.

        `on_refused` hears of a save for which there was no room, and of which nothing was written:
        what becomes of it is for others to say. `on_repaired` hears of each repair by its block's
        index, and whether it was that block's turn still: another may stand there by now;
        `on_unrepaired` of each for which not even the disk's reserve had room.

        After a failure nothing more is saved: what is on the disk is not known.
        """
        self.durations = Histogram()
        """The time that each successful save took."""
        self._chain = chain
        self._on_saved = on_saved
        self._on_refused = on_refused
        self._on_repaired = on_repaired
        self._on_unrepaired = on_unrepaired
        self._on_failure = on_failure
        self._wanted: SimpleQueue[Save | Block | Callable[[], None] | None] = SimpleQueue()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Wait for saves from now on."""
        loop = asyncio.get_running_loop()
        # Whoever must not lose the save under way calls `close`; nobody waits for a thread that
        # an interpreter at its end has left behind.
        self._thread = threading.Thread(target=self._work, args=(loop,), name="saver", daemon=True)
        self._thread.start()

    def save(self, save: Save) -> None:
        """Have it done; never waits."""
        self._wanted.put(save)

    def repair(self, block: Block) -> None:
        """Have a block put back in the place of its damaged copy; never waits."""
        self._wanted.put(block)

    def run(self, work: Callable[[], None]) -> None:
        """Have something else written to the chain's files; never waits.

        It must be something that is found missing again where the disk has no room for it.
        """
        self._wanted.put(work)

    async def close(self) -> None:
        """Return when what was asked for has ended; harmless where nothing was started."""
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
        """Write durably; what is to be said of it."""
        if callable(wanted):
            with suppress(NoSpaceError):
                wanted()
            return lambda: None
        if isinstance(wanted, Block):
            try:
                is_repaired = self._chain.repair(wanted)
            except NoSpaceError as shortage:
                return partial(self._on_unrepaired, wanted.index, shortage)
            return partial(self._on_repaired, wanted.index, is_repaired)
        started_s = time.monotonic()
        try:
            self._chain.save(
                hard_state=wanted.hard_state,
                truncate_from=wanted.truncate_from,
                blocks=wanted.blocks,
            )
        except NoSpaceError as shortage:
            return partial(self._on_refused, wanted, shortage)
        self.durations.observe(time.monotonic() - started_s)
        return partial(self._on_saved, wanted)
