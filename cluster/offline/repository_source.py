"""Reads a backup repository as a source for restores and for verification."""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Final

from bitnexus.cluster.offline.audit import AuditFailure, ChainAuditor, Step, audit_blocks
from bitnexus.cluster.offline.chain_builder import ChainBuilder, ChainEnd
from bitnexus.consensus.block import Block
from bitnexus.consensus.membership.changes import (
    RecoveryKeyChange,
    is_membership_change,
    recorded_change,
)
from bitnexus.node.recovery.repository.errors import (
    DamagedRepositoryError,
    NotARepositoryError,
    NotInRepositoryError,
)
from bitnexus.node.recovery.repository.repository import MANIFEST, Repository

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class RepositorySource:
    """A restore source with the blocks of a repository up to `head`."""

    repository: Repository
    head: ChainEnd
    starts: Sequence[int]
    """The first block of each segment that is needed, in ascending order."""

    @classmethod
    def select(
        cls, repository: Repository, until: int | datetime | None = None
    ) -> RepositorySource:
        """Choose the last block to restore: by index, by time (inclusive), or the newest block.

        Raises RepositoryError.
        """
        cluster_id, starts = contents_of(repository)
        if until is None:
            last = repository.last_of(starts[-1])
        elif isinstance(until, datetime):
            last = repository.block_at((until - _EPOCH) // timedelta(microseconds=1))
        else:
            last = repository.block(until, starts)
        if until is not None:  # a backup may have added `last` since the first listing
            starts = sorted(repository.starts())
        needed = [first for first in starts if first <= last.index]
        return cls(repository, ChainEnd(cluster_id, last.index, last.hash), needed)

    @property
    def where(self) -> str:
        """The source's name in messages."""
        return self.repository.location

    def recovery_key(self) -> bytes | None:
        """Return the recovery key as of `head`, or None, by reading only the marked blocks.

        The result is not verified. Raises NotInRepositoryError if the repository has no marks.
        """
        marked = self.repository.registrations()
        if 0 not in marked:
            raise NotInRepositoryError(f"{self.where} does not mark its recovery keys")
        for index in sorted(filter(self.head.index.__ge__, marked), reverse=True):
            # A mark precedes its segment, so a recovery may have put another block there.
            if is_membership_change(block := self.repository.block(index, self.starts)):
                change = recorded_change(block).change
                if isinstance(change, RecoveryKeyChange):
                    return change.public_key
        return None

    def hash_at(self, index: int) -> bytes:
        """Return the hash of a block up to `head`. Raises RepositoryError."""
        return self.repository.block(index, self.starts).hash

    def copy_to(self, builder: ChainBuilder, on_block: Callable[[int], None]) -> None:
        """Add the blocks up to `head` that `builder` lacks."""
        first = builder.auditor.next_index
        skipped = bisect_right(self.starts, first) - 1 if first else 0
        start = self.starts[skipped] if first else 0
        with closing(self.repository.blocks(self.starts[skipped:], expected=start)) as blocks:
            try:
                for block in islice(blocks, first - start, self.head.index + 1 - start):
                    builder.add(block)
                    on_block(block.index)
            except DamagedRepositoryError:
                builder.drain()  # an earlier invalid block is reported first
                raise


def contents_of(repository: Repository) -> tuple[bytes, list[int]]:
    """Return the cluster id and the ascending segment starts of a repository that has blocks.

    Raises RepositoryError.
    """
    manifest = repository.manifest()
    if manifest is None:
        raise NotARepositoryError(f"{repository.location} is empty or does not exist")
    try:
        cluster_id = bytes.fromhex(manifest.cluster_id)
    except ValueError as error:
        detail = f"{repository.location}: the cluster_id in {MANIFEST} is not in hex"
        raise NotARepositoryError(detail) from error
    if not (starts := sorted(repository.starts())):
        raise NotInRepositoryError(f"{repository.location} contains no blocks yet")
    return cluster_id, starts


def audit_repository(
    repository: Repository, listed_id: bytes, starts: Sequence[int], *, cluster_id: bytes | None
) -> Iterator[Step]:
    """Verify every block as a restore does, without storing it. Stops at the first failure.

    `listed_id` is the cluster id in the manifest, and `cluster_id` is the trusted id.

    Raises:
        RepositoryUnavailableError: the storage cannot be read.
    """

    def read() -> Iterator[Block | AuditFailure]:
        try:
            for block in blocks:
                if block.index == 0 and block.hash != listed_id:
                    what = f"belongs to cluster {block.hash.hex()}, not {listed_id.hex()}"
                    yield AuditFailure(0, what)
                yield block
        except DamagedRepositoryError as error:
            yield AuditFailure(error.index, error.what)

    with closing(repository.blocks(starts)) as blocks:
        yield from audit_blocks(ChainAuditor(cluster_id), read())
