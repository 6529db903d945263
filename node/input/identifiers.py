"""Parses ids, hashes and keys in any of the forms in which the ledger returns them.

HTTP and the command line return text. Proofs and the embedded node return bytes.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, TypeAlias
from uuid import UUID

IdLike: TypeAlias = UUID | str | bytes
"""A transaction id: a UUID, its text, or its 16 bytes."""
HashLike: TypeAlias = str | bytes
"""A block hash, cluster id or public key: 64 hex digits, or 32 bytes."""

_HASH_BYTES: Final = 32


def to_uuid(value: object) -> UUID:
    """Convert a transaction id to a UUID. Raises ValueError."""
    if isinstance(value, UUID):
        return value
    with suppress(ValueError):
        if isinstance(value, str):
            return UUID(value)
        if isinstance(value, bytes):
            return UUID(bytes=value)
    raise ValueError(f"must be a UUID, its text or its 16 bytes, not {value!r:.80}")


def to_hash(value: object) -> bytes:
    """Convert a block hash, cluster id or public key to 32 bytes. Raises ValueError."""
    with suppress(ValueError):
        raw = bytes.fromhex(value) if isinstance(value, str) else value
        if isinstance(raw, bytes) and len(raw) == _HASH_BYTES:
            return raw
    raise ValueError(f"must be 64 hex digits or 32 bytes, not {value!r:.80}")
