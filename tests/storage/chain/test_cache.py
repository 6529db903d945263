"""The cache of verified blocks is bounded, and never returns a block of another branch."""

from bitnexus.storage.chain.cache import BlockCache
from tests.storage.builders import Author

LIMIT_BYTES = 1 << 20


def test_cached_block_is_returned():
    cache = BlockCache(LIMIT_BYTES)
    block = Author().seal_for("alice")
    cache.put([block], cache.generation)

    assert block is cache.get(block.index, cache.generation)
    assert cache.get(block.index + 1, cache.generation) is None


def test_least_recently_used_blocks_are_evicted():
    cache = BlockCache(20_000)
    blocks = Author().blocks(5, memo="m" * 1_000)
    cache.put(blocks[:4], cache.generation)
    assert blocks[0] is cache.get(1, cache.generation)
    cache.put(blocks[4:], cache.generation)

    held = [index for index in range(1, 6) if cache.get(index, cache.generation)]
    assert [1, 3, 4, 5] == held
    assert 0 < cache.size_bytes <= 20_000


def test_the_same_block_twice_is_counted_once():
    cache = BlockCache(LIMIT_BYTES)
    block = Author().seal_for("alice")
    cache.put([block], cache.generation)
    size_bytes = cache.size_bytes
    cache.put([block, block], cache.generation)

    assert size_bytes == cache.size_bytes


def test_zero_limit_caches_nothing():
    cache = BlockCache(0)
    block = Author().seal_for("alice")
    cache.put([block], cache.generation)

    assert cache.get(block.index, cache.generation) is None
    assert cache.size_bytes == 0


def test_truncation_evicts_only_the_truncated_blocks():
    cache = BlockCache(LIMIT_BYTES)
    blocks = Author().blocks(4)
    cache.put(blocks, cache.generation)
    cache.close_for_truncation(3)
    cache.reopen()

    held = [index for index in range(1, 5) if cache.get(index, cache.generation)]
    assert [1, 2] == held


def test_closed_cache_neither_stores_nor_returns_blocks():
    """While a truncation commits, readers must read from disk."""
    cache = BlockCache(LIMIT_BYTES)
    blocks = Author().blocks(2)
    cache.put(blocks[:1], cache.generation)
    cache.close_for_truncation(2)
    assert cache.get(1, cache.generation) is None
    cache.put(blocks[1:], cache.generation)
    cache.reopen()

    assert cache.get(2, cache.generation) is None


def test_reader_from_before_a_truncation_bypasses_the_cache():
    """The reader's blocks may have been truncated, and the cache may be newer than its view."""
    cache = BlockCache(LIMIT_BYTES)
    blocks = Author().blocks(3)
    cache.put(blocks, cache.generation)
    before = cache.generation
    cache.close_for_truncation(2)
    cache.reopen()
    cache.put(blocks[1:], before)

    assert cache.get(2, cache.generation) is None
    assert cache.get(1, before) is None
    assert blocks[0] is cache.get(1, cache.generation)
