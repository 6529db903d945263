"""Checks the pages that a write will change, without reading the rest of the file.

A write copies each page on the path to its key, frees the original, and takes new pages from the
free list. LMDB verifies none of these pages, so a write on a damaged path can overwrite live data.
The check covers the free list, the main database, and the paths to the given keys. It includes the
neighbours of each page on a path, because a deletion merges neighbours.
"""

import struct
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from bitnexus.storage.errors import DamagedStoreError
from bitnexus.storage.lmdb.pages import (
    BIG,
    BRANCH,
    LEAF,
    SUB_DATABASE,
    TREE_BYTES,
    Item,
    Meta,
    PageFile,
    Tree,
)


class KeyRange(NamedTuple):
    """The keys from `first` to `last`, inclusive."""

    first: bytes = b""
    last: bytes = b"\xff" * 512  # longer than any key of LMDB

    def overlaps(self, low: bytes, beyond: bytes) -> bool:
        """Return True if the range has a key that is at least `low` and less than `beyond`."""
        return self.first < beyond and low <= self.last


ALL_KEYS: Final = KeyRange()
_META_PAGES: Final = 2
_INTEGER_KEYS: Final = 0x08
_NUMBER_BYTES: Final = 8
_DEEPEST: Final = 32
_COMPARED_BYTES: Final = 32
"""Enough of a block's body to include the id of its first transaction."""


def check_paths(pages: PageFile, meta: Meta, keys: Mapping[str, Sequence[KeyRange]]) -> None:
    """Raise DamagedStoreError unless a write to `keys`, by sub-database, is safe."""
    walk = _Walk(pages)
    for free_pages in walk.free_lists(meta):
        walk.extents += [(page, 1) for page in free_pages]
    counted = _META_PAGES + sum(count for _, count in walk.extents) + meta.main.page_count
    trees = walk.sub_databases(meta)
    counted += sum(tree.page_count for tree in trees.values())
    walk.require(counted == meta.last_page + 1, "its page counts do not add up")
    for name, ranges in keys.items():
        walk.require(name.encode() in trees, f"its database {name} is missing")
        for item in walk.items(trees[name.encode()], ranges):
            walk.require(item.flags in {0, BIG}, f"a row of {name} has invalid flags")
    extents = [(0, _META_PAGES), *sorted(walk.extents), (meta.last_page + 1, 0)]
    for (first, count), (following, _) in pairwise(extents):
        walk.require(first + count <= following, f"page {first} is used twice or is out of range")


def check_overwrite(pages: PageFile, rows: Sequence[tuple[str, bytes, bytes | None]]) -> None:
    """Raise DamagedStoreError unless each (sub-database, key, value) can replace a damaged row.

    The write frees the pages of a large value, so these pages must belong to that row alone.
    """
    meta = pages.newest_meta()
    keys: dict[str, list[KeyRange]] = {}
    for name, key, _ in rows:
        keys.setdefault(name, []).append(KeyRange(key, key))
    check_paths(pages, meta, keys)
    for name, key, value in rows:
        item = pages.find_item(meta.root, (name.encode(), key))
        if item is None or not item.is_large:
            continue
        extent = pages.extent(item)
        start = zip(pages.value(item), (value or b"")[:_COMPARED_BYTES], strict=False)
        is_other_row = sum(stored != right for stored, right in start) > 1
        if is_other_row or any(map(pages.flags, extent[1:])):
            what = f"the large value at page {extent.start} overlaps other data"
            raise DamagedStoreError(pages.directory, what)


def next_roots(pages: PageFile, meta: Meta) -> list[int]:
    """Return the pages on which the write after `meta` may have put the main database's root.

    That root is the first page that a write allocates. LMDB takes the lowest page of the oldest
    free list, or extends the file if a reader still uses that list. Raises DamagedStoreError.
    """
    oldest = next(filter(None, _Walk(pages).free_lists(meta)), ())
    return [*oldest[-1:], meta.last_page + 1]


def unused_pages(pages: PageFile, meta: Meta) -> Iterator[int]:
    """Yield every page that the write after `meta` may have used. Raises DamagedStoreError."""
    for numbers in _Walk(pages).free_lists(meta):
        yield from numbers
    yield from range(meta.last_page + 1, pages.count)


