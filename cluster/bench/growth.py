"""Measures the costs that depend on chain size: memory, catch-up, verification and checkpoints.

Verification and checkpointing run the production code in this process, on the chain of a stopped
node, so that nothing competes with them.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import closing
from random import Random
from typing import TYPE_CHECKING, Final

import psycopg

from bitnexus.cluster.bench.figures import BenchError, Measure, Workload
from bitnexus.cluster.bench.plan import LEDGER, MACHINE
from bitnexus.cluster.bench.processes import own_memory_mib
from bitnexus.cluster.bench.stage import options_for, running, wait_applied
from bitnexus.cluster.local.postgres import PostgresError, SupervisedPostgres
from bitnexus.cluster.local.process import Backoff
from bitnexus.cluster.offline.audit import audit_store
from bitnexus.node.config import CHAIN_DIRECTORY
from bitnexus.node.runtime.checkpointer import BATCH_ROWS, Checkpointer
from bitnexus.node.runtime.status import AppliedBlocks
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.postgres.checkpoint import COPY_BLOCKS, COPY_TRANSACTIONS
from bitnexus.storage.postgres.rows import (
    BLOCK_TYPES,
    COPY_HEADER,
    COPY_TRAILER,
    block_row,
    transaction_slices,
)

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from bitnexus.cluster.bench.plan import Plan, Recorder
    from bitnexus.cluster.bench.stage import Stage
    from bitnexus.consensus.block import Block

_POLL_S: Final = 0.02
_TIMEOUT_S: Final = 300.0


class WholeChain:
    """Reports the entire chain of a stopped node as applied."""

    def __init__(self, store: ChainStore) -> None:
        self.applied_index = store.last_index

    async def wait_applied(self, beyond: int) -> int:
        assert beyond >= self.applied_index, "waiting for a block that is already applied"
        await asyncio.Event().wait()
        return self.applied_index


async def measure_memory(stage: Stage, plan: Plan, recorder: Recorder) -> None:
    """Measure the leader's memory after `plan.transactions` transactions on a new cluster."""
    for workload in recorder.wanted(plan, (Workload.MEMORY,)):
        await stage.fill(plan.transactions)
        await stage.rest()
        used = own_memory_mib(stage.processes(await stage.leader()))
        note = f"leader and its index process, RssAnon, after {plan.transactions:,} transactions"
        recorder.add(LEDGER, workload, {Measure.MIB: used}, note)


async def measure_catch_up(directory: Path, plan: Plan, recorder: Recorder) -> None:
    """Measure how fast a node that was stopped while empty catches up with a long chain."""
    for workload in recorder.wanted(plan, (Workload.CATCH_UP,)):
        async with running(options_for(directory, nodes=3)) as stage:
            leader = await stage.leader()
            away = next(name for name in stage.urls if name != leader)
            await stage.rest()
            await stage.cluster.stop_node(away)
            await stage.fill(plan.transactions)
            target = (await stage.metrics(leader))["commit_index"]
            started = time.perf_counter()
            await stage.cluster.start_node(away)
            await wait_applied(stage.urls[away], target)
            elapsed_s = time.perf_counter() - started
        note = f"{plan.transactions:,} transactions, from the start of its process"
        recorder.add(LEDGER, workload, {Measure.PER_S: plan.transactions / elapsed_s}, note)


