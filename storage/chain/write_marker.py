"""The write marker: a row that records the durable state and LMDB transaction id of each write.

Raft requires a member to remember its hard state and the last block that it acknowledged. If LMDB's
pages are damaged, the member must recover both with certainty or never vote again. Every write
therefore stores them in one checksummed row, with the membership-change indexes, the transaction id
and the member's key. The id identifies the latest marker in a raw file scan.

A write that crashes before its meta page is written also leaves a marker, and LMDB reuses its
transaction id. The first save after opening a store is therefore preceded by a write that changes
only this row. Recovery may find either of the two markers with that id, and neither loses
acknowledged state: the interrupted marker is what a slightly later crash would have left. If the
extra write is interrupted too, the next start reuses the id again. An acknowledged save therefore
always has an id that no other marker has.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.consensus.ready import HardState
from bitnexus.storage.lmdb.environment import META

if TYPE_CHECKING:
    from bitnexus.storage.lmdb.environment import Databases, Transaction

WRITE_MARKER_KEY: Final = b"marker"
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


_DECODER: Final = msgspec.msgpack.Decoder(WriteMarker)


def put_write_marker(txn: Transaction, databases: Databases, marker: WriteMarker) -> None:
    """Write the marker row. `marker.transaction` must be the id of `txn`."""
    value = _ENCODER.encode(marker)
    txn.put(WRITE_MARKER_KEY, sha256(value).digest() + value, db=databases[META])


def decode_write_marker(raw: bytes) -> WriteMarker | None:
    """Decode a marker row, or return None if its checksum does not match."""
    digest, value = raw[:_DIGEST_BYTES], raw[_DIGEST_BYTES:]
    return _DECODER.decode(value) if sha256(value).digest() == digest else None
