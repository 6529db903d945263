"""Warns about processes with a long LMDB read transaction, which prevents the reuse of space.

The alarm and the log line identify the process. The node keeps running.
"""

import asyncio
from typing import Final

from bitnexus.consensus.alarms import Alarm
from bitnexus.node.system.log import get_logger
from bitnexus.storage.lmdb.readers import Read, ReaderWatch

_log = get_logger("readers")
PAUSE_S: Final = 5.0


class ReaderAlarms:
    """Periodically checks LMDB environments for long-running readers."""

    def __init__(self, *watched: Read) -> None:
        self.alarms: tuple[Alarm, ...] = ()
        self._watch = ReaderWatch(*watched)
        self._logged: set[int] = set()

    def look(self, now_s: float) -> None:
        """Update `alarms`, and log each long reader once. Raises StorageFailedError."""
        readers = self._watch.look(now_s)
        for reader in readers:
            if reader.process_id not in self._logged:
                _log.warning("long reader", process=reader.process_id, path=str(reader.path))
        self._logged = {reader.process_id for reader in readers}
        self.alarms = tuple(Alarm(str(reader)) for reader in readers)

    async def run(self) -> None:
        """Check at regular intervals until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            self.look(loop.time())
            await asyncio.sleep(PAUSE_S)
