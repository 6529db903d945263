"""Makes a transaction's id of a user and a reference of their own, so that it is recorded once.

Imports take the references of a file this way, and HTTP the `Idempotency-Key` of a request: the
same reference of the same user is the same transaction, and two users may both have a reference
`1`. Relies on nothing.
"""

from __future__ import annotations

import hashlib
from typing import Final

import msgspec

_VERSION_8: Final = 0x80
_VARIANT: Final = 0x80


def uuid8(digest: bytes) -> bytes:
    """A UUID of the kind that an application makes as it likes (RFC 9562 §5.8), of a digest."""
    raw = bytearray(digest[:16])
    raw[6] = raw[6] & 0x0F | _VERSION_8
    raw[8] = raw[8] & 0x3F | _VARIANT
    return bytes(raw)


def is_uuid8(identifier: bytes) -> bool:
    """Return whether an id has the form of a derived id (UUID version 8)."""
    return identifier[6] & 0xF0 == _VERSION_8 and identifier[8] & 0xC0 == _VARIANT


def id_of_reference(user_id: str, reference: str) -> bytes:
    """The id that follows from a user and a reference of their own, wherever it comes from."""
    text = msgspec.msgpack.encode(("reference", user_id, reference))
    return uuid8(hashlib.sha256(text).digest())