async def measure_archive(directory: Path, plan: Plan, recorder: Recorder) -> None:
    """Measure how fast a node's chain is verified and copied to PostgreSQL."""
    copies = Workload.CHECKPOINT, Workload.BARE_COPY
    if not plan.wants(Workload.VERIFY, *copies):
        return
    async with running(options_for(directory, nodes=1)) as stage:
        await stage.fill(plan.transactions)
        await stage.rest()
        (data_dir,) = stage.cluster.data_dirs.values()
    for workload in recorder.wanted(plan, (Workload.VERIFY,)):
        speeds = [
            {Measure.MB_PER_S: await asyncio.to_thread(verify_mb_per_s, data_dir)}
            for _ in range(plan.rounds)
        ]
        recorder.add_median(LEDGER, workload, speeds, "every rule of every block, read from disk")
    if plan.wants(*copies):  # the two results are only meaningful in comparison
        recorder.report(" and ".join(copies))
        try:
            rows_per_s, bare_per_s = await _checkpoint(data_dir, directory / "postgres")
        except PostgresError as error:
            recorder.skip(", ".join(copies), str(error))
            return
        recorder.add(LEDGER, Workload.CHECKPOINT, {Measure.PER_S: rows_per_s}, "transactions")
        note = "the same rows, packed beforehand, into the same tables"
        recorder.add(MACHINE, Workload.BARE_COPY, {Measure.PER_S: bare_per_s}, note)


def verify_mb_per_s(data_dir: Path) -> float:
    """Verify a node's chain and return the throughput in MB/s. Raises BenchError on damage."""
    with closing(ChainStore.open(data_dir / CHAIN_DIRECTORY, readonly=True)) as store:
        blocks = range(store.last_index + 1)
        size_bytes = sum(store.block(index).size_bytes for index in blocks)
        started = time.perf_counter()
        for step in audit_store(store):
            if step.finding is not None:
                raise BenchError(f"the chain failed verification: {step.finding}")
        elapsed_s = time.perf_counter() - started
    return size_bytes / 1_000_000 / elapsed_s


async def _checkpoint(data_dir: Path, postgres_dir: Path) -> tuple[float, float]:
    """Return the rows per second of the checkpointer, including connecting, and of a plain COPY."""
    database = SupervisedPostgres(
        postgres_dir, restart=False, backoff=Backoff(), report=lambda _line: None
    )
    dsn = await database.start()
    try:
        with closing(ChainStore.open(data_dir / CHAIN_DIRECTORY, readonly=True)) as store:
            whole = WholeChain(store)
            copier = Checkpointer(
                dsn, AppliedBlocks(whole, store), cluster_id=store.cluster_id, random=Random(1)
            )
            started = time.perf_counter()
            task = asyncio.create_task(copier.run())
            async with asyncio.timeout(_TIMEOUT_S):
                while copier.checkpointed_index < whole.applied_index:  # noqa: ASYNC110 - no event
                    await asyncio.sleep(_POLL_S)
            elapsed_s = time.perf_counter() - started
            task.cancel()
            await asyncio.wait([task])
            bare_per_s = await asyncio.to_thread(measure_bare_copy, dsn, store)
            return copier.rows / elapsed_s, bare_per_s
    finally:
        await database.stop()


def measure_bare_copy(dsn: str, chain: ChainStore) -> float:
    """Truncate the tables, refill them with a plain COPY and return the rows per second.

    Packing the rows is not timed. Each SQL transaction has as many rows as the checkpointer uses.
    """
    rows, spent_s = 0, 0.0
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute("TRUNCATE bitnexus.transactions, bitnexus.blocks")
        for blocks in _batches(chain):
            packed = b"".join((COPY_HEADER, *transaction_slices(blocks), COPY_TRAILER))
            started = time.perf_counter()
            with connection.transaction(), connection.cursor() as cursor:
                with cursor.copy(COPY_BLOCKS) as copy:
                    copy.set_types(BLOCK_TYPES)
                    for block in blocks:
                        copy.write_row(block_row(block))
                with cursor.copy(COPY_TRANSACTIONS) as copy:
                    copy.write(packed)
            spent_s += time.perf_counter() - started
            rows += sum(len(block.transactions) for block in blocks)
    return rows / spent_s


def _batches(chain: ChainStore) -> Iterator[list[Block]]:
    """Yield the chain in batches of the size that the checkpointer copies at once."""
    batch: list[Block] = []
    rows = 0
    for index in range(chain.last_index + 1):
        batch.append(chain.block(index))
        rows += len(batch[-1].transactions)
        if rows >= BATCH_ROWS:
            yield batch
            batch, rows = [], 0
    if batch:
        yield batch
