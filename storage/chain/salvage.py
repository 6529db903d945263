"""Rebuilds a damaged chain store from its valid rows.

LMDB pages have no checksums, and a damaged page can crash LMDB, so this module reads the file
through `storage.lmdb.pages`.

To salvage a damaged store, every page is scanned for valid rows. Blocks are selected by hash,
backwards from the last block in the write marker, so a stale row is never mistaken for a current
row. The caller fetches missing headers by hash. Missing bodies remain as damaged blocks. Without
the last write's marker, the member's durable state is unknown and no store is built. For long
chains, row locations spill to a temporary directory, so each block needs 8 bytes of memory.
"""

import shutil
from array import array
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from bitnexus.consensus.block import FORMAT_VERSION, Block, Tip, tip_after
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.merkle import leaf_hash
from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.contract import StoredHeader
from bitnexus.storage.chain.hard_state import RESTORED_KEY, put_changes, put_hard_state
from bitnexus.storage.chain.history import completed_by
from bitnexus.storage.chain.journaled import journal_in, marker_after
from bitnexus.storage.chain.last_write import marker_at
from bitnexus.storage.chain.rows import (
    LAYOUT,
    NODE,
    NUMBER,
    StoredParts,
    create_chain,
    header_record,
    put_format,
    tip_after_header,
    verified_header,
)
from bitnexus.storage.chain.sealers import is_signed
from bitnexus.storage.chain.write_marker import (
    WRITE_MARKER_KEY,
    WRITE_MARKER_ROWS,
    WriteMarker,
    decode_write_marker,
    put_write_marker,
)
from bitnexus.storage.errors import (
    DamagedBlockError,
    DamagedStoreError,
    StorageError,
)
from bitnexus.storage.lmdb.environment import (
    META,
    Databases,
    Environment,
    Transaction,
    sync_directory,
)
from bitnexus.storage.lmdb.free_space import check_free
from bitnexus.storage.lmdb.journal import JournalRow
from bitnexus.storage.lmdb.pages import LEAF, META_PAGE, Item, Meta, PageFile
from bitnexus.storage.lmdb.progress import reporting_progress
from bitnexus.storage.paths import exists
from bitnexus.storage.sorted_runs.runs import KEY_BYTES
from bitnexus.storage.sorted_runs.temporary import TemporaryTable

BUILDING: Final = ".rebuilt"
DAMAGED: Final = ".damaged"
"""Directory suffixes of the store being rebuilt and of the damaged store that it replaces."""
PLACES_IN_MEMORY: Final = 200_000
_POSITION_BITS: Final = 16
_FETCHED: Final = (1 << 64) - 1
"""Placeholder location of a header that was fetched instead of found in the file."""
_BATCH_BYTES: Final = 8 << 20
"""Target size of one write. LMDB holds a write in memory until its fsync."""
_ROW_BYTES: Final = 4096
"""Upper bound on the space that a block needs in addition to its body."""


class DurableStateLostError(DamagedStoreError):
    """The member's durable state is unreadable, so the member must never vote again."""


class _Places:
    """Maps keys to row locations in the damaged file. A location packs a page and a position."""

    def __init__(self) -> None:
        self._latest: dict[bytes, list[int]] = {}
        self._count = 0
        self._stored: TemporaryTable | None = None

    def note(self, key: bytes, place: int) -> None:
        """Record a row's location. Raises StorageError if the temporary directory is unusable."""
        self._latest.setdefault(key, []).append(place)
        self._count += 1
        if self._count >= PLACES_IN_MEMORY:
            keys = [one for one, places in self._latest.items() for _ in places]
            self._stored = self._stored or TemporaryTable(unique=False)
            self._stored.add(keys, list(self._latest.values()))
            self._latest, self._count = {}, 0

    def find(self, key: bytes) -> list[int]:
        """Return the locations of all rows with this key."""
        stored = [] if self._stored is None else self._stored.numbers_of(key)
        return stored + self._latest.get(key, [])


