"""Replaces the standard streams that a process lacks or has lost with the null device.

If descriptor 0, 1 or 2 is closed, the next file or socket gets its number. Output would then be
written into that file, and libuv aborts the process when it closes such a descriptor. Entry points
import this module before their slow imports, so it uses only the standard library.
"""

import os
import select
import sys
from typing import Final

_STDOUT: Final = 1
_STDERR: Final = 2


def open_missing_descriptors() -> None:
    """Open the null device as each missing standard descriptor, also for child processes."""
    if all(map(_is_open, range(_STDERR + 1))):  # a sandbox may have no null device
        return
    # `open` returns the lowest free descriptor, so it never replaces an open descriptor.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= _STDERR:
        os.set_inheritable(descriptor, True)  # noqa: FBT003 - the argument is positional only
    os.close(descriptor)


def open_missing_streams() -> None:
    """Open the missing descriptors and their streams in `sys`. Only entry points may call this."""
    open_missing_descriptors()
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            stream = open(os.devnull, mode, encoding="utf-8", errors="backslashreplace")  # noqa: PTH123, SIM115 - open until the process exits
            setattr(sys, name, stream)


def discard_closed_output() -> None:
    """Redirect stdout and stderr to the null device if their terminal or pipe has closed."""
    closed = select.POLLERR | select.POLLHUP
    poll = select.poll()
    for descriptor in (_STDOUT, _STDERR):
        poll.register(descriptor, closed)
    for descriptor, events in poll.poll(0):
        if events & closed:
            null = os.open(os.devnull, os.O_WRONLY)
            os.dup2(null, descriptor)
            os.close(null)


def _is_open(descriptor: int) -> bool:
    try:
        os.fstat(descriptor)
    except OSError:
        return False
    return True
