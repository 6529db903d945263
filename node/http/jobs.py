"""What connections wait for: the request of one, or requests of many that are carried out together.

What Python does for each request is most of what single submits and reads cost. So submits that
arrive in one turn of the loop and want to be answered alike are one call to the node, and receipts
asked for alike are one barrier and one look-up. Each client still hears of its own alone, as soon
as that is known; what is not plain, or cannot be told at once, is carried out by itself. Nobody is
waited for: a pause to gather more would hold up a client that is alone.

A connection's `work` is what it waits for: once it has its answer, or is gone, that has changed.
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections import deque
from contextlib import closing
from functools import lru_cache, partial
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Final, Protocol, cast

from bitnexus.node.aio.failure_guard import Guard
from bitnexus.node.api.context import Asked
from bitnexus.node.api.problems import (
    HANDLED_ERRORS,
    ProblemKind,
    error_reply,
    make_problem,
    problem_reply,
)
from bitnexus.node.api.reads import answer_receipt, barrier, receipt_reply
from bitnexus.node.api.reply import Reply, StreamReply
from bitnexus.node.api.submit import (
    options_of,
    record_transactions,
    refuse_while_full,
    single_replies,
)
from bitnexus.node.api.transaction_decoder import read_plain_singles
from bitnexus.node.input.uuid7 import new_transaction_ids

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Sequence

    from bitnexus.node.api.context import ApiContext, Handler
    from bitnexus.node.api.query import Query
    from bitnexus.node.api.shapes import Problem
    from bitnexus.node.member.pending_submissions import Submission
    from bitnexus.node.outcomes import Outcome

    Answering = Callable[[], Awaitable[Reply | StreamReply]]

MAX_REQUESTS: Final = 256
"""Of one batch: some milliseconds of work."""
MAX_BYTES: Final = 256 << 10
"""Of their bodies: as objects they may take thirty times as much."""
TURN_S: Final = 0.005
"""For how long batches are begun in one turn of the loop; the last of them may take as long."""
FIRST_STEP_S: Final = 0.0001
"""What a task that is started does at first, until it waits."""

STOPPING: Final = make_problem(ProblemKind.UNAVAILABLE, "this node is stopping", retry_after_s=1)
STOPPING_SUBMIT: Final = make_problem(
    ProblemKind.UNKNOWN,
    "unknown: this node is stopping, and what was sent may be recorded; retry with the same id",
    retry_after_s=1,
)
STOPPING_CHANGE: Final = make_problem(
    ProblemKind.UNKNOWN,
    "unknown: this node is stopping, and what was asked may be done; list the members to find out",
)
INTERNAL: Final = make_problem(
    ProblemKind.INTERNAL,
    "this node is at fault and has logged why; what was sent may be recorded or done",
)

_waits = lru_cache(iscoroutinefunction)
"""Whether a handler is a coroutine function."""


class Requester(Protocol):
    """A connection, as far as its requests are carried out and answered."""

    transport: asyncio.Transport
    host: str
    source: str
    is_proxy: bool
    work: Job | None

    def answer(self, reply: Reply) -> None:
        """Answer the request under way."""

    def answer_fault(self, reply: Reply) -> None:
        """Answer that we are at fault."""

    async def answer_stream(self, reply: StreamReply) -> None:
        """Answer with what is made meanwhile."""


class JobOwner(Protocol):
    """The service, as far as its work uses it."""

    api: ApiContext

    def start(self, work: Coroutine[object, None, None]) -> asyncio.Task[None]:
        """Do something in a task."""

    def report(self, fault: Exception) -> None:
        """Log a fault of our own."""


class Job(ABC):
    """What some connections wait for."""

    stopping: Problem = STOPPING
    """What they hear when the server stops."""

    def __init__(self, service: JobOwner) -> None:
        self._service = service
        self._connections: list[Requester] = []

    @abstractmethod
    def leave(self, connection: Requester) -> None:
        """Take note that one of them has gone without an answer."""

    def answer(self, connections: Sequence[Requester | None], replies: Sequence[Reply]) -> None:
        """Give each its own answer, if it still waits."""
        for connection, reply in zip(connections, replies, strict=True):
            if connection is not None and connection.work is self:
                connection.answer(reply)

    def answer_all(self, reply: Reply) -> None:
        """Give all who wait the same answer."""
        self.answer(self._connections, [reply] * len(self._connections))

    def fail(self, connections: Sequence[Requester | None], fault: Exception) -> None:
        """Log a fault of our own and answer 500: a request must never stop the node."""
        self._service.report(fault)
        for connection in connections:
            if connection is not None and connection.work is self:
                connection.answer_fault(problem_reply(INTERNAL))


class BatchJob(Job):
    """Requests of one kind that arrived in one turn; each is told by some bytes."""

    def __init__(self, service: JobOwner, query: Query) -> None:
        """All of them have this query."""
        super().__init__(service)
        self._query = query
        self._items: list[bytes] = []
        self._size_bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether the next one must join another."""
        return len(self._items) >= MAX_REQUESTS or self._size_bytes >= MAX_BYTES

    def join(self, connection: Requester, item: bytes) -> None:
        """Take one more, before it begins."""
        self._connections.append(connection)
        self._items.append(item)
        self._size_bytes += len(item)
        connection.work = self

    @abstractmethod
    def begin(self) -> None:
        """Carry out what is asked for, or start to; nobody joins any more."""

    def leave(self, connection: Requester) -> None:
        """Forget it, and what it asked for: others may wait for long."""
        slot = self._connections.index(connection)
        del self._connections[slot], self._items[slot]


