"""Detects damaged pages of a chain store before LMDB maps it, and builds a new store beside it.

What LMDB's pages say of each other has no checksums. Before a store is opened its meta pages are
compared, and with `everything` all pages are walked. Of a damaged store every page is looked at for
rows that verify: blocks are taken by their hashes, backwards from the last one that the marker
names, so a stale row of an older page is never taken for a newer one. Headers that are gone are
fetched by their hashes; bodies that are gone stay so, as damaged blocks. Without the marker of the
last write nobody knows this member's durable state, and no store is made. Of a long chain most of
the places of rows are in a temporary folder, so that a block takes 8 bytes of memory. Relies on
`storage.lmdb.pages`, since LMDB itself may be ended by a damaged page.
"""

from __future__ import annotations

import shutil
from array import array
from contextlib import closing
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from bitnexus.consensus.block import tip_after
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.merkle import leaf_hash
from bitnexus.storage.chain.hard_state import put_changes, put_hard_state
from bitnexus.storage.chain.history import completed_by
from bitnexus.storage.chain.rows import (
    LAYOUT,
    NODE,
    NUMBER,
    RESTORED_KEY,
    StoredParts,
    create_chain,
    header_record,
    tip_after_header,
    verified_header,
)
from bitnexus.storage.chain.sealers import is_signed
from bitnexus.storage.chain.write_marker import (
    WRITE_MARKER_KEY,
    WriteMarker,
    decode_write_marker,
    put_write_marker,
)
from bitnexus.storage.errors import (
    DamagedBlockError,
    DamagedStoreError,
    FormatVersionError,
    StorageError,
)
from bitnexus.storage.lmdb.environment import (
    FORMAT_KEY,
    META,
    Environment,
    sync_folder,
    verify_pages,
)
from bitnexus.storage.lmdb.free_space import check_free
from bitnexus.storage.lmdb.pages import LEAF, PageFile
from bitnexus.storage.sorted_runs.runs import KEY_BYTES
from bitnexus.storage.sorted_runs.temporary import TemporaryTable

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Sequence
    from pathlib import Path

    from bitnexus.consensus.block import Block, Tip
    from bitnexus.consensus.ready import HardState
    from bitnexus.storage.chain.contract import StoredHeader
    from bitnexus.storage.lmdb.environment import Databases, Transaction
    from bitnexus.storage.lmdb.pages import Item, Meta

BUILDING: Final = ".rebuilt"
DAMAGED: Final = ".damaged"
"""What is put behind a store's name while the new one is built, and for good when it is there."""
PLACES_IN_MEMORY: Final = 200_000
_POSITION_BITS: Final = 16
_FETCHED: Final = (1 << 64) - 1
"""Stands for the place of a header that is in no page."""
_BATCH_BYTES: Final = 8 << 20
"""A write, which is held in memory until its fsync, comes with so much."""
_ROW_BYTES: Final = 4096
"""What a block takes beside its body, at most."""


class LostPromisesError(DamagedStoreError):
    """This member's durable state cannot be read any more: it must never vote again."""


class _Places:
    """Where rows stand in the damaged file, by key: a page and a position in it as one number."""

    def __init__(self) -> None:
        self._latest: dict[bytes, list[int]] = {}
        self._count = 0
        self._stored: TemporaryTable | None = None

    def note(self, key: bytes, place: int) -> None:
        """Add a row; raises StorageError where the temporary folder cannot be used."""
        self._latest.setdefault(key, []).append(place)
        self._count += 1
        if self._count >= PLACES_IN_MEMORY:
            keys = [one for one, places in self._latest.items() for _ in places]
            self._stored = self._stored or TemporaryTable(unique=False)
            self._stored.add(keys, list(self._latest.values()))
            self._latest, self._count = {}, 0

    def find(self, key: bytes) -> list[int]:
        """The places of all rows of a key."""
        stored = [] if self._stored is None else self._stored.numbers_of(key)
        return stored + self._latest.get(key, [])


