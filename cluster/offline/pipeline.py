"""Verifies a stream of blocks on all cores, for `verify`, backups and restores.

Workers check ranges against the results that the earlier blocks record. The auditor then takes the
ranges in order and checks the links, the membership and the ids. A range therefore counts only
after all results that it assumed are verified, and the first invalid block is reported.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

from bitnexus.cluster.offline.chain_auditor import AuditFailure, ChainAuditor, confirm_deferring
from bitnexus.cluster.offline.range_check import confirm_range
from bitnexus.consensus.accounts.ranges import RecordedChanges
from bitnexus.consensus.block import Block
from bitnexus.consensus.payload import DECODE_ERRORS, InvalidTransactionError
from bitnexus.node.index.workers import Workers

RANGE_BYTES: Final = 512 << 10
"""The size of a range, about 700 blocks of one transfer. A shorter chain starts no worker."""
_MALFORMED: Final = (InvalidTransactionError, *DECODE_ERRORS)


class _Range(NamedTuple):
    """Blocks in flight. `confirmed` waits for the result of `confirm_range`."""

    blocks: list[Block]
    changes: RecordedChanges
    confirmed: Callable[[], list[bool] | None]


class Pipeline:
    """Passes blocks to an auditor. After a `failure`, no further block is returned."""

    def __init__(self, auditor: ChainAuditor) -> None:
        self.failure: AuditFailure | None = None
        self._auditor = auditor
        self._workers = Workers()
        self._ranges: deque[_Range] = deque()
        self._blocks: list[Block] = []
        self._size_bytes = 0
        self._chain_format = 0

    def add(self, block: Block) -> Sequence[Block]:
        """Queue the next block, and return the newly verified blocks. Raises StorageError."""
        if self._auditor.tip is None:
            return self._settle(_Range([block], RecordedChanges(), list))
        self._blocks.append(block)
        self._size_bytes += block.size_bytes
        if self._size_bytes < RANGE_BYTES:
            return ()
        self._submit(in_worker=self._workers.count > 1)
        is_full = self._auditor.defers or len(self._ranges) > 2 * self._workers.count
        return self._settle(self._ranges.popleft()) if is_full else ()

    def drain(self) -> Iterator[Block]:
        """Verify all queued blocks, and yield the valid blocks. Raises StorageError."""
        if self._blocks and self.failure is None:
            self._submit(in_worker=bool(self._ranges) and self._workers.count > 1)
        while self._ranges:
            yield from self._settle(self._ranges.popleft())

    def close(self) -> None:
        """Stop the workers."""
        self._workers.close()

    def _submit(self, *, in_worker: bool) -> None:
        blocks, self._blocks, self._size_bytes = self._blocks, [], 0
        if self._auditor.defers:
            confirmed = partial(confirm_deferring, blocks)
            self._ranges.append(_Range(blocks, RecordedChanges(), confirmed))
            return
        replay = self._auditor.replay
        chain_format = max(self._chain_format, replay.chain_format)
        self._chain_format = max(chain_format, *(block.header.version for block in blocks))
        try:
            changes = RecordedChanges.of(blocks)
        except _MALFORMED:  # the auditor reports the cause
            self._ranges.append(_Range(blocks, RecordedChanges(), list))
            return
        before = replay.books_for(changes, after=[one.changes for one in self._ranges])
        parts = [(block.header_bytes, block.signature, block.body) for block in blocks]
        call = partial(confirm_range, parts, before, chain_format)
        result = self._workers.submit(call).result if in_worker else call
        self._ranges.append(_Range(blocks, changes, result))

    def _settle(self, oldest: _Range) -> Sequence[Block]:
        """Give the oldest range to the auditor, and return its valid blocks."""
        if self.failure is not None:
            return ()
        auditor, blocks, first = self._auditor, oldest.blocks, self._auditor.next_index
        confirmed = oldest.confirmed() or [False] * len(blocks)
        for is_confirmed, group in groupby(zip(blocks, confirmed, strict=True), itemgetter(1)):
            run = [block for block, _ in group]
            if is_confirmed:
                known = oldest.changes if len(run) == len(blocks) else None
                self.failure = auditor.adopt(run, known)
            else:
                self.failure = next(filter(None, map(auditor.check, run)), None)
            if self.failure is not None:
                return blocks[: self.failure.index - first]
        return blocks
