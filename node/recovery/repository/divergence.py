"""Finds the first block of a backup repository that a node's chain lacks.

That block names a block of the node's chain as its parent. Its signature therefore binds it to
the node's incarnation and members, which is not true of the repository's later blocks. The
later blocks matter too, because an election's empty block can precede any number of payments.
"""

from bisect import bisect_left
from collections.abc import Callable
from typing import Final

import msgspec

from bitnexus.consensus.accounts.operations import Expire, decode_operation
from bitnexus.consensus.block import (
    Block,
    InvalidBlockError,
    check_content,
    check_links,
    check_signature,
    is_format_switch,
    tip_after,
)
from bitnexus.consensus.decisions import is_decision, operations_in
from bitnexus.consensus.membership.changes import change_kind
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.payload import DECODE_ERRORS, InvalidTransactionError
from bitnexus.node.recovery.repository.errors import RepositoryError
from bitnexus.node.recovery.repository.repository import Listing, Repository
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError, StorageError

_NO_END: Final = 1 << 62


class Divergence(msgspec.Struct, frozen=True):
    """The first block of a copy that the chain lacks, and the unverified end of that copy."""

    index: int
    hash: bytes
    previous_hash: bytes
    sealer: bytes
    end_index: int
    end_hash: bytes
    is_harmless: bool = False
    """True if a recovery has dropped the branch, which has only elections and expiries."""


class BranchCheck:
    """Checks that a branch is harmless, because the ledger is the same with and without it.

    The valid, empty blocks of elections are always harmless. Expiries are harmless only on a branch
    that a recovery has dropped. On any other branch, they prove a rollback or a running clone.
    """

    def __init__(self, chain: ChainStore, first: int) -> None:
        """Start after block `first - 1` of the chain. Raises StorageError."""
        changes = list(map(chain.block, chain.change_indexes()))
        earlier = [block for block in changes if block.index < first]
        self._sealers = Roster(chain.block(0), earlier).electors(first)
        self._is_dropped = any(map(_is_recovery, changes[len(earlier) :]))
        self._cluster_id = chain.cluster_id
        self._tip = chain.tip(first - 1)

    def accepts(self, block: Block) -> bool:
        """Return True if the branch is still harmless with its next block."""
        try:
            check_links(self._tip, block, cluster_id=self._cluster_id, sealers=self._sealers)
            check_content(block)
            check_signature(block)
        except InvalidBlockError:
            return False
        self._tip = tip_after(self._tip, block)
        if not block.transactions:
            return not is_format_switch(block)
        return self._is_dropped and all(map(_is_expiry, block.transactions))

    def harmless(self, found: Divergence) -> Divergence | None:
        """Return the report of an accepted branch. Only a recovered node needs that report."""
        return msgspec.structs.replace(found, is_harmless=True) if self._is_dropped else None


def divergence_at(block: Block, *, end_index: int, end_hash: bytes) -> Divergence | None:
    """Describe a block, unless it is invalid or begins another incarnation.

    The caller must check the block's parent, and that its sealer is a member.
    """
    try:
        check_signature(block)
        check_content(block)
        if _is_recovery(block):
            return None
    except InvalidBlockError:
        return None
    sealer = block.header.sealer
    return Divergence(block.index, block.hash, block.previous_hash, sealer, end_index, end_hash)


def repository_divergence(
    repository: Repository, chain: ChainStore, on_harmless: Callable[[], None] = lambda: None
) -> Divergence | None:
    """Compare a repository with all saved blocks.

    Return None if no valid difference is found. For a harmless branch, call `on_harmless` and
    return `BranchCheck.harmless`.
    """
    try:
        listing, last = Listing(repository.objects), chain.last_index
        if (end := repository.block_near(_NO_END, listing)) is None:
            return None
        first = first_difference(repository, listing, lambda at: chain.header(at).hash, last)
        if not 0 < first <= end.index:
            return None
        found = divergence_at(repository.block(first), end_index=end.index, end_hash=end.hash)
        branch, indexes = BranchCheck(chain, first), range(first, end.index + 1)
        if found is not None and _is_harmless(repository, listing, branch, indexes):
            on_harmless()
            found = branch.harmless(found)
    except RepositoryError, StorageError:  # the backup run reports the failure
        return None
    return found


def has_transactions(chain: ChainStore, first: int, last: int) -> bool:
    """Return True unless the blocks from `first` to `last` are saved and empty. May block."""
    headers = map(chain.header, range(first, last + 1))
    try:
        return any(stored.header.transaction_count for stored in headers)
    except BlockNotFoundError, DamagedBlockError:
        return True


def first_difference(
    repository: Repository, listing: Listing, hash_at: Callable[[int], bytes], last_index: int
) -> int:
    """Return the first readable block that contradicts `hash_at`, or else `last_index + 1`.

    The search starts at the end, because old segments may be archived and therefore unavailable.
    Raises RepositoryUnavailableError.
    """

    def differs(index: int) -> bool:
        block = repository.block_near(index, listing)  # a lost segment must not hide a difference
        return block is not None and block.hash != hash_at(block.index)

    newest = repository.block_near(last_index, listing)
    if newest is None or newest.hash == hash_at(newest.index):
        return last_index + 1
    first, step = newest.index, 1
    while step <= first and differs(first - step):
        first, step = first - step, 2 * step
    return bisect_left(range(first), 1, lo=max(0, first - step + 1), key=differs)


def _is_harmless(repository: Repository, listing: Listing, branch: BranchCheck, at: range) -> bool:
    """Read one block at a time, because a lagging node finds a transaction after a few blocks."""
    if next(listing.starts()) > at[-1]:  # the unreadable segment may contain transactions
        return False
    blocks = (repository.block_near(index, listing) for index in at)
    return all(block is not None and branch.accepts(block) for block in blocks)


def _is_recovery(block: Block) -> bool:
    kind = change_kind(block)
    return kind is not None and kind.is_recovery


def _is_expiry(raw: bytes) -> bool:
    try:
        return is_decision(raw) and type(decode_operation(*operations_in([raw])).terms) is Expire
    except (InvalidTransactionError, IndexError, *DECODE_ERRORS):
        return False
