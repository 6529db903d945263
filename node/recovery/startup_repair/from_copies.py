"""Fetches blocks from PostgreSQL and the backup repository when no member has an intact copy."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Final

from bitnexus.consensus.block import Block, decode_block
from bitnexus.node.config import NodeConfig
from bitnexus.node.index.workers import Workers
from bitnexus.node.recovery.repository.errors import (
    DamagedRepositoryError,
    NotInRepositoryError,
    RepositoryError,
)
from bitnexus.node.recovery.repository.repository import open_repository
from bitnexus.node.system.log import get_logger
lazy from bitnexus.node.recovery.startup_repair.from_postgres import read_archive

REPOSITORY_TIMEOUT_S: Final = 60.0
MAX_BLOCKS: Final = 64
"""The number of blocks that one attempt reads from the repository, which bounds its memory."""

_log = get_logger("repairs")


def copy_names(config: NodeConfig) -> tuple[str, ...]:
    """Return the names of the node's copies, for messages."""
    copies = {"PostgreSQL": config.postgres_dsn, "the backup repository": config.backup_repository}
    return tuple(name for name, place in copies.items() if place is not None)


async def read_copies(
    config: NodeConfig, indexes: Sequence[int], offer: Callable[[Block], object]
) -> None:
    """Read blocks from each configured copy and pass them to `offer`, which verifies them."""
    if config.postgres_dsn is not None:
        await read_archive(config.postgres_dsn, indexes, offer)
    if config.backup_repository is not None:
        # Unlike a thread, a process can be stopped while it waits for hung storage.
        with closing(Workers(1)) as worker:
            read = worker.submit(partial(_read_repository, config.backup_repository, list(indexes)))
            found = None
            with suppress(TimeoutError):
                async with asyncio.timeout(REPOSITORY_TIMEOUT_S):
                    found = await asyncio.wrap_future(read)
        if not isinstance(found, list):
            _log.warning("archive_unusable", error=found or "the repository does not respond")
            return
        for raw in found:
            offer(decode_block(raw))


def _read_repository(location: str, indexes: Sequence[int]) -> list[bytes] | str:
    """Return the encoded blocks that the repository has, or the reason why it is unreadable."""
    found: list[bytes] = []
    try:
        repository = open_repository(location)
        for index in indexes:
            with suppress(DamagedRepositoryError, NotInRepositoryError):
                found.append(repository.block(index).encode())
            if len(found) == MAX_BLOCKS:
                break
    except RepositoryError as error:
        return str(error)
    return found
