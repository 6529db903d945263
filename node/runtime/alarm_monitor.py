"""Checks every five seconds what goes wrong slowly, so that an operator is warned in time.

It raises alarms for certificates that expire, a chain that is ahead of the clock, a copy that lags
and a disk that fills. Each alarm names its remedy, and has a metric. Relies on the single checks,
which are given the time.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Final

from bitnexus.node.aio.futures import cancelled
from bitnexus.node.runtime.certificate_alarm import CertificateWatch
from bitnexus.node.runtime.clock_alarm import chain_ahead_s, chain_alarm
from bitnexus.node.runtime.copy_alarm import CopyWatch
from bitnexus.node.runtime.disk_pace import DiskPace

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from pathlib import Path

    from bitnexus.consensus.raft import Raft
    from bitnexus.node.runtime.checkpointer import Checkpointer

PAUSE_S: Final = 5.0


class AlarmMonitor:
    """What will need a person soon, of one node."""

    def __init__(
        self,
        raft: Raft,
        *,
        certificate: Path | None,
        checkpointer: Checkpointer | None,
        free_bytes: Callable[[], int],
    ) -> None:
        """Nothing is looked at before `run`."""
        self._raft = raft
        self._certificate = None if certificate is None else CertificateWatch(certificate)
        self._copy = None if checkpointer is None else CopyWatch(checkpointer)
        self._pace = DiskPace()
        self._free_bytes = free_bytes

    @property
    def alarms(self) -> tuple[str, ...]:
        """What a person should do something about, each with what that is."""
        found = (
            None if self._certificate is None else self._certificate.alarm(time.time()),
            chain_alarm(self._raft, time.time()),
            None if self._copy is None else self._copy.alarm,
            self._pace.alarm,
        )
        return tuple(alarm for alarm in found if alarm is not None)

    @property
    def metrics(self) -> dict[str, int]:
        """Gauges, by name."""
        numbers = {
            "certificate_ends_s": 0 if self._certificate is None else self._certificate.ends_s,
            "chain_ahead_s": chain_ahead_s(self._raft, time.time()),
            "disk_hours_left": self._pace.hours_left,
        }
        return numbers if self._copy is None else numbers | {"checkpoint_lag_s": self._copy.lag_s}

    async def run(self) -> None:
        """Look until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            if self._certificate is not None:
                await asyncio.to_thread(self._certificate.look, time.time())
            if self._copy is not None:
                self._copy.look(loop.time())
            if free_bytes := self._free_bytes():  # 0 before somebody has looked
                self._pace.look(loop.time(), free_bytes)
            await asyncio.sleep(PAUSE_S)

    def start(
        self, *, on_end: Callable[[asyncio.Task[None]], None]
    ) -> Callable[[], Coroutine[None, None, None]]:
        """Look from now on; returns what ends that. `on_end` hears of an error."""
        task = asyncio.get_running_loop().create_task(self.run())
        task.add_done_callback(on_end)
        return lambda: cancelled(task)
