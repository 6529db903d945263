"""Parses the pages of an LMDB file without LMDB, so that corrupt data cannot crash the process.

LMDB trusts its pages, and a damaged page can cause an error, wrong data or a fatal signal. Files
that may be damaged are therefore read here, and the caller verifies the results. Only the LMDB 0.9
format of 64-bit little-endian machines is supported.
"""

from __future__ import annotations

import mmap
import os
import struct
from bisect import bisect_right
from functools import partial
from struct import Struct
from typing import TYPE_CHECKING, Final, NamedTuple

from bitnexus.storage.errors import DamagedStoreError, StorageFailedError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

BRANCH: Final = 0x01
LEAF: Final = 0x02
OVERFLOW: Final = 0x04
META_PAGE: Final = 0x08

_PAGE: Final = Struct("<QHHHH")
_NODE: Final = Struct("<HHHH")
_META: Final = Struct("<II8x8x I44x 40xQ QQ")
_ROOT: Final = Struct("<40xQ")
_POINTER: Final = Struct("<H")
_NUMBER: Final = Struct("<Q")
_MAGIC: Final = 0xBEEFC0DE
_VERSION: Final = 1
_BIG: Final = 0x01
_SUB_DATABASE: Final = 0x02
_DEEPEST: Final = 32
_LARGEST_BYTES: Final = 16 << 20
"""The largest row size that is read. Valid rows are far smaller, so more indicates damage."""
_FILE: Final = "data.mdb"
_PAGE_SIZES: Final = tuple(1 << bits for bits in range(8, 16))


class Meta(NamedTuple):
    """Fields of a meta page: the main tree's root page, the last page and the transaction id."""

    root: int
    last_page: int
    transaction: int


class Item(NamedTuple):
    """A key-value pair in a leaf page. For a large value, `value` is its overflow page number."""

    key: bytes
    value: bytes
    size_bytes: int
    flags: int

    @property
    def is_large(self) -> bool:
        """True if the value is stored in overflow pages."""
        return bool(self.flags & _BIG)


