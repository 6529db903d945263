"""A backup repository as a `Copy`. Its methods block, so a node uses it only in a child process."""

from collections.abc import AsyncGenerator
from contextlib import closing, suppress
from functools import cached_property

from bitnexus.consensus.block import Block
from bitnexus.node.keys.chain_tokens import records_in
from bitnexus.node.recovery.copies.copy import GapError, Point, Span
from bitnexus.node.recovery.repository.errors import (
    DamagedRepositoryError,
    NotARepositoryError,
    OtherChainError,
    RepositoryError,
)
from bitnexus.node.recovery.repository.repository import Listing, Repository


class RepositoryCopy:
    """The segments that a repository has at the first call of a method."""

    errors: tuple[type[Exception], ...] = (RepositoryError,)

    def __init__(self, repository: Repository, cluster_id: bytes) -> None:
        self.location = repository.location
        self._repository = repository
        self._cluster_id = cluster_id

    async def end(self) -> Point | None:
        """Return the last block, or the first index of the newest segment if that is unreadable."""
        newest = next(self._listing.starts(), None)
        try:
            manifest = self._repository.manifest()
        except NotARepositoryError:
            if newest is None:
                raise
            manifest = None  # it is missing or damaged, but the segments may still be readable
        if manifest is not None and manifest.cluster_id != self._cluster_id.hex():
            raise OtherChainError(f"{self.location} belongs to cluster {manifest.cluster_id}")
        if newest is None:
            return None
        try:
            last = self._repository.last_of(newest)
        except RepositoryError:  # the earlier segments may still be readable
            return Point(newest, b"")
        return Point(last.index, last.hash)

    async def point_near(self, index: int) -> Point | None:
        """Return the last readable block up to `index`."""
        block = self._repository.block_near(index, self._listing)
        return None if block is None else Point(block.index, block.hash)

    async def blocks(self, first: int, last: int) -> AsyncGenerator[Block]:
        """Yield the blocks from `first` to `last`, without listing other segments."""
        starts = self._listing.starts_from(first, last)
        expected = min([first, *starts[:1]])
        try:
            with closing(self._repository.blocks(starts, expected=expected)) as blocks:
                for block in blocks:
                    if block.index > last:
                        return
                    expected = block.index + 1
                    if block.index >= first:
                        yield block
        except DamagedRepositoryError as error:
            raise GapError(error.index, error.what) from error
        if expected <= last:
            raise GapError(expected, "is missing")

    async def span_from(self, first: int) -> Span:
        """Count the readable blocks from index `first` on."""
        blocks = transactions = 0
        tokens = []
        for start in self._listing.starts_from(first):
            with suppress(DamagedRepositoryError):
                for block in self._repository.blocks([start], expected=start):
                    if block.index >= first:
                        blocks += 1
                        transactions += len(block.transactions)
                        tokens += records_in(block)
        return Span(blocks, transactions, tokens)

    @cached_property
    def _listing(self) -> Listing:
        return Listing(self._repository.objects)
