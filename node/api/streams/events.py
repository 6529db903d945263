"""`GET /events`: streams applied blocks as server-sent events, in order and without gaps.

An event's id is its block index, so a client can resume at any node with `Last-Event-ID`. If a
block cannot be read, the stream ends with a `problem` event. Streams respect backpressure.

A keep-alive implies that the node is up to date. While streams are open, the feed repeats a
linearizable read. If that read times out and no block arrives, each stream ends with a `problem`
event after its backlog.

Each block is read, verified and encoded once for all streams, and kept in a bounded cache. A slow
stream retains only the event that it is sending. If retained events exceed `HELD_BYTES`, the
streams with the oldest events are disconnected and can resume. At the stream limit, a new stream
may evict a stream of the source that has the most (see `connection_limits`).
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from enum import Enum, auto
from functools import partial
from typing import Final, Protocol

import msgspec

from bitnexus.consensus.accounts.results import count_plain
from bitnexus.consensus.block import Block
from bitnexus.consensus.decisions import has_decisions
from bitnexus.node.api.messages.problems import (
    HANDLED_ERRORS,
    ProblemError,
    ProblemKind,
    back_off_s,
    error_problem,
    make_problem,
    retryable_problem,
)
from bitnexus.node.api.messages.query import ChoiceParam, Parameter
from bitnexus.node.api.messages.reply import StreamReply, Write, encode_json
from bitnexus.node.api.messages.request import ApiRequest
from bitnexus.node.api.messages.serializers import (
    BlockItem,
    block_detail,
    block_item,
    block_summary,
    decision_item,
)
from bitnexus.node.api.streams.event_filter import (
    EVENT_END,
    FILTER_PARAMETERS,
    BlockRows,
    EncodedDecision,
    EncodedTransaction,
    TransactionFilter,
    encode_decisions,
    encode_rows,
    encode_start,
    read_filter,
)
from bitnexus.node.api.streams.event_position import (
    POSITION_PARAMETERS,
    StreamPosition,
    read_position,
)
from bitnexus.node.books.decision_sets import decided_positions, in_blocks, in_sets
from bitnexus.node.books.read_budget import RETURNED_BYTES
from bitnexus.node.keys.access import ApiClient
from bitnexus.node.protocol.account_types import encode_exact
from bitnexus.node.protocol.outcomes import LedgerError, NoLeaderError
from bitnexus.node.protocol.shapes import Problem
from bitnexus.node.runtime.node import Node
from bitnexus.node.system.limits.connection_limits import ConnectionLimit
from bitnexus.node.system.limits.fair_scheduling import FairScheduler
from bitnexus.node.system.limits.step_limiter import StepLimiter

type _TakeTurn = Callable[[], Awaitable[None]]
type _View = EventEncoding | TransactionFilter
"""A filter stands for `ROWS`, without the blocks that cannot match."""

HEARTBEAT_S: Final = 3.0
"""An idle stream sends a keep-alive after 3 to 4 s. Clients time out after 7 s."""
LEADER_TIMEOUT_S: Final = 5.0
"""How long a node may have no leader before its streams end. It allows for several elections."""
DEFAULT_STREAMS: Final = 1_000
KEPT_BYTES: Final = 16 << 20
"""The size of the event cache: about twenty pages of small events, including Python overhead."""
HELD_BYTES: Final = 32 << 20
"""The total size of evicted events that slow streams may still retain."""
CHUNK_BYTES: Final = 16 << 10
"""The size of one write. Smaller events are combined."""
STOP_GRACE_S: Final = 0.5
"""How long a stream may take to finish its current event when the node shuts down."""

_ENTRY_BYTES: Final = 512
"""The memory overhead of a cached event, excluding its data."""
_ROW_BYTES: Final = 256
"""The memory overhead of a cached transaction, excluding its text."""
_DECODED_FACTOR: Final = 5
"""The memory of a cached decision, which is also kept decoded, relative to its JSON."""
_POSITION_WAIT_S: Final = 1.0
"""How long a response waits for the leader if the subscriber is ahead of this node."""
_PAGE_BYTES: Final = 256 << 10
_PAGES_AT_ONCE: Final = 2
SHARED_BLOCKS: Final = 100
"""Filtered streams share the newest blocks' encoding. Before those, each filter skips blocks."""
_CHUNKS_PER_ITERATION: Final = 16
"""The limit on chunks sent per event-loop iteration, so that streams do not delay heartbeats."""
EVENT_STREAM: Final = b"text/event-stream"
_RETRY_MS: Final = 1_000
_HEADERS: Final = (
    (b"content-type", EVENT_STREAM),
    (b"cache-control", b"no-store"),
    # A buffering reverse proxy would delay the events indefinitely.
    (b"x-accel-buffering", b"no"),
)
_HEARTBEAT: Final = b": alive\n\n"
_PROGRESS: Final = b"event: progress\n"
_STOPPING: Final = b'event: end\ndata: {"detail":"this node is stopping"}\n\n'
EVENT_PARAMETERS: Final[tuple[Parameter, ...]] = (
    *POSITION_PARAMETERS,
    ChoiceParam("transactions", ("true", "false"), "`false` omits the transactions of each block"),
    *FILTER_PARAMETERS,
)


