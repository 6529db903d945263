"""Answers reads from a node's applied blocks: histories, receipts and blocks, each verified.

Recent blocks are read from memory, older ones in a thread: single transactions by the index's
tables of pieces, or whole blocks if a table has no answer. The index only says where to look. If
something else stands at that place, the index is damaged, and the read is not answered from it.
Relies on `storage.index.recent` for places, and on the chain store, which verifies what it reads.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from bitnexus.node.member.build_outcome import receipts
from bitnexus.node.outcomes import (
    HistoryPart,
    HistoryRow,
    ReceiptStatus,
    Selection,
    TransactionState,
    UsersNotReadyError,
)
from bitnexus.storage.errors import (
    BlockNotFoundError,
    DamagedBlockError,
    DamagedStoreError,
    IndexMistakenError,
)
from bitnexus.storage.index.recent import id_of, outlines_of, user_of
from bitnexus.storage.index.records import user_key
from bitnexus.storage.index.row_offsets import StoredRow

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from bitnexus.consensus.block import Block
    from bitnexus.storage.chain.store import ChainStore
    from bitnexus.storage.index.recent import Lookup, Place
    from bitnexus.storage.index.store import IndexStore

MANY_ROWS: Final = 32
"""So many rows of one block take half as long by themselves as with all of it, which is kept."""

SEARCHED_HEADERS: Final = 1_000
"""Those that are searched for a hash in one go, in a millisecond or two."""

_MAX_CACHED_TIMES: Final = 1_024

_Found = TypeVar("_Found")
_Rows = dict["Place", StoredRow | None]
"""What stands at each place, None where nothing does."""


class QueryService:
    """The reads of one running node."""

    def __init__(
        self,
        lookup: Lookup,
        index: IndexStore,
        chain: ChainStore,
        *,
        recent: Callable[[int], Block | None],
        on_fault: Callable[[DamagedBlockError | IndexMistakenError], None],
    ) -> None:
        """`recent` has the blocks in memory; `on_fault` hears of damage, of chain and index."""
        self._lookup = lookup
        self._index = index
        self._chain = chain
        self._recent = recent
        self._on_fault = on_fault
        self._times = BlockTimes(chain)

    async def history(
        self, user_id: str, *, after: Place | None, limit: int, newest_first: bool
    ) -> list[HistoryRow]:
        """A user's applied transactions strictly beyond `after`, at most `limit`.

        Raises:
            DamagedBlockError: one of them is in a block that is damaged on this disk.
            IndexMistakenError: the index is damaged.
        """
        wanted = Selection(user_id, newest_first, after=after)
        return (await self.select(wanted, limit=limit)).rows

    async def select(self, wanted: Selection, *, limit: int) -> HistoryPart:
        """The next rows of a selection, at most `limit`; raises as `history`.

        One call looks at some thousand transactions at most, so that there may be none of a rare
        kind yet.
        """
        places = self._looked_up(
            lambda: self._lookup.history(
                wanted.user_id,
                after=wanted.after,
                limit=limit,
                newest_first=wanted.newest_first,
                kind=wanted.kind,
            )
        )
        own = [place for place in places if _is_within(wanted, place)]
        is_end = len(own) < len(places) or len(own) < (limit if wanted.kind is None else 1)
        found = await self._rows_at(own)
        try:
            rows = rows_of(wanted.user_id, found)
        except IndexMistakenError as error:
            self._on_fault(error)
            raise
        if wanted.kind is not None:
            outlines = outlines_of([row.transaction for row in rows])
            rows = [
                row
                for row, outline in zip(rows, outlines, strict=True)
                if outline.kind == wanted.kind
            ]
        return HistoryPart(rows, None if is_end else own[-1])

    def users(self, prefix: str, *, after: str, limit: int) -> list[str]:
        """Users whose names begin so and come after a name, in order, at most `limit`.

        Raises UsersNotReadyError and IndexMistakenError.
        """
        stored, recent = self._looked_up(
            lambda: [
                look(prefix, after=after, limit=limit)
                for look in (self._index.users, self._lookup.recent_users)
            ]
        )
        if stored is None or recent is None:
            raise UsersNotReadyError("the list of users is not ready yet: this node is making it")
        return sorted({*stored, *recent})[:limit]

    async def first_block_at(self, timestamp_us: int, last_index: int) -> int:
        """The first block that is not older than a time, `last_index` + 1 where all are.

        Raises DamagedBlockError.
        """
        return await self._in_thread(lambda: self._times.first_at(timestamp_us, last_index))

    async def receipt(self, transaction_id: bytes) -> ReceiptStatus | None:
        """What is recorded under an id, None where nothing is; raises as `history`."""
        (place,) = self._looked_up(lambda: self._lookup.places([transaction_id]))
        if place is None:
            return None
        row = (await self._rows_at([place]))[place]
        recorded = _recorded(transaction_id, place, row)
        if recorded is None:
            raise self._mistaken(f"an id is at {place}, and another transaction")
        return recorded

    def receipts_at_hand(self, transaction_ids: Sequence[bytes]) -> list[ReceiptStatus | None]:
        """What is recorded under each id, by one look-up; None where `receipt` must tell.

        That is so for what is not in memory, is not recorded, or is damaged.
        """
        try:
            places = self._lookup.places(transaction_ids)
        except DamagedStoreError:
            return [None] * len(transaction_ids)
        statuses: list[ReceiptStatus | None] = []
        for transaction_id, place in zip(transaction_ids, places, strict=True):
            block = None if place is None else self._in_memory(place.index)
            if place is None or block is None:
                statuses.append(None)
            else:
                statuses.append(_recorded(transaction_id, place, _row_in(block, place)))
        return statuses

    async def block(self, index: int) -> Block:
        """The block at `index`, which must be there; raises DamagedBlockError."""
        block = self._in_memory(index)
        if block is None:
            block = await self._in_thread(lambda: self._chain.block(index))
        return block

    async def find_block(self, block_hash: bytes, last_index: int) -> Block | None:
        """The block with that hash among those up to `last_index`; raises DamagedBlockError.

        No index leads to it: the chain is searched from its newest block back, in short steps.
        """
        newest = await self.block(last_index)
        if newest.hash == block_hash:
            return newest
        if newest.header.cluster_id == block_hash:
            return await self.block(0)  # every header names it
        for last in range(last_index, 0, -SEARCHED_HEADERS):
            first = max(1, last - SEARCHED_HEADERS + 1)
            find = partial(self._chain.find_parent, block_hash, first=first, last=last)
            index = await self._in_thread(find)
            if index is not None:
                found = await self.block(index)
                return found if found.hash == block_hash else None
        return None

    def _looked_up(self, look: Callable[[], list[_Found]]) -> list[_Found]:
        """What the index says; raises IndexMistakenError where that is damaged."""
        try:
            return look()
        except DamagedStoreError as error:
            raise self._mistaken(error.what) from error

    def _in_memory(self, index: int) -> Block | None:
        return self._recent(index) or self._chain.cached_block(index)

    async def _rows_at(self, places: Sequence[Place]) -> _Rows:
        """What stands there, in the same order; raises as `history`."""
        blocks = {index: self._in_memory(index) for index in {place.index for place in places}}
        old = [place for place in places if blocks[place.index] is None]
        read = await self._in_thread(lambda: self._read_rows(old)) if old else {}
        return {
            place: read[place] if block is None else _row_in(block, place)
            for place in places
            for block in (blocks[place.index],)
        }

    def _read_rows(self, places: Sequence[Place]) -> _Rows:
        """Read each by the table of its block, or with all of its block where that says nothing.

        Where many are in one block, as of a batch for one user, all of it is read as well.
        """
        counts = Counter(place.index for place in places)
        rows: _Rows = {}
        for place in places:
            table = self._table(place.index) if counts[place.index] < MANY_ROWS else None
            row = None if table is None else self._chain.stored_row(place, table)
            rows[place] = row or _row_in(self._chain.block(place.index), place)
        return rows

    def _table(self, index: int) -> bytes | None:
        """One by one, for the loop looks up ids in between: it must not wait for a slow disk."""
        try:
            return self._index.row_offsets((index,)).get(index)
        except DamagedStoreError as error:
            raise IndexMistakenError(error.what) from error

    async def _in_thread(self, read: Callable[[], _Found]) -> _Found:
        try:
            return await asyncio.to_thread(read)
        except (DamagedBlockError, IndexMistakenError) as error:
            self._on_fault(error)
            raise
        except BlockNotFoundError as error:
            raise self._mistaken(str(error)) from error

    def _mistaken(self, what: str) -> IndexMistakenError:
        error = IndexMistakenError(what)
        self._on_fault(error)
        return error


class BlockTimes:
    """The times of one chain. Any thread may ask."""

    def __init__(self, chain: ChainStore) -> None:
        """Read from this chain."""
        self._chain = chain
        self._known: dict[int, int] = {}
        """Where the blocks of a time begin, once there is one: pages of a day ask again."""

    def first_at(self, timestamp_us: int, last_index: int) -> int:
        """Return the first block that is not older than a time, `last_index` + 1 where all are.

        `last_index` is committed. Costs some 25 headers among ten million blocks, and the proof of
        two. Raises DamagedBlockError.
        """
        known = self._known.get(timestamp_us)
        if known is not None:
            return min(known, last_index + 1)

        def search(time_of: Callable[[int], int]) -> int:
            return bisect_left(range(last_index + 1), timestamp_us, key=time_of)

        found = search(lambda index: self._chain.header(index).header.timestamp_us)
        if not self._is_border(found, timestamp_us, last_index):
            found = search(self._proven_time)  # somebody has changed a header that led here
        if found <= last_index:
            if len(self._known) >= _MAX_CACHED_TIMES:
                self._known.clear()
            self._known[timestamp_us] = found
        return found

    def _is_border(self, index: int, timestamp_us: int, last_index: int) -> bool:
        """Whether the newest block proves that this one is the first."""
        is_after_older = index == 0 or self._proven_time(index - 1) < timestamp_us
        return is_after_older and (index > last_index or self._proven_time(index) >= timestamp_us)

    def _proven_time(self, index: int) -> int:
        return self._chain.tip(index).timestamp_us


def _is_within(wanted: Selection, place: Place) -> bool:
    """Whether a place is before the end of a selection."""
    if wanted.until is None:
        return True
    return place > wanted.until if wanted.newest_first else place < wanted.until


def rows_of(user_id: str, rows: Mapping[Place, StoredRow | None]) -> list[HistoryRow]:
    """A user's rows among these, without those of whoever shares their key in the index.

    Raises IndexMistakenError where a place holds something else.
    """
    user = user_id.encode()
    own = []
    for place, row in rows.items():
        found = None if row is None else user_of(row.transaction)
        if row is None or found is None or user_key(found.decode()) != user_key(user_id):
            what = f"a row of a user is at {place}, and no transaction of theirs"
            raise IndexMistakenError(what)
        if found == user:
            own.append(HistoryRow(place, row.transaction, row.timestamp_us))
    return own


def _recorded(transaction_id: bytes, place: Place, row: StoredRow | None) -> ReceiptStatus | None:
    """The receipt for what stands at a place; None where that is not what was looked for."""
    if row is None or id_of(row.transaction) != transaction_id:
        return None
    (receipt,) = receipts((transaction_id,), place, row.block_hash, row.timestamp_us)
    return ReceiptStatus(TransactionState.COMMITTED, receipt)


def _row_in(block: Block, place: Place) -> StoredRow | None:
    """What a block has at a place, None where it ends before that."""
    if place.position >= len(block.transactions):
        return None
    return StoredRow(block.transactions[place.position], block.hash, block.timestamp_us)
