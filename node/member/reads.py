"""Batches a member's linearizable reads, so that concurrent reads share one ReadIndex request.

A read first waits for the next request, then for the response to that request, which a token
identifies, and finally for this member to apply the read index. It survives leader changes until it
completes or is cancelled. Tokens increase monotonically.

A read never joins a request in flight. A follower's request is its own confirmation, and proves
nothing for a read that began after the request was sent.
"""

from collections.abc import Callable
from typing import NamedTuple

from bitnexus.consensus.leadership import MAX_READ_ROUNDS
from bitnexus.consensus.ready import NEVER_US, ConfirmedRead

type OnApplied = Callable[[int], None]


class _ReadRequest(NamedTuple):
    """A read that was passed to Raft. `token` identifies the first request that included it."""

    token: int
    on_applied: OnApplied


class _ConfirmedRead(NamedTuple):
    """A read whose index is confirmed and not yet applied."""

    read_index: int
    on_applied: OnApplied


class ReadBarriers:
    """Tracks a member's pending linearizable reads by number."""

    def __init__(self, *, timeout_us: int) -> None:
        """An unanswered request is repeated after `timeout_us`."""
        self._timeout_us = timeout_us
        self._next = 0
        self._token = 0
        self._asked_us = 0
        self._waiting: dict[int, OnApplied] = {}
        self._asked: dict[int, _ReadRequest] = {}
        self._behind: dict[int, _ConfirmedRead] = {}

    def __len__(self) -> int:
        """Return the number of pending reads."""
        return len(self._waiting) + len(self._asked) + len(self._behind)

    @property
    def has_waiting(self) -> bool:
        """True if some reads have not been included in a request yet."""
        return bool(self._waiting)

    @property
    def is_saturated(self) -> bool:
        """True if so many requests are in flight that new reads wait for a result or a timeout."""
        oldest = next(iter(self._asked.values()), None)
        return oldest is not None and self._token - oldest.token + 1 >= MAX_READ_ROUNDS

    @property
    def due_us(self) -> int:
        """The time at which an unanswered request is repeated."""
        return self._asked_us + self._timeout_us if self._asked else NEVER_US

    def add(self, on_applied: OnApplied) -> int:
        """Register a read and return its number. `on_applied` later receives the read index."""
        self._next += 1
        self._waiting[self._next] = on_applied
        return self._next

    def settle(self, read: ConfirmedRead) -> None:
        """Process Raft's result for a request, which was either confirmed or lost."""
        if read.read_index is None:
            self.lose(read.token)
        else:
            self.confirm(read.token, read.read_index)

    def forget(self, number: int) -> bool:
        """Cancel a read, unless it has completed. Return True if its request is in flight."""
        self._waiting.pop(number, None)
        self._behind.pop(number, None)
        return self._asked.pop(number, None) is not None

    def confirmed_index(self, number: int) -> int | None:
        """Return the index that a confirmed read is waiting for, or None if it is unconfirmed."""
        behind = self._behind.get(number)
        return None if behind is None else behind.read_index

    def next_token(self, now_us: int, *, is_leader: bool = False) -> int | None:
        """Return the token for a new ReadIndex request, or None if no request is due.

        A few requests may overlap, so that a read rarely waits for an earlier one. Under load, new
        reads wait for a result or a timeout, and the next request then covers all of them. A
        leader's Raft queues requests itself, so that the pump that ends a round starts the next.
        """
        may_ask = self._waiting and (is_leader or not self.is_saturated)
        if not may_ask and (not self._asked or now_us < self.due_us):
            return None
        self._token += 1
        for number, on_applied in self._waiting.items():
            self._asked[number] = _ReadRequest(self._token, on_applied)
        self._waiting.clear()
        self._asked_us = now_us
        return self._token

    def confirm(self, token: int, read_index: int) -> None:
        """Assign `read_index` to every read that was first requested with `token` or earlier."""
        for number, asked in list(self._asked.items()):
            if asked.token <= token:
                del self._asked[number]
                self._behind[number] = _ConfirmedRead(read_index, asked.on_applied)

    def lose(self, token: int) -> None:
        """Queue the reads again if their latest request was lost in a leader change."""
        if token != self._token:
            return
        again = {number: asked.on_applied for number, asked in self._asked.items()}
        self._asked.clear()
        self._waiting = again | self._waiting

    def release(self, applied_index: int) -> None:
        """Complete the reads whose read index has been applied."""
        if not self._behind:
            return
        ready = [n for n, behind in self._behind.items() if behind.read_index <= applied_index]
        for number in ready:
            behind = self._behind.pop(number)
            behind.on_applied(behind.read_index)
