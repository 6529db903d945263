"""A simulated machine's disk: durable state, save latency and disk faults.

A save takes virtual time, and longer on a slow or stalled disk. On a full disk it fails with
NoSpaceError and writes nothing, as in `storage.chain.store`. Damaged blocks are read through the
production verification, so callers get the same errors as with LMDB. Only the bodies of committed
blocks are damaged. A crash keeps only durable state.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum, unique
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from bitnexus.cluster.simulation.events import EventQueue
from bitnexus.consensus.block import Block
from bitnexus.consensus.membership.changes import is_internal_block, may_use_reserve
from bitnexus.consensus.ready import Save
from bitnexus.storage.chain.memory import MemoryChain, PendingSave
from bitnexus.storage.chain.rows import StoredBody, StoredParts, header_record
from bitnexus.storage.errors import NoSpaceError
from bitnexus.storage.index.recent import Place, id_of
from bitnexus.storage.index.subjects import listings_of

SAVE_US: Final = 400
SLOW_SAVE_US: Final = 150_000
_FLIPPED_BIT: Final = 1


@unique
class DiskFullness(IntEnum):
    """How full a disk is. Each level rejects one more kind of write than the previous level.

    The levels mirror the space reserves of the production chain and index stores.
    """

    PLENTY = 0
    NONE_FOR_MORE = 1
    """New client transactions are rejected, but accepted transactions can still be saved."""
    NONE_FOR_BLOCKS = 2
    NONE_FOR_INDEX = 3
    NONE_FOR_USERS = 4
    """Blocks of client transactions are rejected even if a cluster block follows them."""
    NONE = 5


class SimulatedChain(MemoryChain):
    """An in-memory chain that can return corrupted block bodies."""

    def __init__(self, genesis: Block) -> None:
        super().__init__(genesis)
        self.damaged: set[int] = set()
        self.on_read: Callable[[int], None] = lambda _index: None
        """Called before each read of a block, so that a fault can damage exactly that block."""
        self._was_damaged = False

    def check_cause(self, error: object) -> None:
        """Check that a fault has damaged this chain, because a node has reported `error`."""
        self._was_damaged |= bool(self.damaged)
        assert self._was_damaged, f"a node reports damage that no fault has caused: {error}"

    def stored_block(self, index: int) -> Block:
        """Read a block. Raise BlockNotFoundError or DamagedBlockError, as the real store does."""
        return self._as_read(super().stored_block(index))

    def blocks(self, first: int, *, max_blocks: int, max_bytes: int) -> list[Block]:
        """Read a range of blocks. Raise DamagedBlockError, as the real store does."""
        found = super().blocks(first, max_blocks=max_blocks, max_bytes=max_bytes)
        return list(map(self._as_read, found))

    def repair(self, block: Block) -> bool:
        is_repaired = super().repair(block)
        if is_repaired:
            self.damaged.discard(block.index)
        return is_repaired

    def _as_read(self, block: Block) -> Block:
        self.on_read(block.index)
        if block.index not in self.damaged:
            return block
        self._was_damaged = True
        body = block.body[:-1] + bytes([block.body[-1] ^ _FLIPPED_BIT])
        return StoredParts(block.index, header_record(block), body).verified()


@dataclass(frozen=True, slots=True, eq=False)
class _InFlight:
    """A save in progress. `pending` is None if the save will fail for lack of space."""

    save: Save
    pending: PendingSave | None


class Disk:
    """One machine's disk, with its chain, its index and at most one save in progress."""

    def __init__(
        self,
        genesis: Block,
        *,
        name: str,
        queue: EventQueue,
        random: Random,
        on_durable: Callable[[Save], None],
        on_refused: Callable[[Save, NoSpaceError], None],
    ) -> None:
        self.chain = SimulatedChain(genesis)
        self.index = SimulatedIndex(self)
        self.save_us = SAVE_US
        self.stalled_until_us = 0
        self.sync_delay_us = 0
        """The time that `slow-disk` faults add to each save."""
        self.room = DiskFullness.PLENTY
        self.space_errors = self.saves_delayed = 0
        self._fillings: list[DiskFullness] = []
        self._name = name
        self._queue = queue
        self._random = random
        self._on_durable = on_durable
        self._on_refused = on_refused
        self._in_flight: _InFlight | None = None

    def begin(self, save: Save) -> int:
        """Start a save, and return the virtual time at which it will complete or fail."""
        needed = DiskFullness.NONE_FOR_BLOCKS
        if may_use_reserve(save.blocks):
            is_cheap = all(map(is_internal_block, save.blocks))
            needed = DiskFullness.NONE if is_cheap else DiskFullness.NONE_FOR_USERS
        pending = None
        if self.room < needed:
            pending = self.chain.begin_save(
                hard_state=save.hard_state, truncate_from=save.truncate_from, blocks=save.blocks
            )
        self._in_flight = _InFlight(save, pending)
        takes_us = self.save_us // 2 + self._random.randrange(max(1, self.save_us))
        self.saves_delayed += self.sync_delay_us > 0
        durable_us = max(self._queue.now_us, self.stalled_until_us) + takes_us + self.sync_delay_us
        self._queue.at(durable_us, partial(self._end, self._in_flight))
        return durable_us

    def finish(self) -> None:
        """Complete the save in progress immediately, because a stopping process waits for it."""
        if self._in_flight is not None:
            self._end(self._in_flight)

    def crash(self) -> None:
        self.chain.crash()
        self._in_flight = None

    def fill(self, level: DiskFullness) -> None:
        """Fill the disk until the matching `free`. The fullest of overlapping levels applies."""
        self._fillings.append(level)
        self.room = max(self._fillings)

    def free(self, level: DiskFullness) -> None:
        self._fillings.remove(level)
        self.room = max(self._fillings, default=DiskFullness.PLENTY)

    def quicken(self) -> None:
        """Restore full speed, including for the save in progress."""
        self.stalled_until_us = 0
        self.save_us = SAVE_US
        if self._in_flight is not None:
            self._queue.after(SAVE_US, partial(self._end, self._in_flight))

    def heal(self) -> None:
        """Clear all disk faults. A save that started without free space fails now."""
        if self._in_flight is not None and self._in_flight.pending is None:
            self._end(self._in_flight)
        self.room = DiskFullness.PLENTY
        self.chain.damaged.clear()
        self.quicken()

    def repair(self, indexes: Iterable[int]) -> None:
        self.chain.damaged.difference_update(indexes)

    def probe_space(self) -> NoSpaceError | None:
        """Return the error that blocks new client transactions, or None if there is space."""
        return self.no_space() if self.room >= DiskFullness.NONE_FOR_MORE else None

    def no_space(self) -> NoSpaceError:
        """Return the error that the real stores raise on a full disk."""
        self.space_errors += 1
        return NoSpaceError(Path(self._name), free_bytes=0, needed_bytes=1)

    def _end(self, ended: _InFlight) -> None:
        """Complete or fail a save, even if the process is paused."""
        if ended is not self._in_flight:
            return
        self._in_flight = None
        if ended.pending is None:
            self._on_refused(ended.save, self.no_space())
        else:
            self.chain.finish_save(ended.pending)
            self._on_durable(ended.save)


