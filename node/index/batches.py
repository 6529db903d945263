"""How the index process takes blocks: read in batches, each durable before anybody hears of it.

Relies on a chain that verifies what it reads.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from bitnexus.storage.chain.rows import count_of
from bitnexus.storage.errors import (
    DamagedBlockError,
    DuplicateTransactionError,
    IndexMistakenError,
    NoSpaceError,
)
from bitnexus.storage.index.recent import Place, id_of, ids_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bitnexus.consensus.block import Block
    from bitnexus.storage.chain.rows import StoredBody
    from bitnexus.storage.chain.store import ChainStore
    from bitnexus.storage.index.store import IndexStore

_PAUSE_S: Final = 5.0
BATCH_TRANSACTIONS: Final = 40_000
"""Enough of them for one LMDB commit: each costs a sixth less than with half as many."""
BATCH_BYTES: Final = 64 << 20
"""Enough of blocks to hold in memory, where transactions are large."""


class BlockSource(Protocol):
    """Where blocks are read."""

    def block(self, index: int) -> Block | StoredBody:
        """Return the verified block at `index`."""


class IndexWriter(Protocol):
    """What is written of an index store."""

    @property
    def applied_index(self) -> int:
        """The index of the last block applied."""

    def apply(self, blocks: Sequence[Block | StoredBody]) -> None:
        """Index the blocks that follow the last one applied, durably."""


class ChecksummedChain:
    """The chain, with the sums of the bodies from block `first` on that the node has verified."""

    def __init__(self, chain: ChainStore, first: int, sums: Sequence[int]) -> None:
        """Read from `chain`; `sums` are those of blocks `first`, `first` + 1, and so on."""
        self._chain = chain
        self._first = first
        self._sums = sums
        self._bodies = chain.stored_bodies(first, sums)

    def block(self, index: int) -> Block | StoredBody:
        """The block at `index`, verified in the cheapest way there is."""
        place = index - self._first
        if place < len(self._bodies):
            return self._bodies[place]
        if place < len(self._sums):
            return self._chain.stored_block(index, body_sum=self._sums[place])
        return self._chain.block(index)


def apply_through(
    chain: BlockSource, index: IndexWriter, target: int, *, report: Callable[[str, int, str], None]
) -> None:
    """Index the blocks up to `target` in batches; each is durable before `report` hears of it.

    Raises what reading the chain raises, and `IndexStore.apply`, but for a full disk, a damaged
    block and a doubled id: those are reported, and what was asked for is asked again.
    """
    applied = index.applied_index
    if applied >= target:
        report("applied", applied, "")
    while applied < target:
        try:
            blocks = _next_blocks(chain, applied + 1, target)
        except DamagedBlockError as error:
            report("damaged", error.index, error.what)
            report("waits", applied, str(error))
            return
        try:
            index.apply(blocks)
        except NoSpaceError as error:
            report("full", applied, f"NOSPACE for the index: {error}")
            return
        except DuplicateTransactionError as error:
            report("mistaken", applied, str(error))
            return
        applied = blocks[-1].index
        report("applied", applied, "")


class UserListBuilder:
    """Makes the list of users whole where a node's start has left it, a batch at a time."""

    def __init__(self, chain: ChainStore, index: IndexStore) -> None:
        """Whether there is something to do is known at once."""
        self._chain = chain
        self._index = index
        self._paused_until_s = 0.0

    def wait_s(self, now_s: float) -> float | None:
        """How long there is nothing to do; None until the list is left again."""
        if self._index.named_index >= self._index.applied_index:
            return None
        return max(0.0, self._paused_until_s - now_s)

    def go_on(self, now_s: float, *, report: Callable[[str, int, str], None]) -> None:
        """Take the next blocks; a damaged one is reported, and a full disk waited for."""
        index = self._index
        try:
            index.apply_names(_next_blocks(self._chain, index.named_index + 1, index.applied_index))
        except DamagedBlockError as error:
            report("damaged", error.index, error.what)
            self._paused_until_s = now_s + _PAUSE_S
        except NoSpaceError:
            self._paused_until_s = now_s + _PAUSE_S


def check_index(
    chain: ChainStore,
    index: IndexStore,
    blocks: Sequence[Block],
    *,
    report: Callable[[str, int, str], None],
) -> None:
    """Compare the index with sound blocks; an id that the chain has twice is reported.

    So is a damaged block that would tell whether it has.

    Raises what `IndexStore.check` raises.
    """
    try:
        index.check(blocks)
    except IndexMistakenError:
        try:
            doubled = _find_doubled(chain, index, blocks)
        except DamagedBlockError as error:  # the next pass compares again, once it is repaired
            report("damaged", error.index, error.what)
            return
        if doubled is None:
            raise
        report("mistaken", index.applied_index, str(doubled))


def _find_doubled(
    chain: ChainStore, index: IndexStore, blocks: Sequence[Block]
) -> DuplicateTransactionError | None:
    """An id of these blocks that the index rightly has elsewhere, since it stands there too."""
    for block in blocks:
        ids = ids_of(block)
        for position, (wanted, place) in enumerate(zip(ids, index.places(ids), strict=True)):
            own = Place(block.index, position)
            if place not in {None, own} and place.index <= chain.last_index:
                others = chain.block(place.index).transactions[place.position :][:1]
                if [wanted] == [id_of(raw) for raw in others]:
                    return DuplicateTransactionError(
                        wanted, first=min(own, place), second=max(own, place)
                    )
    return None


def _next_blocks(chain: BlockSource, first: int, target: int) -> list[Block | StoredBody]:
    """Read blocks for one commit: up to `target`, or until there are transactions enough."""
    blocks: list[Block | StoredBody] = []
    transactions = size_bytes = 0
    for number in range(first, target + 1):
        if transactions >= BATCH_TRANSACTIONS or size_bytes >= BATCH_BYTES:
            break
        try:
            block = chain.block(number)
        except DamagedBlockError:
            if blocks:
                break  # what comes before it can be answered
            raise
        transactions += count_of(block)
        size_bytes += block.size_bytes
        blocks.append(block)
    return blocks
