"""When the index process applies and when it scrubs, and how it writes what it finds on a line.

The rate is a bound over a pass, and the node's orders always come first. A slice that took long is
rested from for long, so that the search never has more than a small share of a processor, and the
less the more others want of it. Relies on `select`, and on `node.index.scrubber` for the walk
itself.
"""

from __future__ import annotations

import os
import select
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from bitnexus.storage.chain.derived import Row

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.node.index.scrubber import Scrubber

FIRST_PAUSE_S: Final = 10.0
"""A node that has just started has other things to do; shorter where passes come quicker."""
LEAST_REST_S: Final = 0.02
"""After every slice, whatever the pace: the node's own orders are what the process is for."""
RESTS: Final = 50
"""So many times as long as a slice took is rested after it."""
REPORT_S: Final = 1.0
"""How often it says how far it is."""
_MEGABYTE: Final = 1_000_000
_PIPE_BYTES: Final = 4096
_NO_VALUE: Final = "-"


@dataclass(frozen=True, slots=True)
class ScrubPace:
    """How fast the chain is read, and how long to rest after a pass. 0 MB/s: not at all."""

    mb_per_s: float = 0.0
    pause_s: float = 0.0


NO_SCRUB: Final = ScrubPace()


class ScrubClock:
    """Calls the scrubber as often as its pace allows."""

    def __init__(self, scrubber: Scrubber, pace: ScrubPace) -> None:
        """Nothing is due for a moment yet."""
        self._scrubber = scrubber
        self._pace = pace
        self._due_s: float | None = None
        self._told_s = 0.0

    @property
    def numbers(self) -> tuple[int, str]:
        """What to report: the next block, and how many blocks and passes are done."""
        done = self._scrubber.progress
        return done.next_index, f"{done.checked} {done.passes}"

    def wait_s(self, now_s: float) -> float | None:
        """How long there is nothing to scrub; None for ever."""
        if not self._pace.mb_per_s:
            return None
        if self._due_s is None:
            self._due_s = now_s + min(FIRST_PAUSE_S, self._pace.pause_s)
        return max(0.0, self._due_s - now_s)

    def go_on(self, clock: Callable[[], float]) -> bool:
        """Check one slice, and plan the next; whether it is time to say how far that is."""
        started_s = clock()
        size_bytes = self._scrubber.go_on()
        now_s = clock()
        rest_s = size_bytes / _MEGABYTE / self._pace.mb_per_s if size_bytes else self._pace.pause_s
        self._due_s = now_s + max(rest_s, RESTS * (now_s - started_s), LEAST_REST_S)
        if size_bytes and now_s < self._told_s + REPORT_S:
            return False
        self._told_s = now_s
        return True


@dataclass(frozen=True, slots=True)
class IndexRequest:
    """Apply up to the block `target`; `sums` are those of the bodies of the next blocks."""

    target: int
    sums: list[int]


NO_REQUEST: Final = IndexRequest(-1, [])
"""What `RequestReader.next` says when the time is up: there is no such block."""


class RequestReader:
    """The lines `apply N SUM…` that come in over a pipe."""

    def __init__(self, descriptor: int) -> None:
        """Reads from that descriptor."""
        self._descriptor = descriptor
        self._text = b""

    def next(self, wait_s: float | None) -> IndexRequest | None:
        """The next order; NO_REQUEST where none comes so long, None once the pipe has ended."""
        while b"\n" not in self._text:
            if not select.select([self._descriptor], [], [], wait_s)[0]:
                return NO_REQUEST
            read = os.read(self._descriptor, _PIPE_BYTES)
            if not read:
                return None
            self._text += read
        line, _, self._text = self._text.partition(b"\n")
        word, number, *sums = line.split()
        assert word == b"apply", "the node asks for nothing else"
        return IndexRequest(int(number), list(map(int, sums)))


def text_of(row: Row) -> tuple[str, str]:
    """A row as two words of a report."""
    value = _NO_VALUE if row.value is None else row.value.hex()
    return row.database, f"{row.key.hex()} {value}"


def row_of(database: str, text: str) -> Row:
    """The inverse of `text_of`."""
    key, value = text.split()
    return Row(database, bytes.fromhex(key), None if value == _NO_VALUE else bytes.fromhex(value))