def check_pages(path: Path, *, everything: bool) -> None:
    """Look at the file before it is mapped.

    Raises DamagedStoreError, FormatVersionError or StorageFailedError.
    """
    pages = PageFile(path)
    metas = [pages.meta(0), pages.meta(1)]
    for meta in filter(None, metas):
        _refuse_newer(path, pages, meta)
    if None in metas:
        raise DamagedStoreError(path, f"its meta page {metas.index(None)} is not sound")
    newer = max((meta for meta in metas if meta), key=lambda meta: meta.transaction)
    older = min((meta for meta in metas if meta), key=lambda meta: meta.transaction)
    if newer.transaction - older.transaction > 1:
        raise DamagedStoreError(path, "its meta pages are not of two writes in a row")
    last, before = _write_marker_of(pages, newer), _write_marker_of(pages, older)
    if before is not None and (last is None or before.transaction > last.transaction):
        raise DamagedStoreError(path, "a meta page hides the last write")
    if everything:
        verify_pages(path)


class Salvage:
    """Everything of a damaged store that still verifies."""

    def __init__(self, path: Path, genesis: Block) -> None:
        """Reads the whole file.

        Raises:
            LostPromisesError: the marker of the last write is not among what is left.
        """
        self.path = path
        self._genesis = genesis
        self._pages = PageFile(path)
        self._headers = _Places()
        self._bodies = _Places()
        self._fetched: dict[bytes, Block] = {genesis.hash: genesis}
        self._begin(self._scan(), needed=())

    def _begin(self, marker: WriteMarker, *, needed: Container[int]) -> None:
        """Look at the chain that `marker` names; of `needed` blocks the bodies must be there."""
        self.marker = marker
        self._needed = needed
        self._chain = array("Q")
        """The places of the headers from the last one down, as far as they are known."""
        self._fetched_at: dict[int, bytes] = {}
        """The hashes of those that are in no page."""
        self._next = marker.last_hash

    def follow(self, last: Block, hard_state: HardState) -> None:
        """Look at another chain in the same rows: one that others have committed, through `last`.

        Its blocks above our commit index, and those that change the members in ours, must be there
        as a whole. Which ones change them above that index is for the caller to add.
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
        """The index and the hash of the highest block whose header is gone; None if none is."""
        while self._next != self._genesis.hash:
            index = self.marker.last_index - len(self._chain)
            # All others are compared with the newest one, so that one must be signed.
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
        """The block of that hash, if it is left whole: also for others whose copy is damaged."""
        if wanted in self._fetched:
            return self._fetched[wanted]
        stored = self._header(index, wanted)
        return None if stored is None else self._with_body(index, stored)

    def known_place(self) -> KnownPlace:
        """Who the members are, by the blocks above the highest header that is missing."""
        self.missing()
        highest_missing = self.marker.last_index - len(self._chain)
        changes, commit_index = self.marker.changes, self.marker.hard_state.commit_index
        known = self.blocks(index for index in changes if index > highest_missing)
        return known_place(self._genesis, known, changes, commit_index)

    def blocks(self, indexes: Iterable[int]) -> list[Block]:
        """Those of these blocks of the chain that are whole; no header of theirs is missing."""
        found = [self.block(index, self._header_at(index).hash) for index in indexes]
        return [block for block in found if block is not None]

    def tip(self, index: int) -> Tip:
        """The tip after a block of the chain, by each header up to it; none of them is missing."""
        tip = tip_after(None, self._genesis)
        for following in range(1, index + 1):
            tip = tip_after_header(tip, self._header_at(following))
        return tip

    def has_header(self, index: int) -> bool:
        """Whether the file has that header of the chain: else it was fetched."""
        return index not in self._fetched_at

    def has_body(self, index: int) -> bool:
        """The same of its body."""
        return self._with_body(index, self._header_at(index)) is not None

    def has_another(self, index: int) -> bool:
        """Whether a sound header that is not of the chain stands there, as LMDB would read it."""
        metas = [meta for meta in map(self._pages.meta, (0, 1)) if meta]
        roots = [meta.root for meta in sorted(metas, key=lambda meta: meta.transaction)]
        raw = self._pages.find(roots[-1], (b"headers", NUMBER.pack(index))) if roots else None
        try:
            return verified_header(index, raw or b"").hash != self._header_at(index).hash
        except DamagedBlockError:
            return False

    def take(self, block: Block) -> None:
        """A block that was missing, verified by its hash."""
        self._fetched[block.hash] = block

    def rebuild(self, *, map_bytes: int, reserve_bytes: int) -> int:
        """Make the store anew, and put the damaged one aside; how many bodies are not there.

        Asserts that no header is missing. Raises StorageError; NoSpaceError where there is no room
        for a copy of the file beside the reserve.
        """
        assert self.missing() is None, "no header is missing"
        path, building = self.path, self.path.with_name(self.path.name + BUILDING)
        aside = path.with_name(path.name + DAMAGED)
        shutil.rmtree(building, ignore_errors=True)
        # An earlier one has served: all that verified in it was taken over when it was put aside.
        shutil.rmtree(aside, ignore_errors=True)
        self._check_room(reserve_bytes)
        try:
            # Until it has the durable state, no node may take it for its own.
            create_chain(building, self._genesis, map_bytes, restored=True)
            with closing(
                Environment(building, LAYOUT, readonly=False, reserve_bytes=reserve_bytes)
            ) as environment:
                lost = self._fill(environment)
        except StorageError:
            shutil.rmtree(building, ignore_errors=True)  # others may need the room
            raise
        path.rename(aside)
        finish_rebuild(path)
        return lost

    def _check_room(self, reserve_bytes: int) -> None:
        # What a write needs is estimated high, so the last ones must find more than they take.
        needed_bytes = len(self._pages.raw) + 2 * _BATCH_BYTES + reserve_bytes
        check_free(self.path, needed_bytes, folder=self.path.parent)

    def _fill(self, environment: Environment) -> int:
        """Put the blocks in, and last the member's durable state."""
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

        environment.write(put_durable_state, needed_bytes=0, may_use_reserve=True)
        return lost

    def _batches(self) -> Iterator[list[_Rows]]:
        """The blocks after genesis, as many at a time as one write takes."""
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
                continue  # a row of another branch, or of the runs of terms
        return None

    def _header_at(self, index: int) -> StoredHeader:
        """A header of the chain that is not missing."""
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
        item = next(islice(self._pages.items(page), position, None), None)
        return b"" if item is None else self._pages.value(item)

    def _scan(self) -> WriteMarker:
        """Note every row that may be of use; the marker of the last write."""
        markers: list[WriteMarker] = []
        for page in range(self._pages.count):
            if self._pages.flags(page) != LEAF:
                continue
            for position, item in enumerate(self._pages.items(page)):
                if item.key == WRITE_MARKER_KEY:
                    marker = decode_write_marker(self._pages.value(item))
                    markers += [] if marker is None else [marker]
                elif len(item.key) == NUMBER.size:
                    self._note(page << _POSITION_BITS | position, item)
        return self._last(markers)

    def _last(self, markers: Sequence[WriteMarker]) -> WriteMarker:
        """The marker of the last write. One page is damaged, as a rule: not all that tells it.

        The meta pages are of the last write and the one before. Where one of them is not sound, or
        its number cannot be true, the other is one of these two; where both are, the last marker
        may also be of a write that was cut short, unless its last block is there. Two faults at
        once, in the newer meta page and in the page of the last marker, look like one: the marker
        before the last one is believed then.
        """
        metas = [meta for meta in map(self._pages.meta, (0, 1)) if meta]
        in_use = [_write_marker_of(self._pages, meta) for meta in metas]
        # A marker has a digest, a meta page has none.
        written = [
            meta.transaction if marker is None else marker.transaction
            for meta, marker in zip(metas, in_use, strict=True)
        ]
        in_a_row = len(written) > 1 and max(written) - min(written) <= 1
        # Of two with one number the one in use comes first: the other's write was cut short.
        found = [marker for marker in in_use if marker] + list(markers)
        for marker in sorted(found, key=lambda one: one.transaction, reverse=True):
            beyond = [marker.transaction - number for number in written]
            if in_a_row and max(written) > marker.transaction:
                break  # the last one is lost
            is_cut_short = in_a_row and max(written) < marker.transaction
            is_there = self._header(marker.last_index, marker.last_hash) is not None
            if not {0, 1}.isdisjoint(beyond) and (is_there or not is_cut_short):
                return marker
        raise self._lost()

    def _lost(self) -> LostPromisesError:
        what = "what this member has promised, its vote and its last block, cannot be read"
        return LostPromisesError(self.path, what)

    def _note(self, place: int, item: Item) -> None:
        index = int.from_bytes(item.key, "big")
        try:
            if not item.is_large:
                self._headers.note(verified_header(index, item.value).hash[:KEY_BYTES], place)
                return
        except DamagedBlockError:
            pass  # then it may be a body
        self._bodies.note(_key_of(index), place)


