"""`GET /events`: the applied blocks as server-sent events, each once and in order.

The id of an event is its block's index, so whoever comes back with `Last-Event-ID` goes on after
it, at any node. Nothing is ever left out: where a block cannot be told the stream ends with an
event that says why. A client is sent no more than it reads.

Each block is read, verified and encoded once for all streams.

A page of blocks is read by the first stream that needs it, while the others wait for the same page;
what was made stays in a cache of bounded size, and is made again where nobody came for it in time.
A stream that is slow holds no more than the one event that it is in: when such events together
outgrow what may be held, the streams that have held theirs for longest are cut off, and resume
where they were. So does one of the source that has most, where a newcomer from another needs its
place (`connection_limits`). Relies on the applied blocks of the node, and on its asyncio loop.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from bitnexus.node.api.answers import block_detail, block_summary
from bitnexus.node.api.problems import (
    HANDLED_ERRORS,
    ProblemError,
    ProblemKind,
    back_off_s,
    error_problem,
    fault_error,
    make_problem,
)
from bitnexus.node.api.query import Choice, Whole
from bitnexus.node.api.reply import StreamReply, encode_json
from bitnexus.node.http.connection_limits import ConnectionLimit
from bitnexus.node.http.counted_turns import Turns
from bitnexus.node.runtime.futures import cancelled

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bitnexus.consensus.block import Block
    from bitnexus.node.api.asked import Asked
    from bitnexus.node.api.query import Parameter
    from bitnexus.node.api.reply import Write
    from bitnexus.node.runtime.status import AppliedBlocks

HEARTBEAT_S: Final = 5.0
"""A stream on which nothing came for so long says that it is alive."""
DEFAULT_STREAMS: Final = 1_000
KEPT_BYTES: Final = 16 << 20
"""What the cache holds: some twenty pages of small events, with what Python takes for each."""
HELD_BYTES: Final = 32 << 20
"""What slow streams may hold beyond that, all of them together."""
CHUNK_BYTES: Final = 16 << 10
"""What a stream sends at a time; smaller events share a chunk."""
STOP_GRACE_S: Final = 0.5
"""What a stream has, when the node stops, to send what it is in."""

_ENTRY_BYTES: Final = 512
"""What an event in the cache takes besides its data: objects, its set of holders, its place."""
_PAGE_BYTES: Final = 256 << 10
_PAGES_AT_ONCE: Final = 2
_CHUNKS_PER_TURN: Final = 16
"""Chunks that are sent in one turn of the loop, by all streams: heartbeats come in between."""
EVENT_STREAM: Final = b"text/event-stream"
_RETRY_MS: Final = 1_000
_HEADERS: Final = (
    (b"content-type", EVENT_STREAM),
    (b"cache-control", b"no-store"),
    # A proxy that gathers the answer before it passes it on would keep the events to itself.
    (b"x-accel-buffering", b"no"),
)
_HEARTBEAT: Final = b": alive\n\n"
_STOPPING: Final = b'event: end\ndata: {"detail":"this node is stopping"}\n\n'
LAST_EVENT_ID: Final = "Last-Event-ID"
_MAX_INDEX: Final = (1 << 63) - 1
_MAX_DIGITS: Final = 19
EVENT_PARAMETERS: Final[tuple[Parameter, ...]] = (
    Whole("from", 0, _MAX_INDEX, None, "The first block; without it the next that is committed"),
    Choice("transactions", ("true", "false"), "false tells each block without its transactions"),
)


class Event:
    """One event as it is sent, and who is in the middle of sending it."""

    __slots__ = ("data", "holders")

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.holders: set[Stream] = set()

    @property
    def memory_bytes(self) -> int:
        """The memory it takes, estimated."""
        return len(self.data) + _ENTRY_BYTES


class Stream:
    """One consumer: what it is sent next, and how it is told of news."""

    def __init__(self, first: int, *, is_full: bool, cut: Callable[[], None]) -> None:
        """`cut` closes its connection at once, whatever is still to be sent."""
        self.next = first
        self.is_full = is_full
        self.cut = cut
        self.news = asyncio.Event()
        self.is_sending = False
        """Whether it waits for its client to take what was sent."""
        self.is_gone = False
        self.is_at_rest = False
        """It never is: its request is under way until it ends."""
        self.sent_at = 0.0

    async def put(self, write: Write, data: bytes) -> None:
        """Send something, and wait until the client has room for more."""
        self.is_sending = True
        try:
            await write(data)
        finally:
            self.is_sending = False
        self.sent_at = asyncio.get_running_loop().time()


class EventFeed:
    """All streams of one node's API."""

    def __init__(
        self,
        source: AppliedBlocks,
        *,
        max_streams: int = DEFAULT_STREAMS,
        heartbeat_s: float = HEARTBEAT_S,
        kept_bytes: int = KEPT_BYTES,
        held_bytes: int = HELD_BYTES,
    ) -> None:
        self.heartbeat_s = heartbeat_s
        self.turns = Turns(_CHUNKS_PER_TURN)
        self.is_stopping = False
        self._source = source
        self._streams: dict[Stream, None] = {}
        self._admitted: ConnectionLimit[Stream] = ConnectionLimit(max_streams)
        self._watch: asyncio.Task[None] | None = None
        self._pages = asyncio.Semaphore(_PAGES_AT_ONCE)
        self._reading: dict[tuple[int, bool], asyncio.Task[None]] = {}
        self._kept_bytes, self._held_bytes = kept_bytes, held_bytes
        self._cache: OrderedDict[tuple[int, bool], Event] = OrderedDict()
        self._cached_bytes = 0
        self._held: dict[Event, None] = {}
        self._held_now = 0
        self._counts = {"event_streams_refused_total": 0, "event_streams_cut_total": 0}
        self.sent = 0
        """Events that were sent, over all streams."""

    @property
    def metrics(self) -> dict[str, int]:
        """Numbers by name."""
        own = {"event_streams": len(self._streams), "events_sent_total": self.sent}
        return {**own, **self._counts}

    @property
    def last_index(self) -> int:
        """The last block there is an event of."""
        return self._source.commit_index

    def open(
        self, first: int | None, *, is_full: bool, source: str, cut: Callable[[], None]
    ) -> Stream:
        """Return a new stream that begins with block `first`, or with the next that is applied.

        Raises ProblemError where there are too many already and its source has its share, or the
        node stops.
        """
        start = self.last_index + 1 if first is None else first
        stream = Stream(start, is_full=is_full, cut=cut)
        if self.is_stopping or not self._admitted.take(stream, source):
            self._counts["event_streams_refused_total"] += 1
            detail = f"this node has {self._admitted.limit} streams, as many as it may; ask another"
            if self.is_stopping:
                detail = "this node is stopping"
            problem = make_problem(ProblemKind.UNAVAILABLE, detail, retry_after_s=back_off_s())
            raise ProblemError(problem)
        for leaving in self._admitted.make_room():
            self._cut(leaving)
        self._streams[stream] = None
        if self._watch is None:
            self._watch = asyncio.get_running_loop().create_task(self._look_out(self.last_index))
        return stream

    async def close(self, stream: Stream) -> None:
        """End a stream; the last one stops what watches for news."""
        del self._streams[stream]
        self._admitted.leave(stream)
        if not self._streams and self._watch is not None:
            watch, self._watch = self._watch, None
            await cancelled(watch)

    def stop(self) -> None:
        """Have every stream say that the node stops, and end; who does not listen is cut off."""
        self.is_stopping = True
        for stream in self._streams:
            stream.news.set()
        asyncio.get_running_loop().call_later(STOP_GRACE_S, self._cut_who_does_not_read)

    def cut_all(self) -> None:
        """Cut every stream off: who follows the chain shall ask anew, which may be refused now."""
        for stream in self._streams:
            self._cut(stream)

    async def take(self, stream: Stream) -> list[Event]:
        """Return the stream's next events, about a chunk of them; none where there are none yet.

        Whoever has sent one of them calls `let_go`. Raises DamagedBlockError where the next block
        is damaged on this disk.
        """
        taken: list[Event] = []
        size_bytes = 0
        while stream.next <= self.last_index and size_bytes < CHUNK_BYTES:
            event = self._cache.get((stream.next, stream.is_full))
            if event is None:
                if taken:
                    break
                event = await self._read(stream.next, is_full=stream.is_full)
            size_bytes += len(event.data)
            if taken and size_bytes > CHUNK_BYTES:
                break
            event.holders.add(stream)
            taken.append(event)
            stream.next += 1
        return taken

    def let_go(self, stream: Stream, events: Sequence[Event]) -> None:
        """The stream has sent these, or will not."""
        for event in events:
            event.holders.discard(stream)
            if not event.holders and event in self._held:
                self._forget(event)

    async def _read(self, first: int, *, is_full: bool) -> Event:
        """Return the event of a block that is not in the cache; one read serves all who wait."""
        key = (first, is_full)
        while (event := self._cache.get(key)) is None:
            reading = self._reading.get(key)
            if reading is None:
                reading = asyncio.get_running_loop().create_task(self._read_page(first, is_full))
                self._reading[key] = reading
                reading.add_done_callback(partial(self._on_read, key))
            # Who gives up must not end it for the others.
            await asyncio.shield(reading)
        return event

    async def _read_page(self, first: int, is_full: bool) -> None:  # noqa: FBT001 - a part of the key
        async with self._pages:
            blocks = await self._source.committed_blocks(first, _PAGE_BYTES)
            encode = partial(_encode, blocks, is_full)
            datas = await asyncio.to_thread(encode)
        # The first is asked for now, and must not be the one that makes room for the others.
        for block, data in reversed(list(zip(blocks, datas, strict=True))):
            self._put((block.index, is_full), Event(data))

    def _on_read(self, key: tuple[int, bool], done: asyncio.Task[None]) -> None:
        del self._reading[key]
        if not done.cancelled():
            done.exception()  # those who wait raise it; there may be none left

    def _put(self, key: tuple[int, bool], event: Event) -> None:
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
                self._cut(stream)
            self._forget(oldest)

    def _forget(self, event: Event) -> None:
        del self._held[event]
        self._held_now -= event.memory_bytes

    def _cut(self, stream: Stream) -> None:
        self._counts["event_streams_cut_total"] += 1
        stream.is_gone = True
        stream.cut()

    def _cut_who_does_not_read(self) -> None:
        for stream in self._streams:
            if stream.is_sending:
                self._cut(stream)

    async def _look_out(self, seen: int) -> None:
        """Tell the streams of each block beyond `seen`, and of nothing when a heartbeat is due."""
        while True:
            try:
                async with asyncio.timeout(self.heartbeat_s):
                    seen = await self._source.wait_committed(seen)
            except TimeoutError:
                seen = self.last_index
            for stream in self._streams:
                stream.news.set()


