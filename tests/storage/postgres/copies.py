"""Copies blocks into the database of `postgres_fixture`, and reads that copy."""

from types import SimpleNamespace

from bitnexus.storage.postgres.checkpoint import CheckpointStore
from bitnexus.storage.postgres.compare import compare
from bitnexus.storage.postgres.read import stored_blocks
from bitnexus.storage.postgres.schema import installed_version


async def copy_blocks(dsn, blocks, first=0):
    async with await CheckpointStore.connect(dsn, cluster_id=blocks[0].hash) as store:
        await store.ensure_schema()
        await store.append(blocks[first:])
        return await installed_version(store.connection)


async def compare_and_restore(dsn, blocks):
    """Return the first difference from the chain, and the blocks that a restore reads."""

    async def committed_blocks(first, _max_bytes):
        return blocks[first:]

    chain, last = SimpleNamespace(committed_blocks=committed_blocks), blocks[-1].index
    async with await CheckpointStore.connect(dsn, cluster_id=blocks[0].hash) as store:
        found = await compare(store, chain, through=last)
        restored = stored_blocks(store, through=last, on_change=lambda _: None)
        return found.difference, [one async for one in restored]
