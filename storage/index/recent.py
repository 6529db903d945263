"""Look-ups over blocks that are applied but not yet in the index store, and both merged.

The index store is written by another process, a moment behind. `RecentIndex` answers for that
moment from memory, and `Lookup` answers for the whole chain: rows below the window come from the
store, rows within it from memory. A block that a flush has just written is still in the window
until `drop_through`, so the window alone decides who answers for a block: no row is given twice
and none is missed. One thread uses these objects. Relies on the canonical layout of transactions
(`consensus.block`).

A user's places stand with a *tag* of their kind, one byte that 255 other kinds may share. So who
looks for a rare kind reads hardly any transaction in vain, and no table is needed for it.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from dataclasses import dataclass
from functools import lru_cache, partial
from heapq import nsmallest
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol
from zlib import crc32

import msgspec

from bitnexus.consensus.block import MAX_BLOCK_TRANSACTIONS, TRANSACTION_ID_BYTES, transaction_ids
from bitnexus.storage.errors import DuplicateTransactionError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.consensus.block import Block

# A place as one number: cheaper to keep and to compare than a tuple, a hundred thousand times over.
POSITION_BITS: Final = 16
MAX_POSITION: Final = (1 << POSITION_BITS) - 1
assert MAX_BLOCK_TRANSACTIONS <= MAX_POSITION
TAG_BITS: Final = 8
TAG_MASK: Final = (1 << TAG_BITS) - 1

DROPPED_AT_ONCE: Final = 2_000
"""Transactions forgotten in one call, some half a millisecond: ten times as many are flushed."""
MAX_UNREAD_TRANSACTIONS: Final = 32_768
MAX_UNREAD_BYTES: Final = 32 << 20
"""Applied blocks whose users are looked at only when somebody asks for a history; as long as
nobody does, most blocks reach the index store first. They are held in memory meanwhile."""

# Canonical msgpack of a transaction: array of 4 (1 byte), bin8 of 16 (2 bytes), the id, and then
# the user id as a string of the shortest form.
_ID_START = 3
_USER_START = _ID_START + TRANSACTION_ID_BYTES
_FIXSTR = 0xA0
_STR8 = 0xD9
_STR16 = 0xDA


class Place(NamedTuple):
    """Where a transaction stands: its block's index, and its position in the block from 0."""

    index: int  # type: ignore[assignment]  # the field hides tuple.index(), which is of no use here
    position: int


class PlaceSource(Protocol):
    """What `Lookup` needs of the index store."""

    def places(self, ids: Sequence[bytes]) -> list[Place | None]:
        """The place of each id, None where it is unknown."""

    def history(
        self,
        user_id: str,
        *,
        after: Place | None,
        limit: int,
        newest_first: bool,
        kind: str | None = None,
    ) -> list[Place]:
        """The places of a user's transactions, strictly beyond `after`.

        With a `kind` those that may be of it, and some others: fewer than `limit` are not the end,
        but none are.
        """


def ids_of(block: Block) -> list[bytes]:
    """Return the ids of a block's transactions, in order."""
    return transaction_ids(block.transactions)


def id_of(raw: bytes) -> bytes:
    """Return the id of canonical transaction bytes, which hold it at byte 3."""
    return raw[_ID_START:_USER_START]


def user_of(raw: bytes) -> bytes:
    """Return the user id, as UTF-8, of canonical transaction bytes, which hold it at byte 19.

    This runs for each transaction on the event loop: slicing takes half as long as decoding.
    """
    mark = raw[_USER_START]
    if mark < _STR8:
        start = _USER_START + 1
        return raw[start : start + mark - _FIXSTR]
    if mark == _STR8:
        start = _USER_START + 2
        return raw[start : start + raw[_USER_START + 1]]
    assert mark == _STR16, "a user id is a string of at most 256 bytes"
    start = _USER_START + 3
    return raw[start : start + int.from_bytes(raw[_USER_START + 1 : start], "big")]


class Outline(msgspec.Struct, array_like=True, gc=False):
    """The beginning of a transaction."""

    id: bytes
    user_id: str
    kind: str


_OUTLINES: Final = msgspec.msgpack.Decoder(list[Outline])
_ARRAY_32: Final = b"\xdd"
_LENGTH_BYTES: Final = 4


def outlines_of(transactions: Sequence[bytes]) -> list[Outline]:
    """Return the ids and users of canonical transactions, in order: all by one call of C."""
    head = _ARRAY_32 + len(transactions).to_bytes(_LENGTH_BYTES, "big")
    return _OUTLINES.decode(head + b"".join(transactions))


