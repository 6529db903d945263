"""Identifies each HTTP request in responses and log lines, and logs the requests that are slow.

A request only records when it enters a phase. Durations are computed if it turns out to be slow.
"""

import random
import re
import time
from collections.abc import Callable
from typing import Final, Literal, get_args

import msgspec

from bitnexus.consensus.transaction import transaction_id
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.system.limits.line_limiter import LineLimiter
from bitnexus.node.system.log import get_logger

SLOW_REQUEST_S: Final = 1.0

Phase = Literal["receive", "queue", "leader", "commit", "work"]

_TRACE_FIELD: Final = re.compile(
    rb"\r\n(?:(?i:x-request-id):[ \t]*([\w.:/+@-]{1,128})"
    rb"|(?i:traceparent):[ \t]*(?!ff)[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-(?!0{16})[0-9a-f]{16}"
    rb"-[0-9a-f]{2}(?:(?<!00-.{52})-[!-~]*)?)"
    rb"[ \t]*(?=\r\n[^ \t])"
)
"""A valid header line with a request id, or with a trace id (W3C Trace Context §3.2).

Only versions after 00 of `traceparent` can have further parts. Neither id needs quotes in a log.
"""
_random: Final = random.Random()  # noqa: S311 - ids are not secret
_log: Final = get_logger("http")


class RequestTrace(msgspec.Struct, gc=False):
    """The ids of a request, and the times at which its phases began. It begins in the queue."""

    request_id: bytes = b""
    trace_id: bytes = b""
    began_s: float = 0.0
    phases: tuple[tuple[Phase, float], ...] = ()
    transaction: bytes = b""
    """The first transaction that the request has submitted."""
    is_replay: bool | None = None
    """True if this node had applied all outcomes before their submits. None without an outcome."""
    has_denied_item: bool = False
    """True if the response is a list in which an item has the status 403."""
    is_audited: bool = False
    """True if the client has requested audit lines for its account operations."""

    @property
    def ids(self) -> dict[str, str]:
        """The fields that identify the request in a log line."""
        named = {"request_id": self.request_id, "trace_id": self.trace_id}
        return {name: value.decode() for name, value in named.items() if value}

    def enter(self, phase: Phase) -> None:
        """End the current phase, and begin another."""
        self.phases += ((phase, time.monotonic()),)

    def submit(self, transaction: bytes) -> None:
        """Begin to wait for the commit of a submit that starts with `transaction`."""
        self.transaction = self.transaction or transaction
        self.phases += (("commit", time.monotonic()),)

    def settle(self, *, is_replay: bool) -> None:
        """End the wait for a submit."""
        self.is_replay = is_replay and self.is_replay is not False
        self.phases += (("work", time.monotonic()),)

    def durations_s(self, ended_s: float, leader_since_s: float) -> dict[Phase, float]:
        """Return the time of each phase. Any wait before `leader_since_s` was for a leader."""
        durations: dict[Phase, float] = dict.fromkeys(get_args(Phase), 0.0)
        starts: list[tuple[Phase, float]] = [("queue", self.began_s), *self.phases]
        ends = [*(start_s for _, start_s in self.phases), ended_s]
        for (phase, start_s), end_s in zip(starts, ends, strict=True):
            is_waiting = phase in {"queue", "commit"}
            found_s = min(max(leader_since_s, start_s), end_s) if is_waiting else start_s
            durations["leader"] += found_s - start_s
            durations[phase] += end_s - found_s
        return durations


def begin_trace(request_id: bytes = b"", trace_id: bytes = b"") -> RequestTrace:
    """Start the trace of a request. It gets a random id unless the client has sent an id."""
    return RequestTrace(
        request_id or b"%016x" % _random.getrandbits(64), trace_id, time.monotonic()
    )


def split_trace_fields(block: bytes) -> tuple[bytes, bytes, bytes]:
    """Return a header block without its valid trace fields, the request id and the trace id.

    These fields differ in every request, so a block that includes them could not be cached.
    """
    parts = _TRACE_FIELD.split(block)
    if len(parts) == 1:
        return block, b"", b""
    request_id, trace_id = (next(filter(None, parts[n::3]), b"") for n in (1, 2))
    return b"".join(parts[::3]), request_id, trace_id


class SlowRequestLog:
    """Logs slow requests at a limited rate, because an outage makes all requests slow."""

    def __init__(self, leader_since_s: Callable[[], float]) -> None:
        """`leader_since_s` returns `Node.leader_since_s`."""
        self.threshold_s = SLOW_REQUEST_S
        self._leader_since_s = leader_since_s
        self._limiter = LineLimiter()

    def is_slow(self, trace: RequestTrace) -> bool:
        """Return True if a request that ends now is slow."""
        return time.monotonic() - trace.began_s >= self.threshold_s

    def add(self, trace: RequestTrace, *, is_write: bool, **fields: object) -> None:
        """Log a request that has just ended, or count it for the next line."""
        now_s = time.monotonic()
        if (suppressed := self._limiter.admit(now_s)) is None:
            return
        if trace.transaction:
            fields["id"] = uuid_text(transaction_id(trace.transaction))
        # A read records its wait for the leader itself, and a local read needs no leader.
        durations = trace.durations_s(now_s, self._leader_since_s() if is_write else 0.0)
        for name, seconds in (("total", now_s - trace.began_s), *durations.items()):
            fields[f"{name}_ms"] = round(seconds * 1000)
        _log.warning("slow_request", **trace.ids, **fields, suppressed=suppressed)
