"""Retries one call across nodes: which node is next, which errors are retried, when to give up.

What makes an attempt the last is for the caller to say; everything else is decided here. Where a
node says nothing for a moment the next one is asked as well, and the first answer counts: all that
comes this way is safe to repeat. A call that ran out of time says whether anything may have been
recorded by it. Relies on `node.client.http`.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.node.api.problem_kinds import CLUSTER_ID_HEADER, TYPE_PREFIX, ProblemKind
from bitnexus.node.api.shapes import MAX_TIMEOUT_MS, Problem
from bitnexus.node.client.cluster_pin import ClusterPin
from bitnexus.node.client.errors import UnavailableError, UsageError
from bitnexus.node.client.http import (
    ConnectError,
    HttpClient,
    ReadError,
    RequestError,
    hide_passwords,
)
from bitnexus.node.client.lazy_imports import asyncio, random, ssl
from bitnexus.node.json_types import Hash

if TYPE_CHECKING:
    from collections.abc import (
        AsyncGenerator,
        AsyncIterator,
        Awaitable,
        Callable,
        Collection,
        Sequence,
    )

    from bitnexus.node.client.http import Response

Answer = TypeVar("Answer")

RETRIED: Final = frozenset({408, 429, 500, 502, 503, 504, 507})
"""The status codes after which another attempt may succeed."""
TRUST_VARIABLE: Final = "SSL_CERT_FILE"
"""A file with the certificates to trust, instead of the system's."""

_KEEP_ALIVE_S: Final = 60.0
"""Below the server's own, so that no request meets a connection that is being closed."""
_CONNECT_TIMEOUT_S: Final = 2.0
_WAY_SHARE: Final = 0.1
_LONGEST_WAY_S: Final = 0.5
"""What is kept of an attempt's time for the way to the node and back."""
_SHORTEST_ATTEMPT_S: Final = 0.001
_SHORTEST_RETRY_S: Final = 0.05
"""With less time left nothing is tried again: its answer would come too late to be heard."""
SILENCE_S: Final = 0.25
"""How long a node may say nothing before another is asked as well. A node that is well answers in
a few milliseconds, and an election takes about a second."""
_LONGEST_USUAL_S: Final = 1.0
"""Some calls wait for a block that is still to come, which says nothing of how busy nodes are."""
_SLOWEST_BYTES_PER_S: Final = 512 << 10
"""A large batch takes its time at any node: another is asked later by this rate."""
_FIRST_PAUSE_S: Final = 0.05
_LONGEST_PAUSE_S: Final = 1.0
_ENDLESS_S: Final = 1e9
_ENDLESS_DIGITS: Final = 10

_UNAUTHENTICATED: Final = 401
_MISDIRECTED: Final = 421
_TOO_MANY: Final = 429
_NO_SPACE: Final = 507
_NOT_RECORDED: Final = frozenset(
    TYPE_PREFIX + kind
    for kind in (
        ProblemKind.QUEUE_FULL,
        ProblemKind.NO_SPACE,
        ProblemKind.UNAVAILABLE,
        ProblemKind.TOO_SLOW,
    )
)


class Request(msgspec.Struct, frozen=True):
    """One call, the same at every node. A timed one tells the node how long it may take."""

    method: str
    path: str
    body: bytes | None = None
    parameters: Mapping[str, str] = msgspec.field(default_factory=dict)
    is_timed: bool = False


class _ClusterIdentity(msgspec.Struct):
    """The part of `GET /api/v1/cluster` that identifies the cluster, in every version."""

    cluster_id: Hash


class Failure(msgspec.Struct, frozen=True):
    """Why an attempt is not the last. `retry_after_s` is set where the ledger asked to wait."""

    detail: str
    may_be_recorded: bool
    retry_after_s: float | None = None
    is_full: bool = False
    """Whether the node had no room on disk."""
    is_unreachable: bool = False
    """Whether the client could not connect. A response of another node is more informative."""