class Salvage:
    """Recovers the valid rows of a damaged store and builds a new store from them."""

    def __init__(self, path: Path, genesis: Block) -> None:
        """Scan the whole file. Raises DurableStateLostError if the last write's marker is lost."""
        self.path = path
        self._genesis = genesis
        self._pages = PageFile(path)
        self._headers = _Places()
        self._bodies = _Places()
        self._fetched: dict[bytes, Block] = {genesis.hash: genesis}
        self._journaled: list[bytes] = []
        """The values from the journal. Their locations follow the last page of the file."""
        with reporting_progress(path):
            self._begin(self._scan(), needed=())

    def _begin(self, marker: WriteMarker, *, needed: Container[int]) -> None:
        """Select the chain that ends at `marker`. Blocks in `needed` must also have a body."""
        self.marker = marker
        self._needed = needed
        self._chain = array("Q")
        """Locations of the headers found so far, from the last block downwards."""
        self._fetched_at: dict[int, bytes] = {}
        """Hashes of the fetched headers, by block index."""
        self._next = marker.last_hash

    def follow(self, last: Block, hard_state: HardState) -> None:
        """Switch to the chain that other members have committed, which ends at `last`.

        Bodies are required for the blocks above the local commit index and for the committed
        membership changes. The caller must add the membership changes above that index.
        """
        held = self.marker
        changes = tuple(index for index in held.changes if index <= held.hard_state.commit_index)
        self.take(last)
        marker = msgspec.structs.replace(
            held,
            hard_state=hard_state,
            last_index=last.index,
            last_hash=last.hash,
            changes=changes,
        )
        needed = {*changes, *range(held.hard_state.commit_index + 1, last.index + 1)}
        self._begin(marker, needed=needed)

    def missing(self) -> tuple[int, bytes] | None:
        """Return the index and hash of the highest block that must be fetched, or None."""
        with reporting_progress(self.path):
            return self._walk_headers()

    def _walk_headers(self) -> tuple[int, bytes] | None:
        while self._next != self._genesis.hash:
            index = self.marker.last_index - len(self._chain)
            # All other blocks are verified against the newest block, so it must be signed.
            found = self._find_header(index, self._next, signed=not self._chain)
            if found is None or (index in self._needed and self.block(index, self._next) is None):
                return index, self._next
            place, stored = found
            if place == _FETCHED:
                self._fetched_at[index] = stored.hash
            self._chain.append(place)
            self._next = stored.header.previous_hash
        return None

    def block(self, index: int, wanted: bytes) -> Block | None:
        """Return the block with hash `wanted` if it is intact. Also used to repair peers."""
        if wanted in self._fetched:
            return self._fetched[wanted]
        stored = self._header(index, wanted)
        return None if stored is None else self._with_body(index, stored)

    def known_membership(self) -> KnownMembership:
        """Return the membership as recorded in the blocks after the last missing header."""
        self.missing()
        highest_missing = self.marker.last_index - len(self._chain)
        changes, commit_index = self.marker.changes, self.marker.hard_state.commit_index
        known = self.blocks(index for index in changes if index > highest_missing)
        return known_membership(self._genesis, known, changes, commit_index)

    def blocks(self, indexes: Iterable[int]) -> list[Block]:
        """Return the intact blocks among `indexes`. All their headers must be available."""
        found = [self.block(index, self._header_at(index).hash) for index in indexes]
        return [block for block in found if block is not None]

    def tip(self, index: int) -> Tip:
        """Compute the tip as of block `index`. All headers up to `index` must be available."""
        tip = tip_after(None, self._genesis)
        for following in range(1, index + 1):
            tip = tip_after_header(tip, self._header_at(following))
        return tip

    def has_header(self, index: int) -> bool:
        """Return True if the header at `index` was found in the file rather than fetched."""
        return index not in self._fetched_at

    def has_body(self, index: int) -> bool:
        """Return True if the file contains an intact body for block `index`."""
        return self._with_body(index, self._header_at(index)) is not None

    def has_another(self, index: int) -> bool:
        """Return True if the file has a well-formed header at `index` from a different chain."""
        roots = [meta.root for meta in self._pages.metas()]
        raw = self._pages.find(roots[-1], (b"headers", NUMBER.pack(index))) if roots else None
        try:
            return verified_header(index, raw or b"").hash != self._header_at(index).hash
        except DamagedBlockError:
            return False

    def take(self, block: Block) -> None:
        """Add a fetched block that the caller has verified by its hash."""
        self._fetched[block.hash] = block

    def rebuild(self, *, map_bytes: int, reserve_bytes: int) -> int:
        """Build a new store, move the damaged store aside, and return the number of lost bodies.

        All headers must be available. Raises StorageError, or NoSpaceError if the disk cannot hold
        a copy of the file plus the reserve.
        """
        assert self.missing() is None, "no header is missing"
        path, building = self.path, self.path.with_name(self.path.name + BUILDING)
        aside = path.with_name(path.name + DAMAGED)
        shutil.rmtree(building, ignore_errors=True)
        # A copy from an earlier salvage is obsolete, because its valid rows were recovered then.
        shutil.rmtree(aside, ignore_errors=True)
        self._check_space(reserve_bytes)
        try:
            # Marked as restored, so that no node runs on it before the durable state is written.
            create_chain(building, self._genesis, map_bytes, restored=True)
            with closing(
                Environment(building, LAYOUT, readonly=False, reserve_bytes=reserve_bytes)
            ) as environment:
                lost = self._fill(environment)
        except StorageError:
            shutil.rmtree(building, ignore_errors=True)  # free the disk space
            raise
        path.rename(aside)
        finish_rebuild(path)
        return lost

    def _check_space(self, reserve_bytes: int) -> None:
        # Writes overestimate their size, so the last writes need extra headroom.
        needed_bytes = len(self._pages.raw) + 2 * _BATCH_BYTES + reserve_bytes
        check_free(self.path, needed_bytes, directory=self.path.parent)

    def _fill(self, environment: Environment) -> int:
        """Write the blocks and then the durable state. Return the number of lost block bodies."""
        tip = tip_after(None, self._genesis)
        lost = 0
        for rows in self._batches():
            tip = environment.write(
                partial(_put_rows, databases=environment.databases, parent=tip, rows=rows),
                needed_bytes=sum(row.size_bytes for row in rows),
                may_use_reserve=False,
            )
            lost += sum(row.body is None for row in rows)

        def put_durable_state(txn: Transaction) -> None:
            databases = environment.databases
            put_hard_state(txn, databases, self.marker.hard_state)
            if self.marker.changes:
                put_changes(txn, databases, self.marker.changes)
            if not self.marker.is_restored:
                txn.delete(RESTORED_KEY, db=databases[META])
            marker = msgspec.structs.replace(self.marker, transaction=txn.id())
            put_write_marker(txn, databases, marker)

        for _ in range(2):  # both meta pages must lead to a marker, because the disk may lose one
            environment.write(put_durable_state, needed_bytes=0, may_use_reserve=True)
        return lost

    def _batches(self) -> Iterator[list[_Rows]]:
        """Yield the blocks after genesis in batches, one batch per write."""
        batch: list[_Rows] = []
        size_bytes = 0
        for index in range(1, self.marker.last_index + 1):
            stored = self._header_at(index)
            block = self.block(index, stored.hash)
            batch.append(_Rows(stored, None if block is None else block.body))
            size_bytes += batch[-1].size_bytes
            if size_bytes >= _BATCH_BYTES:
                yield batch
                batch, size_bytes = [], 0
        if batch:
            yield batch

    def _with_body(self, index: int, stored: StoredHeader) -> Block | None:
        record = header_record(stored)
        for place in self._bodies.find(_key_of(index)):
            body = self._value(place)
            try:
                return StoredParts(index, record, body).verified()
            except DamagedBlockError:
                continue  # a body from another branch, or a row of the "terms" database
        return None

    def _header_at(self, index: int) -> StoredHeader:
        """Return the header at `index`, which must not be missing."""
        if index in self._fetched_at:
            fetched = self._fetched[self._fetched_at[index]]
            return verified_header(index, header_record(fetched))
        place = self._chain[self.marker.last_index - index]
        return verified_header(index, self._value(place))

    def _header(self, index: int, wanted: bytes) -> StoredHeader | None:
        found = self._find_header(index, wanted)
        return None if found is None else found[1]

    def _find_header(
        self, index: int, wanted: bytes, *, signed: bool = False
    ) -> tuple[int, StoredHeader] | None:
        for place in self._headers.find(wanted[:KEY_BYTES]):
            stored = verified_header(index, self._value(place))
            if stored.hash == wanted and (not signed or is_signed(stored)):
                return place, stored
        fetched = self._fetched.get(wanted)
        if fetched is not None:
            return _FETCHED, verified_header(index, header_record(fetched))
        return None

    def _value(self, place: int) -> bytes:
        page, position = place >> _POSITION_BITS, place & (1 << _POSITION_BITS) - 1
        if page >= self._pages.count:
            return self._journaled[place - (self._pages.count << _POSITION_BITS)]
        item = next(islice(self._pages.items(page), position, None), None)
        return b"" if item is None else self._pages.value(item)

    def _scan(self) -> WriteMarker:
        """Index all candidate header and body rows, and return the last write's marker."""
        markers: list[WriteMarker] = []
        marker_keys = {key for _, key in WRITE_MARKER_ROWS}
        tops = {0, 1, *(meta.root for meta in self._pages.metas())}
        strays: set[int | None] = set()
        for page in range(self._pages.count):
            own, kind = self._pages.header(page)
            if kind == META_PAGE:
                strays.add(self._pages.stray_transaction(page))
            # A write that is misdirected to or from a root or a meta page can have the only marker.
            if kind != LEAF or (own != page and tops.isdisjoint((own, page))):
                continue
            for position, item in enumerate(self._pages.items(page)):
                if item.key in marker_keys:
                    marker = decode_write_marker(self._pages.value(item))
                    markers += [] if marker is None else [marker]
                elif len(item.key) == NUMBER.size:
                    self._note(page << _POSITION_BITS | position, item)
        return self._add_journal(self._last(markers, strays))

    def _add_journal(self, last: WriteMarker) -> WriteMarker:
        """Index the journal's rows, and return the state after the records that continue `last`."""
        committed = [_write_marker_of(self._pages, meta) for meta in self._pages.metas()]
        for marker in committed:  # if `last` was interrupted, its rows may be in the journal only
            if marker is not None and marker.journal is not None and marker.journal != last.journal:
                with suppress(DamagedStoreError):
                    self._note_rows(journal_in(self._pages, marker.journal).read())
        if last.journal is None:
            return last
        journal = journal_in(self._pages, last.journal)
        try:
            if last in committed:
                journal.check_token()
            rows = journal.read_all()
        except DamagedStoreError as error:
            raise DurableStateLostError(self.path, error.what) from error
        self._note_rows(rows)
        return msgspec.structs.replace(marker_after(last, rows), journal=None)

    def _note_rows(self, rows: Iterable[JournalRow]) -> None:
        for _, key, value in rows:
            if len(key) == NUMBER.size:
                place = (self._pages.count << _POSITION_BITS) + len(self._journaled)
                self._journaled.append(value)
                self._note(place, Item(key, value, len(value), 0))

    def _last(
        self, markers: Sequence[WriteMarker], strays: Container[int | None] = ()
    ) -> WriteMarker:
        """Select the last write's marker, assuming that at most one page is damaged.

        The two meta pages belong to the last two writes. If one meta page is invalid or has an
        impossible transaction id, the other belongs to either of those writes. If both are valid, a
        newer marker may come from an interrupted write and counts only if its last block exists.
        Damage to the newer meta page and to all copies of the last marker looks like a single
        fault, and the previous marker is then wrongly accepted.

        `strays` has the transaction ids of the meta pages that were written to a wrong place.
        """
        metas = self._pages.metas()
        in_use = [_write_marker_of(self._pages, meta) for meta in metas]
        # Prefer the marker's transaction id, because a meta page has no checksum.
        written = [
            meta.transaction if marker is None else marker.transaction
            for meta, marker in zip(metas, in_use, strict=True)
        ]
        committed = [meta.transaction for meta in metas]
        if len(metas) == 1 or (not _are_in_a_row(written) and _are_in_a_row(committed)):
            written = committed  # a meta page leads to a stale marker
        later = [number + step for number in written for step in (1, 2) if number + step in strays]
        if later and max(later) > max(written):
            written = [max(later)]
        in_a_row = _are_in_a_row(written)
        # For equal ids, the marker reachable from a meta page wins. The other write was
        # interrupted.
        found = [marker for marker in in_use if marker] + list(markers)
        for marker in sorted(found, key=lambda one: one.transaction, reverse=True):
            beyond = [marker.transaction - number for number in written]
            if max(written, default=0) > marker.transaction:
                break  # the last write's marker is lost
            is_cut_short = in_a_row and max(written) < marker.transaction
            is_there = self._header(marker.last_index, marker.last_hash) is not None
            if not {0, 1}.isdisjoint(beyond) and (is_there or not is_cut_short):
                return marker
        raise self._lost()

    def _lost(self) -> DurableStateLostError:
        what = "this member's durable state (its vote and its last block) cannot be read"
        return DurableStateLostError(self.path, what)

    def _note(self, place: int, item: Item) -> None:
        index = int.from_bytes(item.key, "big")
        try:
            if not item.is_large:
                self._headers.note(verified_header(index, item.value).hash[:KEY_BYTES], place)
                return
        except DamagedBlockError:
            pass  # not a header, so it may be a body
        self._bodies.note(_key_of(index), place)


