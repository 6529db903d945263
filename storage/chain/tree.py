"""Reads tips and proofs from the stored history tree and verifies each result.

If a result fails verification, each of its nodes is computed from the node's two children. One
damaged node therefore fails no read, and can wait for the scrubber.
"""

from collections.abc import Callable

from bitnexus.consensus.block import HASH_BYTES, Tip
from bitnexus.consensus.merkle import leaf_hash, node_hash, verify_consistency, verify_inclusion
from bitnexus.storage.chain.history import NodeReader, compact_range, consistency, inclusion
from bitnexus.storage.chain.rows import NODE, verified_header
from bitnexus.storage.errors import DamagedStoreError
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
        header = stored.header
        for node in self._node_readers(txn, known=(index - 1, header.previous_hash)):
            before = compact_range(index, node)
            if before.root() == header.history_root:
                history = before.append(leaf_hash(stored.hash))
                return Tip(index, header.term, stored.hash, header.timestamp_us, history)
        raise self._damaged(index)

    def prove_inclusion(
        self, txn: Transaction, index: int, size: int, root: bytes
    ) -> tuple[bytes, ...]:
        """Return the inclusion proof for block `index` among the first `size` blocks."""
        for node in self._node_readers(txn):
            proof = inclusion(index, size, node)
            leaf = node(0, index)
            if verify_inclusion(leaf=leaf, position=index, size=size, proof=proof, root=root):
                return proof
        raise self._damaged(size)

    def prove_consistency(
        self, txn: Transaction, old_size: int, new_size: int, roots: tuple[bytes, bytes]
    ) -> tuple[bytes, ...]:
        """Return the consistency proof between two tree sizes, verified against their `roots`."""
        old_root, new_root = roots
        for node in self._node_readers(txn):
            proof = consistency(old_size, new_size, node)
            if verify_consistency(
                old_size=old_size,
                new_size=new_size,
                old_root=old_root,
                new_root=new_root,
                proof=proof,
            ):
                return proof
        raise self._damaged(new_size)

    def _node_readers(
        self, txn: Transaction, known: tuple[int, bytes] = (-1, b"")
    ) -> tuple[NodeReader, NodeReader]:
        """Return a function that reads a complete node, and a function that computes it.

        `known` has the index and hash of a block whose stored header may be damaged.
        """
        nodes = self._environment.databases["history"]

        def stored(level: int, position: int) -> bytes:
            if level > 0:
                node = txn.get(NODE.pack(level, position), b"", db=nodes)
                return node if len(node) == HASH_BYTES else bytes(HASH_BYTES)
            if position == known[0]:
                return leaf_hash(known[1])
            return leaf_hash(verified_header(position, self._read_header(txn, position)).hash)

        def computed(level: int, position: int) -> bytes:
            if level == 0:
                return stored(0, position)
            return node_hash(stored(level - 1, 2 * position), stored(level - 1, 2 * position + 1))

        return stored, computed

    def _damaged(self, size: int) -> DamagedStoreError:
        what = f"the history tree of the first {size} blocks does not match the history root"
        return DamagedStoreError(self._environment.path, what)
