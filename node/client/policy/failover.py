"""Failover as two state machines: `Nodes` for a client's addresses, and `Call` for one call.

1. A silent call adds an attempt at the next address, or on a new connection if none is left.
   Earlier attempts stay open, and the first final response wins.
2. All such copies of one client share a small byte rate, because copies congest a slow link.
3. A node that fails or loses a race goes last for a while. The calls that wait for it move at once.
4. Each response names its node and the nodes that the cluster prefers. The client never polls.
"""

from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import lru_cache
from math import inf
from typing import Any, Final

import msgspec

from bitnexus.node.client.errors import LedgerFullError, UnavailableError

SILENCE_S: Final = 0.25
"""The base delay before a copy. A healthy node responds within a few milliseconds."""
AVOID_S: Final = 10.0
WASTED_S: Final = 0.025
"""A call that its caller ends after this time counts as a failure of its node."""
_REVISIT_S: Final = 60.0
_LONGEST_USUAL_S: Final = 1.0
"""The cap on the latency estimate, because some calls wait for a future block."""
_UPLOAD_BYTES_PER_S: Final = 512 << 10
_COPY_BYTES_PER_S: Final = 16 << 10
_SMALL_BYTES: Final = 64 << 10
_FIRST_PAUSE_S: Final = 0.05
_LONGEST_PAUSE_S: Final = 1.0
_LAST_START_S: Final = 0.05
"""A retry needs this much time before the deadline."""
_MAX_DOUBLINGS: Final = 3
KEPT_ATTEMPTS: Final = 50
"""A call without a deadline forgets older attempts, unless they still matter."""


class Effect(Enum):
    """What an attempt has done to the ledger. Only a response can replace UNKNOWN."""

    NOT_SENT = auto()
    UNKNOWN = auto()
    REFUSED = auto()
    REPORTED = auto()
    """The attempt's response states the outcome."""


class Failure(msgspec.Struct, frozen=True):
    """The end of an attempt after which another attempt may succeed."""

    detail: str
    may_be_recorded: bool
    retry_after_s: float = 0.0
    is_busy: bool = False
    """True if the leader asks for a pause, so that no other node can help."""
    is_full: bool = False


class Attempt(msgspec.Struct, eq=False, gc=False):
    """One try at one address. The node should respond within `limit_s`."""

    node: int
    url: str
    began: float
    heard_at: float
    """The time of the start, or of the latest progress of the request or the response."""
    limit_s: float
    effect: Effect = Effect.NOT_SENT
    ended: float = inf
    failure: Failure | None = None
    retry_at: float = -inf
    awaited: str = "a connection"
    outcome: object = "cancelled"
    """For logs and spans: an HTTP status, or the name of an error."""
    request_id: str = ""
    check_upload: Callable[[Attempt], None] | None = None
    """Updates `heard_at` while a large request is in flight."""


class Nodes:
    """Chooses among a client's addresses. Threads share it, because a race costs one detour."""

    def __init__(self, urls: Sequence[str], random: Callable[[], float]) -> None:
        """`random` returns a number from 0 to 1."""
        self.urls = urls
        self.random = random
        self.current = 0
        self.usual_s = 0.0
        self.failed_at = [-inf] * len(urls)
        self.next_copy_at = -inf
        self.scout: Call | None = None
        """The call that has sent the latest copy."""
        self._names = [""] * len(urls)
        self._seen_at = [-inf] * len(urls)
        self._preferred: Sequence[str] = []
        self._salt = random()  # independent clients rank the preferred nodes differently
        self._home = 0
        """The address that a slow node has made a reader leave. It may be the nearest."""
        self._home_at = inf

    def first(self, now: float) -> int:
        """Return the address at which a call starts."""
        if now >= self._home_at:
            self.current, self._preferred, self._home_at = self._home, [], inf
        current, preferred = self.current, self._preferred
        is_preferred = not preferred or preferred[0] == self._names[current]
        if is_preferred and now >= self.failed_at[current] + AVOID_S:
            return current
        return self.order(now)[0]

    def order(self, now: float) -> list[int]:
        """Return all addresses, the best first."""
        count = len(self.urls)
        ring = [(self.current + step) % count for step in range(count)]
        usable = [node for node in ring if now >= self.failed_at[node] + AVOID_S]
        avoided = sorted(set(ring).difference(usable), key=self.failed_at.__getitem__)
        unseen = [node for node in usable if now > self._seen_at[node] + _REVISIT_S]
        for name in self._preferred:
            if found := [node for node in usable if self._names[node] == name] or unseen:
                return list(dict.fromkeys([found[0], *usable, *avoided]))
        return usable + avoided

    def responded(self, node: int, now: float, name: str, prefer: str, *, is_read: bool) -> None:
        """Record a final response. `name` and `prefer` are its routing headers, or empty."""
        self.failed_at[node], self._seen_at[node], self._names[node] = -inf, now, name
        if node != self.current and node != self.first(now):
            return
        self.current, self._preferred = node, (names := _ranked(prefer, self._salt))
        if is_read and names and name not in names:
            self._home, self._home_at = node, now + _REVISIT_S

    def failed(self, node: int, now: float) -> None:
        """Try `node` last for a while."""
        self.failed_at[node] = self._seen_at[node] = now
        if node == self.current:
            self._preferred = []
            self.current = self.order(now)[0]