@lru_cache(maxsize=1024)
def kind_tag(kind: str) -> int:
    """Return the byte by which most other kinds are told from this one."""
    return crc32(kind.encode()) & TAG_MASK


@dataclass(slots=True)
class _Entry:
    """What must be forgotten when a block leaves the window.

    `users` are known once somebody asks for a history; until then the transactions are kept.
    """

    index: int
    ids: list[bytes]
    size_bytes: int
    transactions: Sequence[bytes]
    users: list[str] | None = None


class RecentIndex:
    """Look-ups over a window of consecutive blocks held in memory."""

    def __init__(self, *, dropped_at_once: int = DROPPED_AT_ONCE) -> None:
        """`drop_through` goes on until it has forgotten `dropped_at_once` transactions."""
        self.doubled: DuplicateTransactionError | None = None
        """An id that the chain has twice, which must never be: its first place is the answer."""
        self._dropped_at_once = dropped_at_once
        self._places: dict[bytes, int] = {}
        self._histories: dict[str, list[int]] = {}
        """Places with their tags, by user."""
        self._entries: deque[_Entry] = deque()
        self._unread: deque[_Entry] = deque()
        """The latest entries, of which nobody knows the users yet."""
        self._unread_transactions = 0
        self._unread_bytes = 0

    @property
    def first_index(self) -> int | None:
        """The index of the oldest block in the window, None while it is empty."""
        return self._entries[0].index if self._entries else None

    @property
    def last_index(self) -> int | None:
        """The index of the newest block in the window, None while it is empty."""
        return self._entries[-1].index if self._entries else None

    @property
    def transactions(self) -> int:
        """How many transactions the window holds."""
        return len(self._places)

    def __contains__(self, transaction_id: bytes) -> bool:
        return transaction_id in self._places

    def add(self, block: Block) -> list[bytes]:
        """Take the block after the last one, and return the ids in it."""
        assert self.last_index in {None, block.index - 1}, "the window has no gaps"
        ids = ids_of(block)
        start = block.index << POSITION_BITS
        places = range(start, start + len(ids))
        own, known = ids, len(self._places)
        firsts = list(map(self._places.setdefault, ids, places))
        if len(self._places) < known + len(ids):
            own = self._note_doubled([*zip(ids, firsts, places, strict=True)])
        entry = _Entry(block.index, own, block.size_bytes, block.transactions)
        self._entries.append(entry)
        self._unread.append(entry)
        self._unread_transactions += len(own)
        self._unread_bytes += entry.size_bytes
        # Whoever asks for a history must not wait for more than some milliseconds of reading.
        while (
            self._unread_transactions > MAX_UNREAD_TRANSACTIONS
            or self._unread_bytes > MAX_UNREAD_BYTES
        ):
            self._read_users()
        return ids

    def drop_through(self, index: int) -> bool:
        """Forget blocks up to and including `index`, which the index store answers for.

        True where that is all of them; it goes on with the next call.
        """
        left = len(self._places) - self._dropped_at_once
        while self._entries and self._entries[0].index <= index:
            if len(self._places) <= left:
                return False
            entry = self._entries.popleft()
            for transaction_id in entry.ids:
                del self._places[transaction_id]
            if entry.users is None:
                self._take_unread()
                continue
            end = (entry.index + 1) << POSITION_BITS << TAG_BITS
            for user in dict.fromkeys(entry.users):
                history = self._histories[user]
                del history[: bisect_left(history, end)]
                if not history:
                    del self._histories[user]
        return True

    def _take_unread(self) -> _Entry:
        """Take the oldest block of which the users are not known yet."""
        entry = self._unread.popleft()
        self._unread_transactions -= len(entry.ids)
        self._unread_bytes -= entry.size_bytes
        return entry

    def _read_users(self) -> None:
        """Take up the users of the oldest block of which they are not known yet."""
        entry = self._take_unread()
        outlines = outlines_of(entry.transactions)
        entry.users = [outline.user_id for outline in outlines]
        entry.transactions = ()
        start = entry.index << POSITION_BITS
        histories = self._histories
        for place, outline in enumerate(outlines, start):
            tagged = place << TAG_BITS | kind_tag(outline.kind)
            history = histories.get(outline.user_id)
            if history is None:
                histories[outline.user_id] = [tagged]
            else:
                history.append(tagged)

    def place(self, transaction_id: bytes) -> Place | None:
        """Return where a transaction stands, or None where it is not in the window."""
        packed = self._places.get(transaction_id)
        return None if packed is None else _unpack(packed)

    def places(self, ids: Sequence[bytes]) -> list[Place | None]:
        """Return the place of each id, None where it is not in the window."""
        if self._places.keys().isdisjoint(ids):
            return [None] * len(ids)
        return [self.place(transaction_id) for transaction_id in ids]

    def history(
        self,
        user_id: str,
        *,
        after: Place | None,
        limit: int,
        newest_first: bool,
        kind: str | None = None,
    ) -> list[Place]:
        """Return at most `limit` places of a user's transactions, strictly beyond `after`.

        With a `kind` those that may be of it.
        """
        while self._unread:
            self._read_users()
        history = self._histories.get(user_id, [])
        if newest_first:
            end = len(history) if after is None else bisect_left(history, _pack(after) << TAG_BITS)
            first = 0 if kind is not None else max(0, end - limit)
            page = history[first:end][::-1]
        else:
            last = -1 if after is None else _pack(after) << TAG_BITS | TAG_MASK
            start = bisect_right(history, last)
            page = history[start:] if kind is not None else history[start : start + limit]
        if kind is not None:
            tag = kind_tag(kind)
            page = [tagged for tagged in page if tagged & TAG_MASK == tag][:limit]
        return [_unpack(tagged >> TAG_BITS) for tagged in page]

    def users(self, prefix: str, *, after: str, limit: int) -> list[str]:
        """Return users whose names begin so and come after a name, in order, at most `limit`."""
        while self._unread:
            self._read_users()
        found = (user for user in self._histories if user > after and user.startswith(prefix))
        return nsmallest(limit, found)

    def _note_doubled(self, rows: Sequence[tuple[bytes, int, int]]) -> list[bytes]:
        """Take a block's ids, each with its first place and this one; return those that are new."""
        doubled, first, second = next(row for row in rows if row[1] != row[2])
        self.doubled = DuplicateTransactionError(
            doubled, first=_unpack(first), second=_unpack(second)
        )
        return [one for one, first, place in rows if first == place]


