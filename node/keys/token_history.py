"""The place in the chain of every token that was ever issued or revoked.

A node keeps this history for its whole life, so the history has no Python object per token. Such
objects would take several times the 112 bytes of a token's row and its two index entries.
"""

import secrets
import struct
from collections import defaultdict
from hashlib import blake2b
from typing import Final, NamedTuple

from bitnexus.storage.index.recent import Place

_KEY_BYTES: Final = 16
_BUCKETS: Final = 4096
_PAGE_ROWS: Final = 256
"""Rows are kept in pages, because one growing buffer would leave large gaps in the heap."""
_NUMBER: Final = struct.Struct("<I")
_ROW: Final = struct.Struct(f"<32s{_KEY_BYTES}sQIQI")
"""The digest, the key of the name, and the places of the issue and of the revocation."""
_NOWHERE: Final = Place(0, 0)
_NO_NAME: Final = bytes(_KEY_BYTES)
_SECRET: Final = secrets.token_bytes(16)


class TokenPlaces(NamedTuple):
    """The records of one token. `number` is the token's position in the history."""

    number: int
    digest: bytes
    issued: Place | None
    revoked: Place | None


class TokenHistory:
    """The tokens in the order of their first records."""

    def __init__(self) -> None:
        self._pages: list[bytearray] = []
        self._count = 0
        self._by_digest = _PackedIndex()
        self._by_name = _PackedIndex()

    def __len__(self) -> int:
        """Return the number of tokens."""
        return self._count

    def at(self, number: int) -> TokenPlaces:
        """Return the token with this number, which must exist."""
        digest, _, *places = _ROW.unpack(self._row(number))
        issued, revoked = Place(*places[:2]), Place(*places[2:])
        return TokenPlaces(
            number,
            digest,
            None if issued == _NOWHERE else issued,
            None if revoked == _NOWHERE else revoked,
        )

    def find(self, digest: bytes) -> TokenPlaces | None:
        """Return the token with this digest, or None."""
        number = self._by_digest.get(_key(digest))
        return None if number is None else self.at(number)

    def newest(self, name: str) -> TokenPlaces | None:
        """Return the token with this name that was changed last, or None."""
        number = self._by_name.get(_key(name.encode()))
        return None if number is None else self.at(number)

    def add(self, digest: bytes, name: str | None, issued: Place = _NOWHERE) -> int:
        """Append a token with a new digest, and return its number."""
        number, name_key = len(self), _NO_NAME if name is None else _key(name.encode())
        if number % _PAGE_ROWS == 0:
            self._pages.append(bytearray(_PAGE_ROWS * _ROW.size))
        self._count += 1
        self._row(number)[:] = _ROW.pack(digest, name_key, *issued, *_NOWHERE)
        self._by_digest.put(_key(digest), number)
        self._note_newest(name_key, number)
        return number

    def revoke(self, number: int, place: Place) -> None:
        """Record the place of a token's revocation."""
        digest, name_key, *places = _ROW.unpack(self._row(number))
        self._row(number)[:] = _ROW.pack(digest, name_key, *places[:2], *place)
        self._note_newest(name_key, number)

    def _row(self, number: int) -> memoryview:
        page, row = divmod(number, _PAGE_ROWS)
        return memoryview(self._pages[page])[row * _ROW.size : (row + 1) * _ROW.size]

    def _note_newest(self, name_key: bytes, number: int) -> None:
        if name_key != _NO_NAME:
            self._by_name.put(name_key, number)


class _PackedIndex:
    """Maps results of `_key` to numbers. Each bucket is a string of keys with their numbers."""

    def __init__(self) -> None:
        self._buckets: defaultdict[int, bytearray] = defaultdict(bytearray)

    def get(self, key: bytes) -> int | None:
        bucket = self._buckets[hash(key) % _BUCKETS]
        at = bucket.find(key)
        return None if at < 0 else _NUMBER.unpack_from(bucket, at + _KEY_BYTES)[0]

    def put(self, key: bytes, number: int) -> None:
        bucket = self._buckets[hash(key) % _BUCKETS]
        if (at := bucket.find(key)) < 0:
            bucket += key + _NUMBER.pack(number)
        else:
            _NUMBER.pack_into(bucket, at + _KEY_BYTES, number)


def _key(value: bytes) -> bytes:
    """Hash a value with a secret, so that no caller can make it match other bytes of a bucket."""
    return blake2b(value, digest_size=_KEY_BYTES, key=_SECRET).digest()
