"""Stores a member's durable state: its term, its vote, and the key that owns the chain.

These rows of the "meta" database are verified on every read:

    "cluster"     32 bytes, the hash of the genesis block
    "hard-state"  SHA-256 of what follows || msgpack HardState
    "changes"     SHA-256 of what follows || u64 index of each membership-change block

`storage.chain.write_marker` keeps a second copy of the last two rows.
"""

from __future__ import annotations

from hashlib import sha256
from struct import Struct
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.write_marker import WRITE_MARKER_KEY, decode_write_marker
from bitnexus.storage.errors import DamagedStoreError
from bitnexus.storage.lmdb.environment import META

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.storage.lmdb.environment import Databases, Environment, Transaction

CLUSTER_KEY: Final = b"cluster"
_HARD_STATE_KEY: Final = b"hard-state"
_CHANGES_KEY: Final = b"changes"
_INDEX: Final = Struct(">Q")
_DIGEST_BYTES: Final = 32
_ENCODER: Final = msgspec.msgpack.Encoder()
_HARD_STATE_DECODER: Final = msgspec.msgpack.Decoder(HardState)


def put_hard_state(txn: Transaction, databases: Databases, hard_state: HardState) -> None:
    """Write the hard state. It becomes durable when `txn` commits."""
    txn.put(_HARD_STATE_KEY, _with_digest(_ENCODER.encode(hard_state)), db=databases[META])


def put_changes(txn: Transaction, databases: Databases, indexes: Sequence[int]) -> None:
    """Write the indexes of the membership-change blocks."""
    value = b"".join(map(_INDEX.pack, indexes))
    txn.put(_CHANGES_KEY, _with_digest(value), db=databases[META])


def read_cluster_id(environment: Environment) -> bytes:
    """Return the hash of the genesis block. Raises DamagedStoreError if it is missing."""
    cluster_id = _read(environment, CLUSTER_KEY)
    if cluster_id is None:
        raise DamagedStoreError(environment.path, "its cluster id is missing")
    return cluster_id


def read_hard_state(environment: Environment) -> HardState:
    """Return the last saved hard state. Raises DamagedStoreError if it is corrupt."""
    value = _without_digest(_read(environment, _HARD_STATE_KEY) or b"")
    if value is None:
        raise DamagedStoreError(environment.path, "its hard state fails its checksum")
    return _HARD_STATE_DECODER.decode(value)


def read_changes(environment: Environment) -> list[int]:
    """Return the indexes of the membership-change blocks. Raises DamagedStoreError."""
    raw = _read(environment, _CHANGES_KEY)
    if raw is None:
        return []
    value = _without_digest(raw)
    if value is None:
        what = "its list of membership changes fails its checksum"
        raise DamagedStoreError(environment.path, what)
    return [index for (index,) in _INDEX.iter_unpack(value)]


def read_owner(environment: Environment) -> bytes | None:
    """Return the public key of the member that owns this store.

    Return None if no owner is recorded, because no node or only an older release has run on it.
    """
    marker = decode_write_marker(_read(environment, WRITE_MARKER_KEY) or b"")
    return None if marker is None else marker.owner


def _with_digest(value: bytes) -> bytes:
    return sha256(value).digest() + value


def _without_digest(raw: bytes) -> bytes | None:
    """Strip the leading digest and return the value, or None if the digest does not match."""
    digest, value = raw[:_DIGEST_BYTES], raw[_DIGEST_BYTES:]
    return value if sha256(value).digest() == digest else None


def _read(environment: Environment, key: bytes) -> bytes | None:
    meta = environment.databases[META]
    return environment.read(lambda txn: txn.get(key, db=meta))