class EventEncoding(Enum):
    """The encoding of a block that a stream needs."""

    HEADER = auto()
    FULL = auto()
    ROWS = auto()


class Event:
    """One encoded block, and the streams that are sending it."""

    __slots__ = ("blocks", "data", "decisions", "holders", "memory_bytes", "rows")

    def __init__(
        self,
        data: bytes,
        rows: Sequence[EncodedTransaction] = (),
        decisions: Sequence[EncodedDecision] = (),
    ) -> None:
        """For filtered streams, `data` is the start of the event and the others follow it."""
        self.data = data
        self.blocks = 1
        """The number of blocks that the event covers: its own, and those skipped before it."""
        self.rows = rows
        self.decisions = decisions
        self.holders: set[Stream] = set()
        # A row holds its user id and kind twice: as fields and in the JSON.
        rows_bytes = sum(len(row.data) + len(row.user_id) + len(row.kind) for row in rows)
        rows_bytes += sum(len(one.data) for one in decisions) * _DECODED_FACTOR
        self.memory_bytes = len(data) + _ENTRY_BYTES + rows_bytes + len(rows) * _ROW_BYTES


class Stream:
    """The state of one subscriber: its position, its wake-up event and its connection."""

    def __init__(
        self,
        position: StreamPosition,
        view: _View,
        *,
        opened_in_round: int,
        request: ApiRequest,
    ) -> None:
        self.client, self.digest = request.client, request.digest
        self.next = position.first
        self.unverified: StreamPosition | None = position
        """The start position, kept until it is verified against the chain."""
        self.view = view
        self.opened_in_round = opened_in_round
        self.keep_alive = _HEARTBEAT
        """The keep-alive: an SSE comment, or a progress event if the filter skipped a block."""
        self.abort = request.abort
        """Closes the connection immediately and discards unsent data."""
        self.wakeup = asyncio.Event()
        self.is_sending = False
        """True while a write is waiting for the client to read."""
        self.is_gone = False
        self.is_idle = False
        """Always False, because the request is in progress until the stream ends."""
        self.sent_at = 0.0

    async def put(self, write: Write, data: bytes) -> None:
        """Write data, waiting while the connection's write buffer is full."""
        self.is_sending = True
        try:
            await write(data)
        finally:
            self.is_sending = False
        self.keep_alive = _HEARTBEAT
        self.sent_at = asyncio.get_running_loop().time()


