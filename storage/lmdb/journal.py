"""The format of the journal, which makes a small write durable with one sync.

The journal is a large value in an LMDB file. LMDB never moves the pages of a value that it does not
change, so the journal overwrites them in place. It is therefore copied, replaced and deleted
together with the commit that it continues.

A record has the rows of one write. It starts on a new page, so a torn write cannot damage an
earlier record. A damaged last record would look like a torn record, so every page is stored twice,
as a *pair*. The copies are in different halves of the journal, because a disk receives adjacent
pages in one write request, which it can lose. A page begins with these little-endian fields:

    u64  the token, which changes whenever a commit takes over the journal's rows
    u16  the number of this pair
    u16  zero, because LMDB's pages have their flags here
    u16  the first pair of the record
    u16  the pair after the record
    u16  the length of this page's part of the record, which is msgpack [[database, key, value]]
    u32  the CRC-32 of these fields and that part

Pairs 0 and 1 have no record. The commit that introduces a token also writes an empty page with that
token to one of them, which distinguishes an empty journal from a missing or older journal.
"""

import errno
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple
from zlib import crc32

import msgspec

from bitnexus.storage.errors import DamagedStoreError

PAIRS: Final = 128
"""With this many pairs, less than 1% of the smallest writes need a commit."""
FIRST_PAIR: Final = 2
_FIELDS: Final = Struct("<QH2xHHH")
_CHECKSUM: Final = Struct("<I")
_HEAD_BYTES: Final = _FIELDS.size + _CHECKSUM.size
_PAGE_NUMBER: Final = Struct("<Q")

type JournalRow = tuple[str | None, bytes, bytes]
"""The name of a sub-database, or None for the main database, and a key and its value."""

_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(list[JournalRow])


class JournalPlace(msgspec.Struct, array_like=True, frozen=True):
    """Identifies the records that continue a commit."""

    offset: int
    """The position of pair 0 in the file."""
    page_bytes: int
    token: int

    def following(self) -> JournalPlace:
        """Return the place for the commit that takes over these records."""
        return JournalPlace(self.offset, self.page_bytes, self.token + 1)


class _Page(NamedTuple):
    first: int
    end: int
    part: bytes


