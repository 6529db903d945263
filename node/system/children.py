"""Starts the node's child processes, and is a child's end of the connection to its parent.

Each message is one line of JSON on the child's standard input or output, and the receiver decodes
it with its declared type. A child that fails prints the cause as its last line on standard error.
`node.system.aio.child_process` is the parent's end. This module must not import asyncio, which
would slow the start of every child.
"""

import os
import select
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

_PROJECT: Final = str(Path(__file__).absolute().parents[3])
_STDIN, _STDOUT = 0, 1
_READ_BYTES: Final = 64 << 10


def spawn(
    module: str, arguments: Sequence[object], streams: Sequence[int | None]
) -> subprocess.Popen[bytes]:
    """Run a module of this installation, with `streams` as standard input, output and error.

    `Popen` uses vfork. uvloop's own fork blocks the event loop for 30 ms per 500 MB of memory.
    """
    stdin, stdout, stderr = streams
    return subprocess.Popen(  # noqa: S603 - the program is our own
        [sys.executable, "-P", "-m", module, *map(str, arguments)],  # -P: not the working directory
        stdin=stdin,
        stdout=stdout,
        stderr=stderr,
        env={**os.environ, "PYTHONPATH": _search_path()},
        start_new_session=True,  # Ctrl-C reaches only the parent, which then stops the child
    )


def _search_path() -> str:
    """Return a PYTHONPATH that includes this installation, in the order of our own `sys.path`.

    The installation can share its directory with obsolete backports such as enum34, which must not
    precede the standard library.
    """
    given = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    wanted = [_PROJECT, *map(os.path.abspath, given), str(Path(os.__file__).parent)]
    order = [*map(os.path.abspath, sys.path), *wanted]
    return os.pathsep.join(sorted(set(wanted), key=order.index))


def send_to_parent(message: msgspec.Struct) -> None:
    """Send a message. Raises BrokenPipeError if the parent has exited."""
    line = msgspec.json.encode(message) + b"\n"
    while line:  # not through sys.stdout, whose buffer would be flushed into a closed pipe at exit
        line = line[os.write(_STDOUT, line) :]


class Inbox:
    """The messages from the parent. Secrets arrive here, because other users can see arguments."""

    def __init__(self) -> None:
        self._unread = b""

    def receive[Message](self, decoder: msgspec.json.Decoder[Message]) -> Message:
        """Return the next message. Raises EOFError if the parent has closed the connection."""
        while b"\n" not in self._unread:
            if not (data := os.read(_STDIN, _READ_BYTES)):
                raise EOFError
            self._unread += data
        line, _, self._unread = self._unread.partition(b"\n")
        return decoder.decode(line)

    def wait(self, timeout_s: float | None) -> bool:
        """Return True once a message or the end of the input arrives, or False on a timeout."""
        return bool(self._unread or select.select([_STDIN], [], [], timeout_s)[0])
