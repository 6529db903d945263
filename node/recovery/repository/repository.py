"""Reads and writes a backup repository, in the format of docs/reference/spec/formats.md.

    manifest.json     the format and the cluster
    segments/...      consecutive blocks, compressed
    recovery-keys/... the indexes of the blocks that register a recovery key

A segment's name depends only on its first block, and a name can be created only once. Exactly one
segment therefore follows each segment, even with concurrent writers. The repository is complete
after every write, and needs no lock and no cleanup. Names sort newest first, so the first page of
a sorted listing locates the end of the chain.
"""

import re
from bisect import bisect_right
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from compression import zstd
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import dropwhile, islice
from pathlib import Path
from typing import Final

import msgspec

from bitnexus.consensus.block import Block, InvalidBlockError, decode_block
from bitnexus.node.config import GENESIS_FILE, split_bucket
from bitnexus.node.recovery.repository.errors import (
    DamagedRepositoryError,
    MissingManifestError,
    NotARepositoryError,
    NotInRepositoryError,
    RepositoryUnavailableError,
)
from bitnexus.node.recovery.repository.objects import MAX_OBJECT_BYTES, DirectoryObjects, Objects
lazy from bitnexus.node.recovery.repository.s3 import S3Objects

FORMAT: Final = "bitnexus-repository/1"
MANIFEST: Final = "manifest.json"
SEGMENTS: Final = "segments"
RECOVERY_KEYS: Final = "recovery-keys"
PAGE_NAMES: Final = 1_000
"""The length of a page of an S3 listing."""
REWRITE_ADVICE: Final = (
    "A backup never replaces an object. Move that object out of the repository and keep it, so "
    "that the next run can write it again, or back up to a new repository"
)
_LAST_INDEX: Final = 10**15 - 1
_SEGMENT_NAME: Final = re.compile(rf"{SEGMENTS}/[0-9]{{11}}/[0-9]{{4}}-block-([0-9]{{1,15}})\.zst")
_REGISTRATION_NAME: Final = re.compile(rf"{RECOVERY_KEYS}/block-([0-9]{{1,15}})")
_READ_AHEAD: Final = 16
"""The number of segments that are downloaded concurrently."""


class RepositoryManifest(msgspec.Struct, frozen=True):
    """The contents of manifest.json. `cluster_id` is in hex."""

    format: str
    cluster: str
    cluster_id: str


def segment_name(first: int) -> str:
    """Return the name of the segment that starts with block `first`."""
    key = f"{_LAST_INDEX - first:015}"
    return f"{SEGMENTS}/{key[:11]}/{key[11:]}-block-{first}.zst"


def open_repository(location: str) -> Repository:
    """Return the repository at a path or an `s3://` URL, which need not exist yet.

    Raises ValueError if `location` is neither.
    """
    if (parts := split_bucket(location)) is None:
        return Repository(location, DirectoryObjects(Path(location).absolute()))
    return Repository(location, S3Objects(location, bucket=parts[0], prefix=parts[1]))


