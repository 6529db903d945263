"""The shared recorder of a run: its history, its clock and its progress counters."""

import time
from collections import Counter, deque
from typing import Final

from bitnexus.cluster.chaos.history import (
    AnyLine,
    HistoryWriter,
    Operation,
    Outcome,
    View,
    Write,
    highest_index,
)

_KEPT_NEWS: Final = 8
_KEPT_IDS: Final = 100


class Journal:
    def __init__(self, writer: HistoryWriter) -> None:
        self._writer = writer
        self._origin_ns = time.monotonic_ns()
        self.outcomes: Counter[Outcome] = Counter()
        self.faults: Counter[str] = Counter()
        self.skipped: Counter[str] = Counter()
        self.breaches: list[str] = []
        """Errors that the harness detected, for `End.seen`."""
        self.has_unrecorded_clients = False
        """True if clients outside the history may have written to the cluster."""
        self.highest_reported = 0
        """The highest block index in any response."""
        self.views = 0
        """The number of `View` lines."""
        self.acknowledged: list[str] = []
        """A sample of the ids of acknowledged plain records, spread over the whole run."""
        self._acknowledged = 0
        self._stride = 1
        self.last_commit_us: int | None = None
        """When a client last received an acknowledgement."""
        self.news: deque[tuple[int, str]] = deque(maxlen=_KEPT_NEWS)

    @property
    def now_us(self) -> int:
        return (time.monotonic_ns() - self._origin_ns) // 1_000

    @property
    def operations(self) -> int:
        return self._writer.operations

    def add(self, line: AnyLine) -> None:
        """Append a line to the history, or raise HistoryError."""
        if isinstance(line, Operation):
            self.outcomes[line.outcome] += 1
            if isinstance(line, Write) and line.outcome is Outcome.OK:
                self.last_commit_us = self.now_us
                # A line without a user can be a signed record, which has only a decision proof.
                if line.verdict is None and line.user:
                    self._note_acknowledged(line.id)
            self.highest_reported = max(self.highest_reported, highest_index(line) or 0)
        elif isinstance(line, View):
            self.views += 1
        self._writer.append(line)

    def _note_acknowledged(self, identifier: str) -> None:
        """Sample every n-th id. When the sample is full, halve it and double n."""
        self._acknowledged += 1
        if self._acknowledged % self._stride == 0:
            self.acknowledged.append(identifier)
            if len(self.acknowledged) > _KEPT_IDS:
                del self.acknowledged[::2]
                self._stride *= 2

    def say(self, text: str) -> None:
        """Add a message to the progress display."""
        self.news.append((self.now_us, text))

    def breach(self, text: str) -> None:
        """Record an error that would not otherwise appear in the history."""
        self.breaches.append(text)
        self.say(text)
