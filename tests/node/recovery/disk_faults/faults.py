"""The fault model: single faults of one file, drawn from the file's structure and its history."""

import struct
from collections import defaultdict
from typing import NamedTuple

from bitnexus.storage.lmdb.pages import BRANCH, LEAF, SUB_DATABASE, PageFile, Tree

PAGE_BYTES = 4096
SECTOR_BYTES = 512
META_PAGES = 2
META_BYTES = 152
LAST_PAGE_OFFSET = 136
HEADER_BYTES = 16
NODE_BYTES = 8
DATA_FILE = "data.mdb"
LOCK_FILE = "lock.mdb"
LARGEST_FILE_BYTES = 8 << 20
LOCK_BYTES = 256
"""The header of a lock file and its first two reader slots."""
MUTEX_WORDS = (*range(8, 12), *range(64, 68))
"""The bytes that mark the two mutexes of a lock file as held, with glibc on x86-64."""
KINDS = ("structure", "flip", "sector", "misplaced", "misdirected", "stale", "request", "cut")
"""A flip in LMDB's own structures, a flip anywhere, a zeroed sector, a copy of a page at the wrong
place, a write that reaches only the wrong place, a lost write of a page, a lost write request for
adjacent pages, and a shortened file."""


class Fault(NamedTuple):
    """`data` replaces the bytes at `offset`. With None, the file ends there."""

    kind: str
    offset: int
    data: bytes | None
    place: str
    """The kind of the damaged page."""
    lost_write: Fault | None = None
    """The effect on the page that a misdirected write has missed."""

    def applied_to(self, content):
        if self.lost_write is not None:
            content = self.lost_write.applied_to(content)
        if self.data is None:
            return content[: self.offset]
        return content[: self.offset] + self.data + content[self.offset + len(self.data) :]

    def apply_in_place(self, path):
        """Damage a file that may be open and mapped."""
        if self.lost_write is not None:
            self.lost_write.apply_in_place(path)
        with path.open("r+b") as file:
            file.seek(self.offset)
            if self.data is None:
                file.truncate()
            else:
                file.write(self.data)

    def __str__(self):
        page, within = divmod(self.offset, PAGE_BYTES)
        text = f"{self.kind} at byte {within} of page {page} ({self.place})"
        return text if self.lost_write is None else f"{text} and {self.lost_write}"


def expect_small_file(directory):
    size_bytes = directory.joinpath(DATA_FILE).stat().st_size
    assert size_bytes < LARGEST_FILE_BYTES, f"a write has grown the file to {size_bytes} bytes"


