"""Fetches blocks from PostgreSQL when no member has an intact copy.

Import this module lazily, because importing psycopg takes a sixth of a node's startup time.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

import psycopg

from bitnexus.consensus.block import Block
from bitnexus.node.system.log import get_logger
from bitnexus.storage.postgres.read import StoredBlockError, open_checkpoints, stored_block
from bitnexus.storage.postgres.schema import CheckpointError

BLOCK_TIMEOUT_S: Final = 30.0
"""The time limit for one block, so that a hung server does not keep a repair from other sources."""

_log = get_logger("repairs")


async def read_archive(dsn: str, indexes: Sequence[int], offer: Callable[[Block], object]) -> None:
    """Read blocks from PostgreSQL and pass each to `offer`, which verifies it. Log failures."""
    try:
        async with asyncio.timeout(BLOCK_TIMEOUT_S) as limit, await open_checkpoints(dsn) as store:
            for index in indexes:
                limit.reschedule(asyncio.get_running_loop().time() + BLOCK_TIMEOUT_S)
                try:
                    offer(await stored_block(store, index))
                except StoredBlockError as error:  # the next block may still be intact
                    _log.warning("archive_has_not_got_it", block=index, error=str(error))
    except (CheckpointError, psycopg.Error) as error:
        _log.warning("archive_unusable", error=str(error))
    except TimeoutError:
        error_text = f"PostgreSQL returned no block within {BLOCK_TIMEOUT_S:g} s"
        _log.warning("archive_unusable", error=error_text)
