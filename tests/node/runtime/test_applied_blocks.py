"""The applied blocks that the checkpointer and the block streams read."""

import asyncio
from types import SimpleNamespace

import pytest

from bitnexus.node.api.streams.event_position import StreamPosition
from bitnexus.node.api.streams.events import EventEncoding, EventFeed
from bitnexus.node.runtime.reporting.status import AppliedBlocks
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError
from tests.node.fake_ledger import FakeNode
from tests.storage.builders import Author

pytestmark = pytest.mark.asyncio

SAVED = 3


class AppliedThrough:
    """A member whose applied index never advances."""

    def __init__(self, index):
        self.applied_index = index

    async def wait_applied(self, beyond):
        """Wait forever."""
        await asyncio.Event().wait()
        return beyond


def saved_chain():
    """Return a chain of genesis and `SAVED` blocks, and those blocks."""
    author = Author()
    chain = MemoryChain(author.genesis)
    blocks = author.blocks(SAVED)
    chain.save(hard_state=None, truncate_from=None, blocks=blocks)
    return chain, blocks


def applied_blocks(through):
    """Return a reader of the applied part of a saved chain, and all saved blocks."""
    chain, blocks = saved_chain()
    return AppliedBlocks(AppliedThrough(through), chain), blocks


async def test_only_applied_blocks_are_read():
    """Later saved blocks may still be truncated."""
    applied, blocks = applied_blocks(SAVED - 1)

    assert blocks[:-1] == await applied.committed_blocks(1, 1 << 20)
    with pytest.raises(BlockNotFoundError):
        await applied.committed_blocks(SAVED, 1 << 20)


async def test_missing_applied_block_is_an_error():
    """A block is applied only after it is saved, so a stream that waited for it would hang."""
    applied, _ = applied_blocks(SAVED + 1)
    node = FakeNode()
    node.applied_blocks = applied
    feed = EventFeed(node)
    request = SimpleNamespace(source="", abort=lambda: None, client=None, digest=b"")
    stream = feed.open(StreamPosition(SAVED + 1), view=EventEncoding.HEADER, request=request)
    stream.unverified = None

    async with asyncio.timeout(5):
        with pytest.raises(AssertionError, match="applied but missing from the disk"):
            await feed.take(stream)
    feed.close(stream)


async def test_blocks_before_a_damaged_block_are_read():
    """Copying need not wait for the repair, but a read that starts at that block is refused."""
    chain, blocks = saved_chain()
    chain.quarantine(SAVED)
    applied = AppliedBlocks(AppliedThrough(SAVED), chain)

    assert blocks[:-1] == await applied.committed_blocks(1, 1 << 20)
    with pytest.raises(DamagedBlockError, match=f"block {SAVED} is damaged"):
        await applied.committed_blocks(SAVED, 1 << 20)


async def test_wait_times_out_without_a_new_block():
    """The timeout lets the checkpointer check PostgreSQL while the ledger is idle."""
    chain, _ = saved_chain()
    applied = AppliedBlocks(AppliedThrough(SAVED), chain, timeout_s=0.01)
    async with asyncio.timeout(5):
        assert SAVED == await applied.wait_committed(SAVED)