class KnownPlace(NamedTuple):
    """What a damaged chain still tells of its cluster."""

    roster: Roster
    """Some memberships may be missing between those of genesis and of the latest known change."""
    commit_index: int
    """How far it is known that no other change was committed."""
    incarnations: tuple[bytes, ...]
    """Of the cluster, the oldest first."""


def known_place(
    genesis: Block, known: Iterable[Block], changes: Sequence[int], commit_index: int
) -> KnownPlace:
    """What the `known` ones of the blocks with `changes` tell; none of them: what genesis does."""
    roster = Roster(genesis)
    for block in known:
        roster.append(block)
    if roster.latest_index != max(changes, default=0):
        commit_index = min(commit_index, roster.latest_index)
    return KnownPlace(roster, commit_index, roster.incarnations)


def finish_rebuild(path: Path) -> None:
    """Give a store that is complete its name, durably, once the damaged one is put aside.

    Also at each start, since a crash may have come after either of the two renames. If a power cut
    brought the damaged store back later, the durable state saved meanwhile would be lost.
    """
    building = path.with_name(path.name + BUILDING)
    if not path.exists() and building.exists():
        building.rename(path)
    if path.exists():
        sync_folder(path.parent)


def _refuse_newer(path: Path, pages: PageFile, meta: Meta) -> None:
    """Of a store that a newer program wrote, nothing here can judge the rows."""
    form = pages.find(meta.root, (META.encode(), FORMAT_KEY)) or b""
    version = form.decode("ascii", "replace").partition("/")[2]
    if version.isdecimal() and int(version) > LAYOUT.version:
        raise FormatVersionError(path, found=version, expected=str(LAYOUT.version))