class Repository:
    """One backup repository. Every method may raise RepositoryError.

    The blocks that it returns are untrusted. Only their encoding and their indexes are checked.
    """

    def __init__(self, location: str, objects: Objects) -> None:
        self.location = location
        self.objects = objects

    def manifest(self) -> RepositoryManifest | None:
        """Return the manifest, or None if the location is empty."""
        raw = self.objects.read(MANIFEST)
        if raw is None:
            if (name := next(self.objects.names(""), None)) is None:
                return None
            if (raw := self.objects.read(MANIFEST)) is None:  # a writer may have just created it
                detail = f"it contains {name}, but no {MANIFEST}"
                raise MissingManifestError(f"{self.location} is not a backup repository: {detail}")
        try:
            manifest = msgspec.json.decode(raw, type=RepositoryManifest)
        except (ValueError, RecursionError) as error:
            if self.objects.read(GENESIS_FILE) is not None:
                detail = f"{self.location} is a full backup, not a repository. Use --data-dir"
                raise NotARepositoryError(f"{detail} to read it") from error
            detail = f"{self.location} is not a backup repository: {MANIFEST}: {error}"
            if next(self.objects.names(SEGMENTS), None) is not None:
                detail += f". {REWRITE_ADVICE}"
            raise NotARepositoryError(detail) from error
        if manifest.format != FORMAT:
            detail = f"has the format {manifest.format!r}, but this version supports only {FORMAT}"
            raise NotARepositoryError(f"{self.location} {detail}")
        return manifest

    def starts(self) -> Iterator[int]:
        """Yield the first block index of each segment, newest first, from a complete listing."""
        return iter(sorted(_starts_in(self.objects.names(SEGMENTS)), reverse=True))

    def add(self, blocks: Sequence[Block]) -> int | None:
        """Write one segment and return its size, or None if a segment already starts there."""
        plain = msgspec.msgpack.encode([block.encode() for block in blocks])
        assert len(plain) <= MAX_OBJECT_BYTES // 2, "compression must not exceed the size limit"
        content = zstd.compress(plain, options={zstd.CompressionParameter.checksum_flag: 1})
        return len(content) if self.objects.create(segment_name(blocks[0].index), content) else None

    def registrations(self) -> set[int]:
        """Return the indexes of the blocks that are marked as registrations of a recovery key."""
        names = self.objects.names(RECOVERY_KEYS)
        return {int(found[1]) for found in map(_REGISTRATION_NAME.fullmatch, names) if found}

    def mark_registration(self, index: int) -> None:
        """Mark a block as a registration of a recovery key."""
        self.objects.create(f"{RECOVERY_KEYS}/block-{index}", b"%d\n" % index)

    def first_of(self, first: int) -> Block:
        """Return the first block of the segment that starts with block `first`."""
        return self._decode(first, self._frames(first), 0)

    def last_of(self, first: int) -> Block:
        """Return the last block of the segment that starts with block `first`."""
        frames = self._frames(first)
        return self._decode(first, frames, len(frames) - 1)

    def block(self, index: int, starts: Sequence[int] | None = None) -> Block:
        """Return one block. `starts` is a complete ascending listing, if the caller has one."""
        if starts is None:
            first = next(Listing(self.objects).starts(index), None)
        else:
            first = next((first for first in reversed(starts) if first <= index), None)
        if first is None or index - first >= len(frames := self._frames(first)):
            raise NotInRepositoryError(f"{self.location} does not contain block {index}")
        return self._decode(first, frames, index - first)

    def block_near(self, index: int, listing: Listing) -> Block | None:
        """Return the newest readable block at or before `index`, or None."""
        for first in listing.starts(index):
            with suppress(DamagedRepositoryError):
                frames = self._frames(first)
                return self._decode(first, frames, min(index - first, len(frames) - 1))
        return None

    def block_at(self, timestamp_us: int) -> Block:
        """Return the last block that was sealed at or before a time."""
        starts = sorted(self.starts())
        count = bisect_right(starts, timestamp_us, key=lambda at: self.first_of(at).timestamp_us)
        if count == 0:
            raise NotInRepositoryError(f"{self.location} has no block at or before that time")
        first = starts[count - 1]
        frames = self._frames(first)
        blocks = [self._decode(first, frames, position) for position in range(len(frames))]
        last = [block for block in blocks if block.timestamp_us <= timestamp_us][-1]
        if last is blocks[-1] and count < len(starts):  # a lost segment may hold the real last one
            self._check_follows(starts[count], expected=last.index + 1)
        return last

    def blocks(self, starts: Sequence[int], *, expected: int = 0) -> Generator[Block]:
        """Yield the blocks of ascending segments from block `expected`, in bounded memory."""
        with closing(self.downloads(starts, ahead=_READ_AHEAD)) as downloads:
            for first, content in zip(starts, downloads, strict=True):
                self._check_follows(first, expected=expected)
                frames = self.unpack(first, content)
                for position in range(len(frames)):
                    yield self._decode(first, frames, position)
                expected += len(frames)

    def downloads(self, starts: Sequence[int], *, ahead: int) -> Generator[bytes | None]:
        """Yield the content of each segment in order, with `ahead` concurrent downloads."""
        with ThreadPoolExecutor(ahead, "repository") as pool:
            waiting = (pool.submit(self.objects.read, segment_name(first)) for first in starts)
            started = deque(islice(waiting, ahead))
            for first in starts:
                try:
                    content = started.popleft().result()
                except RepositoryUnavailableError as error:
                    detail = f"{error}. Make {segment_name(first)} readable"
                    raise RepositoryUnavailableError(detail) from error
                started.extend(islice(waiting, 1))
                yield content

    def _check_follows(self, first: int, *, expected: int) -> None:
        if first > expected:
            raise self._damage(expected, "is missing")
        if first < expected:
            raise self._damage(first, "overlaps the previous segment")

    def _frames(self, first: int) -> list[bytes]:
        return self.unpack(first, self.objects.read(segment_name(first)))

    def unpack(self, first: int, content: bytes | None) -> list[bytes]:
        """Return the encoded blocks of a downloaded segment."""
        if content is None:
            raise self._damage(first, "is missing")
        decompressor = zstd.ZstdDecompressor()
        try:
            plain = decompressor.decompress(content, max_length=MAX_OBJECT_BYTES)
            if not decompressor.eof or decompressor.unused_data:
                raise self._damage(first, "is truncated or too long")
            frames = msgspec.msgpack.decode(plain, type=list[bytes])
        except (zstd.ZstdError, msgspec.DecodeError) as error:
            raise self._damage(first, f"cannot be decoded: {error}") from error
        if not frames:
            raise self._damage(first, "contains no blocks")
        return frames

    def _decode(self, first: int, frames: Sequence[bytes], position: int) -> Block:
        try:
            block = decode_block(frames[position])
        except InvalidBlockError as error:
            raise self._damage(first, f"has an invalid block: {error}", position) from error
        if block.index != first + position:
            raise self._damage(first, f"has block {block.index} in its place", position)
        return block

    def _damage(self, first: int, what: str, position: int = 0) -> DamagedRepositoryError:
        detail = f"{segment_name(first)} {what}"
        return DamagedRepositoryError(self.location, first + position, detail)


