"""Parses the pages of an LMDB file without LMDB, so that corrupt data cannot crash the process.

LMDB trusts its pages, and a damaged page can cause an error, wrong data or a fatal signal. Files
that may be damaged are therefore read here, and the caller verifies the results. Only the LMDB 0.9
format of 64-bit little-endian machines is supported.
"""

import mmap
import os
import struct
from bisect import bisect_right
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

from bitnexus.storage.errors import DamagedStoreError, StorageFailedError

BRANCH: Final = 0x01
LEAF: Final = 0x02
OVERFLOW: Final = 0x04
META_PAGE: Final = 0x08

BIG: Final = 0x01
SUB_DATABASE: Final = 0x02
"""The flags of a row whose value is in overflow pages, or is the record of a tree."""

_PAGE: Final = Struct("<QHHHH")
_NODE: Final = Struct("<HHHH")
_META: Final = Struct("<II8x8x I44x 40xQ QQ")
_ROOT: Final = Struct("<40xQ")
_TREE: Final = Struct("<IHHQQQQQ")
TREE_BYTES: Final = _TREE.size
_FREE_TREE_AT: Final = 40
_OVERFLOW_COUNT: Final = Struct("<12xI")
_NO_PAGE: Final = (1 << 64) - 1
_POINTER: Final = Struct("<H")
_NUMBER: Final = Struct("<Q")
_MAGIC: Final = 0xBEEFC0DE
_VERSION: Final = 1
_DEEPEST: Final = 32
_LARGEST_BYTES: Final = 16 << 20
"""The largest row size that is read. Valid rows are far smaller, so more indicates damage."""
_FILE: Final = "data.mdb"
_PAGE_SIZES: Final = tuple(1 << bits for bits in range(8, 16))


class Tree(NamedTuple):
    """The record of a B-tree: the free list, the main database or a sub-database."""

    pad: int
    flags: int
    depth: int
    branch_pages: int
    leaf_pages: int
    overflow_pages: int
    entries: int
    root: int

    @classmethod
    def decode(cls, raw: bytes) -> Tree:
        """Decode a record of `TREE_BYTES` bytes."""
        return cls(*_TREE.unpack(raw))

    @property
    def page_count(self) -> int:
        """The number of pages that the tree uses."""
        return self.branch_pages + self.leaf_pages + self.overflow_pages

    @property
    def is_empty(self) -> bool:
        """True if the tree has no root page."""
        return self.root == _NO_PAGE


class Meta(NamedTuple):
    """Fields of a meta page: its two trees, the last page and the transaction id."""

    free: Tree
    main: Tree
    last_page: int
    transaction: int

    @property
    def root(self) -> int:
        """The root page of the main database."""
        return self.main.root


