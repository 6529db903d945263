"""The write marker: a row with the durable state after each write, under that write's number.

A member is bound by its durable state: its hard state, and the last block that it acknowledged.
If LMDB's pages are damaged these must be found again beyond doubt, or the member must not vote. So
each write puts them, with the list of membership changes, LMDB's number of the write and the key of
the member, into one row with a digest: found by its number anywhere in the file, it is known to be
the last one.

A write that a crash cuts short before its meta page leaves a marker too, and LMDB gives its number
to the next write. So the first save after a store was opened is preceded by a write that changes
nothing but this row. Whichever of the two markers is found then, nothing is lost that was
acknowledged under that number: the one that was cut short says what was asked of the member, as if
the crash had come a moment later. If this write is cut short as well, the next start finds the same
last write and takes the same number again. So an acknowledged save has a number that no marker had.
Relies on msgpack.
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
    """What one write left: the chain's last block, the changes in it, and the hard state."""

    transaction: int
    hard_state: HardState
    last_index: int
    last_hash: bytes
    changes: tuple[int, ...]
    is_restored: bool = False
    """Whether no node has taken the store up yet, see `storage.chain.rows`."""
    owner: bytes | None = None
    """The key of the member whose durable state this is; None where no node has said so yet."""


_DECODER: Final = msgspec.msgpack.Decoder(WriteMarker)


def put_write_marker(txn: Transaction, databases: Databases, marker: WriteMarker) -> None:
    """Write the row; `marker.transaction` is the number of this very write."""
    value = _ENCODER.encode(marker)
    txn.put(WRITE_MARKER_KEY, sha256(value).digest() + value, db=databases[META])


def decode_write_marker(raw: bytes) -> WriteMarker | None:
    """Return what a row holds, None where it is not what was written."""
    digest, value = raw[:_DIGEST_BYTES], raw[_DIGEST_BYTES:]
    return _DECODER.decode(value) if sha256(value).digest() == digest else None
