"""Estimates the remaining time of a job that works through the chain."""

import time

from bitnexus.node.protocol.outcomes import JobProgress


class JobMeter:
    """Extrapolates from the average rate since the job was at block `start_index`."""

    def __init__(self, start_index: int) -> None:
        self._start_index = start_index
        self._started_s = time.monotonic()

    def progress(self, index: int, target_index: int) -> JobProgress:
        """Return the progress of the job, which has finished block `index`."""
        done, elapsed_s = index - self._start_index, time.monotonic() - self._started_s
        remaining_s = round(max(target_index - index, 0) * elapsed_s / done) if done > 0 else None
        return JobProgress(index, target_index, remaining_s)