class KnownMembership(NamedTuple):
    """The cluster membership that can still be read from a damaged chain."""

    roster: Roster
    """Membership history. It may have gaps between genesis and the latest known change."""
    commit_index: int
    """The commit index, capped at the last readable membership change if a later one is lost."""
    incarnations: tuple[bytes, ...]
    """The cluster's incarnations, oldest first."""


def known_membership(
    genesis: Block, known: Iterable[Block], changes: Sequence[int], commit_index: int
) -> KnownMembership:
    """Derive the membership from genesis and the readable membership-change blocks, `known`."""
    roster = Roster(genesis)
    for block in known:
        roster.append(block)
    if any(index > roster.latest_index for index in {*changes} - {*roster.change_indexes}):
        commit_index = min(commit_index, roster.latest_index)
    return KnownMembership(roster, commit_index, roster.incarnations)


def finish_rebuild(path: Path) -> None:
    """Durably rename a rebuilt store into place after the damaged store was moved aside.

    This also runs at every start, because a crash can follow either rename. If a power failure
    later restored the damaged store, the durable state saved in the meantime would be lost.
    """
    building = path.with_name(path.name + BUILDING)
    if not exists(path) and exists(building):
        building.rename(path)
    if exists(path):
        sync_directory(path.parent)


def _are_in_a_row(transactions: Sequence[int]) -> bool:
    return len(transactions) > 1 and max(transactions) - min(transactions) <= 1


