"""DamageHandler damage that a read, the index process or the scrubber reports while a node runs.

A damaged block goes to the loop, which quarantines it and asks the members for a copy
(`node.member.block_repair`). If none of them has one, this module looks in PostgreSQL, if the node
has a database. Every copy is verified by its hash. Derived rows are written again. A wrong index
ends the node, which is then started without it. A chain that breaks a rule raises the alarm
CORRUPT: no member has a better one. Relies on the loop's one writing thread for all writes.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final, NoReturn

import structlog

from bitnexus.storage.errors import ChainMistakenError, IndexMistakenError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bitnexus.node.member.fetching import Fetching
    from bitnexus.node.runtime.loop import MemberLoop
    from bitnexus.storage.chain.derived import Row
    from bitnexus.storage.chain.store import ChainStore
    from bitnexus.storage.errors import DamagedBlockError

ARCHIVE_PAUSE_S: Final = 1.0
"""How often it is looked whether PostgreSQL must help."""
ARCHIVE_RETRY_S: Final = 15.0
"""How long a block that PostgreSQL does not have either is not asked for again."""

_log = structlog.get_logger("repairs")


class DamageHandler:
    """The damage of one node's files."""

    def __init__(
        self, chain: ChainStore, *, dsn: str | None, on_index: Callable[[BaseException], None]
    ) -> None:
        """`dsn` is where an archive is, if there is one; `on_index` hears that the index is bad."""
        self.rows_repaired = 0
        """Derived rows that were put right."""
        self._chain = chain
        self._dsn = dsn
        self._on_index = on_index
        self._early: set[int] = set()
        self._mistaken: ChainMistakenError | None = None
        self._loop: MemberLoop | None = None
        self._fetching: Fetching | None = None

    def attach(self, loop: MemberLoop, fetching: Fetching) -> None:
        """From here on the loop repairs."""
        self._loop, self._fetching = loop, fetching
        for index in self.take_early():
            fetching.block_repair.note(index, "found before the start")
        if self._mistaken is not None:
            loop.distrust(self._mistaken)

    def take_early(self) -> set[int]:
        """The blocks that were found to be damaged before there was a loop."""
        early, self._early = self._early, set()
        return early

    def fault(self, error: DamagedBlockError | IndexMistakenError | ChainMistakenError) -> None:
        """Something on the disk is not what was written there, or should never have been."""
        if isinstance(error, IndexMistakenError):
            self._on_index(error)
        elif isinstance(error, ChainMistakenError):
            self._mistaken = error
            if self._loop is not None:
                self._loop.distrust(error)
        elif self._loop is not None:
            self._note(self._loop, error)
        else:
            self._early.add(error.index)

    def rows(self, rows: Sequence[Row]) -> None:
        """Rows that are derived from blocks should be as given."""
        if self._loop is None:
            return
        named = [f"{row.database} {row.key.hex()}" for row in rows]
        _log.warning("derived_rows_repaired", rows=named)
        self.rows_repaired += len(rows)
        self._loop.write(partial(self._chain.derived.repair, rows))

    def _note(self, loop: MemberLoop, error: DamagedBlockError) -> None:
        """Have a block repaired; which one belongs there is found out in a thread if that takes."""
        if self._chain.is_hash_near(error.index):
            loop.damaged(error)
            return
        in_thread = asyncio.get_running_loop().run_in_executor
        found = in_thread(None, self._chain.expected_hash, error.index)
        found.add_done_callback(lambda _done: loop.damaged(error))

    @property
    def alarm(self) -> str | None:
        """What a person must know of damaged blocks, None where all is well."""
        if self._fetching is None:
            return None
        archive = () if self._dsn is None else ("PostgreSQL",)
        names = sorted(member.name for member in self._fetching.peers.values())
        return self._fetching.block_repair.alarm((*names, *archive))

    async def ask_archive(self) -> NoReturn:
        """Get from PostgreSQL what no member has; runs until it is cancelled."""
        assert self._dsn is not None, "without an archive nobody asks it"
        assert self._fetching is not None, "the loop is attached first"
        from bitnexus.node.startup_repair.from_postgres import read_archive  # noqa: PLC0415 - see there

        not_there: dict[int, float] = {}
        clock = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(ARCHIVE_PAUSE_S)
            missed = self._fetching.block_repair.missed
            wanted = [one for one in missed if not_there.get(one, 0.0) <= clock.time()]
            if wanted:
                not_there.update(dict.fromkeys(wanted, clock.time() + ARCHIVE_RETRY_S))
                assert self._loop is not None, "the loop is attached first"
                await read_archive(self._dsn, wanted, self._loop.offer)
