"""Thread-safe cache of verified blocks, so that paged reads do not verify a block repeatedly.

The cache must never return a truncated block or mix blocks from before and after a truncation. A
reader therefore records `generation` before it starts its read transaction and passes it to every
call. A truncation closes the cache before it commits and reopens it with a new generation. Calls
with an older generation are ignored.
"""

import threading
from collections import OrderedDict
from collections.abc import Iterable

from bitnexus.consensus.block import Block

_TRANSACTION_OVERHEAD_BYTES = 48
"""Size of a bytes object's header plus the tuple's pointer to it."""
_BLOCK_OVERHEAD_BYTES = 2048
"""Estimated size of the header fields, their wrapper objects and the cache entry."""


class BlockCache:
    """LRU cache of blocks, limited to `limit_bytes` of memory. A limit of 0 disables it."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._blocks: OrderedDict[int, Block] = OrderedDict()
        self._size_bytes = 0
        self._generation = 0
        self._is_open = True
        self._lock = threading.Lock()

    @property
    def generation(self) -> int:
        """The truncation counter, which a reader records before it starts its read transaction."""
        return self._generation

    @property
    def size_bytes(self) -> int:
        """The estimated memory use of the cached blocks."""
        return self._size_bytes

    def get(self, index: int, generation: int | None = None) -> Block | None:
        """Return the cached block at `index`, or None on a miss or if `generation` is stale."""
        if index not in self._blocks:  # a miss needs no lock
            return None
        with self._lock:
            if not self._is_open or generation not in {None, self._generation}:
                return None
            block = self._blocks.get(index)
            if block is not None:
                self._blocks.move_to_end(index)
            return block

    def put(self, blocks: Iterable[Block], generation: int) -> None:
        """Cache blocks that were just verified or saved, unless `generation` is stale."""
        with self._lock:
            if not self._is_open or generation != self._generation or not self._limit_bytes:
                return
            for block in blocks:
                self._forget(block.index)
                self._blocks[block.index] = block
                self._size_bytes += _memory_bytes(block)
            while self._size_bytes > self._limit_bytes:
                self._forget(next(iter(self._blocks)))

    def drop(self, index: int) -> None:
        """Evict a block that may be corrupt."""
        with self._lock:
            self._forget(index)

    def close_for_truncation(self, truncate_from: int) -> None:
        """Evict the blocks from `truncate_from` onward and disable the cache until `reopen`."""
        with self._lock:
            self._is_open = False
            for index in [index for index in self._blocks if index >= truncate_from]:
                self._forget(index)

    def reopen(self) -> None:
        """Enable the cache again, under a new generation."""
        with self._lock:
            self._generation += 1
            self._is_open = True

    def _forget(self, index: int) -> None:
        block = self._blocks.pop(index, None)
        if block is not None:
            self._size_bytes -= _memory_bytes(block)


def _memory_bytes(block: Block) -> int:
    """Estimate a block's memory use. The body is held twice: whole and split into transactions."""
    transactions = len(block.transactions) * _TRANSACTION_OVERHEAD_BYTES
    return _BLOCK_OVERHEAD_BYTES + 2 * len(block.body) + transactions