class RecordedFile:
    """A file, with every content that each of its pages has had."""

    def __init__(self, path):
        self.path = path
        self.content = b""
        self.earlier = defaultdict(list)
        self.written_with = {}
        """For each page, the pages that its last write has changed."""
        self.places = {}
        """The kind of each page that is in use."""
        self.structure = []
        """The offsets of the bytes that LMDB itself interprets."""

    def record(self):
        """Note the file's content after a write."""
        content = self.path.read_bytes()
        changed = set()
        for start in range(0, len(content), PAGE_BYTES):
            before = self.content[start : start + PAGE_BYTES] or bytes(PAGE_BYTES)
            if before != content[start : start + PAGE_BYTES]:
                self.earlier[start // PAGE_BYTES].append(before)
                changed.add(start // PAGE_BYTES)
        self.written_with |= dict.fromkeys(changed, changed)
        self.content = content

    def map_pages(self):
        """Find the pages and the structures of an LMDB file."""
        self.places, self.structure = {}, []
        pages = PageFile(self.path.parent)
        for number in (0, 1):
            self._note(number, "meta", range(META_BYTES))
        meta = pages.newest_meta()
        self._map_tree(pages, meta.free.root, is_free_list=True)
        self._map_tree(pages, meta.root, is_free_list=False)

    def flip(self, random, offset, kind="structure"):
        """Return a flip of one bit of the byte at `offset`."""
        byte = self.content[offset] ^ 1 << random.randrange(8)
        return Fault(kind, offset, bytes([byte]), self._place(offset))

    def draw(self, random, kind):
        """Return a fault of this kind. Each kind of page is equally likely."""
        if kind == "structure" and self.structure:
            return self.flip(random, random.choice(self.structure))
        page = self._draw_page(random)
        start = page * PAGE_BYTES
        size = min(PAGE_BYTES, len(self.content) - start)
        if kind == "sector":
            start += random.choice((0, size - 1, random.randrange(size)))
            start -= start % SECTOR_BYTES
            data = bytes(min(SECTOR_BYTES, len(self.content) - start))
        elif kind == "misplaced":
            source = random.randrange(0, len(self.content), PAGE_BYTES)
            data = self.content[source : source + size].ljust(size, b"\0")
        elif kind == "misdirected":
            return self.misdirect(self._draw_page(random), page)
        elif kind == "stale":
            data = random.choice((self.earlier[page][-1], random.choice(self.earlier[page])))
        elif kind == "request":  # a file system can also split a request
            pages = self.request_of(page)
            part = range(random.randint(pages.start, page), random.randint(page + 1, pages.stop))
            return self.lose_request(random.choice((pages, part)))
        elif kind == "cut":
            start, data = start + random.choice((0, random.randrange(size))), None
        else:
            return self.flip(random, start + random.randrange(size), "flip")
        return Fault(kind, start, data, self._place(start))

    def lose_write(self, page):
        """Return the loss of the last write to a page."""
        start = page * PAGE_BYTES
        data = self.earlier[page][-1][: len(self.content) - start]
        return Fault("stale", start, data, self._place(start))

    def request_of(self, page):
        """Return the adjacent pages that were last written together with `page`.

        LMDB writes a meta page separately, after a sync.
        """
        written = self.written_with.get(page)
        start = page
        stop = page + 1
        if written and page >= META_PAGES:
            while start > META_PAGES and self.written_with.get(start - 1) is written:
                start -= 1
            while self.written_with.get(stop) is written:
                stop += 1
        return range(start, stop)

    def lose_request(self, pages):
        """Return the loss of the last write to a range of pages."""
        data = b"".join(self.lose_write(page).data for page in pages)
        start = pages.start * PAGE_BYTES
        return Fault("request", start, data, self._place(start))

    def misdirect(self, page, target):
        """Return the fault in which the last write to `page` goes to `target`."""
        data, start = self.content[page * PAGE_BYTES :][:PAGE_BYTES], target * PAGE_BYTES
        return Fault("misdirected", start, data, self._place(start), self.lose_write(page))

    def _draw_page(self, random):
        by_place = defaultdict(list)
        for page in self.earlier:
            by_place[self._place(page * PAGE_BYTES)].append(page)
        return random.choice(random.choice(list(by_place.values())))

    def _place(self, offset):
        return self.places.get(offset // PAGE_BYTES, "free" if self.places else "data")

    def _note(self, page, place, offsets):
        self.places[page] = place
        self.structure += [page * PAGE_BYTES + offset for offset in offsets]

    def _map_tree(self, pages, number, *, is_free_list):
        kind = pages.flags(number)
        if kind not in {BRANCH, LEAF}:
            return  # an empty tree
        items = pages.checked_items(number, kind)
        starts = struct.unpack_from(f"<{len(items)}H", self.content, number * PAGE_BYTES + 16)
        offsets = list(range(HEADER_BYTES + 2 * len(items)))
        for start, item in zip(starts, items, strict=True):
            is_own = is_free_list or item.flags
            size = NODE_BYTES + len(item.key) + (len(item.value) if is_own else 0)
            offsets += range(start, start + size)
            if kind == BRANCH:
                self._map_tree(pages, item.child, is_free_list=is_free_list)
            elif item.is_large:
                self._map_extent(pages.extent(item), item, is_free_list=is_free_list)
            elif item.flags == SUB_DATABASE:
                self._map_tree(pages, Tree.decode(item.value).root, is_free_list=False)
        place = "branch" if kind == BRANCH else "leaf"
        self._note(number, "free list" if is_free_list else place, offsets)

    def _map_extent(self, extent, item, *, is_free_list):
        for page in extent:
            self.places[page] = "free list" if is_free_list else "overflow"
        size = HEADER_BYTES + (item.size_bytes if is_free_list else 0)
        self._note(extent.start, self.places[extent.start], range(size))


class LockFile(RecordedFile):
    """A lock file. The fault model excludes a mutex that appears held, because LMDB then waits."""

    def map_pages(self):
        self._note(0, "lock", (at for at in range(LOCK_BYTES) if at not in MUTEX_WORDS))

    def draw(self, random, kind):
        while True:
            fault = super().draw(random, kind)
            damaged = fault.applied_to(self.content).ljust(LOCK_BYTES, b"\0")
            if not any(damaged[at] for at in MUTEX_WORDS):
                return fault