class _Walk:
    """Descends the trees of one file, and records the pages that they use."""

    def __init__(self, pages: PageFile) -> None:
        self._pages = pages
        self.extents: list[tuple[int, int]] = []
        """The first page and the page count of each page or large value that the walk has seen."""

    def require(self, is_true: bool, what: str) -> None:  # noqa: FBT001 - like an assertion
        """Raise DamagedStoreError unless the condition is true."""
        if not is_true:
            raise DamagedStoreError(self._pages.directory, what)

    def free_lists(self, meta: Meta) -> Iterator[tuple[int, ...]]:
        """Yield the descending page numbers that each write has freed, oldest write first."""
        for item in self.items(meta.free, [ALL_KEYS], flags=_INTEGER_KEYS):
            what = "its free list is invalid"
            self.require(len(item.key) == _NUMBER_BYTES and item.flags in {0, BIG}, what)
            self.require(0 < int.from_bytes(item.key, "little") <= meta.transaction, what)
            value = self._pages.value(item)
            count = int.from_bytes(value[:_NUMBER_BYTES], "little")
            self.require(len(value) == (count + 1) * _NUMBER_BYTES, what)
            numbers = struct.unpack_from(f"<{count}Q", value, _NUMBER_BYTES)
            self.require(all(high > low for high, low in pairwise(numbers)), what)
            yield numbers

    def sub_databases(self, meta: Meta) -> dict[bytes, Tree]:
        """Return the trees that the main database lists, by name."""
        trees = {}
        for item in self.items(meta.main, [ALL_KEYS]):
            if item.flags not in {0, BIG}:
                is_tree = item.flags == SUB_DATABASE and item.size_bytes == TREE_BYTES
                self.require(is_tree, "its list of databases is invalid")
                trees[item.key] = Tree.decode(item.value)
        return trees

    def items(self, tree: Tree, ranges: Sequence[KeyRange], *, flags: int = 0) -> Iterator[Item]:
        """Check the paths to `ranges`, and yield the rows of the leaves that the check reads."""
        what = f"the tree at page {tree.root} is invalid"
        self.require(tree.flags == flags and tree.depth <= _DEEPEST, what)
        self.require(bool(flags) or not tree.pad, what)  # the free list's pad is the page size
        if tree.depth:
            yield from self._visit(tree, tree.root, tree.depth, ALL_KEYS, ranges)
        else:
            self.require(tree.is_empty, what)

    def _visit(
        self, tree: Tree, page: int, height: int, bounds: KeyRange, ranges: Sequence[KeyRange]
    ) -> Iterator[Item]:
        """Check a page whose keys must be at least `bounds.first` and less than `bounds.last`."""
        is_leaf = height == 1
        items = self._pages.checked_items(page, LEAF if is_leaf else BRANCH)
        self.extents.append((page, 1))
        keys = [item.key[::-1] if tree.flags else item.key for item in items]
        if not is_leaf:
            keys[0] = bounds.first  # LMDB ignores the first key of a branch
        keys.append(bounds.last)
        is_sorted = bounds.first <= keys[0] and all(low < high for low, high in pairwise(keys))
        self.require(is_sorted, f"the keys of page {page} are out of order")
        if is_leaf:
            for item in items:
                if item.is_large:
                    self._note_large(tree, item, ranges)
            yield from items
            return
        wanted = {
            position
            for position, (low, beyond) in enumerate(pairwise(keys))
            if any(span.overlaps(low, beyond) for span in ranges)
        }
        for position, item in enumerate(items):
            if not wanted.isdisjoint((position - 1, position, position + 1)):
                below = KeyRange(keys[position], keys[position + 1])
                yield from self._visit(tree, item.child, height - 1, below, ranges)

    def _note_large(self, tree: Tree, item: Item, ranges: Sequence[KeyRange]) -> None:
        """Record a large value's pages. Check its first page if a write may free the value."""
        extent = self._pages.extent(item)
        count = len(extent)
        if any(span.first <= item.key <= span.last for span in ranges):
            count = self._pages.overflow_count(extent.start)
            # LMDB can shorten a free list after it has allocated the list's pages.
            is_valid = count >= len(extent) if tree.flags else count == len(extent)
            self.require(is_valid, f"the large value at page {extent.start} is invalid")
        self.extents.append((extent.start, count))
