"""Makes the progress of a long read of a store visible to other processes.

`bitnexus node wait` polls the modification times of the stores, but a page check writes nothing.
"""

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

INTERVAL_S: Final = 1.0


@contextmanager
def reporting_progress(store: Path) -> Iterator[None]:
    """Update the store's modification time after each interval in which the calling thread ran.

    A thread that waits for a hung disk uses no processor time, so it reports no progress.
    """
    if not hasattr(time, "pthread_getcpuclockid"):  # macOS
        yield
        return
    clock, ended = time.pthread_getcpuclockid(threading.get_ident()), threading.Event()

    def report() -> None:
        used_ns = time.clock_gettime_ns(clock)
        while not ended.wait(INTERVAL_S):
            before_ns, used_ns = used_ns, time.clock_gettime_ns(clock)
            if used_ns != before_ns:
                with suppress(OSError):  # the store may be read-only or deleted
                    os.utime(store / "data.mdb")

    reporter = threading.Thread(target=report, name="store-progress", daemon=True)
    reporter.start()
    try:
        yield
    finally:
        ended.set()
        reporter.join()
