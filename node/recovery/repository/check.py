"""Compares a part of a repository with the node's chain in each run, and rewrites lost segments.

A segment's name does not show where the segment ends, so only a download reveals a gap. The check
therefore reads each segment once, and records *spans* of consecutive segments in the data
directory. From then on, a listing shows whether a span has lost a segment. Each node keeps its own
spans, so the schedule does not depend on the leader, and it continues after a restart.

The check never replaces an object. It fills a gap only with blocks that the next segment commits to
by its previous hash, so it cannot write into another history.
"""

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from hashlib import sha256
from itertools import islice, takewhile
from pathlib import Path
from typing import Final

import msgspec

from bitnexus.consensus.block import Block, InvalidBlockError, decode_block
from bitnexus.node.config import split_bucket
from bitnexus.node.recovery.repository.errors import (
    DamagedRepositoryError,
    RepositoryUnavailableError,
)
from bitnexus.node.recovery.repository.objects import DirectoryObjects
from bitnexus.node.recovery.repository.repository import (
    REWRITE_ADVICE,
    Listing,
    Repository,
    segment_name,
)
from bitnexus.node.recovery.repository.writer import append_blocks
from bitnexus.node.system.files.file_systems import mount_of
from bitnexus.node.system.files.staged import write_atomically
from bitnexus.storage.chain.sealers import check_signed
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedBlockError
from bitnexus.storage.paths import exists

DAY_S: Final = 86_400
LIST_DUE_S: Final = DAY_S // 2
LIST_LIMIT_S: Final = DAY_S
READ_DUE_S: Final = 20 * DAY_S
READ_LIMIT_S: Final = 30 * DAY_S
"""Work is due well before its limit, because all spans of a repository may be due at once."""
SPAN_SEGMENTS: Final = 1_000
SPAN_BYTES: Final = 64 << 20
"""The limits of a span. A run starts no further span once it has read as much as a full span."""
RUN_SPANS: Final = 50
"""The number of spans that a run may list, and the number that it may read."""
_READ_AHEAD: Final = 4
_MOUNT_SUFFIX: Final = ".mount"
_KEEP_ADVICE: Final = "Keep this repository unchanged, and back up to a new repository"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The state of the check after a run."""

    read_segments: int
    rewritten_blocks: int
    unchecked_blocks: int
    """Blocks that were not listed within a day, or not read within 30 days."""
    newer_blocks: int
    """Further blocks at the repository's end, which this node cannot compare because it lags."""
    has_due_work: bool
    damage: DamagedRepositoryError | None
    """The first known defect that the check may not repair, with its remedy."""


class _Span(msgspec.Struct, array_like=True):
    """The segments that hold the blocks from `first` up to, but not including, `end`."""

    first: int
    end: int
    segments: int
    sum_of_starts: int
    size_bytes: int
    listed_s: float
    read_s: float
    defect: tuple[int, str] | None = None
    """A block index and a description. A span with a defect has at most one segment."""


def progress_file(data_dir: Path, location: str) -> Path:
    """Return the file with the spans of a repository. It exists once a check has found blocks."""
    place = location if split_bucket(location) else os.path.abspath(location)  # noqa: PTH100 - `resolve` depends on the mounts
    name = sha256(os.fsencode(place)).hexdigest()[:16]
    return data_dir / f"backup-check-{name}.json"


def require_new(repository: Repository, data_dir: Path, *, is_stale: bool = False) -> None:
    """Raise RepositoryUnavailableError if an empty directory has had blocks on another mount.

    A backup into an empty mount point would fill the local disk with a second repository, which a
    recovery cannot distinguish from the real repository. On the same mount, the old repository was
    moved away or deleted, so a new repository may start, unless the chain may lack blocks.
    """
    file = progress_file(data_dir, repository.location)
    if not (isinstance(repository.objects, DirectoryObjects) and exists(file)):
        return
    mount = mount_of(Path(repository.location)).encode()
    with suppress(FileNotFoundError):  # the last check was made by 0.13.0 or earlier
        if not is_stale and file.with_suffix(_MOUNT_SUFFIX).read_bytes() == mount:
            return
    raise RepositoryUnavailableError(
        f"{repository.location} had blocks, and is now empty. Mount its volume. If the "
        f"repository is lost, delete {file} to start a new repository there"
    )


