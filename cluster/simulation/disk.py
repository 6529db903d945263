"""The disk of a simulated machine: what is durable, how long a save takes, and what goes wrong.

A save takes virtual time, longer on a slow or stalled disk, and is refused where there is no room,
as `storage.chain.store` refuses it: with NoSpaceError and nothing written. A block that went bad is
read through the shipped verification, so what the shipped code gets is what it would get from LMDB;
only bodies of committed blocks go bad. The disk survives crashes with what was durable. Relies on
`storage.chain.memory` and `storage.chain.rows`.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from dataclasses import dataclass
from enum import IntEnum, unique
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.simulation.faults import Boundary
from bitnexus.consensus.membership.changes import is_of_cluster, may_use_reserve
from bitnexus.node.index.batches import apply_through
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.chain.rows import StoredParts, header_record
from bitnexus.storage.errors import DamagedBlockError, NoSpaceError
from bitnexus.storage.index.recent import Place, id_of, user_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from random import Random

    from bitnexus.cluster.simulation.events import EventQueue
    from bitnexus.cluster.simulation.record import Trace
    from bitnexus.consensus.block import Block
    from bitnexus.consensus.ready import Save
    from bitnexus.storage.chain.memory import PendingSave
    from bitnexus.storage.chain.rows import StoredBody

SAVE_US: Final = 400
SLOW_SAVE_US: Final = 150_000
_FLIPPED_BIT: Final = 1
BEHIND: Final = 3
"""A batch leaves out fewer than so many of the blocks that are applied."""
REPORT_US: Final = 2_000
LATE_REPORT_US: Final = 500_000
"""How long a report takes, as a rule and at the most."""
LATE: Final = 0.1
"""How often it may take that long."""


@unique
class Room(IntEnum):
    """How full a disk is: each stage refuses what the one before does, and one thing more.

    The reserves of chain and index, and what may use them, are the shipped stores'.
    """

    PLENTY = 0
    NONE_FOR_MORE = 1
    """Users' transactions are taken no longer; there is room for those that were."""
    NONE_FOR_BLOCKS = 2
    NONE_FOR_INDEX = 3
    NONE_FOR_USERS = 4
    """Not even where a block of the cluster stands behind theirs."""
    NONE = 5


class SimulatedChain(MemoryChain):
    """A chain on a disk that may give back other bodies than it was given."""

    def __init__(self, genesis: Block) -> None:
        super().__init__(genesis)
        self.damaged: set[int] = set()

    def stored_block(self, index: int) -> Block:
        """As the shipped store's; raises BlockNotFoundError or DamagedBlockError."""
        return self._as_read(super().stored_block(index))

    def blocks(self, first: int, *, max_blocks: int, max_bytes: int) -> list[Block]:
        """As the shipped store's; raises DamagedBlockError."""
        found = super().blocks(first, max_blocks=max_blocks, max_bytes=max_bytes)
        return [self._as_read(block) for block in found] if self.damaged else found

    def repair(self, block: Block) -> bool:
        """As the shipped store's; the block reads well from then on."""
        is_repaired = super().repair(block)
        if is_repaired:
            self.damaged.discard(block.index)
        return is_repaired

    def _as_read(self, block: Block) -> Block:
        if block.index not in self.damaged:
            return block
        body = block.body[:-1] + bytes([block.body[-1] ^ _FLIPPED_BIT])
        return StoredParts(block.index, header_record(block), body).verified()


@dataclass(frozen=True, slots=True, eq=False)
class _InFlight:
    """A save under way; `pending` is None where it will be refused."""

    save: Save
    pending: PendingSave | None


class Disk:
    """One machine's disk: the chain and the index on it, and at most one save under way."""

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
        """With room, at full speed, and with nothing on it but genesis."""
        self.chain = SimulatedChain(genesis)
        self.index = SimulatedIndex(self)
        self.save_us = SAVE_US
        self.stalled_until_us = 0
        self.room = Room.PLENTY
        self._name = name
        self._queue = queue
        self._random = random
        self._on_durable = on_durable
        self._on_refused = on_refused
        self._in_flight: _InFlight | None = None

    def begin(self, save: Save) -> int:
        """Take a save; when it will be durable, or refused, in microseconds of the world."""
        needed = Room.NONE_FOR_BLOCKS
        if may_use_reserve(save.blocks):
            is_cheap = all(map(is_of_cluster, save.blocks))
            needed = Room.NONE if is_cheap else Room.NONE_FOR_USERS
        pending = None
        if self.room < needed:
            pending = self.chain.begin_save(
                hard_state=save.hard_state, truncate_from=save.truncate_from, blocks=save.blocks
            )
        self._in_flight = _InFlight(save, pending)
        takes_us = self.save_us // 2 + self._random.randrange(max(1, self.save_us))
        durable_us = max(self._queue.now_us, self.stalled_until_us) + takes_us
        self._queue.at(durable_us, partial(self._end, self._in_flight))
        return durable_us

    def finish(self) -> None:
        """End the save under way at once: a process that stops waits for it."""
        if self._in_flight is not None:
            self._end(self._in_flight)

    def crash(self) -> None:
        self.chain.crash()
        self._in_flight = None

    def quicken(self) -> None:
        """Work at full speed again, also on the save under way."""
        self.stalled_until_us = 0
        self.save_us = SAVE_US
        if self._in_flight is not None:
            self._queue.after(SAVE_US, partial(self._end, self._in_flight))

    def mend(self) -> None:
        """Nothing is wrong with it any more; a save that there was no room for is refused now."""
        if self._in_flight is not None and self._in_flight.pending is None:
            self._end(self._in_flight)
        self.room = Room.PLENTY
        self.chain.damaged.clear()
        self.quicken()

    def repair(self, indexes: Iterable[int]) -> None:
        self.chain.damaged.difference_update(indexes)

    def look_for_room(self) -> NoSpaceError | None:
        """What keeps users' transactions from being taken, as the shipped store has it."""
        return self.no_space() if self.room >= Room.NONE_FOR_MORE else None

    def no_space(self) -> NoSpaceError:
        """What the shipped stores raise on a full disk."""
        return NoSpaceError(Path(self._name), free_bytes=0, needed_bytes=1)

    def _end(self, ended: _InFlight) -> None:
        """The save is durable or refused, whether or not the process is awake to hear of it."""
        if ended is not self._in_flight:
            return
        self._in_flight = None
        if ended.pending is None:
            self._on_refused(ended.save, self.no_space())
        else:
            self.chain.finish_save(ended.pending)
            self._on_durable(ended.save)


