"""Checks every five seconds what goes wrong slowly, so that an operator is warned in time.

It raises alarms for certificates that expire, a chain that is ahead of the clock, a copy that lags
and a disk that fills. Each alarm names its remedy, and has a metric. Relies on the single checks,
which are given the time.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from typing import TYPE_CHECKING, Final

from bitnexus.node.aio.futures import cancelled
from bitnexus.node.runtime.certificate_alarm import CertificateMonitor
from bitnexus.node.runtime.clock_alarm import chain_ahead_s, chain_alarm

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from pathlib import Path

    from bitnexus.consensus.raft import Raft
    from bitnexus.node.runtime.checkpointer import Checkpointer

PAUSE_S: Final = 5.0
OUTAGE_ALARM_S: Final = 10
"""A restart of PostgreSQL takes less."""
LAG_S: Final = 600
_MINUTE_S: Final = 60
_REMEMBERED: Final = 400
"""Looks: a lag beyond them, half an hour or so, counts as that long."""
HOUR_S: Final = 3_600
SAMPLE_S: Final = 600
SAMPLES: Final = 24 * HOUR_S // SAMPLE_S + 1
ALARM_HOURS: Final = 72
NEVER: Final = -1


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
        self._certificate = None if certificate is None else CertificateMonitor(certificate)
        self._copy = None if checkpointer is None else CheckpointLagMonitor(checkpointer)
        self._pace = DiskFillForecast()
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


class CheckpointLagMonitor:
    """By how much time the copy is behind, and for how long it has failed."""

    def __init__(self, checkpointer: Checkpointer) -> None:
        """Nothing is known before `look`."""
        self._checkpointer = checkpointer
        self._uncopied: deque[tuple[float, int]] = deque(maxlen=_REMEMBERED)
        """When which block was the last one, of those that are not copied."""
        self._failing_since_s: float | None = None
        self.lag_s = 0
        """How long ago a block was there that PostgreSQL lacks still."""
        self.failing_s = 0

    def look(self, now_s: float) -> None:
        """Compare how far the copy is with how far the chain was."""
        copied = self._checkpointer.checkpointed_index
        self._uncopied.append((now_s, copied + self._checkpointer.lag))
        while self._uncopied and self._uncopied[0][1] <= copied:
            self._uncopied.popleft()
        self.lag_s = int(now_s - self._uncopied[0][0]) if self._uncopied else 0
        if self._checkpointer.last_error is None:
            self._failing_since_s = None
        elif self._failing_since_s is None:
            self._failing_since_s = now_s
        since_s = self._failing_since_s
        self.failing_s = 0 if since_s is None else int(now_s - since_s)

    @property
    def alarm(self) -> str | None:
        """What to do about it, once it has lasted."""
        if self._checkpointer.alarm is not None:
            return None
        if self.failing_s >= OUTAGE_ALARM_S:
            return (
                f"COPY: PostgreSQL has failed for {self.failing_s} s "
                f"({self._checkpointer.last_error}): start or repair it, the copy then goes on"
            )
        if self.lag_s >= LAG_S:
            return (
                f"COPY: PostgreSQL is {self.lag_s // _MINUTE_S} min behind the chain: look at its "
                "disk and at what else it does"
            )
        return None


class DiskFillForecast:
    """What was free on a disk in the last day."""

    def __init__(self) -> None:
        """Nothing is known."""
        self._free: deque[tuple[float, int]] = deque(maxlen=SAMPLES)
        self.hours_left = NEVER
        """Until it is full; -1 where it does not fill, or nobody has watched for an hour."""

    def look(self, now_s: float, free_bytes: int) -> None:
        """Remember what is free now, each ten minutes."""
        if self._free and now_s - self._free[-1][0] < SAMPLE_S:
            return
        self._free.append((now_s, free_bytes))
        since_s, before_bytes = self._free[0]
        used_bytes, passed_s = before_bytes - free_bytes, now_s - since_s
        self.hours_left = NEVER
        if passed_s >= HOUR_S and used_bytes > 0:
            self.hours_left = int(free_bytes * passed_s / used_bytes / HOUR_S)

    @property
    def alarm(self) -> str | None:
        """What to do about it, three days before."""
        if not 0 <= self.hours_left < ALARM_HOURS:
            return None
        return (
            f"DISKFILLS: at the pace of the last day the disk is full in {self.hours_left} h, and "
            "then nothing is recorded: free or add space"
        )
