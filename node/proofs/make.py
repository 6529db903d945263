"""Builds signed heads, inclusion proofs and consistency proofs from the applied chain.

The store verifies each Merkle path before returning it, so a damaged tree cannot produce a wrong
proof. Each part of a proof costs O(log n) reads, so the work runs in threads with limited
concurrency. Applied blocks never change, so signed heads are cached by size.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar
from uuid import UUID

import msgspec

from bitnexus.consensus.decisions import leaves_of
from bitnexus.consensus.membership.changes import is_membership_change
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.merkle import inclusion_proof, leaf_hash
from bitnexus.node.outcomes import LedgerError
from bitnexus.node.proofs.shapes import Consistency, MembersBlock, Proof, SealedHeader
from bitnexus.node.proofs.signed_head import Head, origin_of
from bitnexus.node.proofs.verify import FORMAT, signers_of
from bitnexus.storage.errors import DamagedBlockError, DamagedStoreError

if TYPE_CHECKING:
    from collections.abc import Callable

    from nacl.signing import SigningKey

    from bitnexus.consensus.block import Block
    from bitnexus.node.outcomes import Receipt
    from bitnexus.storage.chain.contract import Chain

_AT_ONCE: Final = 2
"""The limit on concurrent proof requests, which share a thread pool with other reads."""
_KEPT_HEADS: Final = 64

_Made = TypeVar("_Made")


class UnprovenError(LedgerError):
    """This node cannot build the proof, but another node may be able to.

    Either the data is damaged on this node's disk, or the node was not yet a member at that size.
    """


class ProofBuilder:
    """Builds proofs for one node. Sizes must not exceed the number of applied blocks."""

    def __init__(
        self,
        chain: Chain,
        *,
        cluster_id: bytes,
        signing_key: SigningKey,
        on_damage: Callable[[DamagedBlockError], None],
    ) -> None:
        """`signing_key` is the node's identity. `on_damage` is called for each damaged block."""
        self._chain = chain
        self._cluster_id = cluster_id
        self._signing_key = signing_key
        self._on_damage = on_damage
        self._turns = asyncio.Semaphore(_AT_ONCE)
        self._heads: OrderedDict[int, str] = OrderedDict()

    async def head(self, size: int) -> str:
        """Return the signed head of the first `size` blocks.

        Raises:
            DamagedBlockError, UnprovenError: the required data is damaged on this node's disk.
        """
        note = self._heads.get(size)
        return await self._in_thread(partial(self._head, size)) if note is None else note

    async def transaction(self, receipt: Receipt, size: int) -> Proof:
        """Return a proof that the receipt's transaction is in the first `size` blocks.

        Raises the same errors as `head`, and UnprovenError if this node was not a member at that
        size.
        """
        assert receipt.index < size, "the head must cover the transaction's block"
        return await self._in_thread(partial(self._prove, receipt, size))

    async def consistency(self, old_size: int, new_size: int) -> Consistency:
        """Return a consistency proof between two chain sizes. Raises the same errors as `head`."""
        assert 0 < old_size <= new_size, "the sizes must be positive and in order"
        return await self._in_thread(partial(self._compare, old_size, new_size))

    async def _in_thread(self, work: Callable[[], _Made]) -> _Made:
        async with self._turns:
            try:
                return await asyncio.to_thread(work)
            except DamagedBlockError as error:
                self._on_damage(error)
                raise
            except DamagedStoreError as error:
                raise UnprovenError(f"{error}; try another node") from error

    def _head(self, size: int) -> str:
        note = self._heads.get(size)
        if note is None:
            head = Head(origin_of(self._cluster_id), size, self._root(size))
            note = self._heads[size] = head.signed(self._signing_key)
            if len(self._heads) > _KEPT_HEADS:
                self._heads.popitem(last=False)
        return note

    def _prove(self, receipt: Receipt, size: int) -> Proof:
        changes = self._changes(size)
        block = self._chain.block(receipt.index)
        leaves = [leaf_hash(one) for one in leaves_of(block.transactions)]
        return Proof(
            format=FORMAT,
            cluster_id=self._cluster_id.hex(),
            id=str(UUID(bytes=receipt.id)),
            transaction=block.transactions[receipt.position].hex(),
            position=receipt.position,
            transaction_path=_texts(inclusion_proof(leaves, receipt.position)),
            block=self._sealed(block, size),
            size=size,
            head=self._head(size),
            members=[self._members_block(change, size) for change in changes],
        )

    def _changes(self, size: int) -> list[Block]:
        """Return block 0 and the membership changes, which must include this node's key."""
        indexes = (index for index in self._chain.change_indexes() if index < size)
        genesis, *changes = [self._chain.block(index) for index in (0, *indexes)]
        changes = list(filter(is_membership_change, changes))
        if bytes(self._signing_key.verify_key) not in signers_of(Roster(genesis, changes)):
            detail = f"this node was not yet a member when the chain had {size} blocks"
            raise UnprovenError(f"{detail}; try another node or request a larger size")
        return [genesis, *changes]

    def _compare(self, old_size: int, new_size: int) -> Consistency:
        return Consistency(
            old_size=old_size,
            old_root=self._root(old_size).hex(),
            new_size=new_size,
            new_root=self._root(new_size).hex(),
            path=_texts(self._chain.history_consistency(old_size, new_size)),
            head=self._head(new_size),
        )

    def _root(self, size: int) -> bytes:
        return self._chain.tip(size - 1).history.root()

    def _sealed(self, block: Block, size: int) -> SealedHeader:
        return SealedHeader(
            index=block.index,
            header=block.header_bytes.hex(),
            signature=block.signature.hex(),
            history_path=_texts(self._chain.history_inclusion(block.index, size)),
        )

    def _members_block(self, block: Block, size: int) -> MembersBlock:
        (raw,) = block.transactions
        sealed = msgspec.structs.asdict(self._sealed(block, size))
        return MembersBlock(**sealed, transaction=raw.hex())


def _texts(path: tuple[bytes, ...]) -> list[str]:
    return [one.hex() for one in path]