class PageFile:
    """A read-only memory map of an LMDB data file."""

    def __init__(self, directory: Path) -> None:
        """Map the data file in `directory`.

        Raises DamagedStoreError if it is missing or empty, or StorageFailedError if unreadable.
        """
        try:
            with (directory / _FILE).open("rb") as file:
                # Map only the current file size, so that every mapped page exists.
                self.raw = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        except ValueError as error:
            raise DamagedStoreError(directory, f"{_FILE} is empty") from error
        except (FileNotFoundError, NotADirectoryError) as error:
            raise DamagedStoreError(directory, f"{_FILE} is missing") from error
        except OSError as error:
            raise StorageFailedError(directory, error) from error
        self.page_bytes = self._find_page_bytes()

    @property
    def count(self) -> int:
        """The number of complete pages in the file."""
        return len(self.raw) // self.page_bytes

    def meta(self, number: int) -> Meta | None:
        """Decode meta page 0 or 1, or return None if it is invalid."""
        start = number * self.page_bytes
        if self.flags(number) != META_PAGE or len(self.raw) < start + _PAGE.size + _META.size:
            return None
        magic, version, page_bytes, root, last_page, transaction = _META.unpack_from(
            self.raw, start + _PAGE.size
        )
        is_valid = (magic, version, page_bytes) == (_MAGIC, _VERSION, self.page_bytes)
        # Transaction ids start at 1, and the id's lowest bit selects the meta page.
        is_valid = is_valid and (transaction == 0 or transaction & 1 == number)
        return Meta(root, last_page, transaction) if is_valid else None

    def flags(self, number: int) -> int:
        """Return a page's type flags, or 0 if it is out of range or has the wrong page number."""
        if not 0 <= number < self.count:
            return 0
        found, _, flags, _, _ = _PAGE.unpack_from(self.raw, number * self.page_bytes)
        return int(flags) if found == number else 0

    def items(self, number: int) -> Iterator[Item]:
        """Yield the items of a leaf page, skipping any that extend beyond the page."""
        start, end = number * self.page_bytes, (number + 1) * self.page_bytes
        for offset in self._offsets(number):
            low, high, flags, key_bytes = _NODE.unpack_from(self.raw, start + offset)
            at = start + offset + _NODE.size
            size_bytes, key = low | high << 16, self.raw[at : at + key_bytes]
            at += key_bytes
            taken = _NUMBER.size if flags & _BIG else size_bytes
            if at + taken <= end:
                yield Item(key, self.raw[at : at + taken], size_bytes, flags)

    def value(self, item: Item) -> bytes:
        """Return an item's value, following overflow pages, or b"" if its size is implausible."""
        if not item.is_large:
            return item.value
        if item.size_bytes > _LARGEST_BYTES:
            return b""
        (first,) = _NUMBER.unpack(item.value)
        start = first * self.page_bytes + _PAGE.size
        return self.raw[start : start + item.size_bytes]

    def below(self, number: int) -> list[int]:
        """Return the pages that a page references: children, overflow pages, database roots."""
        named: list[int] = []
        if self.flags(number) == BRANCH:
            for offset in self._offsets(number):
                low, high, top, _ = _NODE.unpack_from(self.raw, number * self.page_bytes + offset)
                named.append(low | high << 16 | top << 32)
        elif self.flags(number) == LEAF:
            for item in self.items(number):
                if item.is_large:
                    (first,) = _NUMBER.unpack(item.value)
                    count = -(-(item.size_bytes + _PAGE.size) // self.page_bytes)
                    named += range(first, first + count)
                elif item.flags & _SUB_DATABASE:
                    named += _ROOT.unpack(item.value[: _ROOT.size])
        return named

    def find(self, root: int, path: tuple[bytes, ...]) -> bytes | None:
        """Look up `path`, a series of sub-database names and a key. Return None if not found."""
        for depth, key in enumerate(path, 1):
            item = self._find(root, key)
            if item is None:
                return None
            if depth == len(path):
                return self.value(item)
            if not item.flags & _SUB_DATABASE or len(item.value) < _ROOT.size:
                return None
            (root,) = _ROOT.unpack(item.value[: _ROOT.size])
        return None

    def _find(self, page: int, key: bytes) -> Item | None:
        for _ in range(_DEEPEST):
            if self.flags(page) == LEAF:
                return next((item for item in self.items(page) if item.key == key), None)
            if self.flags(page) != BRANCH:
                return None
            below = None
            for offset in self._offsets(page):
                at = page * self.page_bytes + offset
                low, high, top, key_bytes = _NODE.unpack_from(self.raw, at)
                found = self.raw[at + _NODE.size : at + _NODE.size + key_bytes]
                if below is None or found <= key:
                    below = low | high << 16 | top << 32
            if below is None:
                return None
            page = below
        return None

    def _offsets(self, number: int) -> list[int]:
        """Return the node offsets of a page, skipping any that are out of bounds."""
        start = number * self.page_bytes
        (_, _, _, lower, _) = _PAGE.unpack_from(self.raw, start)
        lower = min(lower, self.page_bytes)
        offsets = [
            _POINTER.unpack_from(self.raw, start + at)[0]
            for at in range(_PAGE.size, lower - 1, _POINTER.size)
        ]
        last = self.page_bytes - _NODE.size
        return [offset for offset in offsets if _PAGE.size <= offset <= last]

    def _find_page_bytes(self) -> int:
        """Detect the page size from the first meta page, or from the position of the second."""
        for size in _PAGE_SIZES:
            for start in (0, size):
                at = start + _PAGE.size
                if len(self.raw) >= at + _META.size:
                    magic, version, page_bytes, *_ = _META.unpack_from(self.raw, at)
                    if (magic, version, page_bytes) == (_MAGIC, _VERSION, size):
                        return size
        return 4096


def locate_large_value(file: int, page_bytes: int, *path: bytes) -> int | None:
    """Return the file offset of the large value at `path` (see `PageFile.find`), or None.

    This function takes no lock and uses no transaction, so a concurrent write can make the result
    wrong. The caller must verify the bytes that it reads there. Raises OSError.
    """
    try:
        start_of_file = os.pread(file, page_bytes + _PAGE.size + _META.size, 0)
        metas = (_META.unpack_from(start_of_file, at + _PAGE.size) for at in (0, page_bytes))
        *_, root, _, _ = max(metas, key=lambda meta: meta[-1])
        for name in path[:-1]:
            (root,) = _ROOT.unpack_from(_search(file, page_bytes, root, name).value)
        item = _search(file, page_bytes, root, path[-1])
        first: int = _NUMBER.unpack(item.value)[0]
    except (LookupError, OverflowError, struct.error):
        return None
    return first * page_bytes + _PAGE.size if item.is_large else None


def _search(file: int, page_bytes: int, number: int, key: bytes) -> Item:
    """Find a key in the tree whose root is page `number`. Damage can raise various errors."""
    for _ in range(_DEEPEST):
        page = os.pread(file, page_bytes, number * page_bytes)
        _, _, kind, lower, _ = _PAGE.unpack_from(page)
        offsets = memoryview(page)[_PAGE.size : lower & ~1].cast("H")
        offset = offsets[bisect_right(offsets, key, 1, key=partial(_key_at, page)) - 1]
        low, high, flags, _ = _NODE.unpack_from(page, offset)
        if kind == LEAF and _key_at(page, offset) == key:
            at, size_bytes = offset + _NODE.size + len(key), low | high << 16
            taken = _NUMBER.size if flags & _BIG else size_bytes
            return Item(key, page[at : at + taken], size_bytes, flags)
        if kind != BRANCH:
            break
        number = low | high << 16 | flags << 32
    raise KeyError(key)


def _key_at(page: bytes, offset: int) -> bytes:
    start = offset + _NODE.size
    return page[start : start + _NODE.unpack_from(page, offset)[-1]]
