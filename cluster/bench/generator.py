"""An open-loop HTTP load generator: `python -m bitnexus.cluster.bench.generator SPEC`.

It takes a `LoadSpec` as JSON and prints a `Report`. It runs in its own process, with raw
connections and a prebuilt request, to keep its cost small compared with the server's.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import ssl
import sys
from array import array
from bisect import bisect_left
from collections import deque
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from random import Random
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

import msgspec
import uvloop

from bitnexus.cluster.bench.connection import Response, make_post, split_response
from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.processes import print_json
from bitnexus.cluster.bench.stage import SUBMIT_PATH, batch_body, single_body
from bitnexus.cluster.bench.timings import percentile, poisson

if TYPE_CHECKING:
    from collections.abc import Sequence

POOL_TIMEOUT_S: Final = 1.0
_ENDLESS: Final = 1_000_000
"""The request count for a closed loop. It is more than any server can serve in one round."""


@dataclass(slots=True)
class Tally:
    accepted: int = 0
    refused: int = 0
    """The number of transactions rejected with status 429."""
    failed: int = 0
    """The number of transactions that failed with another status or a broken connection."""


@dataclass(slots=True, kw_only=True)
class OpenLoop:
    """Schedules requests onto connections and records their latencies. Does no I/O.

    Latency is measured from a request's scheduled time, not its send time, which avoids coordinated
    omission. Each connection carries one request at a time.

    `due` lists the scheduled times in ascending seconds from the start. `transactions` is the
    number per request. Goodput counts only responses between `ramp_s` and `seconds`, because queues
    are still filling before that. A request that finds no free connection within `pool_timeout_s`
    is dropped.
    """

    due: Sequence[float]
    connections: int
    seconds: float
    transactions: int = 1
    ramp_s: float = 0.0
    pool_timeout_s: float = math.inf
    tally: Tally = field(default_factory=Tally)
    in_time: int = 0
    latencies_s: list[float] = field(default_factory=list)
    """Latencies of accepted requests, from their scheduled time."""
    answer_times_s: list[float] = field(default_factory=list)
    """Latencies of accepted requests, from their send time."""
    given_up: int = 0
    """Requests that found no connection in time."""
    _place: int = 0
    """Number of requests sent or dropped so far."""
    _idle: deque[int] = field(init=False)
    _in_flight: dict[int, tuple[float, float]] = field(init=False, default_factory=dict)
    """Scheduled time and send time of the request in flight on each connection."""

    def __post_init__(self) -> None:
        self._idle = deque(range(self.connections))

    @property
    def next_due(self) -> float | None:
        """The scheduled time of the next unsent request, or None if there is none."""
        return self.due[self._place] if self._place < len(self.due) else None

    @property
    def is_over(self) -> bool:
        return self._place == len(self.due) and not self._in_flight

    def start_due(self, now: float) -> list[int]:
        """Assign due requests to idle connections, and return those connections."""
        starting = []
        if self._idle:
            first = bisect_left(self.due, now - self.pool_timeout_s, self._place)
            self.given_up += first - self._place
            self._place = first
        while self._idle and self._place < len(self.due) and self.due[self._place] <= now:
            connection = self._idle.popleft()
            self._in_flight[connection] = self.due[self._place], now
            self._place += 1
            starting.append(connection)
        return starting

    def answered(self, connection: int, now: float, tally: Tally) -> None:
        due, sent = self._in_flight.pop(connection)
        self._idle.append(connection)
        self._count(tally)
        if tally.accepted:
            self.latencies_s.append(now - due)
            self.answer_times_s.append(now - sent)
            if self.ramp_s <= now <= self.seconds:
                self.in_time += tally.accepted

    def broke(self, connection: int) -> None:
        """Remove a broken connection, and count its in-flight request as failed."""
        if connection in self._in_flight:
            del self._in_flight[connection]
            self._count(Tally(failed=self.transactions))
        else:
            self._idle.remove(connection)

    def unanswered(self) -> int:
        """Stop sending, and return the number of transactions that have no response."""
        unsent = len(self.due) - self._place
        self._place = len(self.due)
        return (self.given_up + unsent + len(self._in_flight)) * self.transactions

    def percentile_ms(self, fraction: float) -> float | None:
        """Return a latency percentile of the accepted requests, or None if none was accepted."""
        return _percentile_ms(self.latencies_s, fraction)

    def _count(self, tally: Tally) -> None:
        self.tally.accepted += tally.accepted
        self.tally.refused += tally.refused
        self.tally.failed += tally.failed


def _percentile_ms(values_s: list[float], fraction: float) -> float | None:
    return 1_000 * percentile(sorted(values_s), fraction) if values_s else None


class LoadSpec(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    url: str
    """The node's base URL."""
    seconds: float
    ramp_s: float = 0.0
    """Warm-up time at the start of `seconds`, which is excluded from goodput."""
    connections: int
    transactions: int = 1
    """Transactions per request."""
    rate_per_s: float | None = None
    """Poisson arrival rate of requests. None runs a closed loop on every connection."""
    grace_s: float = 0.0
    """How long to wait for outstanding responses after `seconds`."""
    pool_timeout_s: float = POOL_TIMEOUT_S
    """How long a request waits for a free connection."""
    seed: int = 1
    certificate: str = ""
    """Path of the PEM certificate to trust, if the node uses TLS."""
    token: str = ""
    """Bearer token, if the node requires one."""


