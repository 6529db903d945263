"""Runs the attempts that a `Call` asks for. Both drivers share this loop."""

import os
import re
from base64 import b64encode
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import count
from math import inf
from time import monotonic
from typing import Any, Final, NoReturn, Protocol

import msgspec

from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.node import VERSION
from bitnexus.node.client.errors import UnavailableError, UsageError
from bitnexus.node.client.policy import outcomes
from bitnexus.node.client.policy.cluster_pin import ClusterPin
from bitnexus.node.client.policy.failover import Attempt, Call, Effect, Failure, Nodes
from bitnexus.node.client.policy.messages import (
    OK,
    REQUEST_ID_PREFIX,
    ConnectError,
    ReadError,
    Request,
    RequestError,
    Response,
    is_expected,
)
from bitnexus.node.client.policy.urls import hide_passwords, origin_of, quote
from bitnexus.node.client.tracing import context_headers, current_traces
from bitnexus.node.client.transport.connector import MAX_IN_FLIGHT, Driver
from bitnexus.node.client.transport.http11 import Connect, Connection, Pool
from bitnexus.node.protocol import problem_kinds as names
from bitnexus.node.protocol.input.texts import plain_text
from bitnexus.node.protocol.json_types import Hash
from bitnexus.node.protocol.shapes import MAX_TIMEOUT_MS

TICK_S: Final = 0.1
"""A waiting call checks this often for a failure of its node, a close and a pending signal."""
_HEAD_BYTES: Final = 512
_UPLOAD_BYTES: Final = 16 << 10
"""The size above which the client checks the progress of a request."""
_QUEUE_RESERVE: Final = 0.1
"""A queued call ends with this share of its timeout left, because a late write may stay unknown."""
_STREAMING: Final = 200
_UNAUTHENTICATED: Final = 401
_MISDIRECTED: Final = 421
_READ_CLUSTER: Final = Request("GET", "/api/v1/cluster")


class Transport(Protocol):
    """Delivers the requests of a client's methods."""

    @property
    def shares_requests(self) -> bool:
        """True if concurrent calls may be sent in one request."""

    async def exchange(self, request: Request, call: Call) -> Response:
        """Return the final response to an idempotent request. Raises UnavailableError."""


class _Identity(msgspec.Struct):
    """The part of `GET /api/v1/cluster` that identifies the cluster, in every version."""

    cluster_id: Hash
    incarnation: Hash


