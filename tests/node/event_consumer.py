"""An event stream subscriber without a network, and a helper that seals blocks for it."""

import asyncio
from contextlib import closing
from types import SimpleNamespace

from bitnexus.consensus.block import encode_transaction
from bitnexus.node.api.handlers.context import ApiRequest
from bitnexus.node.api.messages.problems import HANDLED_ERRORS, error_reply
from bitnexus.node.api.messages.query import parse_query
from bitnexus.node.api.streams.events import EVENT_PARAMETERS, follow_blocks


def seal(node, *, count=1, size=10):
    """Append blocks of one transaction each."""
    for _ in range(count):
        number = len(node.blocks)
        raw = encode_transaction(
            transaction_id=number.to_bytes(16, "big"),
            user_id="alice",
            kind="note",
            payload="x" * size,
        )
        node.seal([raw])


class Consumer:
    """A subscriber whose reading the test can pause."""

    def __init__(self, feed, query=b"", *headers, source="127.0.0.1"):
        self.data = b""
        self.status = 0
        self.replies = []
        self.is_over = False
        self.was_cut = False
        self.reads = asyncio.Event()
        self.reads.set()
        self._news = asyncio.Event()
        following = self._follow(feed, query, headers, source)
        self._stream = asyncio.create_task(following)
        self.task = asyncio.create_task(self._wait())

    async def _wait(self):
        """Wait until the stream ends for any reason."""
        try:
            await asyncio.wait({self._stream})
        finally:
            self._stream.cancel()

    async def _follow(self, feed, query, headers, source):
        """Run the handler and its stream as an HTTP connection would."""
        try:
            wanted = parse_query(query, EVENT_PARAMETERS)
            asked = ApiRequest({}, wanted, headers=headers, source=source, abort=self._cut)
            reply = await follow_blocks(SimpleNamespace(events=feed), asked)
        except HANDLED_ERRORS as error:
            self.replies.append(error_reply(error))
            return
        self.status = 200
        assert reply.run is not None
        with closing(reply):
            await reply.run(self._write)
        self.is_over = True

    async def _write(self, data):
        await self.reads.wait()
        self.data += data
        self._news.set()

    async def until(self, is_so):
        """Wait until `is_so()` is true, checking after each write."""
        async with asyncio.timeout(10):
            while not is_so():
                self._news.clear()
                await self._news.wait()

    async def until_index(self, index):
        """Wait until a block has come."""
        await self.until(lambda: bool(self.indexes) and self.indexes[-1] >= index)

    async def leave(self):
        """Close the connection."""
        self.reads.set()
        self._stream.cancel()
        await self.task

    @property
    def events(self):
        """The complete events received so far, as dicts of fields, without comments."""
        parts = self.data.decode().split("\n\n")[:-1]
        lines = [[line for line in part.split("\n") if line[0] != ":"] for part in parts]
        return [dict(line.split(": ", 1) for line in event) for event in lines if event]

    @property
    def indexes(self):
        """The ids of the blocks."""
        return [int(one["id"]) for one in self.events if "data" in one and "event" not in one]

    def _cut(self):
        self.was_cut = True
        self._stream.cancel()
        self.reads.set()