class Report(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    accepted: int
    in_time: int
    """The number of transactions accepted after `ramp_s` and within `seconds`."""
    refused: int
    failed: int
    unanswered: int
    p50_ms: float | None
    p99_ms: float | None
    answer_p99_ms: float | None


class _Outcome(msgspec.Struct):
    """The outcome of one transaction in a 207 response."""

    block_hash: str | None = None
    status: int | None = None


class _Batch(msgspec.Struct):
    receipts: list[_Outcome]


def judge(response: Response, transactions: int) -> Tally:
    if response.status == HTTPStatus.CREATED:
        return Tally(accepted=transactions)
    if response.status == HTTPStatus.TOO_MANY_REQUESTS:
        return Tally(refused=transactions)
    if response.status != HTTPStatus.MULTI_STATUS:
        return Tally(failed=transactions)
    outcomes = msgspec.json.decode(response.body, type=_Batch).receipts
    accepted = sum(1 for one in outcomes if one.block_hash is not None)
    refused = sum(1 for one in outcomes if one.status == HTTPStatus.TOO_MANY_REQUESTS)
    return Tally(accepted, refused, len(outcomes) - accepted - refused)


def make_due(spec: LoadSpec) -> Sequence[float]:
    """Precompute the scheduled times of all requests, so that this costs nothing under load."""
    if spec.rate_per_s is None:
        return array("d", [0.0]) * _ENDLESS
    return array("d", poisson(spec.rate_per_s, spec.seconds, Random(spec.seed)))


class _Connection(asyncio.Protocol):
    """A connection that passes each complete response to its `_Load`."""

    def __init__(self, number: int, load: _Load) -> None:
        self._number = number
        self._load = load
        self._data = b""

    def data_received(self, data: bytes) -> None:
        self._data = self._data + data if self._data else data
        found = split_response(self._data)
        if found is not None:
            self._data = b""
            self._load.on_response(self._number, found[0])

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's signature
        self._load.on_lost(self._number)


class _Load:
    def __init__(self, spec: LoadSpec) -> None:
        self._spec = spec
        body = single_body() if spec.transactions == 1 else batch_body(spec.transactions)
        self._request = make_post(spec.url + SUBMIT_PATH, body, token=spec.token)
        self._tls = None
        if spec.certificate:
            self._tls = ssl.create_default_context(cafile=spec.certificate)
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._transports: list[asyncio.Transport] = []
        self._done = asyncio.Event()
        self._done.set()  # ignore events until all connections are open

    async def run(self) -> OpenLoop:
        """Connect, send all requests and wait for the responses until the grace period ends."""
        try:
            await self._connect()
            return await self._offer()
        finally:
            self._done.set()
            for transport in self._transports:
                transport.abort()

    async def _connect(self) -> None:
        place = urlsplit(self._spec.url)
        assert place.hostname is not None
        assert place.port is not None
        wanted = self._spec.connections
        for number in range(wanted):
            transport, _ = await self._loop.create_connection(
                partial(_Connection, number, self), place.hostname, place.port, ssl=self._tls
            )
            self._transports.append(transport)
        if any(transport.is_closing() for transport in self._transports):
            raise BenchError(f"the node closed some of {wanted} connections before they were used")

    async def _offer(self) -> OpenLoop:
        spec = self._spec
        self._open = OpenLoop(
            due=make_due(spec),
            connections=spec.connections,
            seconds=spec.seconds,
            ramp_s=spec.ramp_s,
            transactions=spec.transactions,
            pool_timeout_s=math.inf if spec.rate_per_s is None else spec.pool_timeout_s,
        )
        self._done.clear()
        self._started = self._loop.time()
        self._send_due()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(spec.seconds + spec.grace_s):
                await self._done.wait()
        return self._open

    def on_response(self, number: int, response: Response) -> None:
        if not self._done.is_set():
            self._open.answered(number, self._now(), judge(response, self._spec.transactions))
            self._send_due()

    def on_lost(self, number: int) -> None:
        if not self._done.is_set():
            self._open.broke(number)
            self._send_due()

    def _now(self) -> float:
        return self._loop.time() - self._started

    def _send_due(self) -> None:
        now = self._now()
        for number in self._open.start_due(now):
            self._transports[number].write(self._request)
        due = self._open.next_due
        if self._open.is_over:
            self._done.set()
        elif due is not None and due > now and self._timer is None:
            self._timer = self._loop.call_later(due - now, self._on_time)

    def _on_time(self) -> None:
        self._timer = None
        if not self._done.is_set():
            self._send_due()


async def offer(spec: LoadSpec) -> Report:
    """Generate the load and return its report.

    Raises:
        OSError, BenchError: a connection could not be opened.
    """
    loop = await _Load(spec).run()
    return Report(
        accepted=loop.tally.accepted,
        in_time=loop.in_time,
        refused=loop.tally.refused,
        failed=loop.tally.failed,
        unanswered=loop.unanswered(),
        p50_ms=loop.percentile_ms(0.5),
        p99_ms=loop.percentile_ms(0.99),
        answer_p99_ms=_percentile_ms(loop.answer_times_s, 0.99),
    )


def main() -> None:
    spec = msgspec.json.decode(sys.argv[1], type=LoadSpec)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        print_json(runner.run(offer(spec)))


if __name__ == "__main__":
    main()