class EventFeed:
    """Distributes a node's blocks to all open event streams."""

    def __init__(
        self,
        node: Node,
        *,
        max_streams: int = DEFAULT_STREAMS,
        heartbeat_s: float = HEARTBEAT_S,
        leader_timeout_s: float = LEADER_TIMEOUT_S,
        kept_bytes: int = KEPT_BYTES,
        held_bytes: int = HELD_BYTES,
    ) -> None:
        self.heartbeat_s = heartbeat_s
        self.turns = StepLimiter(_CHUNKS_PER_ITERATION)
        self.is_stopping = False
        self.leader_timeout_s = leader_timeout_s
        self._node = node
        self._source = node.applied_blocks
        self._round = self._confirmed_round = 0
        """Sequence numbers of the latest linearizable read and of the latest successful read."""
        self._stale: Problem | None = None
        """The problem to report if the last linearizable read failed and the node may be stale."""
        self._streams: dict[Stream, None] = {}
        self._admitted: ConnectionLimit[Stream] = ConnectionLimit(max_streams)
        self._watchers: list[asyncio.Task[None]] = []
        self._pages = asyncio.Semaphore(_PAGES_AT_ONCE)
        self._reading: dict[tuple[int, _View], asyncio.Task[None]] = {}
        self._kept_bytes, self._held_bytes = kept_bytes, held_bytes
        self._cache: OrderedDict[tuple[int, _View], Event] = OrderedDict()
        self._cached_bytes = 0
        self._held: dict[Event, None] = {}
        self._held_now = 0
        self._counts = {"event_streams_refused_total": 0, "event_streams_cut_total": 0}
        self.sent = 0
        """The total number of events sent on all streams."""

    @property
    def metrics(self) -> dict[str, int]:
        """The stream metrics by name."""
        own = {"event_streams": len(self._streams), "events_sent_total": self.sent}
        return {**own, **self._counts}

    @property
    def last_index(self) -> int:
        """The index of the latest block that can be streamed."""
        return self._source.commit_index

    async def verify(self, position: StreamPosition) -> None:
        """Raise ProblemError if a stream's start position is definitely not in the chain.

        If no leader responds in time, the stream repeats the check before its first event.
        """
        is_current = False
        if position.last_seen > self.last_index:
            with suppress(LedgerError):
                await self._node.read_barrier(timeout_s=_POSITION_WAIT_S)
                is_current = True
        await position.verify(self._node, is_current=is_current)

    def open(self, position: StreamPosition, *, view: _View, request: ApiRequest) -> Stream:
        """Open a stream. The caller must `close` it.

        Raises ProblemError if the node is stopping, or if the stream limit is reached and the
        request's source already has its share.
        """
        stream = Stream(position, view, opened_in_round=self._round, request=request)
        if self.is_stopping or not self._admitted.take(stream, request.source):
            self._counts["event_streams_refused_total"] += 1
            detail = (
                f"this node is at its limit of {self._admitted.limit} streams; try another node"
            )
            if self.is_stopping:
                detail = "this node is stopping"
            problem = make_problem(ProblemKind.UNAVAILABLE, detail, retry_after_s=back_off_s())
            raise ProblemError(problem)
        for leaving in self._admitted.evict_excess():
            self._abort(leaving)
        self._streams[stream] = None
        if not self._watchers:
            watchers = (self._watch_blocks(self.last_index), self._watch_leader())
            self._watchers = [asyncio.create_task(watcher) for watcher in watchers]
        return stream

    def close(self, stream: Stream) -> None:
        """Release a stream's slot. Closing the last stream stops the background tasks."""
        del self._streams[stream]
        self._admitted.leave(stream)
        if not self._streams:
            self._stale = None
            while self._watchers:
                self._watchers.pop().cancel()

    def stop(self) -> None:
        """Send an `end` event on every stream, and later disconnect clients that do not read it."""
        self.is_stopping = True
        self._wake_all()
        asyncio.get_running_loop().call_later(STOP_GRACE_S, self._abort_stalled)

    def abort_outdated(self, clients: Mapping[bytes, ApiClient]) -> None:
        """Disconnect each stream whose token is no longer valid, or has other rights now."""
        for stream in self._streams:
            if not stream.is_gone and clients.get(stream.digest) != stream.client:
                self._abort(stream)

    async def take(self, stream: Stream) -> list[Event]:
        """Return about one chunk of the stream's next events, or an empty list if it is caught up.

        The caller must `release` the events after sending them. Raises DamagedBlockError if the
        next block is damaged, and ProblemError if the position is invalid or the node may be stale.
        """
        if stream.unverified is not None:
            is_current = self._confirmed_round > stream.opened_in_round
            if await stream.unverified.verify(self._node, is_current=is_current):
                stream.unverified = None
        if stream.unverified is not None or stream.next > self.last_index:
            if self._stale is not None:
                raise ProblemError(self._stale)
            return []
        taken: list[Event] = []
        size_bytes = 0
        while stream.next <= self.last_index and size_bytes < CHUNK_BYTES:
            view = stream.view
            if type(view) is not EventEncoding and self.last_index - stream.next < SHARED_BLOCKS:
                view = EventEncoding.ROWS
            event = self._cache.get((stream.next, view))
            if event is None:
                if taken:
                    break
                event = await self._read(stream.next, view)
            size_bytes += event.memory_bytes if event.rows or event.decisions else len(event.data)
            if taken and size_bytes > CHUNK_BYTES:
                break
            event.holders.add(stream)
            taken.append(event)
            stream.next += event.blocks
        return taken

    def needs_keep_alive(self, stream: Stream) -> bool:
        """Return whether a stream has sent nothing for the heartbeat interval."""
        return asyncio.get_running_loop().time() - stream.sent_at >= self.heartbeat_s

    def release(self, stream: Stream, events: Sequence[Event]) -> None:
        """Release events that the stream has sent or abandoned."""
        for event in events:
            event.holders.discard(stream)
            if not event.holders and event in self._held:
                self._forget(event)

    async def _read(self, first: int, view: _View) -> Event:
        """Load an uncached event. Concurrent callers share one read."""
        key = (first, view)
        while (event := self._cache.get(key)) is None:
            reading = self._reading.get(key)
            if reading is None:
                reading = asyncio.get_running_loop().create_task(self._read_page(first, view))
                self._reading[key] = reading
                reading.add_done_callback(partial(self._on_read, key))
            # A cancelled stream must not cancel the read for the other streams.
            await asyncio.shield(reading)
        return event

    async def _read_page(self, first: int, cached_as: _View) -> None:
        async with self._pages:
            blocks = await self._source.committed_blocks(
                first, _PAGE_BYTES, check_signatures=isinstance(cached_as, EventEncoding)
            )
            view = cached_as
            if not isinstance(view, EventEncoding):  # the last block marks the progress
                kept = await asyncio.to_thread(view.candidates, blocks[:-1])
                blocks, view = [*kept, blocks[-1]], EventEncoding.ROWS
            events = await self._events_of(blocks, view)
        # Insert in reverse, so that the requested block is the last to be evicted.
        starts = [first, *(block.index + 1 for block in blocks)]
        for start, block, event in reversed(list(zip(starts, blocks, events, strict=False))):
            event.blocks = block.index + 1 - start
            self._put((start, cached_as), event)

    async def _events_of(self, blocks: Sequence[Block], view: EventEncoding) -> list[Event]:
        """Encode blocks up to about `RETURNED_BYTES`, which may omit the last blocks."""
        events, size_bytes = [], 0

        started = await asyncio.to_thread(lambda: [_encode(block, view) for block in blocks])
        async with aclosing(in_sets(self._node.books.decisions, in_blocks(blocks))) as decided:
            for block, start in zip(blocks, started, strict=True):
                if not isinstance(start, Event):
                    events.append(await _with_decisions(block, start, decided))
                elif view is EventEncoding.ROWS:
                    decisions = await encode_decisions(block, self._node.books, decided)
                    events.append(Event(start.data, start.rows, decisions) if decisions else start)
                else:
                    events.append(start)
                if (size_bytes := size_bytes + events[-1].memory_bytes) > RETURNED_BYTES:
                    break
        return events

    def _on_read(self, key: tuple[int, _View], done: asyncio.Task[None]) -> None:
        del self._reading[key]
        if not done.cancelled():
            done.exception()  # Mark the exception as retrieved, in case no stream is waiting.

    def _put(self, key: tuple[int, _View], event: Event) -> None:
        if key in self._cache:
            self._cache.move_to_end(key)
            return
        self._cache[key] = event
        self._cached_bytes += event.memory_bytes
        while self._cached_bytes > self._kept_bytes and len(self._cache) > 1:
            _, old = self._cache.popitem(last=False)
            self._cached_bytes -= old.memory_bytes
            if old.holders:
                self._held[old] = None
                self._held_now += old.memory_bytes
        while self._held_now > self._held_bytes:
            oldest = next(iter(self._held))
            for stream in oldest.holders:
                self._abort(stream)
            self._forget(oldest)

    def _forget(self, event: Event) -> None:
        del self._held[event]
        self._held_now -= event.memory_bytes

    def _abort(self, stream: Stream) -> None:
        self._counts["event_streams_cut_total"] += 1
        stream.is_gone = True
        stream.abort()

    def _abort_stalled(self) -> None:
        for stream in self._streams:
            if stream.is_sending:
                self._abort(stream)

    def _wake_all(self) -> None:
        for stream in self._streams:
            stream.wakeup.set()

    async def _watch_blocks(self, seen: int) -> None:
        """Wake all streams on each block after `seen`, and wake idle streams for keep-alives."""
        while True:
            try:
                async with asyncio.timeout(self.heartbeat_s / 3):
                    seen = await self._source.wait_committed(seen)
            except TimeoutError:
                for stream in filter(self.needs_keep_alive, self._streams):
                    stream.wakeup.set()
            else:
                self._stale = None
                self._wake_all()

    async def _watch_leader(self) -> None:
        """Run linearizable reads in a loop, to detect when this node stops receiving blocks."""
        while True:
            self._round += 1
            before = self.last_index
            try:
                await self._node.read_barrier(timeout_s=self.leader_timeout_s)
            except LedgerError as error:
                if self.last_index == before:  # otherwise the node is catching up
                    self._stale = _stale_problem(error)
                    self._wake_all()
            else:
                self._stale, self._confirmed_round = None, self._round
                for stream in self._streams:
                    if stream.unverified is not None:
                        stream.wakeup.set()
            await asyncio.sleep(self.heartbeat_s)


