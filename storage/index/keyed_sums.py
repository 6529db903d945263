"""Message authentication codes (MACs) for the index: 64-bit SipHash-2-4.

An unkeyed checksum detects disk corruption but not tampering, because an attacker can recompute it.
SipHash takes 7 µs for 4 KiB, compared with 3 µs for CRC-32 and 16 µs for BLAKE2b.
"""

from hashlib import blake2b
from typing import Final

from nacl.bindings.crypto_shorthash import crypto_shorthash_siphash24

KEY_BYTES: Final = 16
SUM_BYTES: Final = 8
NO_KEY: Final = bytes(KEY_BYTES)
"""The all-zero key. MACs computed with it detect corruption but not tampering."""


def derive_key(secret: bytes, *, purpose: bytes, salt: bytes = b"") -> bytes:
    """Derive a MAC key from `secret` (up to 64 bytes) for one `purpose` (up to 16 bytes).

    An empty secret gives a key that is not secret.
    """
    return blake2b(salt, key=secret, digest_size=KEY_BYTES, person=purpose).digest()


def keyed_sum(key: bytes, data: bytes) -> bytes:
    """Return the MAC of `data` under `key`."""
    return crypto_shorthash_siphash24(data, key)