@lru_cache(maxsize=16)
def _ranked(prefer: str, salt: float) -> Sequence[str]:
    return sorted(prefer.replace(",", " ").split(), key=lambda name: hash((salt, name)))


class Call:
    """The deadline and the attempts of one call. All else is computed from them."""

    size_bytes = 0
    is_idempotent = True
    """If False, the request is sent only after all earlier attempts have provably had no effect."""
    is_wanted: Callable[[], bool] = staticmethod(lambda: True)
    """The call ends instead of retrying if this function returns False."""
    is_shared = False
    traces: Sequence[Any] = ()

    def __init__(self, nodes: Nodes, now: float, timeout_s: float, attempt_s: float) -> None:
        self.nodes = nodes
        self.timeout_s = timeout_s
        self.deadline = now + timeout_s
        self.attempt_s = attempt_s
        self.attempts: list[Attempt] = []

    @property
    def may_be_recorded(self) -> bool:
        """True if a request was sent, and no response has stated its outcome."""
        return any(attempt.effect is Effect.UNKNOWN for attempt in self.attempts)

    def pause_s(self, now: float) -> float:
        """Return the time until the next attempt, which is infinite if none fits the deadline."""
        if not self.attempts:
            return 0.0
        due = min(self._due(node, now) for node in range(len(self.nodes.urls)))
        is_over = due + _LAST_START_S >= self.deadline or not (self._open() or self.is_wanted())
        return inf if is_over else due - now

    def start(self, now: float) -> Attempt:
        """Begin the next attempt."""
        nodes, limit_s = self.nodes, self.attempt_s if self.is_idempotent else inf
        if not self.attempts:
            node = nodes.first(now)
        else:
            node = min(nodes.order(now), key=lambda other: self._due(other, now))
            if self._open() and not self._is_stranded():
                nodes.next_copy_at, nodes.scout = now + self.size_bytes / _COPY_BYTES_PER_S, self
            # A node may need longer than the limit, so a timeout doubles it (RFC 6298 §5.5).
            timeouts = sum(min(a.ended, now) - a.began > 0.8 * a.limit_s for a in self._at(node))
            limit_s *= 2 ** min(timeouts, _MAX_DOUBLINGS)
            self._forget_old(now)
        self.attempts.append(attempt := Attempt(node, nodes.urls[node], now, now, limit_s))
        for trace in self.traces:
            trace.add(attempt)
        return attempt

    def send(self, attempt: Attempt) -> bool:
        """Call this directly before the first byte of the request. Do not send if it is False."""
        if attempt.ended != inf or (not self.is_idempotent and self.may_be_recorded):
            return False
        attempt.effect = Effect.UNKNOWN
        return True

    def fail(self, attempt: Attempt, failure: Failure, now: float) -> None:
        """End an attempt without an outcome."""
        attempt.ended, attempt.failure = now, failure
        if attempt.effect is not Effect.NOT_SENT:
            attempt.effect = Effect.UNKNOWN if failure.may_be_recorded else Effect.REFUSED
        delay_s = failure.retry_after_s
        if not failure.is_busy:
            self.nodes.failed(attempt.node, now)
            if self.deadline - now - _LAST_START_S <= delay_s <= _LONGEST_PAUSE_S:
                delay_s = 0.0  # nodes add a second to every 503, which must not fail a short call
        doublings = min(len(self._at(attempt.node)) - 1, 10)
        backoff_s = min(_FIRST_PAUSE_S * 2**doublings, _LONGEST_PAUSE_S)
        attempt.retry_at = now + max(delay_s, backoff_s * (1 + self.nodes.random()) / 2)

    def finish(self, attempt: Attempt, now: float, *, states_outcome: bool) -> None:
        """End all attempts, because `attempt` has a final response."""
        nodes, attempt.ended = self.nodes, now
        if states_outcome:
            attempt.effect = Effect.REPORTED
        nodes.usual_s = max(min(now - attempt.began, _LONGEST_USUAL_S), nodes.usual_s / 2)
        for loser in self.attempts:
            if loser.ended == inf:
                loser.ended = now
                if loser.node != attempt.node and loser.began < attempt.began:
                    nodes.failed(loser.node, now)
                    nodes.next_copy_at = -inf

    def retry(self, failure: Failure, now: float) -> None:
        """Continue after a final response that has left a part of the work undone."""
        finished = [attempt for attempt in self.attempts if attempt.effect is Effect.REPORTED]
        self.fail(finished[-1], failure, now)

    def renew(self, now: float) -> None:
        """Restart the timeout of a read that has no end, and forget its failures."""
        self.deadline = now + self.timeout_s
        self.attempts = [attempt for attempt in self.attempts if attempt.effect is Effect.REPORTED]

    def abandon(self, now: float) -> None:
        """End the open attempts after the deadline, a cancellation or a signal."""
        for attempt in self.attempts:
            if attempt.ended == inf:
                attempt.ended = now
                queued_s = self.attempts[0].began - (self.deadline - self.timeout_s)
                if now - attempt.began >= max(WASTED_S, queued_s):
                    self.nodes.failed(attempt.node, now)

    def error(self) -> UnavailableError:
        """Return the error of a call that is out of time. A write must pass it to `write_error`."""
        failed = {attempt.node: attempt for attempt in self.attempts if attempt.failure}
        silent = [attempt for attempt in self.attempts if not attempt.failure]
        # A node's response is more informative than its silence, and both beat a failed connection.
        last = max(
            [*failed.values(), *silent],
            key=lambda a: (a.effect is not Effect.NOT_SENT, a.failure is not None, a.began),
        )
        if last.failure is None:
            return UnavailableError(f"{last.url}: timed out waiting for {last.awaited}")
        return (LedgerFullError if last.failure.is_full else UnavailableError)(last.failure.detail)

    def _forget_old(self, now: float) -> None:
        """Keep the old attempts that are open or delay a retry, and one with an unknown effect."""
        old = [a for a in self.attempts[1:-KEPT_ATTEMPTS] if max(a.ended, a.retry_at) <= now]
        unknown = next((attempt for attempt in old if attempt.effect is Effect.UNKNOWN), None)
        self.attempts = [a for a in self.attempts if a is unknown or a not in old]

    def _at(self, node: int) -> list[Attempt]:
        return [attempt for attempt in self.attempts if attempt.node == node]

    def _open(self) -> list[Attempt]:
        return [attempt for attempt in self.attempts if attempt.ended == inf]

    def _due(self, node: int, now: float) -> float:
        """Return the earliest time for the next attempt at `node`."""
        if not self.is_idempotent and self.may_be_recorded:
            return inf
        pauses = [a for a in self.attempts if a.failure and (a.node == node or a.failure.is_busy)]
        due = max([now, *(attempt.retry_at for attempt in pauses)])
        if not (waiting := self._open()):
            return due
        if own := [attempt.heard_at for attempt in waiting if attempt.node == node]:
            # Only a new connection can help. A local proxy can hide the progress of an upload.
            wait_s = max(self.attempt_s * 2 ** (len(own) - 1), self.size_bytes / _COPY_BYTES_PER_S)
            due = max(
                due, max(own) + max(self.attempt_s, min(wait_s, (self.deadline - max(own)) / 2))
            )
        return max(due, self._copy_due(waiting))

    def _copy_due(self, waiting: list[Attempt]) -> float:
        """Return the earliest time for an attempt in addition to the `waiting` attempts."""
        nodes, heard_at = self.nodes, max(attempt.heard_at for attempt in waiting)
        if self._is_stranded():
            return heard_at + SILENCE_S
        # Copies would only add load to a busy cluster, so the delay grows with the usual latency.
        usual_s = min(2 * nodes.usual_s + self.size_bytes / _UPLOAD_BYTES_PER_S, self.timeout_s / 4)
        late_at = heard_at + min(SILENCE_S + usual_s, self.attempt_s)
        may_scout = nodes.scout is self and (len(waiting) == 1 or self.size_bytes <= _SMALL_BYTES)
        return late_at if may_scout else max(late_at, nodes.next_copy_at)

    def _is_stranded(self) -> bool:
        """Return True if other calls have since found that the nodes of all open attempts fail."""
        return all(self.nodes.failed_at[attempt.node] > attempt.began for attempt in self._open())
