"""Reads the tokens of a chain on which no node is running."""

from bisect import bisect_left
from contextlib import closing, suppress
from typing import Final

from bitnexus.cluster.offline.backup import read_through
from bitnexus.cluster.offline.chain_builder import roster_of
from bitnexus.cluster.offline.tail import Tail
from bitnexus.consensus.transaction import CLUSTER_USER_ID, TOKEN_KIND
from bitnexus.node.config import INDEX_DIRECTORY
from bitnexus.node.keys.chain_tokens import TOKENS_FORMAT, ChainTokens, records_in
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import StorageError
from bitnexus.storage.index.store import IndexStore

_PAGE_ROWS: Final = 1_000


def read_tokens(chain: ChainStore, tail: Tail, index_secret: bytes) -> ChainTokens:
    """Fold the token records of a chain and of its tail. Raises DamagedBlockError.

    The index next to the chain locates the records. Only the blocks that it lacks are searched.
    """
    tokens, last = ChainTokens(), chain.last_index
    roster = roster_of(chain)
    for block in tail.landmarks:
        roster.append(block)
    first = bisect_left(range(tail.last_index + 1), TOKENS_FORMAT, key=roster.format_at)
    if first > tail.last_index:
        return tokens
    listed: list[int] = []
    indexed = -1
    with suppress(StorageError):
        listed, indexed = _listed_blocks(chain, index_secret)
    known = (chain.block(index) for index in listed if index >= first)
    for blocks in (known, read_through(chain, max(first, indexed + 1), last)):
        for block in blocks:
            for record in records_in(block):
                tokens.apply(record)
    for record in tail.tokens:
        if record.place.index >= first:
            tokens.apply(record)
    return tokens


def _listed_blocks(chain: ChainStore, secret: bytes) -> tuple[list[int], int]:
    """Return the indexed blocks that may have token records, and the last indexed block."""
    path = chain.path.with_name(INDEX_DIRECTORY)
    with closing(
        IndexStore.open(path, cluster_id=chain.cluster_id, secret=secret, readonly=True)
    ) as index:
        last = index.applied_index
        if not 0 <= last <= chain.last_index or chain.header(last).hash != index.applied_hash:
            return [], -1
        found: set[int] = set()
        after = None
        while places := index.history(
            CLUSTER_USER_ID, after=after, limit=_PAGE_ROWS, newest_first=False, kind=TOKEN_KIND
        ):
            found.update(place.index for place in places)
            after = places[-1]
        return sorted(found), last
