"""The write marker: a row that records the durable state and LMDB transaction id of each write.

Raft requires a member to remember its hard state and the last block that it acknowledged. If LMDB's
pages are damaged, the member must recover both with certainty or never vote again. Every write
therefore stores them in one checksummed row, with the membership-change indexes, the transaction id
and the member's key. The id identifies the latest marker in a raw file scan.

The row is stored twice, in the main database and in "meta". Every write changes both pages anyway,
and the loss of either page leaves the other copy.

A write that crashes before its meta page is written also leaves a marker, and LMDB reuses its
transaction id. The first save after opening a store is therefore preceded by a write that changes
only this row. Recovery may find either of the two markers with that id, and neither loses
acknowledged state: the interrupted marker is what a slightly later crash would have left. If the
extra write is interrupted too, the next start reuses the id again. An acknowledged save therefore
always has an id that no other marker has.
"""

from collections.abc import Callable
from hashlib import sha256
from typing import Final

import msgspec

from bitnexus.consensus.ready import HardState
from bitnexus.storage.lmdb.environment import META, Databases, Transaction
from bitnexus.storage.lmdb.journal import JournalPlace

WRITE_MARKER_KEY: Final = b"marker"
WRITE_MARKER_ROWS: Final = ((None, WRITE_MARKER_KEY), (META, WRITE_MARKER_KEY), (META, b"witness"))
"""The sub-database and key of each copy.

Releases up to 0.12.0 write only the second row, and 0.1.0 only the third, so a copy can be stale.
"""
_DIGEST_BYTES: Final = 32
_ENCODER: Final = msgspec.msgpack.Encoder()


class WriteMarker(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The state after one write: hard state, last block and membership-change indexes."""

    transaction: int
    hard_state: HardState
    last_index: int
    last_hash: bytes
    changes: tuple[int, ...]
    is_restored: bool = False
    """True if the store was restored and no node has claimed it yet."""
    owner: bytes | None = None
    """Public key of the member that owns the store, or None if no node has claimed it."""
    journal: JournalPlace | None = None
    """The place of the records that continue this write. Older releases reject this field."""

    def has_state_of(self, other: WriteMarker) -> bool:
        """Return True if both markers record the same state."""
        return msgspec.structs.replace(self, transaction=other.transaction) == other


_DECODER: Final = msgspec.msgpack.Decoder(WriteMarker)


def put_write_marker(txn: Transaction, databases: Databases, marker: WriteMarker) -> None:
    """Write both marker rows. `marker.transaction` must be the id of `txn`."""
    fields = msgspec.structs.astuple(marker)
    value = _ENCODER.encode(fields[:-1] if marker.journal is None else fields)
    row = sha256(value).digest() + value
    txn.put(WRITE_MARKER_KEY, row)
    txn.put(WRITE_MARKER_KEY, row, db=databases[META])


def newest_write_marker(read: Callable[[str | None, bytes], bytes | None]) -> WriteMarker | None:
    """Return the newest intact copy in a snapshot. `read` takes a sub-database and a key."""
    copies = (decode_write_marker(read(*row) or b"") for row in WRITE_MARKER_ROWS)
    return max(filter(None, copies), key=lambda marker: marker.transaction, default=None)


def decode_write_marker(raw: bytes) -> WriteMarker | None:
    """Decode a marker row. Return None if it fails its checksum or has a newer format."""
    digest, value = raw[:_DIGEST_BYTES], raw[_DIGEST_BYTES:]
    try:
        return _DECODER.decode(value) if sha256(value).digest() == digest else None
    except msgspec.DecodeError:
        return None
