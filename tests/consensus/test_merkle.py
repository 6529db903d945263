"""Merkle trees: three ways to compute a root, and valid and invalid proofs."""

from hashlib import sha256

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bitnexus.consensus.merkle import (
    EMPTY_ROOT,
    CompactRange,
    consistency_proof,
    inclusion_proof,
    leaf_hash,
    node_hash,
    root_of_leaves,
    transactions_root,
    verify_consistency,
    verify_inclusion,
)

PROPERTY = settings(deadline=None, derandomize=True, database=None)
LEAVES = [leaf_hash(b"leaf %d" % number) for number in range(600)]
# Sizes up to 65 cover all shapes of up to seven levels. The rest surround powers of two.
SIZES = [*range(66), 127, 128, 129, 255, 256, 257, 511, 512, 513]

trees = st.integers(1, len(LEAVES)).map(lambda size: LEAVES[:size])


def recursive_root(hashes):
    """Compute the tree hash word for word as RFC 6962 section 2.1 defines it."""
    size = len(hashes)
    if size == 0:
        return sha256(b"").digest()
    if size == 1:
        return hashes[0]
    split = 1
    while split * 2 < size:
        split *= 2
    left, right = recursive_root(hashes[:split]), recursive_root(hashes[split:])
    return sha256(b"\x01" + left + right).digest()