def _stale_problem(error: LedgerError) -> Problem:
    kind = ProblemKind.NO_LEADER if isinstance(error, NoLeaderError) else ProblemKind.UNAVAILABLE
    detail = f"this node may lack committed blocks ({error}). Resume at another node"
    return retryable_problem(kind, detail)


def _encode(block: Block, view: EventEncoding) -> Event | list[BlockItem]:
    """Encode a block without its decisions, whose originals only the event loop can locate.

    If the event is the whole block and needs decisions, return the items of its plain records.
    """
    if view is EventEncoding.ROWS:
        return Event(encode_start(block), encode_rows(block))
    if view is EventEncoding.HEADER:
        return _block_event(block, block_summary(block))
    items = [block_item(block, at).as_json() for at in range(count_plain(block.transactions))]
    if has_decisions(block.transactions):
        return items
    return _block_event(block, block_detail(block, items))


async def _with_decisions(block: Block, plain: list[BlockItem], decided: BlockRows) -> Event:
    """Return the event of a whole block, whose decisions are next in `decided`."""
    items = [*plain]
    for _ in decided_positions(block):
        _, recorded, related = await anext(decided)
        recorded = await related.with_original(recorded, in_page=False)
        items.append(decision_item(recorded, scope=None).as_json())
    return _block_event(block, block_detail(block, items))


