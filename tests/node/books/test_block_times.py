"""Finding the first block at or after a given time, on a real chain."""

from contextlib import closing

import pytest

from bitnexus.consensus.ready import HardState
from bitnexus.node.books.queries import BlockTimes
from tests.storage.builders import CREATED_US, Author
from tests.storage.chain_folder import open_store


@pytest.fixture
def chain(tmp_path):
    """Blocks with times +0, +0, +1, +2 and so on, so that genesis and block 1 share a time."""
    author = Author()
    with closing(open_store(tmp_path / "chain", genesis=author.genesis)) as chain:
        blocks = author.blocks(40)
        chain.save(hard_state=HardState(1, None, 40), truncate_from=None, blocks=blocks)
        yield chain


def test_the_first_block_that_is_not_older(chain):
    times = BlockTimes(chain)
    for _ in range(2):  # the second time from memory
        assert 0 == times.first_at(0, 40)
        assert 0 == times.first_at(CREATED_US, 40)
        assert [2, 3, 40] == [times.first_at(CREATED_US + more, 40) for more in (1, 2, 39)]
        assert 41 == times.first_at(CREATED_US + 40, 40)
    assert 21 == times.first_at(CREATED_US + 30, 20)