class HttpTransport:
    """A client's addresses, its pin and its connections."""

    def __init__(
        self,
        urls: Sequence[str],
        driver: Driver,
        connect: Connect,
        pin: ClusterPin,
        *,
        token: str | None = None,
        audit: bool = False,
    ) -> None:
        self.urls = [hide_passwords(url.rstrip("/")) for url in urls]
        """The URLs without their passwords, so that any message can include them."""
        self.nodes = Nodes(self.urls, lambda: int.from_bytes(os.urandom(2)) / 0xFFFF)
        self.driver = driver
        self.pool = Pool(connect)
        self.pin = pin
        self._numbers = count(int.from_bytes(os.urandom(8)) >> 1)
        self.has_token = token is not None
        self.shares_requests = not driver.is_blocking
        self._users = {own: origin_of(url).user for own, url in zip(self.urls, urls, strict=True)}
        self._fields = "" if token is None else f"authorization: Bearer {plain_text(token)}\r\n"
        self._fields += f"{names.AUDIT_HEADER}: true\r\n" if audit else ""

    def call(self, timeout_s: float, attempt_s: float) -> Call:
        """Begin a call. Raises UsageError if the client is closed or used on another loop."""
        if self.pool.is_closed:
            raise UsageError("the client is closed: create a new one")
        self.driver.check_use()
        call = Call(self.nodes, monotonic(), timeout_s, attempt_s)
        call.traces = current_traces()
        return call

    async def close(self) -> None:
        """Close all connections, and end the calls in progress."""
        self.pool.close()
        await self.driver.close()

    async def exchange(self, request: Request, call: Call) -> Response:
        """Return the final response to an idempotent request. Raises UnavailableError."""
        is_read = request.method == "GET"
        call.size_bytes = _HEAD_BYTES + len(request.body or b"")
        queue_s = call.deadline - monotonic() - call.timeout_s * _QUEUE_RESERVE
        if (release := await self.driver.acquire(queue_s, is_read=is_read)) is None:
            raise UnavailableError(
                f"timed out in the client's queue, behind {MAX_IN_FLIGHT} requests in flight: "
                "start fewer calls at once, or raise timeout_s"
            )
        try:
            return await self.run(call, lambda new: self.send(request, new, call), is_read=is_read)
        except UnicodeEncodeError as error:
            raise UsageError(f"the call cannot be sent: {error}") from error
        finally:
            release()

    async def run(
        self,
        call: Call,
        work: Callable[[Attempt], Coroutine[Any, Any, Response]],
        failure_in: Callable[[Response], Failure | None] = outcomes.failure_in,
        *,
        is_read: bool = False,
    ) -> Response:
        """Start attempts until one has a final response. Raises UnavailableError.

        `work` makes one attempt, and can raise RequestError.
        """
        running: dict[Any, Attempt] = {}
        try:
            while True:
                pause_s = call.pause_s(now := monotonic())
                if self.pool.is_closed:
                    raise UnavailableError("the client is closed")
                if (now >= call.deadline and call.attempts) or (pause_s == inf and not running):
                    raise call.error()
                if pause_s <= 0:
                    attempt, pause_s = call.start(now), TICK_S
                    for earlier in running.values():
                        if earlier.node == attempt.node:
                            self.pool.close_idle(attempt.url, earlier.began)
                    running[self.driver.spawn(work(attempt))] = attempt
                ended = await self.driver.wait(running, min(pause_s, TICK_S, call.deadline - now))
                for task in ended:
                    attempt, outcome = running.pop(task), ended[task]
                    if not isinstance(outcome, Response):
                        call.fail(attempt, _failure_of(attempt, outcome), monotonic())
                    elif outcome.status_code not in OK and (failure := failure_in(outcome)):
                        call.fail(attempt, failure, monotonic())
                    else:
                        return self._finish(call, attempt, outcome, is_read=is_read)
                _check_uploads(running.values())
        finally:
            call.abandon(monotonic())
            if running:
                await self.driver.cancel(running)

    async def send(
        self,
        request: Request,
        attempt: Attempt,
        call: Call | None,
        streams: list[Connection] | None = None,
    ) -> Response:
        """Send a request once, to a node of the pinned history. Raises RequestError.

        Without `call`, the request must have no effect. With `streams`, the body of a 200 stays
        unread, and its connection is appended to that list.
        """
        if attempt.url not in self.pin.checked and request is not _READ_CLUSTER:
            await self._check_cluster(attempt)
            attempt.heard_at = monotonic()
        incarnation = self.pin.incarnation
        connection, is_sound = await self.pool.acquire(attempt), False
        try:
            request_id = REQUEST_ID_PREFIX + next(self._numbers).to_bytes(8).hex()
            data = self._encode(request, request_id, attempt, call)
            self.require_current(incarnation, ConnectError)
            if call is not None and not call.send(attempt):
                raise ConnectError("another attempt has sent the request")
            attempt.awaited = "the response"
            attempt.check_upload = connection.check_upload if len(data) > _UPLOAD_BYTES else None
            is_streamed = streams is not None
            response = await connection.send(data, request_id, attempt, is_streamed=is_streamed)
            if streams is not None and response.status_code == _STREAMING:
                streams.append(connection)
                is_sound = True
                return response
            if is_sound := is_expected(response, request, request_id):
                self.pool.release(connection)
        finally:
            attempt.check_upload = None
            if not is_sound:
                self.pool.discard(connection)
        if call is not None:
            attempt.outcome, attempt.request_id = response.status_code, response.request_id
        if response.status_code == _MISDIRECTED:
            self._check_misdirected(response, attempt, call)
        self.require_current(incarnation, ReadError)
        return response

    async def read_part(self, connection: Connection, timeout_s: float) -> bytes:
        """Return the next part of a stream, or b"" at its end. Raises ReadError."""
        deadline = monotonic() + timeout_s
        running = {self.driver.spawn(connection.read_part())}
        try:
            while not self.pool.is_closed and monotonic() < deadline:
                for part in (await self.driver.wait(running, TICK_S)).values():
                    running.clear()
                    if isinstance(part, bytes):
                        return part
                    raise part
        finally:
            if running:
                await self.driver.cancel(running)
        raise ReadError(f"no data received for {timeout_s:g} s")

    def require_current(self, incarnation: str | None, error: type[RequestError]) -> None:
        """Raise `error` if a concurrent call has found a recovery since `incarnation` was read."""
        if incarnation != self.pin.incarnation and incarnation is not None:
            raise error(f"incarnation {incarnation} was superseded during the request")

    def _finish(
        self, call: Call, attempt: Attempt, response: Response, *, is_read: bool
    ) -> Response:
        now, headers = monotonic(), response.headers
        is_error = response.status_code not in OK
        is_hidden = is_error and outcomes.may_hide_outcome(outcomes.problem_of(response))
        call.finish(attempt, now, states_outcome=not is_hidden)
        if response.url == self.urls[attempt.node]:  # a change follows redirects
            name, prefer = headers.get(names.NODE_HEADER, ""), headers.get(names.PREFER_HEADER, "")
            self.nodes.responded(attempt.node, now, name, prefer, is_read=is_read)
        return response

    def _encode(
        self, request: Request, request_id: str, attempt: Attempt, call: Call | None
    ) -> bytes:
        url, pin, body = attempt.url, self.pin, request.body or b""
        prefix, lines = _fixed_head(url, self._users.get(url), pin.cluster_id, pin.incarnation)
        limit_s = None
        if request.is_timed and call is not None:
            limit_s = min(attempt.limit_s, call.deadline - monotonic())
        target = request.path + _query(limit_s, *request.parameters.items())
        assert target.isprintable(), "the path has a control character"
        if headers := request.headers or (call and context_headers(call.traces)):
            assert all(map(str.isprintable, headers.values())), "a header has a control character"
            lines += "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        if request.body is not None:
            lines += "content-type: application/json\r\n"
        if request.method != "GET":
            lines += f"content-length: {len(body)}\r\n"
        return (
            f"{request.method} {prefix}{target} HTTP/1.1\r\n"
            f"{lines}{self._fields}x-request-id: {request_id}\r\n\r\n"
        ).encode("latin-1") + body

    async def _check_cluster(self, attempt: Attempt) -> None:
        """Compare a node's identity with the pin. Raises ConnectError to skip the node."""
        response = await self.send(_READ_CLUSTER, attempt, None)
        if response.status_code in outcomes.RETRIED:
            raise ConnectError(outcomes.problem_of(response).detail)
        if response.status_code == _UNAUTHENTICATED:
            return  # the caller's request gets the same response
        # A proxy may hide this route. The node still checks the header of each request.
        reported: tuple[str, ...] = ()
        with suppress(*DECODE_ERRORS):
            identity = msgspec.json.decode(response.content, type=_Identity)
            reported = identity.cluster_id, identity.incarnation
        if not self.pin.admit(attempt.url, reported):
            self._skip_foreign(attempt, reported)

    def _check_misdirected(self, response: Response, attempt: Attempt, call: Call | None) -> None:
        """Raise ConnectError or ClusterMismatchError if a node has rejected the pin."""
        kind = outcomes.kind_of(outcomes.problem_of(response))
        if call is not None:
            attempt.effect = Effect.REFUSED
        if kind == names.ProblemKind.CLUSTER_MISMATCH:
            self._skip_foreign(attempt, ())
        listed = response.headers.get(names.INCARNATIONS_HEADER, "")
        if reported := re.findall("[0-9a-f]{64}", listed):
            if not self.pin.admit(attempt.url, reported):
                self._skip_foreign(attempt, reported)
            raise ConnectError(f"the cluster was recovered as incarnation {reported[-1]}")
        if kind == names.ProblemKind.INCARNATION_MISMATCH:  # a proxy has removed the header
            self._skip_foreign(attempt, (self.pin.cluster_id or "", "(not reported)"))

    def _skip_foreign(self, attempt: Attempt, incarnations: Sequence[str]) -> NoReturn:
        # The next call must check another node, whose URL may be correct again by then.
        self.nodes.failed(attempt.node, monotonic())
        reason = self.pin.exclude(attempt.url, incarnations, among=self.urls)
        raise ConnectError(f"the node {reason}")


