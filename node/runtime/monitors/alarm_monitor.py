"""Checks every five seconds for slowly developing problems, and raises early warnings.

It covers an expiring certificate, a chain that is ahead of the clock, a lagging PostgreSQL copy and
a disk that is filling up. Each alarm states a remedy and has a metric.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.consensus.raft import Raft
from bitnexus.node.runtime.monitors.certificate_alarm import CertificateMonitor
from bitnexus.node.runtime.monitors.clock_alarm import chain_ahead_s, chain_alarm
lazy from bitnexus.node.runtime.copies.checkpointer import Checkpointer

PAUSE_S: Final = 5.0
OUTAGE_ALARM_S: Final = 10
"""How long PostgreSQL must be down to raise an alarm. A normal restart takes less time."""
LAG_S: Final = 600
_MINUTE_S: Final = 60
_LAG_SAMPLES: Final = 400
"""The number of lag samples kept. It caps the reported lag at about half an hour."""
HOUR_S: Final = 3_600
SAMPLE_S: Final = 600
SAMPLES: Final = 24 * HOUR_S // SAMPLE_S + 1
ALARM_HOURS: Final = 72
NEVER: Final = -1


class AlarmMonitor:
    """Runs the periodic early-warning checks of one node."""

    def __init__(
        self,
        raft: Raft,
        *,
        certificate: Path | None,
        checkpointer: Checkpointer | None,
        free_bytes: Callable[[], int],
    ) -> None:
        self._raft = raft
        self._certificate = None if certificate is None else CertificateMonitor(certificate)
        self._copy = None if checkpointer is None else CheckpointLagMonitor(checkpointer)
        self._pace = DiskFillForecast()
        self._free_bytes = free_bytes

    @property
    def alarms(self) -> tuple[Alarm, ...]:
        """The active alarms, each with its remedy."""
        found = (
            None if self._certificate is None else self._certificate.alarm(time.time()),
            chain_alarm(self._raft, time.time()),
            None if self._copy is None else self._copy.alarm,
            self._pace.alarm,
        )
        return tuple(alarm for alarm in found if alarm is not None)

    @property
    def metrics(self) -> dict[str, int]:
        """The monitor's gauges by metric name."""
        numbers = {
            "certificate_ends_s": 0 if self._certificate is None else self._certificate.ends_s,
            "chain_ahead_s": chain_ahead_s(self._raft, time.time()),
            "disk_hours_left": self._pace.hours_left,
        }
        return numbers if self._copy is None else numbers | {"checkpoint_lag_s": self._copy.lag_s}

    async def run(self) -> None:
        """Run the checks periodically until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            if self._certificate is not None:
                await asyncio.to_thread(self._certificate.check, time.time())
            if self._copy is not None:
                self._copy.check(loop.time())
            if free_bytes := self._free_bytes():  # 0 before the first disk check
                self._pace.check(loop.time(), free_bytes)
            await asyncio.sleep(PAUSE_S)


class CheckpointLagMonitor:
    """Measures how long the PostgreSQL copy has been lagging or failing."""

    def __init__(self, checkpointer: Checkpointer) -> None:
        self._checkpointer = checkpointer
        self._uncopied: deque[tuple[float, int]] = deque(maxlen=_LAG_SAMPLES)
        """Samples of (time, commit index) that PostgreSQL has not reached yet."""
        self._failing_since_s: float | None = None
        self.lag_s = 0
        """The age of the oldest committed block that is missing from PostgreSQL."""
        self.failing_s = 0

    def check(self, now_s: float) -> None:
        """Update `lag_s` and `failing_s` from the checkpointer's state."""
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
    def alarm(self) -> Alarm | None:
        """The COPY alarm for a long outage or lag, unless the checkpointer has its own alarm."""
        if self._checkpointer.alarm is not None:
            return None
        if self.failing_s >= OUTAGE_ALARM_S and self._checkpointer.last_error is not None:
            return AlarmCode.COPY.alarm(
                f"PostgreSQL has been failing for {self.failing_s} s "
                f"({self._checkpointer.last_error}). Start or repair the database. Copying "
                "then resumes automatically"
            )
        if self.lag_s >= LAG_S:
            return AlarmCode.COPY.alarm(
                f"PostgreSQL is {self.lag_s // _MINUTE_S} min behind the chain. Check the "
                "database server's disk and load"
            )
        return None


class DiskFillForecast:
    """Predicts when the disk will be full from the last 24 hours of free-space samples."""

    def __init__(self) -> None:
        self._free: deque[tuple[float, int]] = deque(maxlen=SAMPLES)
        self.hours_left = NEVER
        """Hours until the disk is full, or -1 if it is not filling or samples span under 1 h."""

    def check(self, now_s: float, free_bytes: int) -> None:
        """Record the free space, at most once every ten minutes, and update `hours_left`."""
        if self._free and now_s - self._free[-1][0] < SAMPLE_S:
            return
        self._free.append((now_s, free_bytes))
        since_s, before_bytes = self._free[0]
        used_bytes, passed_s = before_bytes - free_bytes, now_s - since_s
        self.hours_left = NEVER
        if passed_s >= HOUR_S and used_bytes > 0:
            self.hours_left = int(free_bytes * passed_s / used_bytes / HOUR_S)

    @property
    def alarm(self) -> Alarm | None:
        """The DISKFILLS alarm if the disk will be full within three days."""
        if not 0 <= self.hours_left < ALARM_HOURS:
            return None
        return AlarmCode.DISKFILLS.alarm(
            f"at the current growth rate, the disk will be full in {self.hours_left} h "
            "and the node will reject transactions. Free up or add disk space"
        )
