"""What the checkpointer and the streams of blocks are given to read."""

import asyncio

import pytest

from bitnexus.node.api.event_position import StreamPosition
from bitnexus.node.api.events import EventEncoding, EventFeed
from bitnexus.node.runtime.status import AppliedBlocks
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError
from tests.node.fake_ledger import FakeNode
from tests.storage.builders import Author

pytestmark = pytest.mark.asyncio

SAVED = 3


class AppliedThrough:
    """A member that says how far it has applied its chain, and applies no more."""

    def __init__(self, index):
        self.applied_index = index

    async def wait_applied(self, beyond):
        """Wait for what never comes."""
        await asyncio.Event().wait()
        return beyond


def saved_chain():
    """A chain of genesis and `SAVED` blocks, and these themselves."""
    author = Author()
    chain = MemoryChain(author.genesis)
    blocks = author.blocks(SAVED)
    chain.save(hard_state=None, truncate_from=None, blocks=blocks)
    return chain, blocks


def applied_blocks(through):
    """Those of a saved chain as far as it is applied, and all that are saved."""
    chain, blocks = saved_chain()
    return AppliedBlocks(AppliedThrough(through), chain), blocks


async def test_only_what_is_applied_is_read():
    """What is saved beyond that may still be truncated."""
    applied, blocks = applied_blocks(SAVED - 1)

    assert blocks[:-1] == await applied.committed_blocks(1, 1 << 20)
    with pytest.raises(BlockNotFoundError):
        await applied.committed_blocks(SAVED, 1 << 20)


async def test_an_applied_block_that_is_not_there_is_a_fault_and_is_not_waited_for():
    """A block is applied once it is saved; a stream that read on until it came would never end."""
    applied, _ = applied_blocks(SAVED + 1)
    node = FakeNode()
    node.applied_blocks = applied
    feed = EventFeed(node)
    stream = feed.open(
        StreamPosition(SAVED + 1), view=EventEncoding.HEADER, source="", abort=lambda: None
    )
    stream.unverified = None

    async with asyncio.timeout(5):
        with pytest.raises(AssertionError, match="applied but missing from the disk"):
            await feed.take(stream)
    feed.close(stream)


async def test_the_blocks_before_a_damaged_one_are_read_and_the_damage_is_told():
    """Who copies them need not wait for the repair; a read that begins with it is refused."""
    chain, blocks = saved_chain()
    chain.quarantine(SAVED)
    told = []
    applied = AppliedBlocks(
        AppliedThrough(SAVED), chain, on_damage=lambda error: told.append(error.index)
    )

    assert blocks[:-1] == await applied.committed_blocks(1, 1 << 20)
    assert [SAVED] == told
    with pytest.raises(DamagedBlockError, match=f"block {SAVED} is damaged"):
        await applied.committed_blocks(SAVED, 1 << 20)
    assert [SAVED] * 2 == told


async def test_timeout_ends_though_no_block_comes():
    """So that the checkpointer looks at PostgreSQL while nobody records."""
    chain, _ = saved_chain()
    applied = AppliedBlocks(AppliedThrough(SAVED), chain, timeout_s=0.01)
    async with asyncio.timeout(5):
        assert SAVED == await applied.wait_committed(SAVED)
