"""A duplicate id in the chain is reported, and does not stop the index process."""

from contextlib import closing

import pytest

import bitnexus.storage.index.store
import bitnexus.storage.sorted_runs.merging
from bitnexus.node.index.batches import check_index
from bitnexus.node.index.process_handle import Indexer
from bitnexus.storage.errors import ChainInvariantError
from bitnexus.storage.index.store import IndexStore
from tests.storage.builders import RESERVE_BYTES
from tests.storage.chain_folder import open_store


@pytest.fixture
def chain(tmp_path, author):
    with closing(open_store(tmp_path / "chain", genesis=author.genesis)) as store:
        yield store


@pytest.mark.asyncio
async def test_duplicate_id_is_reported_without_stopping_the_indexer(tmp_path, chain, author):
    """The blocks before the duplicate are still served from the index."""
    mistakes = []
    failures = []
    indexer = Indexer(
        on_applied=lambda _: None,
        on_failure=failures.append,
        on_damage=mistakes.append,
        pause_s=0,
    )
    first = author.seal_for("ada")
    chain.save(hard_state=None, truncate_from=None, blocks=[first, author.seal(first.transactions)])
    await indexer.start(tmp_path)
    await indexer.catch_up(1)
    await indexer.catch_up(2)
    assert (1, []) == (indexer.applied_index, failures)
    assert isinstance(mistakes[0], ChainInvariantError)
    assert "is at block 1 position 0 and at block 2 position 0" in str(mistakes[0])
    await indexer.close()


@pytest.mark.parametrize("is_damaged", [False, True])
def test_old_duplicate_id_is_not_reported_as_index_damage(
    tmp_path, chain, author, monkeypatch, *, is_damaged
):
    """Indexing checks only recent ids, so the scrubber finds older duplicates.

    If the other block is damaged, it is repaired first and the process continues.
    """
    monkeypatch.setattr(bitnexus.storage.index.store, "_CHECKED_LEVEL", -1)
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "SMALL_RUN", 0)
    first = author.seal_for("ada", "bob")
    blocks = [first, author.seal(first.transactions[1:])]
    chain.save(hard_state=None, truncate_from=None, blocks=blocks)
    reports = []
    path = tmp_path / "index"
    with closing(
        IndexStore.open(path, cluster_id=chain.cluster_id, reserve_bytes=RESERVE_BYTES)
    ) as index:
        for block in (chain.block(0), *blocks):
            index.apply([block])
        if is_damaged:
            chain.quarantine(2)
        check_index(chain, index, blocks, report=lambda *told: reports.append(told))
    ((word, applied, text),) = reports
    assert ("damaged" if is_damaged else "mistaken", 2) == (word, applied)
    assert is_damaged or "is at block 1 position 1 and at block 2 position 0" in text
