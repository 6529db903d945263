"""Stores a member's durable state: its term, its vote, and the key that owns the chain.

These rows of the "meta" database are verified on every read:

    "cluster"     32 bytes, the hash of the genesis block
    "hard-state"  SHA-256 of what follows || msgpack HardState
    "changes"     SHA-256 of what follows || u64 index of each membership-change block

A row can also be missing or stale, and so can the last header. These rows are therefore compared
with `storage.chain.write_marker`, which records the same state in a single row.
"""

from collections.abc import Sequence
from hashlib import sha256
from struct import Struct
from typing import Final

import msgspec

from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.write_marker import WriteMarker, newest_write_marker
from bitnexus.storage.errors import DamagedStoreError
from bitnexus.storage.lmdb.environment import META, Databases, Environment, Transaction

CLUSTER_KEY: Final = b"cluster"
RESTORED_KEY: Final = b"restored"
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
    meta = environment.databases[META]
    cluster_id = environment.read(lambda txn: txn.get(CLUSTER_KEY, db=meta))
    if cluster_id is None:
        raise DamagedStoreError(environment.path, "its cluster id is missing")
    return cluster_id


def read_durable_state(environment: Environment, txn: Transaction) -> WriteMarker:
    """Return the state after the last write. Raises DamagedStoreError if any row disagrees.

    A store that has not been written since its creation has no marker. Its state then has no owner
    and an empty `last_hash`. The caller must compare `last_hash` with the last header.
    """
    databases = environment.databases
    marker = newest_write_marker(
        lambda name, key: txn.get(key, db=None if name is None else databases[name])
    )
    rows = WriteMarker(
        transaction=txn.id(),
        hard_state=_read_hard_state(environment, txn),
        last_index=_read_last_key(environment, txn, "headers"),
        last_hash=b"" if marker is None else marker.last_hash,
        changes=_read_changes(environment, txn),
        is_restored=txn.get(RESTORED_KEY, db=databases[META]) is not None,
        owner=None if marker is None else marker.owner,
        journal=None if marker is None else marker.journal,
    )
    if marker is not None and not marker.has_state_of(rows):
        what = (
            f"its rows do not match its last write, which saved term {marker.hard_state.term}, "
            f"block {marker.last_index} and {len(marker.changes)} membership changes"
        )
        raise DamagedStoreError(environment.path, what)
    if _read_last_key(environment, txn, "bodies") > rows.last_index:
        raise DamagedStoreError(environment.path, "it has a body beyond its last block")
    return rows


def _read_hard_state(environment: Environment, txn: Transaction) -> HardState:
    value = _without_digest(txn.get(_HARD_STATE_KEY, db=environment.databases[META]) or b"")
    if value is None:
        raise DamagedStoreError(environment.path, "its hard state fails its checksum")
    return _HARD_STATE_DECODER.decode(value)


def _read_changes(environment: Environment, txn: Transaction) -> tuple[int, ...]:
    raw = txn.get(_CHANGES_KEY, db=environment.databases[META])
    if raw is None:
        return ()
    value = _without_digest(raw)
    if value is None:
        what = "its list of membership changes fails its checksum"
        raise DamagedStoreError(environment.path, what)
    return tuple(index for (index,) in _INDEX.iter_unpack(value))


def _read_last_key(environment: Environment, txn: Transaction, database: str) -> int:
    with txn.cursor(environment.databases[database]) as cursor:
        if not cursor.last():
            raise DamagedStoreError(environment.path, "it has no blocks")
        if len(key := cursor.key()) != _INDEX.size:
            raise DamagedStoreError(environment.path, "its last block has an invalid key")
        return int.from_bytes(key, "big")


def _with_digest(value: bytes) -> bytes:
    return sha256(value).digest() + value


def _without_digest(raw: bytes) -> bytes | None:
    """Strip the leading digest and return the value, or None if the digest does not match."""
    digest, value = raw[:_DIGEST_BYTES], raw[_DIGEST_BYTES:]
    return value if sha256(value).digest() == digest else None
