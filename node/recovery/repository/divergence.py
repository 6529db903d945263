"""Finds the first block of a backup repository that a node's chain lacks.

That block names a block of the node's chain as its parent. Its signature therefore binds it to
the node's incarnation and members, which is not true of the repository's later blocks.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING

import msgspec

from bitnexus.consensus.block import InvalidBlockError, check_content, check_signature
from bitnexus.consensus.membership.changes import change_kind
from bitnexus.node.recovery.repository.errors import (
    DamagedRepositoryError,
    NotInRepositoryError,
    RepositoryError,
)
from bitnexus.node.recovery.repository.repository import Listing
from bitnexus.storage.errors import StorageError

if TYPE_CHECKING:
    from bitnexus.consensus.block import Block
    from bitnexus.node.recovery.repository.repository import Repository
    from bitnexus.storage.chain.store import ChainStore


class Divergence(msgspec.Struct, frozen=True):
    """The first block of a copy that the chain lacks, and the unverified end of that copy."""

    index: int
    hash: bytes
    previous_hash: bytes
    sealer: bytes
    end_index: int
    end_hash: bytes


def divergence_at(block: Block, *, end_index: int, end_hash: bytes) -> Divergence | None:
    """Describe a block, unless it is invalid or begins another incarnation.

    The caller must check the block's parent, and that its sealer is a member.
    """
    try:
        check_signature(block)
        check_content(block)
        kind = change_kind(block)
    except InvalidBlockError:
        return None
    if kind is not None and kind.is_recovery:
        return None
    sealer = block.header.sealer
    return Divergence(block.index, block.hash, block.previous_hash, sealer, end_index, end_hash)


def repository_divergence(repository: Repository, chain: ChainStore) -> Divergence | None:
    """Compare a repository with all saved blocks. Return None if no valid difference is found."""

    def differs(index: int) -> bool:
        try:
            return repository.block(index).hash != chain.header(index).hash
        except (DamagedRepositoryError, NotInRepositoryError):
            return False  # a lost segment must not hide a later difference

    try:
        if (start := next(Listing(repository.objects).starts(), None)) is None:
            return None
        end = repository.last_of(start)
        shared = min(end.index, chain.last_index)
        first = bisect_left(range(shared), 1, key=differs) if differs(shared) else shared + 1
        if first > end.index:
            return None
        return divergence_at(repository.block(first), end_index=end.index, end_hash=end.hash)
    except (RepositoryError, StorageError):  # the backup run reports the failure
        return None
