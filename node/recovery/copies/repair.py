"""Fetches blocks from PostgreSQL and the backup repository when no member has an intact copy."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import aclosing, closing, suppress
from functools import partial
from typing import Final

from bitnexus.consensus.block import Block, decode_block
from bitnexus.node.config import NodeConfig
from bitnexus.node.index.workers import Workers
from bitnexus.node.recovery.copies.copy import Copy, GapError
from bitnexus.node.recovery.copies.repository import RepositoryCopy
from bitnexus.node.recovery.repository.repository import open_repository
from bitnexus.node.system.log import get_logger
lazy from bitnexus.node.recovery.copies.postgres import PostgresCopy

COPY_NAMES: Final = {"postgres_dsn": "PostgreSQL", "backup_repository": "the backup repository"}
BLOCK_TIMEOUT_S: Final = 30.0
"""The time limit for one block, so that a hung server does not keep a repair from other sources."""
REPOSITORY_TIMEOUT_S: Final = 60.0
MAX_BLOCKS: Final = 64
"""The number of blocks that one attempt reads from the repository, which bounds its memory."""

_log = get_logger("repairs")


async def read_copies(
    config: NodeConfig, cluster_id: bytes, indexes: Sequence[int], offer: Callable[[Block], object]
) -> None:
    """Read blocks from each configured copy and pass them to `offer`, which verifies them."""
    if config.postgres_dsn is not None:
        async with aclosing(PostgresCopy(config.postgres_dsn, cluster_id)) as copy:
            _log_problems(await _read_each(copy, indexes, offer, limit=len(indexes)))
    if config.backup_repository is not None:
        # Unlike a thread, a process can be stopped while it waits for hung storage.
        with closing(Workers(1)) as worker:
            read = partial(_read_repository, config.backup_repository, cluster_id, list(indexes))
            result = None
            with suppress(TimeoutError):
                async with asyncio.timeout(REPOSITORY_TIMEOUT_S):
                    result = await asyncio.wrap_future(worker.submit(read))
        found, problems = result or ([], ["the repository does not respond"])
        _log_problems(problems)
        for raw in found:
            offer(decode_block(raw))


def _read_repository(
    location: str, cluster_id: bytes, indexes: Sequence[int]
) -> tuple[list[bytes], list[str]]:
    """Return the encoded blocks that the repository has, and the reasons for the other blocks."""
    found: list[Block] = []
    copy = RepositoryCopy(open_repository(location), cluster_id)
    problems = asyncio.run(_read_each(copy, indexes, found.append, limit=MAX_BLOCKS))
    return [block.encode() for block in found], problems


async def _read_each(
    copy: Copy, indexes: Sequence[int], offer: Callable[[Block], object], *, limit: int
) -> list[str]:
    """Pass up to `limit` blocks to `offer`, and return the reasons why others are unreadable."""
    problems: list[str] = []
    try:
        for count, index in enumerate(indexes):
            if count - len(problems) == limit:
                break
            try:
                async with asyncio.timeout(BLOCK_TIMEOUT_S):
                    [block] = [block async for block in copy.blocks(index, index)]
                offer(block)
            except GapError as error:  # the next block may still be intact
                problems.append(str(error))
    except copy.errors as error:
        problems.append(str(error))
    except TimeoutError:
        problems.append(f"no block arrived within {BLOCK_TIMEOUT_S:g} s")
    return problems


def _log_problems(problems: Sequence[str]) -> None:
    for problem in problems:
        _log.warning("archive_unusable", error=problem)
