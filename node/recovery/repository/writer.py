"""Appends a chain's new committed blocks to a backup repository."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import msgspec

from bitnexus.consensus.block import Block
from bitnexus.consensus.membership.changes import ChangeKind, change_kind
from bitnexus.consensus.membership.members import genesis_of
from bitnexus.node.recovery.repository.errors import (
    DamagedRepositoryError,
    MissingManifestError,
    OtherChainError,
    RepositoryUnavailableError,
)
from bitnexus.node.recovery.repository.repository import (
    FORMAT,
    MANIFEST,
    REWRITE_ADVICE,
    Listing,
    Repository,
    RepositoryManifest,
)
from bitnexus.storage.chain.sealers import check_signed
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


def newest_block(
    repository: Repository, chain: ChainStore, through: int, *, may_repair: bool = False
) -> Block | None:
    """Return the repository's last block, or None if it has no block.

    `through` is a committed block of `chain`. The repository may end before or after that block.
    With `may_repair`, a lost manifest is rewritten if the last segment belongs to `chain`.

    Raises:
        OtherChainError: the repository contains another cluster or another branch.
        RepositoryError, StorageError: the repository or the chain cannot be read.
    """
    try:
        manifest = repository.manifest()
    except MissingManifestError:
        if not may_repair or (first := next(Listing(repository.objects).starts(), None)) is None:
            raise
        last = _checked_end(repository, first, chain, through)
        _create_manifest(repository, chain)
        return last
    if manifest is None:
        return None
    _check_cluster(repository, manifest, chain)
    first = next(Listing(repository.objects).starts(), None)
    return None if first is None else _checked_end(repository, first, chain, through)


def append_blocks(
    repository: Repository, chain: ChainStore, *, after: Block | None, through: int
) -> Iterator[Written]:
    """Write the blocks up to `through`, one segment per step. `after` is from `newest_block`.

    Raises the same errors as `newest_block`.
    """
    if after is None:
        _create_manifest(repository, chain)
    # Every run checks this, because the repository may have been copied to another server.
    if repository.objects.create(MANIFEST, _manifest_of(chain)):
        raise RepositoryUnavailableError(
            f"{repository.location}: the server ignores If-None-Match, so concurrent backups "
            "could overwrite each other. Use a server that supports conditional writes"
        )
    _mark_registrations(repository, chain, through)
    while (first := 0 if after is None else after.index + 1) <= through:
        blocks = _read_segment(chain, first, through)
        size_bytes = repository.add(blocks)
        if size_bytes is None:
            after = _checked_end(repository, first, chain, through)
            yield Written(after)
        else:
            after = blocks[-1]
            yield Written(after, len(blocks), size_bytes)


def _create_manifest(repository: Repository, chain: ChainStore) -> None:
    repository.objects.create(MANIFEST, _manifest_of(chain))
    _check_cluster(repository, repository.manifest(), chain)


def _manifest_of(chain: ChainStore) -> bytes:
    own = RepositoryManifest(FORMAT, genesis_of(chain.block(0)).name, chain.cluster_id.hex())
    return msgspec.json.format(msgspec.json.encode(own)) + b"\n"


def _mark_registrations(repository: Repository, chain: ChainStore, through: int) -> None:
    """Mark the registrations of recovery keys, so that a restore can check its key at once.

    The marks precede their segments. Block 0 is marked last, to show that no mark is omitted.
    """
    marked = repository.registrations()
    for index in reversed((0, *chain.change_indexes())):
        if (
            index <= through
            and index not in marked
            and (index == 0 or change_kind(chain.block(index)) is ChangeKind.SET_RECOVERY_KEY)
        ):
            repository.mark_registration(index)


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
    try:
        last = repository.last_of(first)
        common = last if last.index <= through else repository.block(through)
    except DamagedRepositoryError as error:
        what = f"{error.what}. {REWRITE_ADVICE}"
        raise DamagedRepositoryError(repository.location, error.index, what) from error
    own = chain.header(common.index).hash
    if common.hash != own:
        raise OtherChainError(
            f"{repository.location} contains another branch of the chain: its block {common.index} "
            f"is {common.hash.hex()}, not {own.hex()}. Two histories of this cluster exist. Stop "
            "the abandoned history first (docs/operate/forced-recovery.md#two-histories). Then "
            "keep that repository, and back up to a new repository"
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
