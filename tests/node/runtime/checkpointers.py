"""Runs checkpointers without their delays, and compares PostgreSQL with the chain."""

import asyncio
import contextlib
from contextlib import asynccontextmanager
from random import Random

from bitnexus.node.runtime.copies.checkpointer import Checkpointer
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


async def take_over_from_frozen_writer(dsn, chain, monkeypatch, owner, method):
    """Freeze a writer before it calls a method, let another writer copy, and resume the first."""
    frozen, resumed, original = asyncio.Event(), asyncio.Event(), getattr(owner, method)

    async def freeze_once(*arguments):
        if not frozen.is_set():
            frozen.set()
            await resumed.wait()
        return await original(*arguments)

    monkeypatch.setattr(owner, method, freeze_once)
    chain.grow(blocks=3)
    pace = FakeSleep()
    first, second = make_checkpointer(dsn, chain), make_checkpointer(dsn, chain, pace)
    second._now = lambda: sum(pace.slept)
    async with running(first):
        await frozen.wait()
        async with running(second):
            await until(lambda: second.lag == 0 or second._now() > 1_000)
        assert (0, 0) == (second.lag, second.errors)
        resumed.set()
        await chain.commit(blocks=2)
        await until(lambda: first.lag == 0)
    assert (1, None) == (first.errors, first.alarm)
    assert all_of(chain) == await compared(dsn, chain)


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