def _key_of(index: int) -> bytes:
    return index.to_bytes(KEY_BYTES, "big")


class _Rows(NamedTuple):
    """What is left of a block: its header, and its body if that is not gone."""

    stored: StoredHeader
    body: bytes | None

    @property
    def size_bytes(self) -> int:
        """What it takes in the file, at most."""
        return len(self.body or b"") + _ROW_BYTES


def _put_rows(txn: Transaction, *, databases: Databases, parent: Tip, rows: Sequence[_Rows]) -> Tip:
    """Put blocks behind a tip, and return the tip that this leaves."""
    tip = parent
    for stored, body in rows:
        header = stored.header
        key = NUMBER.pack(header.index)
        txn.put(key, header_record(stored), db=databases["headers"])
        if body is not None:
            txn.put(key, body, db=databases["bodies"])
        if header.term > tip.term:
            txn.put(NUMBER.pack(header.term), key, db=databases["terms"])
        for node in completed_by(tip.history, leaf_hash(stored.hash)):
            txn.put(NODE.pack(node.level, node.position), node.hash, db=databases["history"])
        tip = tip_after_header(tip, stored)
    return tip


def _write_marker_of(pages: PageFile, meta: Meta) -> WriteMarker | None:
    return decode_write_marker(pages.find(meta.root, (META.encode(), WRITE_MARKER_KEY)) or b"")