class SubmitBatch(BatchJob):
    """Bodies that want to be answered alike: one call to the node."""

    stopping = STOPPING_SUBMIT

    def __init__(self, service: JobOwner, query: Query) -> None:
        super().__init__(service, query)
        self._call: Submission | None = None
        self._callers: list[Requester | None] = []
        """By the slots of the call; None for who has heard, or has gone: others may wait long."""

    def begin(self) -> None:
        """Hand all to the node at once, but for those that are not plain."""
        if not self._items:
            return
        node = self._service.api.node
        wait, timeout_s = options_of(self._query)
        with Guard(partial(self.fail, self._connections)):
            try:
                refuse_while_full(node)
                transactions = read_plain_singles(self._items, new_transaction_ids)
                if transactions is None:
                    transactions = self._part_from_others()
                self._items.clear()  # some may wait for long
                if not transactions:
                    return
                self._callers += self._connections
                self._call = node.begin_submit(
                    transactions,
                    wait=wait,
                    timeout_s=timeout_s,
                    on_settled=self._on_settled,
                )
                self._connections.clear()
            except HANDLED_ERRORS as error:
                self.answer_all(error_reply(error))

    def leave(self, connection: Requester) -> None:
        """Offer its transaction no longer, or not at all."""
        if self._call is None:
            super().leave(connection)
            return
        slot = self._callers.index(connection)
        self._callers[slot] = None
        self._service.api.node.abandon(self._call, slot)

    def _part_from_others(self) -> list[bytes]:
        """Carry out what is not plain, be it a list or at fault, by itself; return the others."""
        stay: list[Requester] = []
        transactions: list[bytes] = []
        for connection, body in zip(self._connections, self._items, strict=True):
            plain = read_plain_singles([body], new_transaction_ids)
            if plain is None:
                single = SingleJob(
                    self._service, connection, connection.source, stopping=self.stopping
                )
                asked = Asked({}, self._query, body, source=connection.source)
                single.start(partial(record_transactions, self._service.api, asked))
            else:
                stay.append(connection)
                transactions += plain
        self._connections = stay
        return transactions

    def _on_settled(self, slot: int, outcomes: Sequence[Outcome]) -> None:
        """Answer those whose fate is known; the node, which calls, must not hear of our faults."""
        end = slot + len(outcomes)
        connections = self._callers[slot:end]
        self._callers[slot:end] = [None] * len(outcomes)
        with Guard(partial(self.fail, connections)):
            self.answer(connections, single_replies(outcomes))


class ReceiptBatch(BatchJob):
    """Ids of transactions, asked for with the same query: one barrier, and one look-up."""

    _task: asyncio.Task[None] | None = None

    def begin(self) -> None:
        """Start to read, unless all have gone."""
        if self._connections:
            self._task = asyncio.get_running_loop().create_task(self._read())

    def leave(self, connection: Requester) -> None:
        """Read no longer once nobody waits."""
        super().leave(connection)
        if not self._connections and self._task is not None:
            self._task.cancel()
            self._task = None  # a cancelled task keeps its traceback, and that keeps this

    async def _read(self) -> None:
        node = self._service.api.node
        with Guard(partial(self.fail, self._connections)):
            try:
                await barrier(node, self._query)
                statuses = node.receipts_at_hand(self._items)
            except HANDLED_ERRORS as error:
                self.answer_all(error_reply(error))
                return
            for connection, transaction_id, status in zip(
                self._connections, self._items, statuses, strict=True
            ):
                if connection.work is not self:
                    continue
                if status is None:
                    single = SingleJob(self._service, connection, connection.source)
                    single.start(partial(answer_receipt, node, transaction_id))
                else:
                    connection.answer(receipt_reply(status))


