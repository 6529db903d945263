"""Where a run writes what happens: the history, its clock, and the numbers that people watch.

One object for all parts of a run, so that they agree on time. Relies on `cluster.chaos.history`.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.chaos.history import Operation, Outcome, Write, told_index

if TYPE_CHECKING:
    from bitnexus.cluster.chaos.history import AnyLine, HistoryWriter

_KEPT_NEWS: Final = 8
_KEPT_IDS: Final = 100


class Journal:
    def __init__(self, writer: HistoryWriter) -> None:
        """Time 0 is now."""
        self._writer = writer
        self._origin_ns = time.monotonic_ns()
        self.outcomes: Counter[Outcome] = Counter()
        self.faults: Counter[str] = Counter()
        self.skipped: Counter[str] = Counter()
        self.breaches: list[str] = []
        """What the harness itself saw that must not be: the history's end tells it."""
        self.has_unrecorded_clients = False
        """See `End.has_unrecorded_clients`."""
        self.highest_told = 0
        """The last block that any answer has told of."""
        self.acknowledged: list[str] = []
        """The ids of some transactions that were recorded, over the whole run."""
        self._acknowledged = 0
        self._stride = 1
        self.commits_us: deque[int] = deque(maxlen=1)
        """When a client last heard of a commit."""
        self.news: deque[tuple[int, str]] = deque(maxlen=_KEPT_NEWS)

    @property
    def now_us(self) -> int:
        return (time.monotonic_ns() - self._origin_ns) // 1_000

    @property
    def operations(self) -> int:
        return self._writer.operations

    def add(self, line: AnyLine) -> None:
        """Write a line; raises HistoryError."""
        if isinstance(line, Operation):
            self.outcomes[line.outcome] += 1
            if isinstance(line, Write) and line.outcome is Outcome.OK:
                self.commits_us.append(self.now_us)
                self._note_acknowledged(line.id)
            self.highest_told = max(self.highest_told, told_index(line) or 0)
        self._writer.append(line)

    def _note_acknowledged(self, identifier: str) -> None:
        """Keep one of so many, and of twice as many whenever that becomes too much."""
        self._acknowledged += 1
        if self._acknowledged % self._stride == 0:
            self.acknowledged.append(identifier)
            if len(self.acknowledged) > _KEPT_IDS:
                del self.acknowledged[::2]
                self._stride *= 2

    def say(self, text: str) -> None:
        """Something that people who watch should see."""
        self.news.append((self.now_us, text))

    def breach(self, text: str) -> None:
        """Something happened that must not, and that no other line of the history tells."""
        self.breaches.append(text)
        self.say(text)

    @property
    def last_commit_us(self) -> int | None:
        """When a client last heard of a commit."""
        return self.commits_us[-1] if self.commits_us else None
