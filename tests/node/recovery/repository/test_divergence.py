"""A repository's branch is harmless only if all its blocks are valid, empty and of one format."""

from contextlib import closing

import pytest

from bitnexus.consensus.block import Sealer, assemble_block
from bitnexus.node.recovery.repository.divergence import repository_divergence
from bitnexus.node.recovery.repository.repository import open_repository, segment_name
from bitnexus.storage.chain.store import ChainStore
from tests.storage.builders import make_key


def switch(chain):
    sealer = Sealer(make_key(1), chain.genesis.hash, chain.random)
    return [sealer.seal(chain.tip, term=1, transactions=(), wall_us=0, version=2)]


LAST_BLOCKS = {
    "empty": lambda chain: [chain.seal()],
    "a payment": lambda chain: [chain.record()],
    "a format switch": switch,
    "a stranger's block": lambda chain: [chain.seal(by=9)],
    "a forged signature": lambda chain: [assemble_block(chain.seal().header, bytes(64), ())],
    "a gap": lambda chain: [chain.record(), chain.seal()][1:],
}


@pytest.mark.parametrize("last", LAST_BLOCKS)
def test_only_a_branch_of_valid_empty_blocks_is_harmless(node_at, member_chain, tmp_path, last):
    node, repository = node_at(30), open_repository(str(tmp_path / "repository"))
    member_chain.seal()
    member_chain.seal()
    repository.add(member_chain.blocks)
    repository.add(LAST_BLOCKS[last](member_chain))
    with closing(ChainStore.open(node / "chain", readonly=True)) as chain:
        found = repository_divergence(repository, chain)
    assert (None if last == "empty" else 31) == (found and found.index)


def test_a_branch_with_a_damaged_last_segment_is_not_harmless(node_at, member_chain, tmp_path):
    node, repository = node_at(30), open_repository(str(tmp_path / "repository"))
    member_chain.seal()
    repository.add(member_chain.blocks)
    repository.objects.create(segment_name(32), b"damaged")
    with closing(ChainStore.open(node / "chain", readonly=True)) as chain:
        assert 31 == repository_divergence(repository, chain).index