class SingleJob(Job):
    """What one connection waits for by itself, beginning with its turn on the loop."""

    _task: asyncio.Task[None] | None = None

    def __init__(
        self,
        service: JobOwner,
        connection: Requester,
        source: str,
        *,
        stopping: Problem = STOPPING,
    ) -> None:
        """That connection waits for this now; `source` is what its request comes from."""
        super().__init__(service)
        self.stopping = stopping
        self._source = source
        self._connections.append(connection)
        connection.work = self

    def begin(self, handler: Handler, asked: Asked) -> None:
        """Have a handler answer, in a task where it waits for anything."""
        answer = partial(handler, self._service.api, asked)
        if _waits(handler):
            self.start(cast("Answering", answer))
        else:
            self._service.api.fair.run(
                self._source, partial(self._answer_now, cast("Callable[[], Reply]", answer))
            )

    def answer_soon(self, reply: Reply) -> None:
        """Give an answer that is known, in its turn."""
        self._service.api.fair.run(self._source, partial(self.answer_all, reply))

    def start(self, answer: Answering) -> None:
        """Answer in a task."""
        begin = partial(self._start_task, answer)
        self._service.api.fair.run(self._source, begin, more_s=FIRST_STEP_S)

    def leave(self, connection: Requester) -> None:
        """Go on only with a change of the cluster, which may be half made."""
        self._connections.remove(connection)
        if self._task is not None and self.stopping is not STOPPING_CHANGE:
            # Thousands may go at one moment, and a task takes time to end as well.
            self._service.api.fair.run(self._source, self._task.cancel, more_s=FIRST_STEP_S)
        self._task = None  # a cancelled task keeps its traceback, and that keeps this

    def _answer_now(self, answer: Callable[[], Reply]) -> None:
        if not self._connections:
            return
        with Guard(partial(self.fail, self._connections)):
            try:
                reply = answer()
            except HANDLED_ERRORS as error:
                reply = error_reply(error)
            self.answer_all(reply)

    def _start_task(self, answer: Answering) -> None:
        if self._connections:  # else its client has gone
            self._task = self._service.start(self._finish(answer))

    async def _finish(self, answer: Answering) -> None:
        with Guard(partial(self.fail, self._connections)):
            try:
                reply = await answer()
            except HANDLED_ERRORS as error:
                reply = error_reply(error)
            if isinstance(reply, Reply):
                self.answer_all(reply)
            else:
                with closing(reply):
                    if self._connections:  # the client may have disconnected already
                        await self._connections[0].answer_stream(reply)


class Batcher:
    """Gathers the requests of one turn of the loop, and begins what a turn has time for."""

    def __init__(self, service: JobOwner) -> None:
        self._service = service
        self._waiting: deque[tuple[int, BatchJob]] = deque()
        """Those that have not begun, in their order, with the ids of their queries."""
        self._joinable: dict[int, BatchJob] = {}
        """The last of each query that has not begun."""
        self._is_due = False

    def join(self, kind: type[BatchJob], connection: Requester, query: Query, item: bytes) -> None:
        """Let a connection wait together with those that ask for the same, told by their query."""
        batch = self._joinable.get(id(query))
        if batch is None or batch.is_full:
            batch = self._joinable[id(query)] = kind(self._service, query)
            self._waiting.append((id(query), batch))
            if not self._is_due:
                self._go_on()
        batch.join(connection, item)

    def _begin_some(self) -> None:
        """Begin one batch at least, and no more after a full one or when time is up."""
        self._is_due = False
        if len(self._waiting) > 1:
            self._go_on()  # before the node, which then takes both at once
        end = time.monotonic() + TURN_S
        has_time = True
        while self._waiting and has_time:
            query, batch = self._waiting.popleft()
            if self._joinable[query] is batch:
                del self._joinable[query]
            is_full = batch.is_full
            batch.begin()
            has_time = not is_full and time.monotonic() < end

    def _go_on(self) -> None:
        self._is_due = True
        asyncio.get_running_loop().call_soon(self._begin_some)
