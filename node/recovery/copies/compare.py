"""Compares a chain with a copy, for nodes and for commands.

The first block that the chain lacks names a block of the chain as its parent. Its signature
therefore binds it to the node's incarnation and members, which is not true of the copy's later
blocks. The later blocks matter too, because an election's empty block can precede any payments.
"""

from collections.abc import Callable
from contextlib import aclosing
from functools import partial
from typing import Final

from msgspec.structs import replace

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
from bitnexus.node.recovery.copies.copy import (
    Ahead,
    Branch,
    Comparison,
    Contained,
    Copy,
    Empty,
    Forked,
    GapError,
    Point,
    Proof,
    Unreadable,
)
from bitnexus.node.system.aio.futures import uninterrupted
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError, StorageError

_READ_BLOCKS: Final = 100
"""A branch is read in parts, because a lagging node finds a transaction after a few blocks."""


async def search(copy: Copy, last_index: int, hash_at: Callable[[int], bytes]) -> Comparison:
    """Compare the hashes of a copy and a chain. `hash_at` may block. Raises `copy.errors`.

    The search starts at the end, because old segments may be archived and therefore unavailable.
    """

    async def differs(point: Point | None) -> bool:
        if point is None:
            return False
        return point.hash != await uninterrupted(partial(hash_at, point.index))

    if (end := await copy.end()) is None:
        return Empty()
    has_end = bool(end.hash) and end.index <= last_index
    newest = end if has_end else await copy.point_near(last_index)
    if newest is None or not await differs(newest):
        if has_end:
            return Contained(end)
        if end.index > last_index:
            return Ahead(last_index + 1, end)
        return Unreadable(f"its newest segment, from block {end.index} on, is unreadable")
    same, first, step = -1, newest.index, 1
    while first - same > 1:  # double the step until a block is equal, and then bisect
        probe = max(first - step, (same + first) // 2)
        if await differs(await copy.point_near(probe)):
            first = probe
            step *= 2
        else:
            same = probe
    return Forked(first, end)


async def compare(copy: Copy, chain: ChainStore) -> Comparison:
    """Compare a copy with all saved blocks, and verify the branch that the chain lacks."""
    errors: tuple[type[Exception], ...] = (StorageError, *copy.errors)
    try:
        found = await search(copy, chain.last_index, lambda index: chain.header(index).hash)
        if not isinstance(found, Branch):
            return found
        first = await _read_block(copy, found.first)
        if first is None or (proof := proof_of(first)) is None:
            return found
        last = await _read_block(copy, found.end.index) or first
        check = await uninterrupted(partial(BranchCheck, chain, found.first))
        is_harmless = await _is_harmless(copy, found, check)
        return replace(found, proof=proof, is_harmless=is_harmless, last_term=last.term)
    except errors as error:
        return Unreadable(str(error).partition("\n")[0] or type(error).__name__)


def has_transactions(chain: ChainStore, first: int, last: int) -> bool:
    """Return True unless the blocks from `first` to `last` are saved and empty. May block."""
    headers = map(chain.header, range(first, last + 1))
    try:
        return any(stored.header.transaction_count for stored in headers)
    except BlockNotFoundError, DamagedBlockError:
        return True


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


def proof_of(block: Block) -> Proof | None:
    """Describe a block, unless it is invalid or begins an incarnation."""
    try:
        check_signature(block)
        check_content(block)
        if block.index == 0 or _is_recovery(block):
            return None
    except InvalidBlockError:
        return None
    return Proof(block.hash, block.previous_hash, block.header.sealer)


async def _read_block(copy: Copy, index: int) -> Block | None:
    try:
        [block] = [block async for block in copy.blocks(index, index)]
    except GapError:
        return None
    return block


async def _is_harmless(copy: Copy, branch: Branch, check: BranchCheck) -> bool:
    try:
        for first in range(branch.first, branch.end.index + 1, _READ_BLOCKS):
            last = min(first + _READ_BLOCKS - 1, branch.end.index)
            async with aclosing(copy.blocks(first, last)) as blocks:
                async for block in blocks:
                    if not check.accepts(block):
                        return False
    except GapError:  # the lost blocks may have contained transactions
        return False
    return True


def _is_recovery(block: Block) -> bool:
    kind = change_kind(block)
    return kind is not None and kind.is_recovery


def _is_expiry(raw: bytes) -> bool:
    try:
        return is_decision(raw) and type(decode_operation(*operations_in([raw])).terms) is Expire
    except (InvalidTransactionError, IndexError, *DECODE_ERRORS):
        return False
