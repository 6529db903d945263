"""Reads tips and proofs from the stored history tree and verifies each result."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bitnexus.consensus.block import Tip
from bitnexus.consensus.merkle import leaf_hash, verify_consistency, verify_inclusion
from bitnexus.storage.chain.history import compact_range, consistency, inclusion
from bitnexus.storage.chain.rows import NODE, verified_header
from bitnexus.storage.errors import DamagedStoreError

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.storage.lmdb.environment import Environment, Transaction


class StoredTree:
    """The stored history tree of one chain.

    Any method may raise BlockNotFoundError, DamagedBlockError or DamagedStoreError.
    """

    def __init__(
        self, environment: Environment, read_header: Callable[[Transaction, int], bytes]
    ) -> None:
        self._environment = environment
        self._read_header = read_header

    def read_tip(self, txn: Transaction, index: int) -> Tip:
        """Return the tip as of block `index`, verified against that block's history root."""
        stored = verified_header(index, self._read_header(txn, index))
        read_node = self._node_reader(txn)

        def node(level: int, position: int) -> bytes:
            if (level, position) == (0, index - 1):
                return leaf_hash(stored.header.previous_hash)  # the stored parent may be damaged
            return read_node(level, position)

        before = compact_range(index, node)
        if before.root() != stored.header.history_root:
            raise self._damaged(index)
        history = before.append(leaf_hash(stored.hash))
        header = stored.header
        return Tip(index, header.term, stored.hash, header.timestamp_us, history)

    def prove_inclusion(
        self, txn: Transaction, index: int, size: int, root: bytes
    ) -> tuple[bytes, ...]:
        """Return the inclusion proof for block `index` among the first `size` blocks."""
        node = self._node_reader(txn)
        proof = inclusion(index, size, node)
        if not verify_inclusion(
            leaf=node(0, index), position=index, size=size, proof=proof, root=root
        ):
            raise self._damaged(size)
        return proof

    def prove_consistency(
        self, txn: Transaction, old_size: int, new_size: int, roots: tuple[bytes, bytes]
    ) -> tuple[bytes, ...]:
        """Return the consistency proof between two tree sizes, verified against their `roots`."""
        old_root, new_root = roots
        proof = consistency(old_size, new_size, self._node_reader(txn))
        if not verify_consistency(
            old_size=old_size,
            new_size=new_size,
            old_root=old_root,
            new_root=new_root,
            proof=proof,
        ):
            raise self._damaged(new_size)
        return proof

    def _node_reader(self, txn: Transaction) -> Callable[[int, int], bytes]:
        """Return the function that reads a complete node of the history tree."""
        nodes = self._environment.databases["history"]

        def node(level: int, position: int) -> bytes:
            if level == 0:
                raw = self._read_header(txn, position)
                return leaf_hash(verified_header(position, raw).hash)
            stored = txn.get(NODE.pack(level, position), db=nodes)
            if stored is None:
                raise self._damaged((position + 1) << level)
            return stored

        return node

    def _damaged(self, size: int) -> DamagedStoreError:
        what = f"the history tree of the first {size} blocks does not match the history root"
        return DamagedStoreError(self._environment.path, what)