class Item(NamedTuple):
    """A key-value pair in a leaf page. For a large value, `value` is its overflow page number."""

    key: bytes
    value: bytes
    size_bytes: int
    flags: int

    @property
    def is_large(self) -> bool:
        """True if the value is stored in overflow pages."""
        return bool(self.flags & BIG)

    @property
    def child(self) -> int:
        """The page that an item of a branch page points at."""
        return self.size_bytes | self.flags << 32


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
        self.directory = directory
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
        magic, version, page_bytes, _, last_page, transaction = _META.unpack_from(
            self.raw, start + _PAGE.size
        )
        is_valid = (magic, version, page_bytes) == (_MAGIC, _VERSION, self.page_bytes)
        # Transaction ids start at 1, and the id's lowest bit selects the meta page.
        is_valid = is_valid and (transaction == 0 or transaction & 1 == number)
        free, main = (
            Tree.decode(self.raw[at : at + TREE_BYTES])
            for at in (start + _FREE_TREE_AT, start + _FREE_TREE_AT + TREE_BYTES)
        )
        return Meta(free, main, last_page, transaction) if is_valid else None

    def stray_transaction(self, number: int) -> int | None:
        """Return the transaction id of a meta page that was written to this page by mistake."""
        own, kind = self.header(number)
        if kind != META_PAGE or own == number:
            return None
        magic, *_, transaction = _META.unpack_from(self.raw, number * self.page_bytes + _PAGE.size)
        return int(transaction) if magic == _MAGIC and own == transaction & 1 else None

    def metas(self) -> list[Meta]:
        """Return the valid meta pages, oldest first."""
        return sorted(filter(None, map(self.meta, (0, 1))), key=lambda meta: meta.transaction)

    def newest_meta(self) -> Meta:
        """Return the current meta page. Raises DamagedStoreError if either page is damaged."""
        for number in (0, 1):
            if self.meta(number) is None:
                raise DamagedStoreError(self.directory, f"its meta page {number} is invalid")
        older, newer = self.metas()
        if newer.transaction - older.transaction > 1:
            what = "its meta pages are not from consecutive writes"
            raise DamagedStoreError(self.directory, what)
        return newer

    def flags(self, number: int) -> int:
        """Return a page's type flags, or 0 if it is out of range or has the wrong page number."""
        own, flags = self.header(number)
        return flags if own == number else 0

    def header(self, number: int) -> tuple[int, int]:
        """Return the page number and the flags in a page's header, or zeros beyond the file."""
        if not 0 <= number < self.count:
            return 0, 0
        own, _, flags, _, _ = _PAGE.unpack_from(self.raw, number * self.page_bytes)
        return own, flags

    def items(self, number: int) -> Iterator[Item]:
        """Yield the items of a leaf page, skipping any that extend beyond the page."""
        start, end = number * self.page_bytes, (number + 1) * self.page_bytes
        for offset in self._offsets(number):
            low, high, flags, key_bytes = _NODE.unpack_from(self.raw, start + offset)
            at = start + offset + _NODE.size
            size_bytes, key = low | high << 16, self.raw[at : at + key_bytes]
            at += key_bytes
            taken = _NUMBER.size if flags & BIG else size_bytes
            if at + taken <= end:
                yield Item(key, self.raw[at : at + taken], size_bytes, flags)

    def checked_items(self, number: int, kind: int) -> list[Item]:
        """Return the items of a leaf or branch page. Raises DamagedStoreError.

        LMDB keeps a page compact, so its items must fill its end without a gap or an overlap.
        """
        invalid = DamagedStoreError(self.directory, f"page {number} is invalid")
        if self.flags(number) != kind:
            raise invalid
        page = self.raw[number * self.page_bytes : (number + 1) * self.page_bytes]
        _, _, _, lower, upper = _PAGE.unpack_from(page)
        if lower & 1 or not _PAGE.size < lower <= upper <= self.page_bytes:
            raise invalid
        offsets = memoryview(page)[_PAGE.size : lower].cast("H").tolist()
        items, end = {}, upper
        for offset in sorted(offsets):
            if offset != end or offset + _NODE.size > self.page_bytes:
                raise invalid
            low, high, flags, key_bytes = _NODE.unpack_from(page, offset)
            size_bytes, key_at = low | high << 16, offset + _NODE.size
            end = value_at = key_at + key_bytes
            if kind == LEAF:
                end += _NUMBER.size if flags & BIG else size_bytes
            items[offset] = Item(page[key_at:value_at], page[value_at:end], size_bytes, flags)
            end += end & 1
        if end != self.page_bytes:
            raise invalid
        return [items[offset] for offset in offsets]

    def extent(self, item: Item) -> range:
        """Return the overflow pages of a large value."""
        (first,) = _NUMBER.unpack(item.value)
        return range(first, first - (item.size_bytes + _PAGE.size) // -self.page_bytes)

    def overflow_count(self, number: int) -> int:
        """Return the page count in the header of an overflow page, or 0 for any other page."""
        if self.flags(number) != OVERFLOW:
            return 0
        count: int = _OVERFLOW_COUNT.unpack_from(self.raw, number * self.page_bytes)[0]
        return count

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
                    named += self.extent(item)
                elif item.flags & SUB_DATABASE:
                    named += _ROOT.unpack(item.value[: _ROOT.size])
        return named

    def find(self, root: int, path: tuple[bytes, ...]) -> bytes | None:
        """Look up `path`, a series of sub-database names and a key. Return None if not found."""
        item = self.find_item(root, path)
        return None if item is None else self.value(item)

    def find_item(self, root: int, path: tuple[bytes, ...]) -> Item | None:
        """Like `find`, but return the item instead of its value."""
        for name in path[:-1]:
            item = self._find(root, name)
            if item is None or not item.flags & SUB_DATABASE or len(item.value) < _ROOT.size:
                return None
            (root,) = _ROOT.unpack(item.value[: _ROOT.size])
        return self._find(root, path[-1])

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
    except LookupError, OverflowError, struct.error:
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
            taken = _NUMBER.size if flags & BIG else size_bytes
            return Item(key, page[at : at + taken], size_bytes, flags)
        if kind != BRANCH:
            break
        number = low | high << 16 | flags << 32
    raise KeyError(key)


def _key_at(page: bytes, offset: int) -> bytes:
    start = offset + _NODE.size
    return page[start : start + _NODE.unpack_from(page, offset)[-1]]
