"""Verifies that a stored header belongs to the chain that ends at the newest header.

A header's digest detects disk corruption only, because an attacker who can write the file can store
another block with a matching digest. The newest header is signed, and its history root commits to
every earlier block. A header is therefore verified by its Merkle path: its leaf, the sibling leaf,
and the stored nodes up to a peak of the newest header's tree.

Stored nodes can be wrong too, so a failed path does not prove that the block is wrong. The fallback
follows the `previous_hash` links down from the nearest verified header. Verified hashes are cached
and take precedence over stored values.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec

from bitnexus.consensus.block import Tip
from bitnexus.consensus.merkle import leaf_hash, node_hash
from bitnexus.storage.chain.contract import StoredHeader
from bitnexus.storage.chain.rows import NODE, verified_header
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError
from bitnexus.storage.lmdb.environment import Environment, Transaction

NOT_OF_CHAIN: Final = "its hash does not match the rest of the chain"
SLICE_HEADERS: Final = 256
"""The number of hash links followed per read transaction, which briefly blocks other readers."""
MAX_NODES: Final = 1 << 15
"""Maximum number of cached verified nodes (about 5 MB)."""


@dataclass(frozen=True, slots=True)
class ProvenParts:
    """A cache of verified hashes for one branch of the chain. A truncation invalidates it."""

    nodes: dict[bytes, bytes] = field(default_factory=dict)
    """Inner tree nodes, by storage key."""
    hashes: dict[int, bytes] = field(default_factory=dict)
    """Block hashes found by following links, by block index."""


class TrustedHead(msgspec.Struct, frozen=True):
    """The newest block, against which all earlier blocks are verified."""

    tip: Tip
    parts: ProvenParts


class HeaderProofs:
    """Verifies the stored headers of one chain against its head."""

    def __init__(
        self, environment: Environment, read_header: Callable[[Transaction, int], bytes]
    ) -> None:
        self._environment = environment
        self._read_header = read_header

    def proves(self, txn: Transaction, head: TrustedHead, stored: StoredHeader) -> bool:
        """Return True if the header's Merkle path verifies against the head, or False if unsure."""
        header = stored.header
        return self._leads(txn, head, header.index, stored.hash, header.previous_hash)

    def has(self, index: int, block_hash: bytes) -> bool:
        """Return True if the header stored at `index` has the hash `block_hash`."""
        stored = self._environment.read(lambda txn: self._header(txn, index))
        return stored is not None and stored.hash == block_hash

    def is_tree_valid(self, txn: Transaction, head: TrustedHead, index: int) -> bool:
        """Return True if the stored inner tree nodes above block `index` are valid."""
        if index >= head.tip.index:
            return True
        stored = txn.get(NODE.pack(1, index >> 1), db=self._environment.databases["history"])
        return stored is not None and self._climb(txn, head, index, stored)

    def is_near(self, txn: Transaction, head: TrustedHead, index: int) -> bool:
        """Return True if `find_hash` would follow at most `SLICE_HEADERS` links."""
        return self._nearest(txn, head, index)[0] - index <= SLICE_HEADERS

    def find_hash(self, read_head: Callable[[Transaction], TrustedHead], index: int) -> bytes:
        """Return the hash that block `index` must have, regardless of what is stored there.

        This takes O(log n) reads, or a walk along the links if the tree is damaged. Raises
        DamagedBlockError for a later block if that block must be repaired first.
        """
        place = self._environment.read(lambda txn: self._nearest(txn, read_head(txn), index))
        while place[0] > index:
            follow = partial(self._follow, read_head=read_head, later=place, index=index)
            place = self._environment.read(follow)
        return place[1]

    def _nearest(self, txn: Transaction, head: TrustedHead, index: int) -> tuple[int, bytes]:
        """Return the index and hash of a verified block at or after `index`."""
        tip = head.tip
        if index >= tip.index:
            return tip.index, tip.hash
        for near in (index, index + 1):
            if found := self._proven_hash(txn, head, near):
                return near, found
        places = [(tip.index, tip.hash)]
        places += [place for place in head.parts.hashes.items() if place[0] >= index]
        # Verifying a leaf under a sibling subtree also caches that sibling's correct hash.
        for level in reversed(range((tip.history.size ^ index).bit_length() - 1)):
            near = (index >> level ^ 1) << level
            if (found := self._proven_hash(txn, head, near)) and near > index:
                places.append((near, found))
        own = self._proven_hash(txn, head, index)
        return min(places) if own is None else (index, own)

    def _follow(
        self,
        txn: Transaction,
        *,
        read_head: Callable[[Transaction], TrustedHead],
        later: tuple[int, bytes],
        index: int,
    ) -> tuple[int, bytes]:
        """Follow up to `SLICE_HEADERS` hash links from verified block `later` towards `index`."""
        head = read_head(txn)
        place, wanted = later
        for _ in range(SLICE_HEADERS):
            if place == index:
                break
            stored = self._header(txn, place)
            if stored is None or stored.hash != wanted:
                head.parts.hashes[place] = wanted
                # With this block's correct hash, the tree may verify its neighbours even though the
                # stored header is wrong.
                self._leads(txn, head, place, wanted, None)
                if below := self._proven_hash(txn, head, place - 1):
                    return place - 1, below
                if own := self._proven_hash(txn, head, index):
                    return index, own
                raise DamagedBlockError(place, NOT_OF_CHAIN)
            place, wanted = place - 1, stored.header.previous_hash
        else:
            head.parts.hashes[place] = wanted  # cached so that the walk is not repeated
        return place, wanted

    def _proven_hash(self, txn: Transaction, head: TrustedHead, index: int) -> bytes | None:
        """Return the hash of the stored header `index`, or None if its Merkle path is invalid."""
        stored = self._header(txn, index)
        return stored.hash if stored is not None and self.proves(txn, head, stored) else None

    def _leads(
        self,
        txn: Transaction,
        head: TrustedHead,
        index: int,
        block_hash: bytes,
        previous_hash: bytes | None,
    ) -> bool:
        """Return True if the Merkle path of `block_hash` at `index` verifies against the head."""
        if index >= head.tip.index:
            return (index, block_hash) == (head.tip.index, head.tip.hash)
        leaf = leaf_hash(block_hash)
        if index & 1:
            if previous_hash is None:
                before = self._header(txn, index - 1)
                previous_hash = b"" if before is None else before.hash
            return self._climb(txn, head, index, node_hash(leaf_hash(previous_hash), leaf))
        return any(
            self._climb(txn, head, index, node_hash(leaf, leaf_hash(after)))
            for after in self._hashes_of(txn, head, index + 1)
        )

    def _hashes_of(self, txn: Transaction, head: TrustedHead, index: int) -> Iterator[bytes]:
        """Yield a block's candidate hashes, taken from its own header and from the next header."""
        if index == head.tip.index:
            yield head.tip.hash
            return
        stored = self._header(txn, index)
        if stored is not None:
            yield stored.hash
        following = self._header(txn, index + 1)
        if following is not None:
            yield following.header.previous_hash

    def _climb(self, txn: Transaction, head: TrustedHead, index: int, node: bytes) -> bool:
        """Return True if `node`, the parent of leaf `index`, is in the head's history tree."""
        history, known = head.tip.history, head.parts.nodes
        stored = self._environment.databases["history"]
        # The highest differing bit gives the level of the peak that contains this leaf.
        top = (history.size ^ index).bit_length() - 1
        wanted = history.peaks[(history.size >> top + 1).bit_count()]
        level, position = 1, index >> 1
        passed: dict[bytes, bytes] = {}
        while level < top:
            key, sibling_key = NODE.pack(level, position), NODE.pack(level, position ^ 1)
            if key in known:
                wanted = known[key]
                break
            sibling = known.get(sibling_key) or txn.get(sibling_key, db=stored)
            if sibling is None:
                return False
            passed[key], passed[sibling_key] = node, sibling
            node = node_hash(sibling, node) if position & 1 else node_hash(node, sibling)
            level, position = level + 1, position >> 1
        if node != wanted:
            return False
        known.update(passed)
        while len(known) > MAX_NODES:
            del known[next(iter(known))]
        return True

    def _header(self, txn: Transaction, index: int) -> StoredHeader | None:
        """Return the header stored at `index`, or None if it is missing or corrupt."""
        try:
            return verified_header(index, self._read_header(txn, index))
        except BlockNotFoundError, DamagedBlockError:
            return None
