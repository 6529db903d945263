"""Fetches blocks from PostgreSQL when no member has an intact copy.

Import this module lazily, because importing psycopg takes a sixth of a node's startup time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import psycopg

from bitnexus.node.system.log import get_logger
from bitnexus.storage.postgres.read import StoredBlockError, open_checkpoints, stored_block
from bitnexus.storage.postgres.schema import CheckpointError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bitnexus.consensus.block import Block

_log = get_logger("repairs")


async def read_archive(dsn: str, indexes: Sequence[int], offer: Callable[[Block], object]) -> None:
    """Read blocks from PostgreSQL and pass each to `offer`, which verifies it. Log failures."""
    try:
        async with await open_checkpoints(dsn) as store:
            for index in indexes:
                try:
                    offer(await stored_block(store, index))
                except StoredBlockError as error:  # the next block may still be intact
                    _log.warning("archive_has_not_got_it", block=index, error=str(error))
    except (CheckpointError, psycopg.Error) as error:
        _log.warning("archive_unusable", error=str(error))
