"""Warns about processes with a long LMDB read transaction, which prevents the reuse of space.

The alarm and the log line identify the process. The node keeps running.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from bitnexus.node.system.aio.futures import cancelled
from bitnexus.node.system.log import get_logger
from bitnexus.storage.lmdb.readers import ReaderWatch

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from bitnexus.storage.lmdb.readers import Read

_log = get_logger("readers")
PAUSE_S: Final = 5.0


class ReaderAlarms:
    """Periodically checks LMDB environments for long-running readers."""

    def __init__(self, *watched: Read) -> None:
        self.alarms: tuple[str, ...] = ()
        self._watch = ReaderWatch(*watched)
        self._logged: set[int] = set()

    def start(
        self, *, on_failure: Callable[[BaseException], None]
    ) -> Callable[[], Coroutine[None, None, None]]:
        """Start checking, and return a function that stops it. `on_failure` receives any error."""
        task = asyncio.get_running_loop().create_task(self._run())

        def on_end(ended: asyncio.Task[None]) -> None:
            if not ended.cancelled() and (error := ended.exception()) is not None:
                on_failure(error)

        task.add_done_callback(on_end)
        return partial(cancelled, task)

    def look(self, now_s: float) -> None:
        """Update `alarms`, and log each long reader once. Raises StorageFailedError."""
        readers = self._watch.look(now_s)
        for reader in readers:
            if reader.process_id not in self._logged:
                _log.warning("long reader", process=reader.process_id, path=str(reader.path))
        self._logged = {reader.process_id for reader in readers}
        self.alarms = tuple(str(reader) for reader in readers)

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            self.look(loop.time())
            await asyncio.sleep(PAUSE_S)