class SimulatedIndex:
    """An in-memory model of the index store: positions by id and by user.

    It covers the blocks up to `applied_index`, and survives crashes.
    """

    def __init__(self, disk: Disk) -> None:
        self.applied_index = 0
        self._disk = disk
        self._places: dict[bytes, Place] = {}
        self._histories: dict[str, list[Place]] = {}
        self._holds: dict[bytes, bool] = {}

    def apply(self, blocks: Sequence[Block | StoredBody]) -> None:
        """Index the blocks after `applied_index`. Raise NoSpaceError if the disk is full."""
        if self._disk.room >= DiskFullness.NONE_FOR_INDEX:
            raise self._disk.no_space()
        for block in blocks:
            assert block.index == self.applied_index + 1, "the index must have no gaps"
            for position, raw in enumerate(block.transactions):
                transaction_id = id_of(raw)
                assert transaction_id not in self._places, "an id is indexed twice"
                self._places[transaction_id] = Place(block.index, position)
            listings = listings_of(block.transactions)
            for position, subject in zip(listings.positions, listings.subjects, strict=True):
                self._histories.setdefault(subject, []).append(Place(block.index, position))
            self._holds |= listings.holds
            self.applied_index = block.index

    def places(self, ids: Sequence[bytes]) -> list[Place | None]:
        return [self._places.get(transaction_id) for transaction_id in ids]

    def open_holds(self, *, after: bytes, limit: int) -> list[bytes]:
        return sorted(key for key, is_open in self._holds.items() if is_open and key > after)[
            :limit
        ]

    def history(
        self,
        user_id: str,
        *,
        after: Place | None,
        limit: int,
        newest_first: bool,
        kind: str | None = None,
    ) -> list[Place]:
        """Return the positions of a user's transactions, starting after `after`."""
        assert kind is None, "simulated clients do not filter by kind"
        rows = self._histories.get(user_id, [])
        if newest_first:
            end = len(rows) if after is None else bisect_left(rows, after)
            return rows[max(0, end - limit) : end][::-1]
        start = 0 if after is None else bisect_right(rows, after)
        return rows[start : start + limit]