class Journal:
    """Reads or appends the records of one place. Any method may raise OSError."""

    def __init__(
        self, directory: Path, place: JournalPlace, read_at: Callable[[int, int], bytes]
    ) -> None:
        """`read_at` takes a length and an offset, like `os.pread`."""
        self.place = place
        self._directory = directory
        self._read_at = read_at
        self._end = FIRST_PAIR
        """The pair after the last record that this object has read or written."""
        self._last_read: list[_Page] = []
        """The pages of the last record that `read` has returned."""

    @property
    def used_bytes(self) -> int:
        """The size of the records so far, which is more than their rows need in LMDB."""
        return (self._end - FIRST_PAIR) * 2 * self.place.page_bytes

    def check_token(self) -> None:
        """Raise DamagedStoreError unless the journal belongs to its commit."""
        if self._read_page(self.place.token % FIRST_PAIR) is None:
            what = "its journal is missing or does not belong to its last commit"
            raise DamagedStoreError(self._directory, what)

    def read_all(self) -> list[JournalRow]:
        """Like `read`, but also raise DamagedStoreError if a record follows a lost record."""
        pages = filter(None, map(self._find_page, range(FIRST_PAIR, PAIRS)))
        last_start = max((page.first for page in pages), default=FIRST_PAIR)
        rows = self.read()
        if self._end < last_start:
            raise DamagedStoreError(self._directory, "its journal has lost a record")
        return rows

    def read(self) -> list[JournalRow]:
        """Return the rows of the complete records that were appended since the last call.

        Raises DamagedStoreError if the end of the file hides the next record.
        """
        rows: list[JournalRow] = []
        pages: list[_Page] = []
        for pair in range(self._end, PAIRS):
            if (page := self._read_page(pair)) is None:
                break
            pages.append(page)
            if pair + 1 == page.end:
                rows += self._decode(b"".join(page.part for page in pages))
                self._last_read = pages
                pages = []
                self._end = page.end
        return rows

    def has_last_record(self) -> bool:
        """Return False if the file has lost both copies of the last page that was appended."""
        return self._end == FIRST_PAIR or self._read_page(self._end - 1) is not None

    def write_token(self, file: int) -> None:
        """Write the token's page. The commit that introduces the token syncs it."""
        pair = self.place.token % FIRST_PAIR
        self._write(file, [_Page(pair, pair + 1, b"")])

    def append(self, file: int, rows: Sequence[JournalRow]) -> bool:
        """Append a record and sync it. Return False without writing if the record does not fit."""
        record = _ENCODER.encode(rows)
        part_bytes = self.place.page_bytes - _HEAD_BYTES
        parts = [record[start : start + part_bytes] for start in range(0, len(record), part_bytes)]
        first = self._end
        end = first + len(parts)
        if end > PAIRS:
            return False
        self._write(file, [_Page(first, end, part) for part in parts])
        os.fdatasync(file)
        self._end = end
        return True

    def repeat_last_record(self, file: int) -> None:
        """Write and sync the last record that `read` has returned.

        If its first sync has failed, Linux still serves its pages, but a later sync skips them.
        """
        if self._last_read:
            self._write(file, self._last_read)
        os.fdatasync(file)

    def _write(self, file: int, pages: Sequence[_Page]) -> None:
        """Write both copies of a record's pages."""
        first = pages[0].first
        raw = b"".join(self._encode_page(pair, page) for pair, page in enumerate(pages, first))
        for offset in self._offsets_of(first):
            self._overwrite(file, raw, offset)

    def _overwrite(self, file: int, raw: bytes, offset: int) -> None:
        """Overwrite pages, unless a damaged free list has given one of them to LMDB."""
        page_bytes = self.place.page_bytes
        before = self._read_exactly(len(raw), offset)
        for start in range(0, len(raw), page_bytes):
            if _PAGE_NUMBER.unpack_from(before, start)[0] == (offset + start) // page_bytes:
                raise DamagedStoreError(self._directory, "its journal overlaps other data")
        if os.pwrite(file, raw, offset) != len(raw):
            raise OSError(errno.EIO, "a write to the journal was incomplete")

    def _encode_page(self, pair: int, page: _Page) -> bytes:
        fields = _FIELDS.pack(self.place.token, pair, page.first, page.end, len(page.part))
        checksum = _CHECKSUM.pack(crc32(page.part, crc32(fields)))
        return (fields + checksum + page.part).ljust(self.place.page_bytes, b"\0")

    def _read_page(self, pair: int) -> _Page | None:
        """Like `_find_page`, but raise DamagedStoreError if the file lacks the first copy."""
        first, second = self._offsets_of(pair)
        page = self._decode_page(pair, self._read_exactly(self.place.page_bytes, first))
        return page or self._decode_page(pair, self._read_at(self.place.page_bytes, second))

    def _find_page(self, pair: int) -> _Page | None:
        """Return an intact copy of a pair's page if it has the token of this place."""
        for offset in self._offsets_of(pair):
            if page := self._decode_page(pair, self._read_at(self.place.page_bytes, offset)):
                return page
        return None

    def _decode_page(self, pair: int, raw: bytes) -> _Page | None:
        if len(raw) < _HEAD_BYTES:
            return None
        token, number, first, end, size_bytes = _FIELDS.unpack_from(raw)
        if (token, number) != (self.place.token, pair):
            return None
        part = raw[_HEAD_BYTES : _HEAD_BYTES + size_bytes]
        if _CHECKSUM.unpack_from(raw, _FIELDS.size)[0] != crc32(part, crc32(raw[: _FIELDS.size])):
            return None
        return _Page(first, end, part)

    def _decode(self, record: bytes) -> list[JournalRow]:
        try:
            return _DECODER.decode(record)
        except msgspec.DecodeError as error:
            what = f"a record of its journal cannot be decoded: {error}"
            raise DamagedStoreError(self._directory, what) from error

    def _read_exactly(self, size_bytes: int, offset: int) -> bytes:
        raw = self._read_at(size_bytes, offset)
        if len(raw) < size_bytes:
            raise DamagedStoreError(self._directory, "its journal is truncated")
        return raw

    def _offsets_of(self, pair: int) -> tuple[int, int]:
        """Return the positions of a pair's two copies in the file."""
        first = self.place.offset + pair * self.place.page_bytes
        return first, first + PAIRS * self.place.page_bytes
