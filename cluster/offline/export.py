"""Exports a chain as JSON Lines, and resumes interrupted exports.

Each line is one object (`cluster.offline.export_lines`), and a given chain always produces the same
bytes. A proof file (`cluster.offline.export_proof`) is written alongside the export. On resume, any
lines after the last mark in the proof are compared with the chain before anything is written. Data
lost in a power failure reads as NUL bytes, which no valid line contains, so everything from the
first NUL byte on is discarded.
"""

import fcntl
import hashlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO, Final, Protocol

import msgspec

from bitnexus.cluster.offline.backup import blocks_through
from bitnexus.cluster.offline.export_audit import ExportFaultError, audit_export
from bitnexus.cluster.offline.export_lines import What as What  # noqa: PLC0414 - exported here
from bitnexus.cluster.offline.export_lines import lines_of
from bitnexus.cluster.offline.export_proof import (
    FORMAT,
    ExportProofError,
    Mark,
    ProofFile,
    ProofHeader,
    digest_of,
    proof_path,
)
from bitnexus.cluster.offline.linked_chain import LinkedChain, head_signer
from bitnexus.cluster.offline.replay import DuplicateIdError, SeenIds
from bitnexus.consensus.block import Block, InvalidBlockError, is_format_switch
from bitnexus.node.proofs.signed_head import HeadError, parse_head
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.paths import exists

MARKED_BYTES: Final = 32 << 20
"""The number of bytes exported between marks, the points from which an export can be resumed."""
_STEP_BYTES: Final = 1 << 20
_LOST_START: Final = (
    "its first line contains NUL bytes. If a power failure caused this, delete the file and "
    "export again"
)
_WITHOUT_PROOF: Final = "delete the proof file so that --resume compares every line with the chain"


class ExportError(Exception):
    """The existing file cannot be resumed. Nothing was changed."""


class BrokenChainError(Exception):
    """The source's blocks do not form a valid chain signed by a member."""

    def __init__(self, index: int, what: str) -> None:
        super().__init__(f"block {index}: {what}")
        self.index = index


class Source(Protocol):
    """A source of the committed blocks of one chain."""

    @property
    def through(self) -> int:
        """The highest block index known to be committed."""

    def block(self, index: int) -> Block:
        """Return the block at `index`."""

    def blocks_from(self, first: int) -> Iterator[Block]:
        """Yield the blocks from `first` to `through`, in order."""


class StoredSource:
    """The committed blocks of a local chain store, up to index `through`."""

    def __init__(self, chain: ChainStore, through: int) -> None:
        self.through = through
        self.block = chain.block
        self._chain = chain

    def blocks_from(self, first: int) -> Iterator[Block]:
        """Yield the blocks from `first` to `through`. Raises StorageError."""
        return blocks_through(self._chain, first, self.through)


