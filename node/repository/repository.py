"""Reads and writes the objects of a backup repository, in the format of docs/formats.md.

    manifest.json     the format and the cluster
    segments/...      consecutive blocks, compressed

A segment's name depends only on its first block, and a name can be created only once. Exactly one
segment therefore follows each segment, even with concurrent writers. The repository is complete
after every write, and needs no lock and no cleanup. Names sort newest first, so the first page of
a listing locates the end of the chain.
"""

from __future__ import annotations

import re
import sys
from bisect import bisect_right
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.consensus.block import InvalidBlockError, decode_block
from bitnexus.node.config import GENESIS_FILE, split_bucket
from bitnexus.node.repository.errors import (
    DamagedRepositoryError,
    NotARepositoryError,
    NotInRepositoryError,
)
from bitnexus.node.repository.objects import MAX_OBJECT_BYTES, DirectoryObjects

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator, Sequence

    from bitnexus.consensus.block import Block
    from bitnexus.node.repository.objects import Objects

FORMAT: Final = "bitnexus-repository/1"
MANIFEST: Final = "manifest.json"
SEGMENTS: Final = "segments"
_LAST_INDEX: Final = 10**15 - 1
_SEGMENT_NAME: Final = re.compile(rf"{SEGMENTS}/[0-9]{{11}}/[0-9]{{4}}-block-([0-9]{{1,15}})\.zst")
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
    from bitnexus.node.repository.s3 import S3Objects  # noqa: PLC0415 - only S3 needs obstore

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
                raise NotARepositoryError(f"{self.location} is not a backup repository: {detail}")
        try:
            manifest = msgspec.json.decode(raw, type=RepositoryManifest)
        except (ValueError, RecursionError) as error:
            if self.objects.read(GENESIS_FILE) is not None:
                detail = f"{self.location} is a full backup, not a repository. Use --data-dir"
                raise NotARepositoryError(f"{detail} to read it") from error
            detail = f"{self.location} is not a backup repository: {MANIFEST}: {error}"
            raise NotARepositoryError(detail) from error
        if manifest.format != FORMAT:
            detail = f"has the format {manifest.format!r}, but this version supports only {FORMAT}"
            raise NotARepositoryError(f"{self.location} {detail}")
        return manifest

    def starts(self) -> Iterator[int]:
        """Yield the first block index of each segment, newest first. Other objects are ignored."""
        for name in self.objects.names(SEGMENTS):
            if (found := _SEGMENT_NAME.fullmatch(name)) and name == segment_name(int(found[1])):
                yield int(found[1])

    def add(self, blocks: Sequence[Block]) -> int | None:
        """Write one segment and return its size, or None if a segment already starts there."""
        plain = msgspec.msgpack.encode([block.encode() for block in blocks])
        assert len(plain) <= MAX_OBJECT_BYTES // 2, "compression must not exceed the size limit"
        content = zstd.compress(plain, options={zstd.CompressionParameter.checksum_flag: 1})
        return len(content) if self.objects.create(segment_name(blocks[0].index), content) else None

    def last_of(self, first: int) -> Block:
        """Return the last block of the segment that starts with block `first`."""
        frames = self._frames(first)
        return self._decode(first, frames, len(frames) - 1)

    def block(self, index: int) -> Block:
        """Return one block. The cost grows with its distance from the end of the chain."""
        first = next((first for first in self.starts() if first <= index), None)
        if first is None or index - first >= len(frames := self._frames(first)):
            raise NotInRepositoryError(f"{self.location} does not contain block {index}")
        return self._decode(first, frames, index - first)

    def block_at(self, timestamp_us: int) -> Block:
        """Return the last block that was sealed at or before a time."""
        starts = sorted(self.starts())

        def time_of(first: int) -> int:
            return self._decode(first, self._frames(first), 0).timestamp_us

        count = bisect_right(starts, timestamp_us, key=time_of)
        if count == 0:
            raise NotInRepositoryError(f"{self.location} has no block at or before that time")
        first = starts[count - 1]
        frames = self._frames(first)
        blocks = [self._decode(first, frames, position) for position in range(len(frames))]
        last = [block for block in blocks if block.timestamp_us <= timestamp_us][-1]
        if last is blocks[-1] and count < len(starts):  # a lost segment may hold the real last one
            self._check_follows(starts[count], expected=last.index + 1)
        return last

    def blocks(self, starts: Sequence[int]) -> Generator[Block]:
        """Yield the blocks of these ascending segments from block 0, in bounded memory."""
        expected, waiting = 0, iter(starts)
        with ThreadPoolExecutor(_READ_AHEAD, "repository") as pool:
            downloads = (pool.submit(self.objects.read, segment_name(first)) for first in waiting)
            ahead = deque(islice(downloads, _READ_AHEAD))
            for first in starts:
                self._check_follows(first, expected=expected)
                frames = self._unpack(first, ahead.popleft().result())
                ahead.extend(islice(downloads, 1))
                for position in range(len(frames)):
                    yield self._decode(first, frames, position)
                expected += len(frames)

    def _check_follows(self, first: int, *, expected: int) -> None:
        if first > expected:
            raise self._damage(expected, "is missing")
        if first < expected:
            raise self._damage(first, "overlaps the previous segment")

    def _frames(self, first: int) -> list[bytes]:
        return self._unpack(first, self.objects.read(segment_name(first)))

    def _unpack(self, first: int, content: bytes | None) -> list[bytes]:
        """Return the encoded blocks of a segment."""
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