class RepositoryCheck:
    """One run of the check. `through` is a committed block of `chain`, and `now_s` is Unix time."""

    def __init__(
        self,
        repository: Repository,
        chain: ChainStore,
        data_dir: Path,
        *,
        through: int,
        now_s: float,
    ) -> None:
        self._repository = repository
        self._chain = chain
        self._through = through
        self._now_s = now_s
        self._file = progress_file(data_dir, repository.location)
        self._spans = _load_spans(self._file)
        self._read_spans = self._read_segments = self._read_bytes = self._rewritten_blocks = 0
        self._filled_ends: set[int] = set()
        is_directory = isinstance(repository.objects, DirectoryObjects)
        self._mount = mount_of(Path(repository.location)) if is_directory else None

    def run(self, last: Block, on_progress: Callable[[], None] = lambda: None) -> CheckResult:
        """Do the work that is due, within the limits of a run. `last` ends the repository.

        Raises RepositoryError or StorageError if the repository or the chain cannot be read.
        """
        self._on_progress = on_progress
        self._listing = Listing(self._repository.objects)
        self._end = last.index + 1
        self._spans = [span for span in self._spans if span.end <= self._end]
        if last.index > self._through:  # this node lags, and cannot compare the newest segments
            self._end = next(self._listing.starts(self._through + 1), 0)
        self._list_spans()
        due = self._due_to_read()
        while self._may_read():
            if (unread := self._newest_unread()) is not None:
                self._read(*unread)
            elif not due:
                break
            elif (span := due.pop()) in self._spans:
                self._read(span.first, span.end)
        return self._result(last)

    def save(self) -> None:
        """Record the progress for the next run. Raises OSError."""
        if self._mount is not None:
            write_atomically(self._file.with_suffix(_MOUNT_SUFFIX), self._mount)
        write_atomically(self._file, msgspec.json.encode(_merged(self._spans)).decode())

    def _list_spans(self) -> None:
        """Forget each span whose segments have changed, so that its blocks are read again."""
        paged = [span for span in self._spans if span.first < self._listing.known_from]
        due = [span for span in paged if self._is_older(span.listed_s, LIST_DUE_S)]
        due.sort(key=lambda span: span.listed_s)
        changed = set()
        for span in (*self._spans[len(paged) :], *due[:RUN_SPANS]):
            listed = self._listing.starts(span.end - 1)
            starts = list(takewhile(span.first.__le__, listed))
            if (len(starts), sum(starts)) == (span.segments, span.sum_of_starts):
                span.listed_s = self._now_s
            else:
                changed.add(span.first)
            if span.first < self._listing.known_from:
                self._on_progress()
        self._spans = [span for span in self._spans if span.first not in changed]

    def _due_to_read(self) -> list[_Span]:
        """Return the spans to read again, most urgent last. A defect is due in every run."""
        due = [
            span
            for span in self._spans
            if span.end <= self._end and (span.defect or self._is_older(span.read_s, READ_DUE_S))
        ]
        return sorted(due, key=lambda span: -span.read_s)

    def _may_read(self) -> bool:
        return (
            self._read_spans < RUN_SPANS
            and self._read_segments < SPAN_SEGMENTS
            and self._read_bytes < SPAN_BYTES
        )

    def _newest_unread(self) -> tuple[int, int] | None:
        """Return the first block and the end of the newest range that no span covers."""
        end = self._end
        for span in reversed(self._spans):
            if span.end < end:
                return span.end, end
            end = min(end, span.first)
        return (0, end) if end else None

    def _read(self, first: int, end: int) -> None:
        """Check the segments before block `end`, newest first, as far as `first` or a full span."""
        self._read_spans += 1
        self._on_progress()
        starts = []
        for start in islice(self._listing.starts(end), SPAN_SEGMENTS + 1):
            starts.append(start)
            if start <= first:
                break
        if starts[:1] == [end]:
            del starts[0]
        elif end != self._end:
            self._replace(end, end + 1, [])  # the next span has lost its first segment
            return
        spans = self._read_segments_before(end, starts[:SPAN_SEGMENTS])
        if spans:
            self._replace(spans[0].first, end, _merged(spans))

    def _read_segments_before(self, end: int, starts: Sequence[int]) -> list[_Span]:
        """Return one span for each segment that was read. Stops after it has filled a gap."""
        spans: list[_Span] = []
        size_bytes = 0
        if not starts and (defect := self._fill(None, end)) is not None:
            return [_Span(0, end, 0, 0, 0, self._now_s, self._now_s, defect)]
        with closing(self._repository.downloads(starts, ahead=_READ_AHEAD)) as downloads:
            for first, content in zip(starts, downloads, strict=True):
                span = _Span(first, end, 1, first, 0, self._now_s, self._now_s)
                if not self._check_segment(span, content):
                    break
                spans.append(span)
                end, size_bytes = first, size_bytes + span.size_bytes
                if size_bytes >= SPAN_BYTES:
                    break
        return spans[::-1]

    def _check_segment(self, span: _Span, content: bytes | None) -> bool:
        """Set the size and the defect of a span. Return False if a gap in it was filled instead."""
        self._read_segments += 1
        try:
            frames = self._repository.unpack(span.first, content)
            span.size_bytes = sum(map(len, frames))
            self._read_bytes += span.size_bytes
        except DamagedRepositoryError as error:
            span.defect = error.index, f"{error.what}. {REWRITE_ADVICE}"
            return True
        last, is_equal = self._compare(span.first, frames[: span.end - span.first])
        if not is_equal:
            name = segment_name(span.first)
            what = f"{name} differs from this node's chain. {REWRITE_ADVICE}"
            if _is_rival(frames[last.index - span.first], last):
                what = f"{name} contains another history. {_KEEP_ADVICE}"
            span.defect = last.index, what
        elif span.first + len(frames) > span.end:
            name = segment_name(span.end)
            span.defect = span.end, f"{name} overlaps the previous segment. {REWRITE_ADVICE}"
        elif last.index + 1 < span.end:
            span.defect = self._fill(last, span.end)
            return span.defect is not None
        return True

    def _compare(self, first: int, frames: Sequence[bytes]) -> tuple[Block, bool]:
        """Return the chain's first block that differs and False, or the last block and True."""
        own: list[Block] = []
        while (left := len(frames) - len(own)) > 0:
            read = self._chain.blocks(first + len(own), max_blocks=left, max_bytes=SPAN_BYTES)
            assert read, "committed blocks must exist"
            for block in read:
                if block.encode() != frames[block.index - first]:
                    return block, False
            own += read
        return own[-1], True

    def _fill(self, after: Block | None, end: int) -> tuple[int, str] | None:
        """Rewrite the blocks between `after` and block `end`, or return why that is impossible."""
        first = 0 if after is None else after.index + 1
        missing, follower = f"blocks {first} to {end - 1} are missing", segment_name(end)
        if end in self._filled_ends:
            return first, f"{missing} from the listing after a rewrite. Use another storage server"
        try:
            if self._repository.first_of(end).previous_hash != self._chain.header(end - 1).hash:
                return first, f"{missing}, and {follower} continues another history. {_KEEP_ADVICE}"
            self._filled_ends.add(end)
            for step in append_blocks(self._repository, self._chain, after=after, through=end - 1):
                self._rewritten_blocks += step.blocks
                self._on_progress()
        except DamagedRepositoryError as error:
            return first, f"{missing}, and {error.what}. {REWRITE_ADVICE}"
        except RepositoryUnavailableError as error:
            return first, f"{missing}, and cannot be rewritten: {error}. Allow this node to write"
        self._replace(first, end, [])
        self._listing = Listing(self._repository.objects)
        return None

    def _replace(self, first: int, end: int, spans: Iterable[_Span]) -> None:
        """Replace all spans that have a block in the range."""
        before = [span for span in self._spans if span.end <= first]
        self._spans = [*before, *spans, *(span for span in self._spans if span.first >= end)]

    def _result(self, last: Block) -> CheckResult:
        spans = [span for span in self._spans if span.first < self._end]
        checked_blocks = sum(
            min(span.end, self._end) - span.first
            for span in spans
            if not self._is_older(span.listed_s, LIST_LIMIT_S)
            and not self._is_older(span.read_s, READ_LIMIT_S)
        )
        has_due_work = (
            self._newest_unread() is not None
            or any(self._is_older(span.listed_s, LIST_DUE_S) for span in spans)
            or any(span.defect is None for span in self._due_to_read())
        )
        defect = next((span.defect for span in spans if span.defect), None)
        return CheckResult(
            self._read_segments,
            self._rewritten_blocks,
            self._end - checked_blocks,
            last.index + 1 - self._end,
            has_due_work,
            None if defect is None else DamagedRepositoryError(self._repository.location, *defect),
        )

    def _is_older(self, then_s: float, age_s: float) -> bool:
        """A time in the future counts as old, so a clock error cannot postpone a check."""
        return not 0 <= self._now_s - then_s < age_s


