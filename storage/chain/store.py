"""The chain of one node in LMDB: blocks, hard state, and the tree over the chain's history.

A save is one write transaction with LMDB's default durability, so after a crash the store is what
it was after some save, never between two. LMDB has no checksums: whatever is read is verified by
hashes before it is handed out. Relies on `storage.lmdb.environment` for all that LMDB needs, on
`storage.chain.rows` for what is stored, and on `storage.chain.contract` for what a save may ask.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final, Self

from bitnexus.consensus.block import Tip, tip_after
from bitnexus.consensus.membership.changes import holds_change, is_of_cluster, may_use_reserve
from bitnexus.consensus.merkle import EMPTY_ROOT
from bitnexus.storage.chain.cache import BlockCache
from bitnexus.storage.chain.contract import QUARANTINED, check_links, check_save
from bitnexus.storage.chain.derived import Derived
from bitnexus.storage.chain.hard_state import (
    put_changes,
    put_hard_state,
    read_changes,
    read_cluster_id,
    read_hard_state,
    read_owner,
)
from bitnexus.storage.chain.proven import (
    NOT_OF_CHAIN,
    SLICE_HEADERS,
    HeaderProofs,
    ProvenParts,
    TrustedHead,
)
from bitnexus.storage.chain.rows import (
    LAYOUT,
    NUMBER,
    RESTORED_KEY,
    StoredBody,
    StoredParts,
    append_block,
    create_chain,
    cut_blocks,
    has_sum,
    number,
    put_again,
    tip_after_header,
    verified_header,
)
from bitnexus.storage.chain.sealers import check_sealed, check_signed, roster_of_signed
from bitnexus.storage.chain.tree import StoredTree
from bitnexus.storage.chain.write_marker import WriteMarker, put_write_marker
from bitnexus.storage.errors import (
    BlockNotFoundError,
    DamagedBlockError,
    DamagedStoreError,
    NoSpaceError,
    StorageError,
    StoreMissingError,
    WrongClusterError,
)
from bitnexus.storage.index.row_offsets import read_row
from bitnexus.storage.lmdb.environment import META, MIB, Environment, has_environment

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from bitnexus.consensus.block import Block
    from bitnexus.consensus.membership.history import Roster
    from bitnexus.consensus.ready import HardState
    from bitnexus.storage.chain.contract import StoredHeader
    from bitnexus.storage.index.recent import Place
    from bitnexus.storage.index.row_offsets import StoredRow
    from bitnexus.storage.lmdb.environment import Room, Transaction
    from bitnexus.storage.lmdb.readers import Reader

DEFAULT_MAP_BYTES: Final = 64 * MIB
DEFAULT_RESERVE_BYTES: Final = 128 * MIB
"""Kept free on the disk when blocks are saved, so that votes can still be saved after that."""
DEFAULT_CACHE_BYTES: Final = 32 * MIB

# What a block takes beside its bytes: two pages that are not filled, and its share of inner nodes.
_BLOCK_OVERHEAD_BYTES: Final = 3 * 4096
# What deleting a block takes: copies of the pages that change.
_CUT_OVERHEAD_BYTES: Final = 512
_KEPT_HEADS: Final = 256
"""More writes than there can be while a read transaction is begun."""


class ChainStore:
    """The durable chain of one node. One thread saves, any thread reads.

    Any read may raise DamagedStoreError or StorageFailedError.
    """

    def __init__(self, environment: Environment, *, cache_bytes: int) -> None:
        """Take up an open environment; for `open`, which tells what it raises."""
        self._environment = environment
        self._databases = environment.databases
        self.derived = Derived(environment)
        self._tree = StoredTree(environment, self._read_header)
        self._quarantined: set[int] = set()
        # Blocks that another process truncates would stay in the cache of this one.
        self._cache = BlockCache(0 if environment.readonly else cache_bytes)
        self.cluster_id = read_cluster_id(environment)
        self._hard_state = read_hard_state(environment)
        self._changes = read_changes(environment)
        self.owner = read_owner(environment)
        """Whose durable state it holds, as `take_up` was told; None where nothing tells."""
        self._proofs = HeaderProofs(environment, self._read_header)
        self._roster: tuple[list[int], Roster] | None = None
        self._heads: dict[int, TrustedHead] = {}
        """What each of the last writes left, by LMDB's number of the write."""
        self._newest = environment.read(self._read_first_head)
        self._tip = self._newest.tip
        self._left = (self._hard_state, self._tip, self._changes)
        environment.on_write = self._put_write_marker
        self._has_saved = False

    @classmethod
    def open(  # noqa: PLR0913 - all but the first by name, and few by any one caller
        cls,
        path: Path,
        *,
        genesis: Block | None = None,
        map_bytes: int = DEFAULT_MAP_BYTES,
        reserve_bytes: int = DEFAULT_RESERVE_BYTES,
        max_map_bytes: int | None = None,
        cache_bytes: int = DEFAULT_CACHE_BYTES,
        readonly: bool = False,
        locked: bool = True,
        may_create: bool = True,
        restored: bool = False,
    ) -> Self:
        """Open the store in the folder `path`, or make it where there is none and a genesis.

        `map_bytes` is the first size of a new store's map, and `max_map_bytes` the size at which it
        counts as full; None leaves that to the disk. `reserve_bytes` of either are kept free. A
        readonly store sees what another process saves; one that nobody writes to any more need not
        be `locked`, and may be write-protected then. A path can be open once in a process. A store
        made as `restored` stays so until `take_up`.

        Raises:
            StoreMissingError: there is no store, and none may be made, or there is no genesis.
            WrongClusterError: the store has another genesis.
            FormatVersionError: it was written in a newer version of the format, or in an older one
                and is opened readonly; an older one is else brought up to date.
            DamagedStoreError, DamagedBlockError: what is there cannot be trusted.
            StorageFailedError: the system does not let us.
        """
        if not has_environment(path):
            if genesis is None or readonly or not may_create:
                raise StoreMissingError(path)
            create_chain(path, genesis, map_bytes, restored=restored)
        environment = Environment(
            path,
            LAYOUT,
            readonly=readonly,
            reserve_bytes=reserve_bytes,
            max_map_bytes=max_map_bytes,
            locked=locked,
        )
        try:
            store = cls(environment, cache_bytes=cache_bytes)
            if genesis is not None and genesis.hash != store.cluster_id:
                raise WrongClusterError(path, found=store.cluster_id, expected=genesis.hash)
            if store.header(0).hash != store.cluster_id:
                raise DamagedStoreError(path, "its genesis block is not the one it names")
            store.check_head()
        except StorageError:
            environment.close()
            raise
        return store

    @property
    def hard_state(self) -> HardState:
        """The hard state last saved."""
        if self._environment.readonly:
            return read_hard_state(self._environment)
        return self._hard_state

    @property
    def last_index(self) -> int:
        """The index of the last block saved."""
        if self._environment.readonly:
            return self._environment.read(self._read_last_index)
        return self._tip.index

    def save(
        self,
        *,
        hard_state: HardState | None,
        truncate_from: int | None,
        blocks: Sequence[Block],
    ) -> None:
        """Cut the chain off from `truncate_from`, append `blocks` and set the state: one fsync.

        Returns once all of it is durable. Asserts that the chain stays contiguous and linked, and
        that nothing committed is cut off.

        Raises:
            NoSpaceError: the disk is nearly full; nothing was written, and the same save may be
                tried again. Blocks that hold nothing of users may use the reserve.
            StorageFailedError: the disk or LMDB failed; the process must end.
        """
        check_save(
            held=self._hard_state,
            last_index=self._tip.index,
            hard_state=hard_state,
            truncate_from=truncate_from,
            blocks=blocks,
        )
        parent = self._tip if truncate_from is None else self.tip(truncate_from - 1)
        check_links(parent.hash, parent.term, blocks)
        if not self._has_saved:  # first a write that changes nothing: `storage.chain.write_marker`
            self._environment.write(lambda _txn: None, needed_bytes=0, may_use_reserve=True)
            self._has_saved = True
        if truncate_from is not None:
            self._cache.close_for_truncation(truncate_from)
            self._quarantined -= {one for one in tuple(self._quarantined) if one >= truncate_from}
        try:
            tip = self._write(parent, hard_state, blocks)
            self._tip = tip
            self._hard_state = self._hard_state if hard_state is None else hard_state
        finally:
            if truncate_from is not None:
                self._cache.reopen()
        self._cache.put(blocks, self._cache.generation)

    def check_head(self) -> None:
        """Check that a member has signed the newest block, which all others are compared with.

        `open` has done so, as far as the blocks that change the members could be read.

        Raises DamagedBlockError: none has, or none has signed a block that changes the members.
        """
        self._check_signer(self.header(self._newest.tip.index))

    def quarantine(self, index: int) -> None:
        """Give out no block at `index` until it is repaired or cut off: its copy is damaged."""
        self._quarantined.add(index)
        self._cache.drop(index)

    def repair(self, block: Block) -> bool:
        """Put a verified block back where its copy is damaged: one fsync.

        False, and nothing is written, where the chain has, or must have, another block there: a
        truncation may have come between the finding and the repair.

        Raises:
            NoSpaceError, StorageFailedError: as `save`.
        """
        if self.expected_hash(block.index) != block.hash:
            return False
        self._environment.write(
            lambda txn: put_again(txn, self._databases, block),
            needed_bytes=block.size_bytes + _BLOCK_OVERHEAD_BYTES,
            may_use_reserve=True,
        )
        self._quarantined.discard(block.index)
        return True

    def expected_hash(self, index: int) -> bytes | None:
        """Return the hash that the block at `index` must have, whatever its copy here is.

        The newest block tells, by the tree or by the links. None where the chain does not reach so
        far, or where a later block that would tell is damaged too.
        """
        self._keep_up(index)
        last_index = self._newest.tip.index if self._environment.readonly else self._tip.index
        if not 0 <= index <= last_index:
            return None
        try:
            return self._proofs.find_hash(self._head, index)
        except DamagedBlockError:
            return None

    def is_hash_near(self, index: int) -> bool:
        """Whether `expected_hash` answers at once; else it follows links, for seconds maybe."""
        return self._environment.read(lambda txn: self._proofs.is_near(txn, self._head(txn), index))

    @property
    def is_restored(self) -> bool:
        """Whether it came from a backup and no node has taken it up: it remembers no votes."""
        meta = self._databases[META]
        return self._environment.read(lambda txn: txn.get(RESTORED_KEY, db=meta) is not None)

    def take_up(self, owner: bytes) -> None:
        """Be the chain of the member with this key from here on, durably.

        Raises:
            NoSpaceError, StorageFailedError: as `save`.
        """
        meta = self._databases[META]
        self.owner = owner
        self._environment.write(
            lambda txn: txn.delete(RESTORED_KEY, db=meta), needed_bytes=0, may_use_reserve=True
        )

    def set_limit(self, max_map_bytes: int | None) -> None:
        """Count as full at another size than `open` was told; any thread may call it."""
        self._environment.max_map_bytes = max_map_bytes

    def look_for_room(self, needed_bytes: int) -> Room:
        """Ask the system, slowly, for room beside the reserve; raises StorageFailedError."""
        return self._environment.look_for_room(needed_bytes)

    def term_starts(self) -> list[tuple[int, int]]:
        """Return (first index, term) of each run of equal terms, ascending; genesis is (0, 0).

        The headers at both ends of each run are looked at, so that elections, not blocks, are
        what this costs.
        """

        def work(txn: Transaction) -> list[tuple[int, int]]:
            with txn.cursor(self._databases["terms"]) as cursor:
                starts = [(number(first), number(term)) for term, first in cursor]
            lasts = [first - 1 for first, _ in starts[1:]] + [self._read_last_index(txn)]
            is_true = starts[:1] == [(0, 0)] and all(
                self._read_term(txn, first) == term == self._read_term(txn, last)
                for (first, term), last in zip(starts, lasts, strict=True)
            )
            if not is_true:
                what = "its runs of terms are not those of its headers"
                raise DamagedStoreError(self._environment.path, what)
            return starts

        return self._environment.read(work)

    def change_indexes(self) -> list[int]:
        """Return the indexes of the blocks that change the membership, ascending."""
        if self._environment.readonly:
            return read_changes(self._environment)
        return list(self._changes)

    def header(self, index: int) -> StoredHeader:
        """Return the header at `index`, verified by its digest.

        Raises:
            BlockNotFoundError: the chain does not reach so far.
            DamagedBlockError: what is stored is not what was saved.
        """
        raw = self._environment.read(lambda txn: self._read_header(txn, index))
        return verified_header(index, raw)

    def find_parent(self, block_hash: bytes, *, first: int, last: int) -> int | None:
        """Return the block that one of `first` to `last` names as the one before it, by its hash.

        The newest is looked at first. Headers are searched as they are stored, in a microsecond or
        two each, so the caller must compare the hash of the block that is found.
        """

        def work(txn: Transaction) -> int | None:
            for index in range(last, first - 1, -1):
                if block_hash in self._read_header(txn, index):
                    return index - 1
            return None

        return self._environment.read(work)

    def block(self, index: int) -> Block:
        """Return the block at `index`, verified by its digest, count and transactions root.

        Raises:
            BlockNotFoundError: the chain does not reach so far.
            DamagedBlockError: what is stored is not what was saved.
        """
        cached = self.cached_block(index)
        if cached is not None:
            return cached
        blocks = self.blocks(index, max_blocks=1, max_bytes=0)
        if not blocks:
            raise BlockNotFoundError(index, self.last_index)
        return blocks[0]

    def stored_block(self, index: int, *, body_sum: int | None = None) -> Block:
        """Return the block at `index` as the disk has it now, be it in the cache or in quarantine.

        `body_sum` is the `sum_of` its body where that is known from the verified block. Whether it
        is signed is for the caller to check. Raises what `block` raises.
        """
        self._keep_up(index)

        def work(txn: Transaction) -> tuple[StoredParts | None, bool]:
            parts = self._read_parts(txn, index)
            return parts, parts is not None and self._is_proven(txn, parts)

        parts, is_proven = self._environment.read(work)
        if parts is None:
            raise BlockNotFoundError(index, self.last_index)
        block = parts.verified(body_sum)
        if not is_proven:
            self._check_in_chain(index, block.hash)
        return block

    def stored_bodies(self, first: int, body_sums: Sequence[int]) -> list[StoredBody]:
        """Return the blocks from `first` on whose bodies have these sums, without decoding them.

        Each header names the one before it, and the newest block proves the last. Where anything
        does not fit none is returned: `stored_block` tells what is wrong.
        """
        self._keep_up(first + len(body_sums) - 1)

        def work(txn: Transaction) -> list[StoredBody]:
            found: list[StoredBody] = []
            last: StoredHeader | None = None
            for index, body_sum in enumerate(body_sums, first):
                parts = self._read_parts(txn, index)
                if parts is None or not has_sum(parts.body, body_sum):
                    return []
                last = verified_header(index, parts.record)
                if found and last.header.previous_hash != found[-1].hash:
                    return []
                found.append(StoredBody.of(last, parts))
            return found if last and self._proofs.proves(txn, self._head(txn), last) else []

        try:
            return self._environment.read(work)
        except DamagedBlockError:
            return []

    def stored_row(self, place: Place, table: bytes) -> StoredRow | None:
        """Return one transaction of a block of which the index has a table of pieces.

        None where the whole block must be read: something does not fit, or it is quarantined.
        """
        if place.index in self._quarantined:
            return None
        return read_row(self._environment, place, table)

    def cached_block(self, index: int) -> Block | None:
        """Return the block at `index` where that takes no disk and no hashing, else None."""
        return self._cache.get(index, self._cache.generation)

    def blocks(self, first: int, *, max_blocks: int, max_bytes: int) -> list[Block]:
        """Return verified blocks from `first` on, of `max_bytes` together at most.

        At least one where there is one, however large; none where the chain does not reach so far.
        Raises DamagedBlockError where a block is not what was saved.
        """
        # Who reads beside the node checks signatures itself, or tells none.
        is_node = not self._environment.readonly
        return self._read_blocks(first, max_blocks, max_bytes, check_signatures=is_node)

    def blocks_for_members(self, first: int, *, max_blocks: int, max_bytes: int) -> list[Block]:
        """As `blocks`, but signatures are left to who gets them: a member checks each anyway."""
        return self._read_blocks(first, max_blocks, max_bytes, check_signatures=False)

    def _read_blocks(
        self, first: int, max_blocks: int, max_bytes: int, *, check_signatures: bool
    ) -> list[Block]:
        """Read blocks in a row and compare them with the newest one."""
        generation = self._cache.generation
        self._keep_up(first + max_blocks - 1)

        def work(txn: Transaction) -> tuple[list[Block | StoredParts], bool]:
            found: list[Block | StoredParts] = []
            size_bytes = 0
            for index in range(first, first + max_blocks):
                if index in self._quarantined:
                    raise DamagedBlockError(index, QUARANTINED)
                item = self._cache.get(index, generation) or self._read_parts(txn, index)
                if item is None:
                    break
                size_bytes += item.size_bytes
                if found and size_bytes > max_bytes:
                    break
                found.append(item)
            return found, not found or self._is_proven(txn, found[-1])

        try:
            items, is_proven = self._environment.read(work)
            # Outside the transaction: hashing takes a hundred times as long as copying.
            blocks = [item.verified() if isinstance(item, StoredParts) else item for item in items]
        except DamagedBlockError as error:
            raise self._blamed(error) from None
        if not is_proven:
            self._check_in_chain(blocks[-1].index, blocks[-1].hash)
        read = [block for item, block in zip(items, blocks, strict=True) if item is not block]
        _check_links_of(read, blocks)
        if check_signatures:
            for block in read:
                check_signed(block)
            self._cache.put(blocks, generation)
        return blocks

    def tip(self, index: int) -> Tip:
        """Return the tip after the block at `index`; its history is checked by that block's root.

        Costs O(log n) reads. Raises BlockNotFoundError or DamagedBlockError.
        """
        self._keep_up(index)

        def work(txn: Transaction) -> tuple[Tip, bool]:
            tip = self._tree.read_tip(txn, index)
            stored = verified_header(index, self._read_header(txn, index))
            return tip, self._proofs.proves(txn, self._head(txn), stored)

        tip, is_proven = self._environment.read(work)
        if not is_proven:
            self._check_in_chain(index, tip.hash)
        return tip

    def history_inclusion(self, index: int, size: int) -> tuple[bytes, ...]:
        """Return the proof that block `index` is among the first `size` blocks, lowest hash first.

        The root it leads to is that of `tip(size - 1).history`. Costs O(log n) reads. Raises
        BlockNotFoundError or DamagedBlockError.
        """
        assert 0 <= index < size
        root = self._history_root(size)
        return self._environment.read(
            lambda txn: self._tree.prove_inclusion(txn, index, size, root)
        )

    def history_consistency(self, old_size: int, new_size: int) -> tuple[bytes, ...]:
        """Return the proof that the first `old_size` blocks are the start of the first `new_size`.

        It is empty where one of the two says nothing. Costs O(log n) reads. Raises
        BlockNotFoundError or DamagedBlockError.
        """
        assert 0 <= old_size <= new_size
        roots = self._history_root(old_size), self._history_root(new_size)
        return self._environment.read(
            lambda txn: self._tree.prove_consistency(txn, old_size, new_size, roots)
        )

    @property
    def migrated_from(self) -> int | None:
        """The version of the format that it had until it was opened, if that was an older one."""
        return self._environment.migrated_from

    @property
    def path(self) -> Path:
        """The folder it is in."""
        return self._environment.path

    def old_readers(self) -> list[Reader]:
        """Who reads an old commit of it now; raises StorageFailedError."""
        return self._environment.old_readers()

    def close(self) -> None:
        """Let go of the files; harmless when done twice."""
        self._environment.close()

    def _history_root(self, size: int) -> bytes:
        """The root over the first `size` blocks."""
        return self.tip(size - 1).history.root() if size else EMPTY_ROOT

    def _read_first_head(self, txn: Transaction) -> TrustedHead:
        """The newest block on the disk, whose signer `open` checks."""
        tip = self._tree.read_tip(txn, self._read_last_index(txn))
        self._heads[txn.id()] = head = TrustedHead(tip, ProvenParts())
        return head

    def _head(self, txn: Transaction) -> TrustedHead:
        """What the blocks that this transaction reads are compared with."""
        return self._heads.get(txn.id(), self._newest)

    def _keep_up(self, index: int, *, anew: bool = False) -> None:
        """Take what another process has appended for true, as far as a member has signed it.

        With `anew` it may have cut off what was the newest block here.
        """
        if not self._environment.readonly or (index <= self._newest.tip.index and not anew):
            return
        known = self._newest
        for newest in range(self.last_index, -1 if anew else known.tip.index, -1):
            try:
                tip = self._environment.read(partial(self._read_later_tip, index=newest))
                self._newest = TrustedHead(tip, ProvenParts())
                self._check_signer(self.header(newest))
            except (BlockNotFoundError, DamagedBlockError):
                self._newest = known
            else:
                return

    def _read_later_tip(self, txn: Transaction, index: int) -> Tip:
        """The tip after a block that was appended: by the links, where those are few."""
        tip = self._newest.tip
        if 0 < index - tip.index <= SLICE_HEADERS:
            for following in range(tip.index + 1, index + 1):
                stored = verified_header(following, self._read_header(txn, following))
                if stored.header.previous_hash != tip.hash:
                    break  # another process has cut something off
                tip = tip_after_header(tip, stored)
            else:
                return tip
        return self._tree.read_tip(txn, index)

    def _check_signer(self, last: StoredHeader) -> None:
        """Check that a member has sealed the newest block; raises DamagedBlockError."""
        check_signed(last)
        changes = [index for index in self.change_indexes() if index <= last.header.index]
        if self._roster is None or self._roster[0] != changes:
            try:
                genesis, *others = [self.block(index) for index in (0, *changes)]
            except DamagedBlockError:
                return  # who starts a node repairs it, and asks again
            self._roster = changes, roster_of_signed(genesis, others)
        check_sealed(last, self._roster[1])

    def _is_proven(self, txn: Transaction, item: Block | StoredParts) -> bool:
        """Whether the newest block proves what was read, unless it was verified before."""
        if not isinstance(item, StoredParts):
            return True
        try:
            stored = verified_header(item.index, item.record)
        except DamagedBlockError:
            return False  # which is found again, in its turn
        return self._proofs.proves(txn, self._head(txn), stored)

    def _check_in_chain(self, index: int, block_hash: bytes) -> None:
        """Compare a block with what the links tell, where the tree does not lead to it.

        Raises DamagedBlockError: with the block, or a later one without which nothing tells.
        """
        newest = self._newest.tip
        is_there = self._proofs.has(newest.index, newest.hash)
        self._keep_up(index, anew=not is_there)
        try:
            is_right = self._proofs.find_hash(self._head, index) == block_hash
        except DamagedBlockError:
            is_right = False
        if not is_right:
            raise self._blamed(DamagedBlockError(index, NOT_OF_CHAIN))

    def _blamed(self, error: DamagedBlockError) -> DamagedBlockError:
        """Find out which hash a damaged block must have, before anybody asks for it on a loop.

        Where nothing tells until a later block is repaired, though the tree is damaged there and
        not that block alone, the error with the later one.
        """
        try:
            self._proofs.find_hash(self._head, error.index)
        except DamagedBlockError as later:
            if not self._environment.read(
                lambda txn: self._proofs.is_tree_sound(txn, self._head(txn), error.index)
            ):
                return later
        return error

    def _write(self, parent: Tip, hard_state: HardState | None, blocks: Sequence[Block]) -> Tip:
        """Make `parent` the tip, append the blocks to it, and return the tip that this leaves."""
        last_index = self._tip.index
        news = None if hard_state == self._hard_state else hard_state
        changes = [index for index in self._changes if index <= parent.index]
        changes += [block.index for block in blocks if holds_change(block)]
        needed_bytes = (last_index - parent.index) * _CUT_OVERHEAD_BYTES
        needed_bytes += sum(block.size_bytes + _BLOCK_OVERHEAD_BYTES for block in blocks)
        urgent = may_use_reserve(blocks)
        if urgent and not all(map(is_of_cluster, blocks)):
            half_bytes = self._environment.reserve_bytes // 2  # the other half is for votes
            self._environment.check_room(needed_bytes + half_bytes, may_use_reserve=True)

        def work(txn: Transaction) -> Tip:
            if parent.index < last_index:
                cut_blocks(txn, self._databases, keep=parent.index, last_index=last_index)
            tip = parent
            for block in blocks:
                append_block(txn, self._databases, tip, block)
                tip = tip_after(tip, block)
            if news is not None:
                put_hard_state(txn, self._databases, news)
            if changes != self._changes:
                put_changes(txn, self._databases, changes)
            self._left = (hard_state or self._hard_state, tip, changes)
            return tip

        before = self._left
        parts = self._newest.parts if parent.index == last_index else ProvenParts()
        self._newest = TrustedHead(self._newest.tip, parts)
        try:
            tip = self._environment.write(work, needed_bytes=needed_bytes, may_use_reserve=urgent)
        except NoSpaceError:
            self._left = before  # the map was full, and could not grow: nothing was written
            self._newest = TrustedHead(self._tip, parts)
            raise
        self._changes = changes
        return tip

    def _put_write_marker(self, txn: Transaction) -> None:
        """Every write says what it leaves, and this member's durable state."""
        hard_state, tip, changes = self._left
        is_restored = txn.get(RESTORED_KEY, db=self._databases[META]) is not None
        durable = (hard_state, tip.index, tip.hash, tuple(changes))
        marker = WriteMarker(txn.id(), *durable, is_restored=is_restored, owner=self.owner)
        put_write_marker(txn, self._databases, marker)
        # Known before it is committed: whoever reads it then finds it here.
        self._heads[txn.id()] = self._newest = TrustedHead(tip, self._newest.parts)
        if len(self._heads) > _KEPT_HEADS:
            del self._heads[next(iter(self._heads))]

    def _read_last_index(self, txn: Transaction) -> int:
        with txn.cursor(self._databases["headers"]) as cursor:
            if not cursor.last():
                raise DamagedStoreError(self._environment.path, "it has no blocks")
            return number(cursor.key())

    def _read_header(self, txn: Transaction, index: int) -> bytes:
        """Read a header's record; raises BlockNotFoundError or DamagedBlockError."""
        raw = txn.get(NUMBER.pack(index), db=self._databases["headers"]) if index >= 0 else None
        if raw is None:
            last_index = self._read_last_index(txn)
            if not 0 <= index <= last_index:
                raise BlockNotFoundError(index, last_index)
            raise DamagedBlockError(index, "its header is missing")
        return raw

    def _read_term(self, txn: Transaction, index: int) -> int | None:
        try:
            return verified_header(index, self._read_header(txn, index)).header.term
        except BlockNotFoundError:
            return None

    def _read_parts(self, txn: Transaction, index: int) -> StoredParts | None:
        """Read a block that is not verified yet; None where the chain does not reach so far."""
        try:
            record = self._read_header(txn, index)
        except BlockNotFoundError:
            return None
        body = txn.get(NUMBER.pack(index), db=self._databases["bodies"])
        if body is None:
            raise DamagedBlockError(index, "its body is missing")
        return StoredParts(index, record, body)


def _check_links_of(read: Sequence[Block], blocks: Sequence[Block]) -> None:
    """Check those of some blocks in a row that were `read`; the last one is in the chain.

    Raises DamagedBlockError.
    """
    named = {block.index - 1: block.previous_hash for block in blocks}
    for block in reversed(read):
        if block is not blocks[-1] and named[block.index] != block.hash:
            raise DamagedBlockError(block.index, NOT_OF_CHAIN)