class OutOfTimeError(UnavailableError):
    """The deadline came before a final answer, or the client was closed."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.detail)
        self.failure = failure


class NodePicker:
    """Which of several nodes is tried next; a call starts where the last one ended."""

    def __init__(self, count: int, *, attempt_timeout_s: float) -> None:
        self.count = count
        self.attempt_timeout_s = attempt_timeout_s
        self.silence_s = SILENCE_S
        self.sleep = asyncio.sleep
        self.waits = Waits()
        """Once they are closed no further attempt begins."""
        self._home: asyncio.AbstractEventLoop | None = None
        self.current = 0
        """The node that is tried next, by its place among the URLs."""
        self._silent: set[int] = set()
        """Those that said nothing when they were asked last: they are asked after all others."""
        self._usual_s = 0.0

    def check_use(self) -> None:
        """Raise UsageError for a call that the caller must not make.

        The first call decides on which event loop the connections live.
        """
        if self.waits.is_closed:
            raise UsageError("the client is closed: make a new one")
        loop = asyncio.get_running_loop()
        self._home = self._home or loop
        if self._home is not loop:
            raise UsageError(
                "this LedgerClient was used on another event loop before: make one inside each "
                "asyncio.run, or use bitnexus.Ledger, which needs no event loop"
            )

    def order(self, first: int) -> list[int]:
        """Return all nodes in the order in which a call that begins at `first` asks them."""
        others = [(first + step) % self.count for step in range(1, self.count)]
        return [first, *sorted(others, key=lambda node: node in self._silent)]

    def hedge_s(self, size_bytes: int) -> float:
        """Return how long to wait for an answer to so many bytes before another node is asked.

        Nodes that all answer slowly have much to do: asking more of them would not help.
        """
        return self.silence_s + 2 * self._usual_s + size_bytes / _SLOWEST_BYTES_PER_S

    def heard(self, node: int, silent: Collection[int], *, took_s: float = 0.0) -> None:
        """Note that a node has answered while others were silent: calls begin there from now on."""
        self._usual_s = max(min(took_s, _LONGEST_USUAL_S), self._usual_s / 2)
        self._silent.update(silent)
        self._silent.discard(node)
        if self.current in silent:
            self.current = node

    def leave(self, node: int) -> None:
        """Try the node after this one from now on, unless another call has moved on already."""
        if self.current == node:
            self.current = [*self.order(node), node][1]


class Nodes(NodePicker):
    """The nodes of one ledger by their HTTP, and the connections to them."""

    def __init__(
        self,
        urls: Sequence[str],
        *,
        attempt_timeout_s: float,
        token: str | None = None,
        ca_file: str | None = None,
        pin: ClusterPin | None = None,
    ) -> None:
        super().__init__(len(urls), attempt_timeout_s=attempt_timeout_s)
        self._pin = pin or ClusterPin()
        self.urls = tuple(hide_passwords(url.rstrip("/")) for url in urls)
        """The URLs without their passwords, so that any message can include them."""
        self._with_password = dict(zip(self.urls, (url.rstrip("/") for url in urls), strict=True))
        self._http = HttpClient(token=token, tls=_tls_context(urls, ca_file), keep_s=_KEEP_ALIVE_S)

    async def close(self) -> None:
        """Close every connection, and begin no further attempt."""
        self.waits.close()
        await self._http.aclose()

    async def exchange(
        self, request: Request, attempts: Attempts, is_final: Callable[[Response], bool]
    ) -> Response:
        """Try node after node until one gives a final answer; raises OutOfTimeError."""

        async def ask(node: int) -> Response | Failure:
            url = self.urls[node]
            try:
                response = await self.attempt(url, request, attempts.attempt_s())
            except RequestError as error:
                return failure_at(url, error)
            return response if is_final(response) else failure_of(problem_of(response))

        return await attempts.first_answer(ask, size_bytes=len(request.body or b""))

    @asynccontextmanager
    async def open_stream(
        self,
        url: str,
        path: str,
        parameters: Mapping[str, str],
        headers: Mapping[str, str],
        *,
        head_s: float,
    ) -> AsyncIterator[tuple[Response, AsyncGenerator[bytes, None]]]:
        """Give an answer that does not end, and its body as it comes; raises RequestError.

        Its head must come within `head_s`.
        """
        if url not in self._pin.checked:
            await self._check_cluster(url, head_s)
        async with self._http.stream(
            self._with_password[url],
            path,
            parameters=parameters,
            headers={**headers, **self._pin_header()},
            connect_s=min(_CONNECT_TIMEOUT_S, head_s),
            wait=self._answered(url, head_s, "no answer began in time"),
        ) as opened:
            yield opened

    async def attempt(self, url: str, request: Request, attempt_s: float) -> Response:
        """Send a request to one node, once. Raises RequestError or ClusterMismatchError."""
        if url not in self._pin.checked:
            clock = asyncio.get_running_loop().time
            deadline = clock() + attempt_s
            await self._check_cluster(url, attempt_s)
            attempt_s = max(_SHORTEST_ATTEMPT_S, deadline - clock())
        return await self._send(url, request, attempt_s)

    async def _check_cluster(self, url: str, attempt_s: float) -> None:
        """Compare a node's cluster id with the pin. Raises ConnectError to skip the node."""
        try:
            response = await self._send(url, Request("GET", "/api/v1/cluster"), attempt_s)
        except ReadError as error:  # the caller's own request was not sent
            raise ConnectError(url, str(error)) from error
        if response.status_code in RETRIED:
            raise ConnectError(url, problem_of(response).detail)
        if response.status_code == _UNAUTHENTICATED:
            return  # the caller's request gets the same response
        # A proxy may hide this route. The node still checks the header of each request.
        reported = None
        with suppress(*DECODE_ERRORS):
            reported = msgspec.json.decode(response.content, type=_ClusterIdentity).cluster_id
        if not self._pin.admit(url, reported):
            raise ConnectError(url, self._pin.exclude(url, among=self.urls))

    def _pin_header(self) -> dict[str, str]:
        return {} if self._pin.cluster_id is None else {CLUSTER_ID_HEADER: self._pin.cluster_id}

    async def _send(self, url: str, request: Request, attempt_s: float) -> Response:
        parameters = dict(request.parameters)
        if request.is_timed:
            parameters["timeout_ms"] = str(node_timeout_ms(attempt_s))
        async with self._answered(url, attempt_s, "no whole answer in time"):
            response = await self._http.request(
                request.method,
                self._with_password.get(url, url),
                request.path,
                parameters=parameters,
                headers=self._pin_header(),
                body=request.body,
                # Ended before the attempt is: where nothing was sent that must be told.
                connect_s=min(_CONNECT_TIMEOUT_S, _without_way(attempt_s)),
            )
        mismatch = TYPE_PREFIX + ProblemKind.CLUSTER_MISMATCH
        if response.status_code == _MISDIRECTED and problem_of(response).type == mismatch:
            raise ConnectError(url, self._pin.exclude(url, among=self.urls))
        return response

    @asynccontextmanager
    async def _answered(self, url: str, seconds: float, otherwise: str) -> AsyncIterator[None]:
        """Bound an exchange; raises ReadError at the end of its time, or of the client."""
        try:
            async with self.waits.within(seconds):
                yield
        except TimeoutError as error:
            why = "the client was closed" if self.waits.is_closed else otherwise
            raise ReadError(url, why) from error


