"""The interfaces through which queries read a chain and its index, on disk or in memory."""

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from bitnexus.consensus.block import Block
from bitnexus.storage.chain.contract import Chain
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.row_offsets import StoredRow


class QueryChain(Chain, Protocol):
    """A chain with the shortcuts of `ChainStore`."""

    def cached_block(self, index: int) -> Block | None:
        """Return the block at `index` if it is cached."""

    def stored_row(self, place: Place, table: bytes, /) -> StoredRow | None:
        """Read one transaction through its block's offset table."""

    def stored_rows(
        self, located: Iterable[tuple[Place, bytes]], is_last: Callable[[StoredRow], bool], /
    ) -> list[StoredRow]:
        """Call `stored_row` for each place and table, until it fails or a row is the last."""

    def stored_transactions(self, index: int, table: bytes, /) -> Sequence[bytes] | None:
        """Read all transactions of a block through its offset table."""

    def find_parent(self, block_hash: bytes, *, first: int, last: int) -> int | None:
        """Return the index of the block with this hash, if its child is in `first` to `last`."""


class QueryIndex(Protocol):
    """The reads of `IndexStore` that do not pass through `Lookup`."""

    def users(self, prefix: str, *, after: str, limit: int) -> list[str] | None:
        """Return up to `limit` sorted user ids, or None while the list is incomplete."""

    def row_offsets(self, indexes: Iterable[int], /) -> dict[int, bytes]:
        """Return the existing offset tables of these blocks by block index."""
