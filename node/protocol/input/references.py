"""Derives a transaction id from a user id and a reference, such as an idempotency key.

The same user and reference always give the same id, so the transaction is recorded only once.
Different users can use the same reference. Imports and `Idempotency-Key` both use this scheme.
"""

import hashlib
from typing import Final

import msgspec

_VERSION_8: Final = 0x80
_VARIANT: Final = 0x80


def uuid8(digest: bytes) -> bytes:
    """Convert a digest to a version 8 (custom) UUID, as defined in RFC 9562 §5.8."""
    raw = bytearray(digest[:16])
    raw[6] = raw[6] & 0x0F | _VERSION_8
    raw[8] = raw[8] & 0x3F | _VARIANT
    return bytes(raw)


def is_uuid8(identifier: bytes) -> bool:
    """Return whether an id has the form of a derived id (UUID version 8)."""
    return identifier[6] & 0xF0 == _VERSION_8 and identifier[8] & 0xC0 == _VARIANT


def id_of_reference(user_id: str, reference: str) -> bytes:
    """Derive the transaction id for a user's reference or idempotency key."""
    text = msgspec.msgpack.encode(("reference", user_id, reference))
    return uuid8(hashlib.sha256(text).digest())