class SimulatedIndex:
    """Places by id and by user, through `applied_index`: what the shipped store would answer.

    It survives crashes with what events of the simulation have written to it.
    """

    def __init__(self, disk: Disk) -> None:
        self.applied_index = 0
        self._disk = disk
        self._places: dict[bytes, Place] = {}
        self._histories: dict[bytes, list[Place]] = {}

    def apply(self, blocks: Sequence[Block | StoredBody]) -> None:
        """Take the blocks after `applied_index`; raises NoSpaceError, as the shipped store."""
        if self._disk.room >= Room.NONE_FOR_INDEX:
            raise self._disk.no_space()
        for block in blocks:
            assert block.index == self.applied_index + 1, "the index has no gaps"
            for position, raw in enumerate(block.transactions):
                transaction_id = id_of(raw)
                assert transaction_id not in self._places, "an id has one place"
                place = Place(block.index, position)
                self._places[transaction_id] = place
                self._histories.setdefault(user_of(raw), []).append(place)
            self.applied_index = block.index

    def places(self, ids: Sequence[bytes]) -> list[Place | None]:
        return [self._places.get(transaction_id) for transaction_id in ids]

    def history(
        self,
        user_id: str,
        *,
        after: Place | None,
        limit: int,
        newest_first: bool,
        kind: str | None = None,
    ) -> list[Place]:
        """The places of a user's transactions, strictly beyond `after`."""
        assert kind is None, "the clients of the simulation look for no kind"
        rows = self._histories.get(user_id.encode(), [])
        if newest_first:
            end = len(rows) if after is None else bisect_left(rows, after)
            return rows[max(0, end - limit) : end][::-1]
        start = 0 if after is None else bisect_right(rows, after)
        return rows[start : start + limit]


class IndexProcess:
    """Writes one machine's index from its chain, both on `disk`, by the shipped way of batches.

    It writes what is applied, a moment behind, and says so another moment later; a crash may fall
    on either side of a batch. A damaged block it waits for, until that is repaired.
    """

    def __init__(
        self,
        disk: Disk,
        *,
        queue: EventQueue,
        random: Random,
        trace: Trace,
        crashes_at: Callable[[Boundary], bool],
    ) -> None:
        """`crashes_at` crashes the machine there, if it is to, and says whether it did."""
        self._disk = disk
        self._queue = queue
        self._random = random
        self._trace = trace
        self._crashes_at = crashes_at

    def catch_up(self, *, is_cut_short: bool) -> str:
        """Index what is known to be committed, or half of it; why it could not, if it could not."""
        chain, index = self._disk.chain, self._disk.index
        target = chain.hard_state.commit_index
        through = (index.applied_index + target) // 2 if is_cut_short else target
        words: list[str] = []
        apply_through(chain, index, through, report=lambda word, *_: words.append(word))
        if "damaged" in words:
            return DamagedBlockError.__name__
        if index.applied_index < through:
            self._trace.coverage["boots with an index that is behind"] += 1
        return ""

    def flush(
        self,
        applied_index: int,
        on_written: Callable[[int], None],
        on_damage: Callable[[DamagedBlockError], None],
    ) -> None:
        """Write most of what is applied; `on_written` hears of it, if no crash comes before.

        `on_damage` hears of a block that cannot be read: it is indexed once it is repaired.
        """
        index = self._disk.index
        through = applied_index - self._random.randrange(BEHIND)
        if through > index.applied_index and not self._crashes_at(Boundary.UNINDEXED):
            report = partial(self._report, on_written, on_damage)
            apply_through(self._disk.chain, index, through, report=report)

    def _report(
        self,
        on_written: Callable[[int], None],
        on_damage: Callable[[DamagedBlockError], None],
        word: str,
        index: int,
        detail: str,
    ) -> None:
        if word == "damaged":
            self._trace.coverage["index batches that met a damaged block"] += 1
            on_damage(DamagedBlockError(index, detail))
            return
        if word == "full":
            self._trace.coverage["index batches refused for want of room"] += 1
        if not self._crashes_at(Boundary.UNREPORTED):
            is_late = self._random.random() < LATE
            delay_us = self._random.randrange(LATE_REPORT_US if is_late else REPORT_US)
            self._queue.after(delay_us, partial(on_written, index))
