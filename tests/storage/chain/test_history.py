"""The history tree gives the same results from stored nodes as from the list of leaves."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bitnexus.consensus.merkle import CompactRange, consistency_proof, inclusion_proof, leaf_hash
from bitnexus.storage.chain.history import compact_range, completed_by, consistency, inclusion

LEAVES = [leaf_hash(bytes([number])) for number in range(150)]


class Nodes:
    """The complete nodes of a tree over the first `size` leaves, with a count of reads."""

    def __init__(self, size):
        self.stored = {}
        self.reads = 0
        history = CompactRange.EMPTY
        for position, leaf in enumerate(LEAVES[:size]):
            self.stored[0, position] = leaf
            for node in completed_by(history, leaf):
                assert (node.level, node.position) not in self.stored
                self.stored[node.level, node.position] = node.hash
            history = history.append(leaf)
        self.history = history

    def read(self, level, position):
        self.reads += 1
        return self.stored[level, position]


@given(size=st.integers(0, len(LEAVES)))
def test_the_compact_range_is_read_from_complete_nodes(size):
    nodes = Nodes(size)

    assert nodes.history == compact_range(size, nodes.read)
    assert size.bit_count() == nodes.reads


@given(size=st.integers(1, len(LEAVES)), data=st.data())
def test_inclusion_proofs_are_those_of_the_leaves(size, data):
    """The proof takes a logarithmic number of reads."""
    nodes = Nodes(size)
    index = data.draw(st.integers(0, size - 1))

    assert inclusion_proof(LEAVES[:size], index) == inclusion(index, size, nodes.read)
    assert nodes.reads <= 2 * size.bit_length()


@given(new_size=st.integers(0, len(LEAVES)), data=st.data())
def test_consistency_proofs_are_those_of_the_leaves(new_size, data):
    """The proof takes a logarithmic number of reads."""
    nodes = Nodes(new_size)
    old_size = data.draw(st.integers(0, new_size))

    assert consistency_proof(LEAVES[:new_size], old_size) == consistency(
        old_size, new_size, nodes.read
    )
    assert nodes.reads <= 2 * new_size.bit_length()


def test_invalid_proof_requests_fail_an_assertion():
    """There is no proof for a leaf beyond the tree, or from a larger tree to a smaller tree."""
    nodes = Nodes(3)
    with pytest.raises(AssertionError):
        inclusion(3, 3, nodes.read)
    with pytest.raises(AssertionError):
        consistency(4, 3, nodes.read)
