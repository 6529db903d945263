"""Ends all descendants of a test run that is terminated.

Ctrl-C reaches the whole foreground process group, but `kill` and a CI runner's timeout may reach
only the top process. Its suites would then keep running, with their nodes and databases.
"""

from __future__ import annotations

import os
import select
import signal
import threading
import time
from contextlib import suppress
from typing import Final, NoReturn

from bitnexus.cluster.bench.processes import with_children

GRACE_S: Final = 10.0
"""The time for the teardown of fixtures, after which the remaining processes are killed."""
TERMINATED: Final = threading.Event()
"""Once this is set, no further suite may start."""


def end_descendants_on_termination() -> None:
    """Handle SIGTERM, and SIGHUP unless `nohup` has disabled it. Needs Linux 5.3."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # children would inherit SIG_IGN
    for number in (signal.SIGTERM, signal.SIGHUP):
        if hasattr(os, "pidfd_open") and signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, _terminate)


def _terminate(number: int, _frame: object) -> NoReturn:
    """Interrupt the descendants as Ctrl-C does, and kill those that do not exit in time."""
    TERMINATED.set()
    processes, deadline_s = _open_descendants(), time.monotonic() + GRACE_S
    _send(processes, signal.SIGINT)
    for process in processes:
        select.select([process], [], [], max(0, deadline_s - time.monotonic()))
    _send([*processes, *_open_descendants()], signal.SIGKILL)
    raise SystemExit(128 + number)


def _open_descendants() -> list[int]:
    """Return process descriptors, which still identify a process after its parent has exited."""
    processes = []
    for pid in with_children([os.getpid()])[1:]:
        with suppress(ProcessLookupError):
            processes.append(os.pidfd_open(pid))
    return processes


def _send(processes: list[int], number: signal.Signals) -> None:
    for process in processes:
        with suppress(ProcessLookupError):
            signal.pidfd_send_signal(process, number)
