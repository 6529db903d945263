"""The compiled part: hashes many messages at once, and checks or reads many transactions.

It is built with the package where there is a C compiler. Each function has a twin in Python that
says the same, in `consensus.hashing`, `consensus.fast_codec` and `storage.index`, and is used
where the compiled part is missing. Other threads run while it works. Relies on ctypes, so that
one file serves all versions of Python.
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
    """Load the compiled part, if it was built."""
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
    except (OSError, AttributeError):  # built for another system, or from other sources
        return None
    library.ledger_find_users.restype = ctypes.c_size_t
    return library


LIBRARY: Final = _load()
"""None where it is missing."""


class Users(NamedTuple):
    """The users of some transactions."""

    joined: bytes
    """The transactions, or the bodies with them, behind each other."""
    borders: bytes
    """Two numbers for each: where its user's id begins in there, and where it ends."""

    def names(self) -> list[str]:
        """Return the user's id of each."""
        joined, borders = self.joined, array("I", self.borders)
        pairs = zip(borders[::2], borders[1::2], strict=True)
        return [joined[start:end].decode() for start, end in pairs]


class Heads(NamedTuple):
    """The beginnings of some transactions, each part of all of them behind each other."""

    ids: bytes
    user_hashes: bytes
    """SHA-256 of each user's id."""
    kind_sums: bytes
    """CRC-32 of each kind, as 32 bits in the machine's byte order."""
    users: Users


def hash_leaves(library: ctypes.CDLL, leaves: Sequence[bytes], *, wants_root: bool) -> bytes:
    """Return the hashes of the leaves of a Merkle tree; the root in the place of the first."""
    hashes = ctypes.create_string_buffer(_HASH_BYTES * len(leaves))
    joined, sizes = b"".join(leaves), array("I", map(len, leaves)).tobytes()
    if not library.ledger_hash_leaves(joined, sizes, len(leaves), wants_root, hashes):
        raise MemoryError
    return hashes.raw


def find_users(library: ctypes.CDLL, transactions: Sequence[bytes]) -> Users | None:
    """Find the users of transactions that are canonical and of no reserved kind, or None."""
    joined, sizes = b"".join(transactions), array("I", map(len, transactions)).tobytes()
    borders = ctypes.create_string_buffer(2 * len(sizes))
    count = library.ledger_find_users(joined, sizes, len(transactions), borders)
    return Users(joined, borders.raw) if count == len(transactions) else None


def find_starts(library: ctypes.CDLL, body: bytes, count: int) -> Sequence[int] | None:
    """Find where a body's transactions begin, and where it ends; None unless it has `count`."""
    starts = ctypes.create_string_buffer(_NUMBER_BYTES * (count + 1))
    is_found = library.ledger_find_starts(body, len(body), count, starts)
    return array("I", starts.raw) if is_found else None


def read_heads(library: ctypes.CDLL, bodies: Sequence[bytes], count: int) -> Heads | None:
    """Read the transactions' beginnings in bodies; None unless they are `count` canonical ones."""
    joined = b"".join(bodies)
    ids = ctypes.create_string_buffer(_ID_BYTES * count)
    borders, kinds = (ctypes.create_string_buffer(each * _NUMBER_BYTES * count) for each in (2, 1))
    if not library.ledger_read_heads(joined, len(joined), count, ids, borders, kinds):
        return None
    hashes = ctypes.create_string_buffer(_HASH_BYTES * count)
    if not library.ledger_hash_slices(joined, borders, count, hashes):
        raise MemoryError
    return Heads(ids.raw, hashes.raw, kinds.raw, Users(joined, borders.raw))