def _block_event(block: Block, shape: msgspec.Struct) -> Event:
    return Event(b"id: %d\ndata: %b\n\n" % (block.index, encode_exact(shape)))


class HasEvents(Protocol):
    """The part of `ApiContext` that the events handler uses."""

    @property
    def events(self) -> EventFeed:
        """The node's event feed."""

    @property
    def fair(self) -> FairScheduler:
        """The server's scheduler."""


async def follow_blocks(api: HasEvents, request: ApiRequest) -> StreamReply:
    """Stream blocks from the requested position until the node stops."""
    feed = api.events
    wanted = read_filter(request)
    position = read_position(request, last_index=feed.last_index)
    await feed.verify(position)
    if request.method == "HEAD":  # HEAD does not count towards the stream limit.
        return StreamReply(_HEADERS, None)
    is_full = request.query.choice("transactions") == "true"
    view = wanted or (EventEncoding.FULL if is_full else EventEncoding.HEADER)
    stream = feed.open(position, view=view, request=request)
    # A scoped stream encodes its transfers again, so its steps are long enough to be timed.
    is_scoped = request.client.users is not None
    take_turn = partial(api.fair.take, request.source) if is_scoped else feed.turns.take
    serve = partial(_serve, feed, stream, wanted, take_turn)
    return StreamReply(_HEADERS, serve, partial(feed.close, stream))