class Lookup:
    """Answers for the whole chain up to the last block added to `recent`.

    Every block below the window must be in `store` before it is dropped from `recent`.
    """

    def __init__(self, store: PlaceSource, recent: RecentIndex) -> None:
        self._store = store
        self._recent = recent

    def recent_users(self, prefix: str, *, after: str, limit: int) -> list[str]:
        """Return those of the users in the window whose names begin so and come after a name."""
        return self._recent.users(prefix, after=after, limit=limit)

    def places(self, ids: Sequence[bytes]) -> list[Place | None]:
        """Return the place of each id, None where it is not in the chain."""
        places = self._recent.places(ids)
        if not any(places):
            return self._store.places(ids)
        missing = [slot for slot, place in enumerate(places) if place is None]
        if missing:
            found = self._store.places([ids[slot] for slot in missing])
            for slot, place in zip(missing, found, strict=True):
                places[slot] = place
        return places

    def history(
        self,
        user_id: str,
        *,
        after: Place | None,
        limit: int,
        newest_first: bool,
        kind: str | None = None,
    ) -> list[Place]:
        """Return at most `limit` places of a user's transactions, strictly beyond `after`.

        `after` is the last place of the page before, or None for the first page. With a `kind` they
        are those that may be of it, and some others, so that no call looks at too many: go on after
        the last one until there are none.
        """
        recent = partial(self._recent.history, user_id, newest_first=newest_first, kind=kind)
        stored = partial(self._store.history, user_id, newest_first=newest_first, kind=kind)
        first_index = self._recent.first_index
        if first_index is None:
            return stored(after=after, limit=limit)
        border = Place(first_index, 0)
        if newest_first:
            page = recent(after=after, limit=limit)
            below = border if after is None else min(after, border)
            return page + stored(after=below, limit=limit - len(page))
        # A flush may have written blocks that are still in the window: those rows are memory's.
        page = [place for place in stored(after=after, limit=limit) if place < border]
        if kind is not None and page:
            return page  # there may be more before the window
        return page + recent(after=after, limit=limit - len(page))


def _pack(place: Place) -> int:
    return place.index << POSITION_BITS | place.position


def _unpack(packed: int) -> Place:
    return Place(packed >> POSITION_BITS, packed & MAX_POSITION)
