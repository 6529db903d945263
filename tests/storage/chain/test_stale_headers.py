"""A lost write can leave the intact headers of truncated blocks in a page. No read trusts them."""

from contextlib import closing, suppress

import pytest

from bitnexus.consensus.ready import HardState
from bitnexus.node.books.queries import BlockTimes
from bitnexus.storage.errors import DamagedBlockError
from tests.storage.chain_folder import open_store

COUNT = 60
STALE = 30
PAGE_BYTES = 4096
NUMBER_BYTES = 8


@pytest.fixture
def blocks(path, author):
    """Replace all blocks, and give the page of header `STALE` the content of its predecessor."""
    start = author.tip
    truncated = author.blocks(COUNT, term=1)
    author.back_to(start)
    saved = author.blocks(COUNT, term=2)
    file = path / "data.mdb"
    with closing(open_store(path, genesis=author.genesis)) as store:
        store.save(hard_state=HardState(1, None, 0), truncate_from=None, blocks=truncated)
        before = file.read_bytes()
        store.save(hard_state=HardState(2, None, COUNT), truncate_from=1, blocks=saved)
    source = before.index(truncated[STALE - 1].header_bytes) // PAGE_BYTES * PAGE_BYTES
    target = file.read_bytes().index(saved[STALE - 1].header_bytes) // PAGE_BYTES * PAGE_BYTES
    with file.open("r+b") as stream:
        stream.seek(target + NUMBER_BYTES)
        stream.write(before[source + NUMBER_BYTES : source + PAGE_BYTES])
    return [author.genesis, *saved]


@pytest.fixture(params=[False, True], ids=["node", "reader"])
def store(request, path, blocks):
    with closing(open_store(path, readonly=request.param)) as store:
        assert store.header(COUNT).hash == blocks[COUNT].hash
        yield store


def test_a_stale_header_is_reported_as_damage(store, blocks):
    reported = []
    store.on_damage = reported.append
    with pytest.raises(DamagedBlockError):
        store.header(STALE)
    assert reported
    for block in blocks:
        with suppress(DamagedBlockError):
            assert store.header(block.index).hash == block.hash


def test_a_stale_header_does_not_hide_a_block_from_the_search_by_hash(store, blocks):
    assert store.find_parent(blocks[-2].hash, first=1, last=COUNT) == COUNT - 1
    with pytest.raises(DamagedBlockError):
        store.find_parent(blocks[STALE - 1].hash, first=1, last=COUNT)


def test_a_stale_header_does_not_mislead_the_search_by_time(store, blocks):
    with pytest.raises(DamagedBlockError):
        BlockTimes(store).first_at(blocks[STALE].header.timestamp_us, COUNT)
