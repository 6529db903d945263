"""Compares a chain with its backup repository, and takes the repository's newer blocks.

The comparison starts at the newest block that both have. If that block is equal, only the newer
segments are listed and read, so the cost does not depend on the length of the chain.
"""

from contextlib import closing, suppress

from bitnexus.cluster.offline.tail import Fork, Span, Tail
from bitnexus.node.keys.chain_tokens import records_in
from bitnexus.node.recovery.repository.divergence import first_difference
from bitnexus.node.recovery.repository.errors import (
    DamagedRepositoryError,
    NotARepositoryError,
    OtherChainError,
    RepositoryUnavailableError,
)
from bitnexus.node.recovery.repository.repository import Listing, Repository


class RepositoryTail:
    """The segments that a repository has now. Every method may raise RepositoryError."""

    def __init__(self, repository: Repository, tail: Tail) -> None:
        try:
            manifest = repository.manifest()
        except NotARepositoryError:
            if next(Listing(repository.objects).starts(), None) is None:
                raise
            manifest = None  # it is missing or damaged, but the segments may still be readable
        if manifest is not None and manifest.cluster_id != tail.cluster_id.hex():
            raise OtherChainError(f"{repository.location} belongs to cluster {manifest.cluster_id}")
        self.location = repository.location
        self._repository = repository
        self._tail = tail
        self._listing = Listing(repository.objects)
        self._newest = next(self._listing.starts(), None)

    @property
    def is_empty(self) -> bool:
        """True if the repository has no segment."""
        return self._newest is None

    def find_fork(self) -> Fork | None:
        """Return the two branches if the repository contradicts a block of the chain."""
        tail = self._tail
        first = first_difference(self._repository, self._listing, tail.hash_at, tail.last_index)
        if first > tail.last_index:
            return None
        in_copy = self.span_from(first)
        if not in_copy.transactions:  # that is certain only if the whole branch is readable
            for _ in self._repository.blocks_from(first, self._listing):
                pass
        return Fork(first, in_copy, tail.span_from(first))

    def extend(self) -> None:
        """Add the newer blocks to the tail.

        Raises:
            RepositoryUnavailableError: the storage fails, or the newest segment is damaged.
            DamagedRepositoryError: a missing or damaged segment precedes another segment.
            ChainRefusedError: a block fails verification.
        """
        if self._newest is None:
            return
        first = self._tail.last_index + 1
        try:
            with closing(self._repository.blocks_from(first, self._listing)) as blocks:
                for block in blocks:
                    self._tail.add(block)
        except DamagedRepositoryError as error:
            if error.index < self._newest or self._is_readable(self._newest):
                raise
            detail = f"{self.location}: the newest segment {error.what}"
            raise RepositoryUnavailableError(detail) from error

    def span_from(self, first: int) -> Span:
        """Count the readable blocks from index `first` on."""
        blocks = transactions = 0
        tokens = []
        for start in self._listing.starts_from(first):
            with suppress(DamagedRepositoryError):
                for block in self._repository.blocks([start], expected=start):
                    if block.index >= first:
                        blocks, transactions = blocks + 1, transactions + len(block.transactions)
                        tokens += records_in(block)
        return Span(blocks, transactions, tokens)

    def _is_readable(self, start: int) -> bool:
        try:
            self._repository.last_of(start)
        except DamagedRepositoryError:
            return False
        return True
