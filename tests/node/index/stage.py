"""A chain to index, and an index that records its batches."""

import pytest

from bitnexus.storage.chain.store import ChainStore
from tests.storage.builders import RESERVE_BYTES


class RecordingIndex:
    """Records which blocks are indexed together."""

    applied_index = 0

    def __init__(self):
        self.commits = []

    def apply(self, blocks):
        self.commits.append([block.index for block in blocks])


@pytest.fixture
def chain(tmp_path, author):
    """The chain of a data directory, open for writing as in a node."""
    store = ChainStore.open(tmp_path / "chain", genesis=author.genesis, reserve_bytes=RESERVE_BYTES)
    yield store
    store.close()