def export(
    source: Source,
    file: Path,
    *,
    what: What,
    may_resume: bool,
    on_block: Callable[[int], None],
    secret: bytes | None = None,
    signed_head: Callable[[int], str | None] | None = None,
    on_duplicate: Callable[[DuplicateIdError], None] = lambda _: None,
) -> tuple[int, int]:
    """Write all committed blocks, or their transactions, to `file`.

    Returns the number of lines written by this call, and the number of genesis, membership and
    token records in the whole file.

    With `may_resume`, an existing file is verified and continued after its last complete line.
    `on_block` is called with each block index. `secret` authenticates the marks, so that a later
    run with the same secret only has to hash the existing file. `signed_head` returns the signed
    head for a given number of blocks, which is stored in the proof. `on_duplicate` receives the
    first id that occurs twice in the blocks that this call reads.

    Raises:
        FileExistsError: the file or its proof exists and `may_resume` is False.
        ExportError: the file is not a prefix of this export, or another process is writing it.
        BrokenChainError: the blocks do not form a chain. Unverified lines are removed.
        StorageError, OSError: the chain cannot be read or the file cannot be written.
    """
    path = proof_path(file)
    if not may_resume and not exists(file) and exists(path):
        raise FileExistsError(None, None, str(path))
    with file.open("r+b" if may_resume and exists(file) else "x+b") as stream:
        try:
            fcntl.flock(stream, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise ExportError(f"{file} is being written by another process") from error
        opening = ProofHeader(FORMAT, what.value, source.block(0).hash.hex())
        proof = ProofFile(path, opening, secret=secret)
        try:
            run = _ExportRun(source, stream, file, what, proof)
            run.begin()
            for block in source.blocks_from(run.next_index):
                run.take(block)
                on_block(block.index)
            run.finish(signed_head)
        finally:
            proof.close()
    if run.duplicate is not None:
        on_duplicate(run.duplicate)
    return run.written, run.cluster_records


class _ExportRun:
    """One export run. It compares the existing lines with the chain and then appends new lines."""

    def __init__(
        self, source: Source, stream: BinaryIO, file: Path, what: What, proof: ProofFile
    ) -> None:
        self.written = 0
        self.duplicate: DuplicateIdError | None = None
        self._seen = SeenIds()
        self._source = source
        self._stream = stream
        self._file = file
        self._what = what
        self._proof = proof
        self._chain: LinkedChain | None = None
        self._lines = 0
        self._bytes = 0
        self._digest = hashlib.sha256()
        self._existing_bytes: int | None = 0
        """The length of the existing data to compare, or None once writing has started."""
        self._unverified_mark: Mark | None = None
        """A mark that failed verification, which means that a line or the proof was modified."""
        self._marked = (-1, 0)
        """The block index and file offset of the last mark."""
        self._start_bytes = 0
        """The file offset at which this run started writing."""

    @property
    def cluster_records(self) -> int:
        """The number of genesis, membership and token records so far."""
        return 0 if self._chain is None else self._chain.cluster_records

    @property
    def next_index(self) -> int:
        return 0 if self._chain is None else self._chain.next_index

    def begin(self) -> None:
        """Seek to the last mark if it is valid, else to the start. Raises ExportError."""
        size_bytes = self._stream.seek(0, os.SEEK_END)
        valid_bytes = _find(self._stream, b"\0")
        if valid_bytes is None:
            valid_bytes = size_bytes
        elif _find(self._stream, b"\n", 0, valid_bytes) is None:
            # NUL bytes in later lines are truncated, but here they may indicate an unrelated file.
            raise ExportError(f"{self._file} cannot be resumed: {_LOST_START}")
        self._existing_bytes = valid_bytes
        try:
            marks = [one for one in self._proof.find_marks() if one[0].bytes <= valid_bytes]
        except FileNotFoundError:
            marks = []  # written by a release without proofs, or interrupted before the first mark
        except ExportProofError as error:
            raise ExportError(f"{error}; {_WITHOUT_PROOF}") from error
        if marks:
            self._resume_after(*marks[-1])
        self._stream.seek(self._bytes)

    def take(self, block: Block) -> None:
        """Compare or write the lines of the next block. Raises ExportError or BrokenChainError."""
        try:
            if self._chain is None:
                self._chain = LinkedChain(block)
            else:
                self._chain.follow(block)
        except InvalidBlockError as error:
            raise self._broken(block.index, error) from error
        self.duplicate = self.duplicate or self._seen.first_duplicate(block)
        lines = list(lines_of(block, self._what))
        for line in lines:
            self._put(line, block.index)
        if is_format_switch(block):
            self._proof.raise_format(block.header.version)
        if self._what is What.TRANSACTIONS:
            self._proof.add_block(block, lines)
        if self._bytes - self._marked[1] >= MARKED_BYTES:
            self._mark(None)

    def finish(self, signed_head: Callable[[int], str | None] | None) -> None:
        """Write the final mark and sync both files. Raises ExportError or BrokenChainError."""
        if self._existing_bytes is not None:
            if _find(self._stream, b"\n", self._bytes, self._existing_bytes) is not None:
                raise self._beyond(f"past line {self._lines:,}")
            self._start_writing()
        if self._marked != (self.next_index - 1, self._bytes):
            self._mark(None if signed_head is None else signed_head(self.next_index))

    def _resume_after(self, mark: Mark, proof_bytes: int, is_authentic: bool) -> None:  # noqa: FBT001 - as `find_marks` gives them
        """Resume after `mark` if both the file and the chain match it."""
        if mark.through > self._source.through:
            raise self._beyond(f"to block {mark.through}")
        self._unverified_mark = mark
        digest = digest_of(self._stream, mark.bytes)
        if digest.hexdigest() != mark.sha256:
            return
        cluster_id = self._source.block(0).hash
        try:
            if not is_authentic:
                audit_export(
                    self._file,
                    cluster_id=cluster_id,
                    proof_bytes=proof_bytes,
                    allows_duplicates=True,
                )
            chain = LinkedChain.continued(
                self._source.block,
                cluster_id=cluster_id,
                history=mark.history_range,
                change_hashes=[(index, bytes.fromhex(each)) for index, each in mark.changes],
            )
            chain.token_records = mark.token_records
        except ValueError, ExportFaultError, ExportProofError:
            return
        if not chain.last.hash == self._source.block(mark.through).hash == bytes.fromhex(mark.hash):
            return
        self._unverified_mark = None
        self._chain, self._digest = chain, digest
        self._lines, self._bytes = mark.lines, mark.bytes
        self._marked = (mark.through, mark.bytes)
        self._proof.resume_after(proof_bytes, chain.last)

    def _put(self, line: bytes, index: int) -> None:
        """Compare `line` with the existing line, or append it if there is none."""
        self._lines += 1
        if self._existing_bytes is not None:
            existing = self._stream.read(min(len(line), self._existing_bytes - self._bytes))
            if not line.startswith(existing):
                detail = f"does not match block {index} of this chain; nothing was written"
                raise ExportError(f"{self._file}: line {self._lines:,} {detail}")
            if len(existing) < len(line):
                self._start_writing()
        if self._existing_bytes is None:
            self._stream.write(line)
            self.written += 1
        self._digest.update(line)
        self._bytes += len(line)

    def _start_writing(self) -> None:
        """Switch from comparing to writing, and truncate any incomplete or zeroed tail."""
        if self._unverified_mark is not None:
            detail = f"does not match {self._file}, although the exported lines match the chain"
            raise ExportError(f"{self._proof.path} {detail}; {_WITHOUT_PROOF}")
        self._existing_bytes = None
        self._start_bytes = self._bytes
        self._stream.seek(self._bytes)
        self._stream.truncate()
        self._proof.save()

    def _mark(self, head: str | None) -> None:
        """Verify the signature of the last block and add a mark for it to the proof."""
        assert self._chain is not None, "block 0 must be exported first"
        try:
            self._chain.check_last()
        except InvalidBlockError as error:
            raise self._broken(self._chain.last.index, error) from error
        if head is not None:
            head = _known_head(self._chain, head)
        mark = Mark.of(
            self._chain.last,
            self._chain.history,
            self._chain.change_hashes,
            token_records=self._chain.token_records,
            lines=self._lines,
            size_bytes=self._bytes,
            sha256=self._digest.hexdigest(),
        )
        self._proof.add_mark(msgspec.structs.replace(mark, head=head))
        self._marked = (mark.through, mark.bytes)
        if self._existing_bytes is None:
            self._stream.flush()
            os.fsync(self._stream.fileno())
            self._proof.save()

    def _broken(self, index: int, error: InvalidBlockError) -> BrokenChainError:
        """Truncate the unverified lines written since the last mark, and return the error."""
        if self._existing_bytes is None:
            self._stream.truncate(max(self._marked[1], self._start_bytes))
        return BrokenChainError(index, str(error))

    def _beyond(self, how_far: str) -> ExportError:
        detail = f"extends {how_far}, but this chain is committed only up to block"
        return ExportError(f"{self._file} {detail} {self._source.through}; nothing was written")


def _known_head(chain: LinkedChain, note: str) -> str | None:
    """Return the signed head `note` if a member signed it, else None.

    A read-only restored node is not a member. Raises BrokenChainError if the head does not match
    the exported blocks.
    """
    try:
        if parse_head(note).head != chain.head:
            what = "the node's signed head does not match the blocks that it served"
            raise BrokenChainError(chain.last.index, what)
        head_signer(note, chain.head, chain.roster)
    except HeadError:
        return None
    return note


def _find(stream: BinaryIO, byte: bytes, start: int = 0, end: int | None = None) -> int | None:
    """Return the first offset of `byte` in the range [start, end) of a file, or None."""
    place = stream.seek(start)
    while step := stream.read(_STEP_BYTES):
        found = step.find(byte)
        if found >= 0:
            place += found
            return place if end is None or place < end else None
        place += len(step)
        if end is not None and place >= end:
            break
    return None
