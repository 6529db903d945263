"""A read that hangs must report no progress, so that the startup probe ends it."""

import os
import threading
import time

from bitnexus.storage.lmdb import progress


def test_blocked_thread_reports_no_progress(tmp_path, monkeypatch):
    read_clock, quiet_polls, is_quiet = time.clock_gettime_ns, [], threading.Event()

    def poll(clock):
        quiet_polls.append(clock)
        if len(quiet_polls) == 20:
            is_quiet.set()
        return read_clock(clock)

    monkeypatch.setattr(progress, "INTERVAL_S", 0.001)
    monkeypatch.setattr(time, "clock_gettime_ns", poll)
    monkeypatch.setattr(os, "utime", lambda _file: quiet_polls.clear())
    with progress.reporting_progress(tmp_path):
        assert is_quiet.wait(10)
