"""Runs checkpointers without their delays, and compares PostgreSQL with the chain."""

import asyncio
import contextlib
from contextlib import asynccontextmanager
from random import Random

from bitnexus.node.runtime.checkpointer import Checkpointer
from bitnexus.storage.postgres.checkpoint import CheckpointStore
from bitnexus.storage.postgres.compare import Comparison, compare
from tests.support.waiting import until


class FakeSleep:
    """Records the requested delays instead of sleeping."""

    def __init__(self):
        self.slept = []
        self.on_sleep = lambda: None

    async def sleep(self, seconds):
        """Sleep very briefly, so that PostgreSQL gets the processor."""
        self.slept.append(seconds)
        self.on_sleep()
        await asyncio.sleep(0.001)


def make_checkpointer(dsn, chain, pace=None):
    """Return a checkpointer that skips its delays."""
    pace = pace or FakeSleep()
    return Checkpointer(dsn, chain, cluster_id=chain.cluster_id, random=Random(1), sleep=pace.sleep)


@asynccontextmanager
async def running(*checkpointers):
    """Run checkpointers, and cancel the remaining ones at the end."""
    tasks = [asyncio.create_task(each.run()) for each in checkpointers]
    try:
        yield tasks
    finally:
        for task in tasks:
            await cancel(task)


async def cancel(task):
    """Cancel a task and wait for it to finish."""
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


async def copy_all(checkpointer):
    """Run a checkpointer until PostgreSQL has all blocks."""
    async with running(checkpointer):
        await until(lambda: checkpointer.lag == 0)


async def compared(dsn, chain):
    """Compare the whole database with the chain."""
    async with await CheckpointStore.connect(dsn, cluster_id=chain.cluster_id) as store:
        return await compare(store, chain, through=chain.commit_index)


def all_of(chain):
    """Return the result of `compared` for a database that equals the chain."""
    transactions = sum(len(block.transactions) for block in chain.blocks)
    last = chain.commit_index
    return Comparison(last, last, last + 1, transactions, None)