class Listing:
    """Finds segments with as few requests as the store allows. Methods raise RepositoryError.

    If the first page is full and sorted, further pages are requested on demand. Otherwise all
    names are listed at once, because stores such as Storj list their keys in no order.
    """

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        names = objects.names(SEGMENTS)
        page = list(islice(names, PAGE_NAMES))
        self._known = sorted(_starts_in(page))
        self.known_from = 0
        """Segments that start at or after this block are found without a further request."""
        if len(page) == PAGE_NAMES and page == sorted(page) and self._known:
            self.known_from = self._known[0]
        else:
            self._known = sorted([*self._known, *_starts_in(names)])

    def starts(self, through: int = _LAST_INDEX) -> Iterator[int]:
        """Yield the first block index of each segment up to `through`, newest first."""
        for position in reversed(range(bisect_right(self._known, through))):
            yield self._known[position]
        if end := min(self.known_from, through + 1):
            names = self._objects.names(SEGMENTS, after=segment_name(end))
            for first in dropwhile(end.__le__, _starts_in(names)):  # a server may ignore `after`
                if first >= end:
                    raise RepositoryUnavailableError(
                        f"the storage lists {segment_name(first)} out of order, although its first "
                        f"{PAGE_NAMES} keys are sorted. Copy the repository to another server"
                    )
                yield (end := first)

    def starts_from(self, index: int, through: int = _LAST_INDEX) -> list[int]:
        """Return the ascending starts of the segments with the blocks `index` to `through`."""
        starts = []
        for first in self.starts(through):
            starts.append(first)
            if first <= index:
                break
        return starts[::-1]


def _starts_in(names: Iterable[str]) -> Iterator[int]:
    """Yield the first block index of each segment name. Other names are ignored."""
    for name in names:
        if (found := _SEGMENT_NAME.fullmatch(name)) and name == segment_name(int(found[1])):
            yield int(found[1])