def _encode(blocks: Sequence[Block], is_full: bool) -> list[bytes]:  # noqa: FBT001 - a part of the key
    shape = block_detail if is_full else block_summary
    return [b"id: %d\ndata: %b\n\n" % (one.index, encode_json(shape(one))) for one in blocks]


class HasEvents(Protocol):
    """What the handler uses of the API."""

    @property
    def events(self) -> EventFeed:
        """The streams of the node."""


async def follow_blocks(api: HasEvents, asked: Asked) -> StreamReply:
    """Answer with the blocks from where the client wants them, until the node stops."""
    feed = api.events
    first = asked.query.optional_whole("from")
    name = LAST_EVENT_ID.lower().encode("ascii")
    if given := [value for key, value in asked.headers if key == name]:
        # A browser that comes back sends its first URL again, and the header beside it.
        first = _read_index(given) + 1
    if asked.method == "HEAD":  # takes the place of no stream
        return StreamReply(_HEADERS, None)
    is_full = asked.query.choice("transactions") == "true"
    stream = feed.open(first, is_full=is_full, source=asked.source, cut=asked.cut)
    return StreamReply(_HEADERS, partial(_serve, feed, stream))


async def _serve(feed: EventFeed, stream: Stream, write: Write) -> None:
    """Send events until the node stops, or a block is damaged; no faster than the client reads."""
    put = partial(stream.put, write)
    try:
        # An id without data moves the client's last id and is no event: who comes back before the
        # first block goes on here too.
        start = b"id: %d\n\n" % (stream.next - 1) if stream.next else b""
        await put(b"retry: %d\n\n%b" % (_RETRY_MS, start))
        while not stream.is_gone:
            if feed.is_stopping:
                await put(_STOPPING)
                return
            stream.news.clear()
            try:
                events = await feed.take(stream)
            except HANDLED_ERRORS as error:
                problem = encode_json(error_problem(error))
                await put(b"event: problem\ndata: %b\n\n" % problem)
                return
            if events:
                await _tell(feed, stream, events, put)
                continue
            if asyncio.get_running_loop().time() - stream.sent_at >= feed.heartbeat_s:
                await put(_HEARTBEAT)
            await stream.news.wait()
    finally:
        stream.is_gone = True
        await feed.close(stream)


async def _tell(feed: EventFeed, stream: Stream, events: list[Event], put: Write) -> None:
    try:
        data = events[0].data if len(events) == 1 else b"".join(one.data for one in events)
        if len(events) > 1:
            feed.let_go(stream, events)
        for start in range(0, len(data), CHUNK_BYTES):
            await feed.turns.take()
            await put(data[start : start + CHUNK_BYTES])
        feed.sent += len(events)
    finally:
        feed.let_go(stream, events)


def _read_index(given: list[bytes]) -> int:
    text = given[0]
    is_index = len(given) == 1 and text.isdigit() and len(text) <= _MAX_DIGITS
    if not is_index or int(text) >= _MAX_INDEX:
        detail = "must be the index of a block, once"
        raise fault_error(ProblemKind.INVALID_REQUEST, f"header.{LAST_EVENT_ID}", detail)
    return int(text)
