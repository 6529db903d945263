"""How many blocks the index process takes into one commit."""

from random import Random

import pytest

from bitnexus.node.index import batches
from bitnexus.node.index.batches import apply_through
from bitnexus.storage.chain.memory import MemoryChain
from tests.node.index.stage import RecordingIndex
from tests.storage.builders import Author, make_transaction


@pytest.mark.parametrize(
    ("limits", "commits"),
    [
        ({}, [[1, 2, 3, 4, 5]]),
        ({"BATCH_TRANSACTIONS": 4}, [[1, 2], [3, 4], [5]]),
        ({"BATCH_BYTES": 2_500}, [[1, 2, 3], [4, 5]]),
        ({"BATCH_BYTES": 1}, [[1], [2], [3], [4], [5]]),
    ],
)
def test_commit_ends_at_the_transaction_or_byte_limit_and_is_reported(monkeypatch, limits, commits):
    for name, limit in limits.items():
        monkeypatch.setattr(batches, name, limit)
    author, random = Author(), Random(1)
    chain, index = MemoryChain(author.genesis), RecordingIndex()
    for _ in range(5):
        block = author.seal([make_transaction(random, memo="m" * 300) for _ in range(2)])
        chain.save(hard_state=None, truncate_from=None, blocks=(block,))
    reports = []
    apply_through(chain, index, 5, report=lambda *one: reports.append(one))
    assert commits == index.commits
    assert [("applied", commit[-1], "") for commit in commits] == reports