def flip(data, bit):
    changed = bytearray(data)
    changed[bit // 8] ^= 1 << bit % 8
    return bytes(changed)


def test_leaves_and_nodes_have_different_prefixes():
    """A leaf is hashed with the prefix 0 and a node with 1, so they cannot be confused."""
    left, right = LEAVES[:2]

    assert sha256(b"\x00" + left + right).digest() == leaf_hash(left + right)
    assert sha256(b"\x01" + left + right).digest() == node_hash(left, right)


@pytest.mark.parametrize("size", SIZES)
def test_three_ways_to_a_root_agree(size):
    """The definition, the loop over levels and the compact range give one root at every size."""
    compact = CompactRange.EMPTY
    for leaf in LEAVES[:size]:
        compact = compact.append(leaf)

    expected = recursive_root(LEAVES[:size])

    assert expected == root_of_leaves(LEAVES[:size])
    assert expected == compact.root()
    assert size == compact.size


@PROPERTY
@given(st.lists(st.binary(max_size=200), max_size=40))
def test_a_root_over_transactions_is_one_over_their_leaves(transactions):
    hashes = [sha256(b"\x00" + transaction).digest() for transaction in transactions]

    assert recursive_root(hashes) == transactions_root(transactions)
    assert recursive_root(hashes) == transactions_root(tuple(transactions))


def test_a_compact_range_is_not_changed_by_appending():
    """A rejected block must leave the previous range unchanged."""
    before = CompactRange.EMPTY.append(LEAVES[0])

    after = before.append(LEAVES[1])

    assert CompactRange(1, (LEAVES[0],)) == before
    assert CompactRange(2, (node_hash(LEAVES[0], LEAVES[1]),)) == after


@pytest.mark.parametrize(("size", "peaks"), [(-1, ()), (0, (LEAVES[0],)), (3, (LEAVES[0],))])
def test_a_compact_range_has_one_peak_for_each_bit(size, peaks):
    with pytest.raises(AssertionError):
        CompactRange(size, peaks)


@pytest.mark.parametrize("size", range(1, 34))
def test_every_inclusion_proof_verifies(size):
    """The proof for each leaf of each tree leads to the root, and is as short as it can be."""
    tree = LEAVES[:size]
    root = root_of_leaves(tree)
    for position, leaf in enumerate(tree):
        proof = inclusion_proof(tree, position)

        assert len(proof) <= (size - 1).bit_length()
        assert verify_inclusion(leaf=leaf, position=position, size=size, proof=proof, root=root)


@PROPERTY
@given(tree=trees, data=st.data())
def test_altered_inclusion_proof_fails(tree, data):
    """A proof is valid for only one leaf, position and root, and only with its exact length."""
    size, root = len(tree), root_of_leaves(tree)
    position = data.draw(st.integers(0, size - 1))
    other = data.draw(st.integers(-1, size + 1).filter(lambda value: value != position))
    bit = data.draw(st.integers(0, 255))
    leaf, proof = tree[position], inclusion_proof(tree, position)

    def holds(proof=proof, position=position, leaf=leaf, root=root):
        return verify_inclusion(leaf=leaf, position=position, size=size, proof=proof, root=root)

    assert holds()
    assert not holds(position=other)
    assert not holds(leaf=flip(leaf, bit))
    assert not holds(root=flip(root, bit))
    assert not holds(proof=(*proof, root))
    assert not holds(proof=(root, *proof))
    if proof:
        step = data.draw(st.integers(0, len(proof) - 1))
        assert not holds(proof=(*proof[:step], flip(proof[step], bit), *proof[step + 1 :]))
        assert not holds(proof=proof[:-1])
        assert not holds(proof=proof[1:])


def test_a_proof_is_not_longer_than_the_tree_is_high():
    """A leaf of a larger tree cannot be presented as a leaf of a smaller tree."""
    a, b, c = LEAVES[:3]
    inner = node_hash(a, b)

    assert not verify_inclusion(leaf=b, position=0, size=1, proof=(a,), root=inner)
    assert not verify_inclusion(leaf=c, position=1, size=2, proof=(b, a), root=node_hash(a, b))
    assert not verify_inclusion(leaf=b, position=1, size=2, proof=(a, c), root=node_hash(c, inner))
    assert not verify_consistency(
        old_size=1, new_size=2, old_root=a, new_root=node_hash(c, inner), proof=(b, c)
    )
    assert not verify_consistency(
        old_size=3,
        new_size=4,
        old_root=node_hash(b, node_hash(inner, c)),
        new_root=node_hash(b, node_hash(inner, node_hash(c, a))),
        proof=(c, a, inner, b),
    )


@pytest.mark.parametrize(("position", "size"), [(0, 0), (1, 1), (-1, 1), (8, 8), (9, 8)])
def test_leaf_outside_the_tree_has_no_proof(position, size):
    """Requesting such a proof raises IndexError, and verifying one fails."""
    with pytest.raises(IndexError, match=f"no leaf {position} in a tree of {size}"):
        inclusion_proof(LEAVES[:size], position)
    assert not verify_inclusion(
        leaf=LEAVES[0], position=position, size=size, proof=(), root=LEAVES[0]
    )


@pytest.mark.parametrize("new_size", range(34))
def test_every_consistency_proof_verifies(new_size):
    """Every smaller tree, including the empty tree, is proved to be a prefix."""
    tree = LEAVES[:new_size]
    new_root = root_of_leaves(tree)
    for old_size in range(new_size + 1):
        assert verify_consistency(
            old_size=old_size,
            new_size=new_size,
            old_root=root_of_leaves(tree[:old_size]),
            new_root=new_root,
            proof=consistency_proof(tree, old_size),
        )


@PROPERTY
@given(tree=trees, data=st.data())
def test_altered_consistency_proof_fails(tree, data):
    """A proof is valid for only one pair of roots, and only with its exact length."""
    new_size = len(tree)
    old_size = data.draw(st.integers(1, new_size))
    bit = data.draw(st.integers(0, 255))
    old_root, new_root = root_of_leaves(tree[:old_size]), root_of_leaves(tree)
    proof = consistency_proof(tree, old_size)

    def holds(proof=proof, old_root=old_root, new_root=new_root):
        return verify_consistency(
            old_size=old_size,
            new_size=new_size,
            old_root=old_root,
            new_root=new_root,
            proof=proof,
        )

    assert holds()
    assert not holds(old_root=flip(old_root, bit))
    assert not holds(new_root=flip(new_root, bit))
    assert not holds(proof=(*proof, new_root))
    assert not holds(proof=(new_root, *proof))
    if proof:
        step = data.draw(st.integers(0, len(proof) - 1))
        assert not holds(proof=(*proof[:step], flip(proof[step], bit), *proof[step + 1 :]))
        assert not holds(proof=proof[:-1])
        assert not holds(proof=proof[1:])


@pytest.mark.parametrize(("old_size", "new_size"), [(-1, 1), (2, 1), (1, 0)])
def test_smaller_tree_has_no_consistency_proof(old_size, new_size):
    """Requesting such a proof raises IndexError, and verifying one fails."""
    with pytest.raises(IndexError, match=f"size {old_size} is out of range .* of {new_size} "):
        consistency_proof(LEAVES[:new_size], old_size)
    assert not verify_consistency(
        old_size=old_size, new_size=new_size, old_root=LEAVES[0], new_root=LEAVES[0], proof=()
    )


@pytest.mark.parametrize(
    ("old_size", "new_size", "old_root", "new_root", "proof", "holds"),
    [
        (0, 0, EMPTY_ROOT, EMPTY_ROOT, (), True),
        (0, 1, EMPTY_ROOT, LEAVES[0], (), True),
        (0, 0, LEAVES[0], LEAVES[0], (), False),
        (0, 1, LEAVES[0], LEAVES[0], (), False),
        (0, 1, EMPTY_ROOT, LEAVES[0], (LEAVES[0],), False),
        (1, 1, LEAVES[0], LEAVES[0], (), True),
        (1, 1, LEAVES[0], LEAVES[1], (), False),
        (1, 1, LEAVES[0], LEAVES[0], (LEAVES[0],), False),
        (3, 4, LEAVES[0], LEAVES[0], (), False),
    ],
)
def test_empty_and_equal_trees_need_no_proof(old_size, new_size, old_root, new_root, proof, holds):
    """Only the empty tree and an equal tree are verified by their roots alone."""
    assert holds is verify_consistency(
        old_size=old_size, new_size=new_size, old_root=old_root, new_root=new_root, proof=proof
    )
