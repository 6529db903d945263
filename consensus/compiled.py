"""ctypes bindings for the optional C library, which hashes, validates and parses in bulk.

The library is built with the package if a C compiler is available. Each function has an equivalent
Python fallback in `consensus.hashing`, `consensus.fast_codec` or `storage.index`. Calls release the
GIL. With ctypes, one build works for every Python version.
"""

from __future__ import annotations

import ctypes
from array import array
from importlib.util import find_spec
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

_HASH_BYTES: Final = 32
_ID_BYTES: Final = 16
_NUMBER_BYTES: Final = 4


def _load() -> ctypes.CDLL | None:
    """Load the C library, or return None if it is missing or unusable."""
    spec = find_spec(f"{__package__}._compiled")
    if spec is None or spec.origin is None:
        return None
    messages = (ctypes.c_char_p, ctypes.c_char_p, ctypes.c_size_t)
    bodies = (ctypes.c_char_p, ctypes.c_size_t, ctypes.c_size_t)
    try:
        library = ctypes.CDLL(spec.origin)
        library.ledger_hash_leaves.argtypes = (*messages, ctypes.c_int, ctypes.c_char_p)
        library.ledger_find_users.argtypes = (*messages, ctypes.c_char_p)
        library.ledger_find_starts.argtypes = (*bodies, ctypes.c_char_p)
        library.ledger_read_heads.argtypes = (*bodies, *(ctypes.c_char_p,) * 3)
        library.ledger_hash_slices.argtypes = (*messages, ctypes.c_char_p)
    except (OSError, AttributeError):  # built for another platform or from other sources
        return None
    library.ledger_find_users.restype = ctypes.c_size_t
    return library


LIBRARY: Final = _load()
"""The C library, or None if it is not available."""


class Users(NamedTuple):
    """The locations of the user ids in a batch of transactions."""

    joined: bytes
    """The concatenated transactions or block bodies."""
    borders: bytes
    """The start and end offset of each user id in `joined`, as native u32 pairs."""

    def names(self) -> list[str]:
        """Return the user id of each transaction."""
        joined, borders = self.joined, array("I", self.borders)
        pairs = zip(borders[::2], borders[1::2], strict=True)
        return [joined[start:end].decode() for start, end in pairs]


class Heads(NamedTuple):
    """The leading fields of a batch of transactions, with one concatenated buffer per field."""

    ids: bytes
    user_hashes: bytes
    """SHA-256 of each user's id."""
    kind_sums: bytes
    """CRC-32 of each kind, as 32 bits in the machine's byte order."""
    users: Users


def hash_leaves(library: ctypes.CDLL, leaves: Sequence[bytes], *, wants_root: bool) -> bytes:
    """Return the concatenated leaf hashes. With `wants_root`, the first hash is the root."""
    hashes = ctypes.create_string_buffer(_HASH_BYTES * len(leaves))
    joined, sizes = b"".join(leaves), array("I", map(len, leaves)).tobytes()
    if not library.ledger_hash_leaves(joined, sizes, len(leaves), wants_root, hashes):
        raise MemoryError
    return hashes.raw


def find_users(library: ctypes.CDLL, transactions: Sequence[bytes]) -> Users | None:
    """Locate the user ids. Return None if a transaction is invalid or has a reserved kind."""
    joined, sizes = b"".join(transactions), array("I", map(len, transactions)).tobytes()
    borders = ctypes.create_string_buffer(2 * len(sizes))
    count = library.ledger_find_users(joined, sizes, len(transactions), borders)
    return Users(joined, borders.raw) if count == len(transactions) else None


def find_starts(library: ctypes.CDLL, body: bytes, count: int) -> Sequence[int] | None:
    """Return the transaction offsets and the body size, or None if the count is not `count`."""
    starts = ctypes.create_string_buffer(_NUMBER_BYTES * (count + 1))
    is_found = library.ledger_find_starts(body, len(body), count, starts)
    return array("I", starts.raw) if is_found else None


def read_heads(library: ctypes.CDLL, bodies: Sequence[bytes], count: int) -> Heads | None:
    """Read the leading fields of `count` transactions. Return None if `bodies` is malformed."""
    joined = b"".join(bodies)
    ids = ctypes.create_string_buffer(_ID_BYTES * count)
    borders, kinds = (ctypes.create_string_buffer(each * _NUMBER_BYTES * count) for each in (2, 1))
    if not library.ledger_read_heads(joined, len(joined), count, ids, borders, kinds):
        return None
    hashes = ctypes.create_string_buffer(_HASH_BYTES * count)
    if not library.ledger_hash_slices(joined, borders, count, hashes):
        raise MemoryError
    return Heads(ids.raw, hashes.raw, kinds.raw, Users(joined, borders.raw))
