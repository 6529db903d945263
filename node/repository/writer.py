"""Appends a chain's new committed blocks to a backup repository."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.consensus.membership.members import genesis_of
from bitnexus.node.repository.errors import OtherChainError, RepositoryUnavailableError
from bitnexus.node.repository.repository import FORMAT, MANIFEST, RepositoryManifest
from bitnexus.storage.chain.sealers import check_signed

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bitnexus.consensus.block import Block
    from bitnexus.node.repository.repository import Repository
    from bitnexus.storage.chain.store import ChainStore

SEGMENT_BYTES: Final = 4 << 20
"""A segment ends with the read that brings its uncompressed blocks to this size."""
_READ_BLOCKS: Final = 1_000
_READ_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class Written:
    """One step of a backup. `size_bytes` is 0 if another run wrote the segment first."""

    last: Block
    """The last block of the segment."""
    blocks: int = 0
    size_bytes: int = 0


def newest_block(repository: Repository, chain: ChainStore, through: int) -> Block | None:
    """Return the repository's last block, or None if it has no block. Writes nothing.

    `through` is a committed block of `chain`. The repository may end before or after that block.

    Raises:
        OtherChainError: the repository contains another cluster or another branch.
        RepositoryError, StorageError: the repository or the chain cannot be read.
    """
    manifest = repository.manifest()
    if manifest is None:
        return None
    _check_cluster(repository, manifest, chain)
    first = next(repository.starts(), None)
    return None if first is None else _checked_end(repository, first, chain, through)


def append_blocks(
    repository: Repository, chain: ChainStore, *, after: Block | None, through: int
) -> Iterator[Written]:
    """Write the blocks up to `through`, one segment per step. `after` is from `newest_block`.

    Raises the same errors as `newest_block`.
    """
    if after is None:
        _initialize(repository, chain)
    while (first := 0 if after is None else after.index + 1) <= through:
        blocks = _read_segment(chain, first, through)
        size_bytes = repository.add(blocks)
        if size_bytes is None:
            after = _checked_end(repository, first, chain, through)
            yield Written(after)
        else:
            after = blocks[-1]
            yield Written(after, len(blocks), size_bytes)


def _initialize(repository: Repository, chain: ChainStore) -> None:
    """Create the manifest, and check that the storage refuses to create it twice."""
    own = RepositoryManifest(FORMAT, genesis_of(chain.block(0)).name, chain.cluster_id.hex())
    content = msgspec.json.format(msgspec.json.encode(own)) + b"\n"
    repository.objects.create(MANIFEST, content)
    _check_cluster(repository, repository.manifest(), chain)
    if repository.objects.create(MANIFEST, content):
        raise RepositoryUnavailableError(
            f"{repository.location}: the server ignores If-None-Match, so concurrent backups "
            "could overwrite each other. Use a server that supports conditional writes"
        )


def _check_cluster(
    repository: Repository, manifest: RepositoryManifest | None, chain: ChainStore
) -> None:
    if manifest is None:
        raise RepositoryUnavailableError(f"{repository.location}: {MANIFEST} was not stored")
    if manifest.cluster_id != chain.cluster_id.hex():
        detail = f"belongs to cluster {manifest.cluster_id}, not {chain.cluster_id.hex()}"
        raise OtherChainError(f"{repository.location} {detail}. Use another repository")


def _checked_end(repository: Repository, first: int, chain: ChainStore, through: int) -> Block:
    """Return the last block of a segment, after comparing the newest block that both have.

    One comparison suffices, because a block's hash covers all earlier blocks.
    """
    last = repository.last_of(first)
    common = last if last.index <= through else repository.block(through)
    own = chain.header(common.index).hash
    if common.hash != own:
        raise OtherChainError(
            f"{repository.location} contains another branch of the chain: its block {common.index} "
            f"is {common.hash.hex()}, not {own.hex()}. A recovery has discarded blocks. Keep that "
            "repository, and back up to a new repository"
        )
    return last


def _read_segment(chain: ChainStore, first: int, through: int) -> list[Block]:
    """Read the next blocks. The store verifies their links and bodies, but not their signatures."""
    blocks: list[Block] = []
    size_bytes = 0
    while size_bytes < SEGMENT_BYTES and (start := first + len(blocks)) <= through:
        count = min(_READ_BLOCKS, through + 1 - start)
        read = chain.blocks(start, max_blocks=count, max_bytes=min(_READ_BYTES, SEGMENT_BYTES))
        assert read, "committed blocks must exist"
        for block in read:
            check_signed(block)
            size_bytes += block.size_bytes
        blocks += read
    return blocks