async def _serve(
    feed: EventFeed,
    stream: Stream,
    wanted: TransactionFilter | None,
    take_turn: _TakeTurn,
    write: Write,
) -> None:
    """Send events, no faster than the client reads, until the node stops or cannot continue."""
    put = partial(stream.put, write)
    # An id without data dispatches no event, but sets the position for a reconnect.
    start = b"id: %d\n\n" % (stream.next - 1) if stream.next else b""
    await put(b"retry: %d\n\n%b" % (_RETRY_MS, start))
    has_backlog = wanted is not None and feed.last_index - stream.next >= SHARED_BLOCKS
    while not stream.is_gone:
        if feed.needs_keep_alive(stream):
            await put(stream.keep_alive)
        if feed.is_stopping:
            await put(_STOPPING)
            return
        stream.wakeup.clear()
        try:
            events = await feed.take(stream)
        except HANDLED_ERRORS as error:
            await put(b"event: problem\ndata: %b\n\n" % encode_json(error_problem(error)))
            return
        if not events and has_backlog:  # report the progress without waiting for the keep-alive
            has_backlog = False
            await put(stream.keep_alive)
        elif not events:
            await stream.wakeup.wait()
        elif wanted is None:
            await _send_events(feed, stream, events, put)
        else:
            await _send_matches(feed, stream, wanted, events, put, take_turn=take_turn)


async def _send_events(feed: EventFeed, stream: Stream, events: list[Event], put: Write) -> None:
    try:
        data = events[0].data if len(events) == 1 else b"".join(one.data for one in events)
        if len(events) > 1:
            feed.release(stream, events)
        for start in range(0, len(data), CHUNK_BYTES):
            await feed.turns.take()
            await put(data[start : start + CHUNK_BYTES])
        feed.sent += len(events)
    finally:
        feed.release(stream, events)


async def _send_matches(
    feed: EventFeed,
    stream: Stream,
    wanted: TransactionFilter,
    events: list[Event],
    put: Write,
    *,
    take_turn: _TakeTurn,
) -> None:
    """Send the matching transactions in chunks, to avoid copying the block for each stream."""
    chunk = bytearray()
    has_match = False
    try:
        await take_turn()
        for event in events:
            has_match = False
            for row in wanted.select(event.rows, event.decisions):
                if not has_match:
                    chunk += event.data
                    has_match = True
                chunk += row
                if len(chunk) >= CHUNK_BYTES:
                    await put(bytes(chunk))
                    chunk.clear()
                    await take_turn()
            if not has_match:
                continue
            chunk += EVENT_END
            feed.sent += 1
        if chunk:
            await put(bytes(chunk))
        stream.keep_alive = _HEARTBEAT if has_match else _PROGRESS + events[-1].data + EVENT_END
    finally:
        feed.release(stream, events)
