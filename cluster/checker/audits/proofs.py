"""Checks Merkle proofs against the recursive definition of the root (RFC 6962, section 2.1)."""

from collections.abc import Sequence
from hashlib import sha256
from typing import Final

from bitnexus.cluster.checker.audits.grammar import Grammar
from bitnexus.consensus.merkle import (
    consistency_proof,
    inclusion_proof,
    verify_consistency,
    verify_inclusion,
)

MAX_LEAVES: Final = 13
OTHER: Final = bytes(32)


def tree_root(hashes: Sequence[bytes]) -> bytes:
    if len(hashes) <= 1:
        return hashes[0] if hashes else sha256(b"").digest()
    split = 1 << (len(hashes) - 1).bit_length() - 1
    return sha256(b"\1" + tree_root(hashes[:split]) + tree_root(hashes[split:])).digest()


class Proofs(Grammar):
    def check_inclusion(self) -> None:
        leaves = self._leaves()
        size = len(leaves)
        position = self.random.randrange(size)
        root = tree_root(leaves)
        proof = self._path(inclusion_proof(leaves, position))
        if self.has_flaw("a path beyond the root"):
            proof.append(OTHER)
            root = tree_root([OTHER, root])
        leaf = self.pick("leaf", (leaves[position],), (OTHER,))
        position = self.pick("position", (position,), (position ^ 1, -1, size, position + size))
        size = self.pick("size", (size,), (0, 4 * size))
        self.expect(
            f"the proof of leaf {position} of {size}",
            lambda: verify_inclusion(
                leaf=leaf, position=position, size=size, proof=proof, root=root
            ),
        )

    def check_consistency(self) -> None:
        leaves = self._leaves()
        new_size = len(leaves)
        old_size = self.random.randint(0, new_size)
        proof = self._path(consistency_proof(leaves, old_size))
        old_root = self.pick("old root", (tree_root(leaves[:old_size]),), (OTHER,))
        new_root = tree_root(leaves)
        if old_size:  # the empty tree is a prefix of every tree
            new_root = self.pick("new root", (new_root,), (OTHER,))
            new_size = self.pick("new size", (new_size,), (old_size - 1, 4 * new_size))
        old_size = self.pick("old size", (old_size,), (-1, new_size + 1))
        sizes = {"old_size": old_size, "new_size": new_size}
        self.expect(
            f"the proof from {old_size} to {new_size} leaves",
            lambda: verify_consistency(**sizes, old_root=old_root, new_root=new_root, proof=proof),
        )

    def _leaves(self) -> list[bytes]:
        self.begin()
        return [self.random.randbytes(32) for _ in range(self.random.randint(1, MAX_LEAVES))]

    def _path(self, proof: Sequence[bytes]) -> list[bytes]:
        shorter = [(), proof[:-1], (OTHER, *proof[1:])] if proof else []
        return list(self.pick("path", (proof,), ((*proof, OTHER), *shorter)))
