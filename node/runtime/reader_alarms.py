"""Warns of programs that hold a read open, so that a node cannot reuse space in its files.

An alarm, a metric and a line of the log name the process; the node goes on. Relies on
`storage.lmdb.readers`.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

import structlog

from bitnexus.node.aio.futures import cancelled
from bitnexus.storage.lmdb.readers import ReaderWatch

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from bitnexus.storage.lmdb.readers import Read

_log = structlog.get_logger("readers")
PAUSE_S: Final = 5.0


class ReaderAlarms:
    """Looks at the readers of some environments again and again."""

    def __init__(self, *watched: Read) -> None:
        """Nothing is looked at before `run`."""
        self.alarms: tuple[str, ...] = ()
        self._watch = ReaderWatch(*watched)
        self._told: set[int] = set()

    def start(
        self, *, on_failure: Callable[[BaseException], None]
    ) -> Callable[[], Coroutine[None, None, None]]:
        """Look from now on; returns what ends that. `on_failure` hears of a failed store."""
        task = asyncio.get_running_loop().create_task(self._run())

        def on_end(ended: asyncio.Task[None]) -> None:
            if not ended.cancelled() and (error := ended.exception()) is not None:
                on_failure(error)

        task.add_done_callback(on_end)
        return partial(cancelled, task)

    def look(self, now_s: float) -> None:
        """Look once; each process is logged once for as long as it reads.

        Raises StorageFailedError.
        """
        readers = self._watch.look(now_s)
        for reader in readers:
            if reader.process_id not in self._told:
                _log.warning("long reader", process=reader.process_id, path=str(reader.path))
        self._told = {reader.process_id for reader in readers}
        self.alarms = tuple(str(reader) for reader in readers)

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            self.look(loop.time())
            await asyncio.sleep(PAUSE_S)
