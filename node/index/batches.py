"""Indexes blocks in batches, and reports each batch only after it is durable."""

from collections.abc import Callable, Sequence
from typing import Final, Protocol

from bitnexus.consensus.alarms import AlarmCode
from bitnexus.consensus.block import Block
from bitnexus.node.index.messages import Event
from bitnexus.storage.chain.rows import StoredBody, count_of
from bitnexus.storage.errors import (
    DamagedBlockError,
    DuplicateTransactionError,
    IndexMismatchError,
    NoSpaceError,
)
from bitnexus.storage.index.recent import Place, id_of, ids_of
lazy from bitnexus.storage.chain.store import ChainStore
lazy from bitnexus.storage.index.store import IndexStore

type Reporter = Callable[[Event, int, str], None]

_PAUSE_S: Final = 5.0
BATCH_TRANSACTIONS: Final = 40_000
"""Target transactions per LMDB commit. Each costs a sixth less than in a batch half this size."""
BATCH_BYTES: Final = 64 << 20
"""The memory limit of a batch, which applies when transactions are large."""
_READ_BLOCKS: Final = 512
_READ_BYTES: Final = 4 << 20


class BlockSource(Protocol):
    """A source of verified blocks."""

    def block(self, index: int) -> Block | StoredBody:
        """Return the verified block at `index`."""


class IndexWriter(Protocol):
    """The write interface of an index store."""

    @property
    def applied_index(self) -> int:
        """The index of the last indexed block."""

    def apply(self, blocks: Sequence[Block | StoredBody]) -> None:
        """Durably index the blocks that follow the last indexed block."""


class BatchReader:
    """Reads ascending blocks in batches, so that one Merkle path verifies a whole batch."""

    def __init__(self, chain: ChainStore, first: int, last: int, sums: Sequence[int] = ()) -> None:
        """Prepare to read the blocks `first` to `last`.

        `sums` are the node's checksums of the first bodies, which then need no hashing.
        """
        self._chain = chain
        self._last = last
        self._sums = dict(enumerate(sums, first))
        self._batch: dict[int, StoredBody] = {}
        self._next_batch = first

    def block(self, index: int) -> Block | StoredBody:
        """Return the verified block at `index`. The blocks of a damaged batch are read singly."""
        if index >= self._next_batch:
            wanted = range(index, min(index + _READ_BLOCKS, self._last + 1))
            sums = list(map(self._sums.get, wanted))
            bodies = self._chain.stored_bodies(index, sums, max_bytes=_READ_BYTES)
            self._batch = dict(enumerate(bodies, index))
            self._next_batch = index + len(bodies or wanted)
        if index in self._batch:
            return self._batch[index]
        return self._chain.stored_block(index, body_sum=self._sums.get(index))


def apply_through(chain: BlockSource, index: IndexWriter, target: int, *, report: Reporter) -> None:
    """Index the blocks up to `target` in batches, and report each batch when it is durable.

    A full disk, a damaged block and a duplicate id are reported, and the node then repeats its
    request. Other errors of the chain and the index are raised.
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
            report("full", applied, f"{AlarmCode.INDEX_NOSPACE}: {error}")
            return
        except DuplicateTransactionError as error:
            report("mistaken", applied, str(error))
            return
        applied = blocks[-1].index
        report("applied", applied, "")


class UserListBuilder:
    """Completes the user list in the background for blocks whose users were skipped at startup."""

    def __init__(self, chain: ChainStore, index: IndexStore) -> None:
        self._chain = chain
        self._index = index
        self._paused_until_s = 0.0

    def wait_s(self, now_s: float) -> float | None:
        """Return the time until the next batch is due, or None if the list is complete."""
        if self._index.named_index >= self._index.applied_index:
            return None
        return max(0.0, self._paused_until_s - now_s)

    def step(self, now_s: float, *, report: Reporter) -> None:
        """Process one batch. Pause after a damaged block, which is reported, or on a full disk."""
        index = self._index
        first, last = index.named_index + 1, index.applied_index
        try:
            index.apply_names(_next_blocks(BatchReader(self._chain, first, last), first, last))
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
    report: Reporter,
) -> None:
    """Compare the index with verified blocks. Raises the errors of `IndexStore.check`.

    A mismatch is reported instead of raised if an id occurs twice in the chain, or if a damaged
    block prevents checking for that.
    """
    try:
        index.check(blocks)
    except IndexMismatchError:
        try:
            doubled = find_doubled(chain, index, blocks)
        except DamagedBlockError as error:  # the next pass checks again after the repair
            report("damaged", error.index, error.what)
            return
        if doubled is None:
            raise
        report("mistaken", index.applied_index, str(doubled))


def find_doubled(
    chain: ChainStore, index: IndexStore, blocks: Sequence[Block]
) -> DuplicateTransactionError | None:
    """Return an error if an id in `blocks` is also recorded elsewhere in the chain, else None."""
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
    """Read the blocks for one commit, up to `target` or the batch limits."""
    blocks: list[Block | StoredBody] = []
    transactions = size_bytes = 0
    for number in range(first, target + 1):
        if transactions >= BATCH_TRANSACTIONS or size_bytes >= BATCH_BYTES:
            break
        try:
            block = chain.block(number)
        except DamagedBlockError:
            if blocks:
                break  # index the intact blocks before the damaged block
            raise
        transactions += count_of(block)
        size_bytes += block.size_bytes
        blocks.append(block)
    return blocks
