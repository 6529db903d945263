"""Ends all descendants of a test run that is terminated.

Ctrl-C reaches the whole foreground process group, but `kill` and a CI runner's timeout may reach
only the top process. Its suites would then keep running, with their nodes and databases.
"""

import ctypes
import os
import select
import signal
import sys
import threading
import time
from contextlib import suppress
from typing import Final, NoReturn

from bitnexus.cluster.bench.processes import with_children

GRACE_S: Final = 10.0
"""The time for the teardown of fixtures, after which the remaining processes are killed."""
TERMINATED: Final = threading.Event()
"""Once this is set, no further suite may start."""
_PIDFD_SEND_SIGNAL: Final = 424
_PIDFD_OPEN: Final = 434
"""The numbers of two system calls. Portable builds of Python omit their functions."""


def open_process(pid: int) -> int:
    """Return a descriptor that is readable once a process has ended. Raises ProcessLookupError."""
    return _system_call(_PIDFD_OPEN, pid, 0)


def _system_call(number: int, *arguments: int | None) -> int:
    result: int = ctypes.CDLL(None, use_errno=True).syscall(number, *arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def end_descendants_on_termination() -> None:
    """Handle SIGTERM, and SIGHUP unless `nohup` has disabled it. Needs Linux 5.3."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # children would inherit SIG_IGN
    for number in (signal.SIGTERM, signal.SIGHUP):
        if sys.platform == "linux" and signal.getsignal(number) != signal.SIG_IGN:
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
            processes.append(open_process(pid))
    return processes


def _send(processes: list[int], number: signal.Signals) -> None:
    for process in processes:
        with suppress(ProcessLookupError):
            _system_call(_PIDFD_SEND_SIGNAL, process, number, None, 0)