def _load_spans(file: Path) -> list[_Span]:
    """Return the saved spans, or none if the file is damaged, so that the check starts again."""
    try:
        spans = msgspec.json.decode(file.read_bytes(), type=list[_Span])
    except OSError, ValueError:
        return []
    bounds = [bound for span in spans for bound in (span.first, span.end)]
    return spans if bounds == sorted(bounds) else []


def _is_rival(frame: bytes, own: Block) -> bool:
    """Return True if `frame` is a correctly signed block that has the index of `own`."""
    try:
        other = decode_block(frame)
        check_signed(other)
    except InvalidBlockError, DamagedBlockError:
        return False
    return other.index == own.index and other.hash != own.hash


def _merged(spans: Iterable[_Span]) -> list[_Span]:
    """Join adjacent spans that were read within a day, so that one listing covers them."""
    merged: list[_Span] = []
    for span in spans:
        if merged and (joined := _joined(merged[-1], span)) is not None:
            merged[-1] = joined
        else:
            merged.append(span)
    return merged


def _joined(older: _Span, newer: _Span) -> _Span | None:
    joined = _Span(
        older.first,
        newer.end,
        older.segments + newer.segments,
        older.sum_of_starts + newer.sum_of_starts,
        older.size_bytes + newer.size_bytes,
        min(older.listed_s, newer.listed_s),
        min(older.read_s, newer.read_s),
    )
    is_possible = (
        older.end == newer.first
        and not (older.defect or newer.defect)
        and abs(older.read_s - newer.read_s) < DAY_S
        and joined.segments <= SPAN_SEGMENTS
        and joined.size_bytes <= SPAN_BYTES
    )
    return joined if is_possible else None