def _failure_of(attempt: Attempt, error: RequestError) -> Failure:
    attempt.outcome = type(error).__name__
    detail = f"{attempt.url}: {attempt.outcome} {error}"
    return Failure(detail, may_be_recorded=not isinstance(error, ConnectError))


def _check_uploads(attempts: Iterable[Attempt]) -> None:
    for attempt in attempts:
        if attempt.check_upload:
            attempt.check_upload(attempt)


@lru_cache(maxsize=64)
def _query(limit_s: float | None, *parameters: tuple[str, str]) -> str:
    """Return a query string. The node's own timeout leaves time for the round trip."""
    parts = [f"{name}={quote(plain_text(value))}" for name, value in parameters]
    if limit_s is not None:
        milliseconds = int((limit_s - min(0.5, limit_s / 10)) * 1000)
        parts.append(f"timeout_ms={min(MAX_TIMEOUT_MS, max(1, milliseconds))}")
    return "?" + "&".join(parts) if parts else ""


@lru_cache(maxsize=256)
def _fixed_head(
    url: str, user: str | None, cluster_id: str | None, incarnation: str | None
) -> tuple[str, str]:
    """Return the path prefix and the header lines that all requests to a URL have."""
    origin = origin_of(url)
    fields = {
        "host": origin.header,
        "user-agent": f"bitnexus/{VERSION}",
        "authorization": user and f"Basic {b64encode(user.encode()).decode()}",
        names.CLUSTER_ID_HEADER: cluster_id,
        names.INCARNATION_HEADER: incarnation,
    }
    return origin.path, "".join(f"{name}: {value}\r\n" for name, value in fields.items() if value)