def _key_of(index: int) -> bytes:
    return index.to_bytes(KEY_BYTES, "big")


class _Rows(NamedTuple):
    """A salvaged block: its header, and its body unless the body is lost."""

    stored: StoredHeader
    body: bytes | None

    @property
    def size_bytes(self) -> int:
        """An upper bound on the block's size in the file."""
        return len(self.body or b"") + _ROW_BYTES


def _put_rows(txn: Transaction, *, databases: Databases, parent: Tip, rows: Sequence[_Rows]) -> Tip:
    """Write blocks after `parent` and return the new tip."""
    tip = parent
    for stored, body in rows:
        header = stored.header
        key = NUMBER.pack(header.index)
        txn.put(key, header_record(stored), db=databases["headers"])
        if body is not None:
            txn.put(key, body, db=databases["bodies"])
        if header.version != FORMAT_VERSION:
            put_format(txn, databases, header.version)
        if header.term > tip.term:
            txn.put(NUMBER.pack(header.term), key, db=databases["terms"])
        for node in completed_by(tip.history, leaf_hash(stored.hash)):
            txn.put(NODE.pack(node.level, node.position), node.hash, db=databases["history"])
        tip = tip_after_header(tip, stored)
    return tip


def _write_marker_of(pages: PageFile, meta: Meta) -> WriteMarker | None:
    """Return the marker of a meta page's write, from either copy.

    If no copy has that write's id, use only the copy in "meta". The others can be stale without any
    damage, because older releases do not replace them.
    """
    marker = marker_at(pages, meta.root)
    if marker is not None and marker.transaction == meta.transaction:
        return marker
    return decode_write_marker(pages.find(meta.root, (META.encode(), WRITE_MARKER_KEY)) or b"")
