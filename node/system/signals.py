"""Gives termination signals their usual effect in process 1 of a container.

The kernel discards a signal for process 1 unless that process has a handler. Entry points import
this module before their slow imports, so it uses only the standard library.
"""

import os
import signal
from collections.abc import Callable
from types import FrameType
from typing import NoReturn


def default_action() -> Callable[[int, FrameType | None], NoReturn] | signal.Handlers:
    """Return the signal handler that ends this process without any cleanup."""
    return _exit_as_killed if os.getpid() == 1 else signal.SIG_DFL


def end_on_sigterm() -> None:
    """Let SIGTERM end this process until another handler is installed, unless it is ignored."""
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, default_action())


def _exit_as_killed(number: int, _frame: FrameType | None) -> NoReturn:
    """Exit with the status that a shell reports for the signal. No `except` can catch this exit."""
    os._exit(128 + number)
