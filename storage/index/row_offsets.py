"""One transaction out of a block, verified without the rest of it.

A block is verified by its Merkle root, which takes a millisecond for a thousand transactions, and
its header by the newest one: a page of a history may have rows in a hundred blocks. So the index
keeps a table for each block, of its *pieces*: whole transactions that follow each other, 4 KiB
of them or a little more. For n pieces it holds, big-endian:

    (n + 1) x u16  the positions of their first transactions, and how many transactions there are
    (n + 1) x u32  where they begin in the body, and where it ends
    n x 8 bytes    their sums, which also cover what the table and its key say of each
    32 bytes       the block's hash
    u64            its timestamp

So a piece is read without the block's header, and by one sum. Sums are keyed
(`storage.index.keyed_sums`), and a table is handed on behind the key of its sums, which is not
stored. What does not fit is no answer: the whole block is read then, and verified by its root.

A sum in each record of the index would be written again in every merge, and the hashes of a block's
tree take as much room as small transactions do. Relies on the canonical layout of a body
(`consensus.block`), and on `storage.chain.rows` for how blocks are stored.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import accumulate, pairwise
from struct import Struct, pack, unpack_from
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from bitnexus.consensus.block import HASH_BYTES
from bitnexus.consensus.compiled import LIBRARY, find_starts
from bitnexus.storage.chain.rows import NUMBER, count_of
from bitnexus.storage.index.keyed_sums import KEY_BYTES, NO_KEY, SUM_BYTES, keyed_sum

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.consensus.block import Block
    from bitnexus.storage.chain.rows import StoredBody
    from bitnexus.storage.index.recent import Place
    from bitnexus.storage.lmdb.environment import BufferTransaction, Environment

PIECE_BYTES: Final = 4096

_FEW: Final = 16
"""So many transactions are measured sooner in Python."""
_POSITION_BYTES: Final = 2
_OFFSET_BYTES: Final = 4
_NUMBERS_BYTES: Final = _POSITION_BYTES + _OFFSET_BYTES
_ENTRY_BYTES: Final = _NUMBERS_BYTES + SUM_BYTES
_PLACES: Final = Struct(">QHHII")
"""The index of a block, and what its table says of one piece."""
_END: Final = Struct(f">{HASH_BYTES}sQ")
# Canonical msgpack: what stands before an array of so many, and before so many bytes.
_FIXED_ARRAY: Final = 16
_BIN_8: Final = 1 << 8
_BIN_16: Final = 1 << 16
_ARRAY_16: Final = Struct(">BH")
_ARRAY_16_MARK: Final = 0xDC
_TRANSACTIONS: Final = msgspec.msgpack.Decoder(list[bytes])


class StoredRow(NamedTuple):
    """A verified transaction, and what is told of its block with it."""

    transaction: bytes
    block_hash: bytes
    timestamp_us: int


class _Piece(NamedTuple):
    """Where a transaction is to be looked for: as a table says, which is not verified yet."""

    first: int
    next_first: int
    """The positions of the first transaction in it, and of the one behind the last."""
    start: int
    end: int
    """Where it is in the body."""
    sum: bytes


def row_offsets_of(block: Block | StoredBody, key: bytes = NO_KEY) -> bytes | None:
    """Return the table of a block behind its key, None where it has no transactions."""
    body, transactions = block.body, count_of(block)
    if not transactions:
        return None
    starts = None
    if LIBRARY is not None and transactions > _FEW:
        starts = find_starts(LIBRARY, body, transactions)
    starts = starts or starts_in_python(block.transactions)
    assert starts[-1] == len(body), "a body is its transactions"
    firsts = [0]
    while starts[firsts[-1]] < len(body):
        firsts.append(min(bisect_left(starts, starts[firsts[-1]] + PIECE_BYTES), len(starts) - 1))
    offsets = [starts[first] for first in firsts]
    index, end = block.index, _END.pack(block.hash, block.timestamp_us)
    sums = [
        keyed_sum(key, _PLACES.pack(index, first, next_first, start, stop) + end + body[start:stop])
        for (first, next_first), (start, stop) in zip(
            pairwise(firsts), pairwise(offsets), strict=True
        )
    ]
    count = len(firsts)
    return key + pack(f">{count}H{count}I", *firsts, *offsets) + b"".join(sums) + end


def starts_in_python(transactions: Sequence[bytes]) -> list[int]:
    """Return where these transactions begin in their body, and where it ends."""
    sizes = [
        len(raw) + (2 if len(raw) < _BIN_8 else 3 if len(raw) < _BIN_16 else 5)
        for raw in transactions
    ]
    return list(accumulate(sizes, initial=1 if len(sizes) < _FIXED_ARRAY else _ARRAY_16.size))


def read_row(environment: Environment, place: Place, table: bytes) -> StoredRow | None:
    """Read one transaction of a chain by the table of its block, None where anything does not fit.

    The table stands behind its key, as `row_offsets_of` returns it.

    Raises what `Environment.read` raises.
    """
    key, table = table[:KEY_BYTES], table[KEY_BYTES:]
    end = table[-_END.size :]
    piece = _find(table, place.position)
    if piece is None:
        return None

    def work(txn: BufferTransaction) -> bytes:
        body = txn.get(NUMBER.pack(place.index), b"", db=environment.databases["bodies"])
        return bytes(body[piece.start : piece.end])

    raw = environment.read_buffers(work)
    places = _PLACES.pack(place.index, *piece[:-1])
    if keyed_sum(key, places + end + raw) != piece.sum:
        return None
    count = piece.next_first - piece.first
    transactions = _TRANSACTIONS.decode(_ARRAY_16.pack(_ARRAY_16_MARK, count) + raw)
    return StoredRow(transactions[place.position - piece.first], *_END.unpack(end))


def _find(table: bytes, position: int) -> _Piece | None:
    """Find the piece that holds a position, None where there is none."""
    count, rest = divmod(len(table) + SUM_BYTES - _END.size, _ENTRY_BYTES)
    if rest or count <= 1:
        return None
    firsts = unpack_from(f">{count}H", table)
    after = bisect_right(firsts, position)
    if not 0 < after < count:
        return None
    start, end = unpack_from(">II", table, count * _POSITION_BYTES + (after - 1) * _OFFSET_BYTES)
    sum_at = count * _NUMBERS_BYTES + (after - 1) * SUM_BYTES
    expected = table[sum_at : sum_at + SUM_BYTES]
    return _Piece(firsts[after - 1], firsts[after], start, end, expected)