class Attempts:
    """The attempts of one call: how long each may take, the pauses between them, and the end."""

    def __init__(self, nodes: NodePicker, timeout_s: float) -> None:
        """Raises UsageError where the client is closed, or belongs to another event loop."""
        nodes.check_use()
        self._nodes = nodes
        self._loop = asyncio.get_running_loop()
        self._deadline = self._loop.time() + max(0.0, timeout_s)  # of NaN as well that is 0
        self._began = self._loop.time()
        self._node = nodes.current
        self._moves = 0
        self._pause_s = _FIRST_PAUSE_S
        self.may_be_recorded = False
        """Whether anything may be recorded by an attempt so far."""
        self._noted: Failure | None = None
        self._why = ""
        """What went wrong last, but for an attempt that the deadline cut short."""
        self._why_node: int | None = None
        """The node that `_why` comes from, or None if `_why` is a failure to connect."""

    def begin(self) -> int:
        """Begin an attempt, and return the node it is to be made at.

        Raises OutOfTimeError once the client is closed.
        """
        if self._nodes.waits.is_closed:
            raise OutOfTimeError(Failure("the client is closed", self.may_be_recorded))
        self._began = self._loop.time()
        self._node = self._nodes.current
        return self._node

    async def first_answer(
        self, ask: Callable[[int], Awaitable[Answer | Failure]], *, size_bytes: int = 0
    ) -> Answer:
        """Ask node after node until one gives an answer; raises OutOfTimeError."""
        while True:
            node = self.begin()
            if self._nodes.count == 1:
                outcome = await ask(node)
            else:
                outcome = await self._ask_several(ask, self._nodes.hedge_s(size_bytes))
            if not isinstance(outcome, Failure):
                return outcome
            await self.go_on(outcome)

    async def _ask_several(
        self, ask: Callable[[int], Awaitable[Answer | Failure]], hedge_s: float
    ) -> Answer | Failure:
        """Ask one node, and another whenever those before it are silent for so long.

        A failure is returned once no node is silent, or none is left to ask. If all other nodes
        are unreachable, they are retried until a silent node responds, which may name the cause.
        """
        waiting = self._nodes.order(self._node)
        unreachable: list[int] = []
        has_response = False
        asked: dict[asyncio.Future[Answer | Failure], tuple[int, float]] = {}
        try:
            while True:
                if waiting:
                    node = waiting.pop(0)
                    asked[asyncio.ensure_future(ask(node))] = node, self._loop.time()
                done, _ = await asyncio.wait(
                    asked,
                    timeout=hedge_s if waiting or unreachable else None,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                if not done and not waiting:
                    retries = self._loop.time() + _SHORTEST_RETRY_S < self._deadline
                    waiting, unreachable = unreachable if retries else [], []
                for call in done:
                    self._node, began = asked.pop(call)
                    silent = [other for other, _ in asked.values()]
                    # Whatever this node says, a silent one may have recorded it.
                    self.may_be_recorded |= bool(silent)
                    outcome = call.result()
                    if not isinstance(outcome, Failure):
                        self._nodes.heard(self._node, silent, took_s=self._loop.time() - began)
                        return outcome
                    self._nodes.heard(self._node, silent)
                    has_response |= not outcome.is_unreachable
                    if silent and not has_response:
                        unreachable.append(self._node)
                    elif not (silent and waiting):
                        return outcome
                    self.may_be_recorded |= outcome.may_be_recorded
                    self._update_reason(outcome)
        finally:
            for call in asked:
                call.cancel()
            await asyncio.gather(*asked, return_exceptions=True)

    def attempt_s(self) -> float:
        """Return how long the attempt that begins now may take."""
        return min(self.left_s(), max(_SHORTEST_ATTEMPT_S, self._nodes.attempt_timeout_s))

    def left_s(self) -> float:
        """Return how long an attempt may take that is the last in any case."""
        return max(_SHORTEST_ATTEMPT_S, self._deadline - self._loop.time())

    def note(self, failure: Failure) -> None:
        """Remember why there may be another attempt, and whether anything may be recorded by this.

        No later one undoes that.
        """
        self.may_be_recorded = self.may_be_recorded or failure.may_be_recorded
        self._noted = failure
        self._update_reason(failure)

    def _update_reason(self, failure: Failure) -> None:
        """Keep the most informative failure for the final error."""
        # The time to connect, and the node's own, end a little before the deadline does.
        is_cut_short = self._loop.time() - self._began >= _without_way(self._deadline - self._began)
        if failure.is_unreachable:
            is_better = not is_cut_short and self._why_node in {None, self._node}
        else:
            is_better = not is_cut_short or self._why_node is None
        if is_better or not self._why:
            self._why = failure.detail
            self._why_node = None if failure.is_unreachable else self._node

    async def resume(self) -> None:
        """Prepare an attempt after one whose failure was noted, if any; raises as `go_on`."""
        if self._noted is not None:
            await self.go_on(self._noted)

    async def go_on(self, failure: Failure) -> None:
        """Prepare the next attempt: another node, or a pause. Raises OutOfTimeError."""
        self.note(failure)
        self._noted = None
        pause_s = self._next_pause(failure)
        if self._loop.time() + pause_s + _SHORTEST_RETRY_S >= self._deadline:
            is_full = failure.is_full
            raise OutOfTimeError(Failure(self._why, self.may_be_recorded, is_full=is_full))
        if pause_s > 0:
            with suppress(TimeoutError):  # closed: the next attempt does not begin
                async with self._nodes.waits.within(None):
                    await self._nodes.sleep(pause_s)

    def _next_pause(self, failure: Failure) -> float:
        """Move on where that can help, and return how long to wait before the next attempt."""
        if failure.retry_after_s is not None:
            # The queue is the leader's: every node would say the same.
            return failure.retry_after_s
        self._nodes.leave(self._node)
        self._moves += 1
        if self._moves % self._nodes.count:
            return 0.0
        # Every node was tried: back off, each client at another moment.
        pause_s = self._pause_s * random.uniform(0.5, 1.0)
        self._pause_s = min(_LONGEST_PAUSE_S, self._pause_s * 2)
        return pause_s


def node_timeout_ms(attempt_s: float) -> int:
    """Return what a node is told of the time for an attempt, within which its answer must come."""
    return min(MAX_TIMEOUT_MS, max(1, int(_without_way(attempt_s) * 1000)))


def _without_way(attempt_s: float) -> float:
    return attempt_s - min(_LONGEST_WAY_S, attempt_s * _WAY_SHARE)


def check_token(token: str, *, source: str = "token") -> None:
    """Raise ValueError for what cannot be shown as a token: RFC 6750 has one line of ASCII."""
    if not (token.isascii() and token.isprintable() and token.split() == [token]):
        raise ValueError(f"{source}: a token is one word of ASCII characters")


def _tls_context(urls: Sequence[str], ca_file: str | None) -> ssl.SSLContext | None:
    """Return what TLS is checked with; None without an https URL.

    Raises ValueError where the file that is to be trusted cannot be used: OpenSSL by itself would
    trust nobody then, and not say why.
    """
    if not any(url.startswith("https:") for url in urls):
        return None
    trusted = ca_file or os.environ.get(TRUST_VARIABLE) or None
    try:
        return ssl.create_default_context(cafile=trusted)
    except OSError as error:
        named_by = "ca_file" if ca_file else TRUST_VARIABLE
        raise ValueError(f"{named_by}: {trusted}: {error.strerror}") from error


def failure_at(url: str, error: RequestError) -> Failure:
    """Return what a broken exchange means for the next attempt."""
    detail = f"{url}: {type(error).__name__} {error}".rstrip()
    is_unreachable = isinstance(error, ConnectError)
    return Failure(detail, may_be_recorded=not is_unreachable, is_unreachable=is_unreachable)


def failure_of(problem: Problem) -> Failure:
    """Return what a problem that is not final means for the next attempt."""
    wait_s = None
    if problem.status == _TOO_MANY:
        seconds = problem.retry_after_s
        wait_s = (
            _LONGEST_PAUSE_S if seconds is None else min(max(_FIRST_PAUSE_S, seconds), _ENDLESS_S)
        )
    return Failure(
        problem.detail,
        problem.type not in _NOT_RECORDED,
        wait_s,
        is_full=problem.status == _NO_SPACE,
    )


def worse_of(one: Failure | None, other: Failure) -> Failure:
    """Return two failures as one: the longest wait, and unknown if either is."""
    if one is None:
        return other
    waits = [wait for wait in (one.retry_after_s, other.retry_after_s) if wait is not None]
    may_be_recorded = one.may_be_recorded or other.may_be_recorded
    is_full = one.is_full and other.is_full
    return Failure(one.detail, may_be_recorded, max(waits, default=None), is_full)


def problem_of(response: Response) -> Problem:
    """Return the problem in an answer; what stands before a node may answer without one."""
    try:
        problem = msgspec.json.decode(response.content, type=Problem)
    except DECODE_ERRORS:
        detail = f"{response.host} answered {response.status_code} without problem details"
        problem = Problem(type="about:blank", title="", status=response.status_code, detail=detail)
    header = response.headers.get("retry-after", "")
    if header.isascii() and header.isdigit():
        # The header is the standard's word, which anything in between also speaks.
        seconds = int(header[:_ENDLESS_DIGITS])
        problem = msgspec.structs.replace(problem, retry_after_s=seconds)
    return problem


class Waits:
    """What a client waits for. Lives on one event loop."""

    def __init__(self) -> None:
        self.is_closed = False
        self._under_way: set[asyncio.Timeout] = set()

    @asynccontextmanager
    async def within(self, seconds: float | None) -> AsyncIterator[None]:
        """Bound what is awaited; raises TimeoutError at the end of its time, or of the client."""
        if self.is_closed:
            raise TimeoutError
        async with asyncio.timeout(seconds) as wait:
            self._under_way.add(wait)
            try:
                yield
            finally:
                self._under_way.discard(wait)

    def close(self) -> None:
        """End all of them."""
        self.is_closed = True
        for wait in self._under_way:
            if not wait.expired():
                wait.reschedule(0.0)
