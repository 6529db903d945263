"""The date index: adds committed blocks to the accounts' trees, and reads them by booking date.

Each account has one record, with the root of its tree (`storage.dates.tree`). The record also has
the newest rows, so that a rarely used account needs no other record.

A MAC cannot show that a record is missing or old, but an account's versions are consecutive. Each
new entry must therefore continue its record, and each read names a version that the record must
have reached.
"""

from __future__ import annotations

import datetime as dt
import re
from bisect import insort
from collections import defaultdict
from functools import lru_cache
from heapq import merge, nlargest
from itertools import groupby, islice
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.consensus.accounts.held_amounts import held_change
from bitnexus.consensus.accounts.operations import Movement, decode_operation
from bitnexus.consensus.accounts.results import (
    AccountState,
    Decision,
    StatusChange,
    count_plain,
    decode_result,
)
from bitnexus.consensus.decisions import EFFECTIVE, SALT_BYTES, decode_stored
from bitnexus.storage.dates import id_tree, tree
from bitnexus.storage.dates.declines import Declines
from bitnexus.storage.dates.incoming import IncomingHolds
from bitnexus.storage.dates.records import ACCOUNTS, Codec, Link
from bitnexus.storage.dates.tree import Branch, Key, Row, Totals
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.subjects import DEADLINE_SHIFT, hold_payees

if TYPE_CHECKING:
    from bitnexus.consensus.block import Block
    from bitnexus.storage.chain.rows import StoredBody
    from bitnexus.storage.dates.records import RecordStore

LAST_DAY: Final = "~"
"""Sorts after every booking date."""
INLINE_ROWS: Final = 32
MARK_VERSIONS: Final = 64
_MARKS: Final = 4_000
"""A record has the places of this many versions, which cover a sample of balances."""
BATCH_ENTRIES: Final = 100_000
BATCH_ACCOUNTS: Final = 20_000
"""The limits of one save, which bound the memory and the time for which a read can wait."""
MAX_HOLD_CHANGES: Final = 1_000
MAX_CORRECTIONS: Final = 32
"""The limits for a follow-up that is dated before another entry of its hold. Without them, one hold
could take quadratic time and space. An account that exceeds them is no longer indexed."""
_YEAR: Final = 512
_MONTH: Final = 33
_FAR: Final = 10_000 * _YEAR
_DAY_US: Final = 86_400 * 10**6

_Changes = list[tuple[Key, int]]
"""A hold's recorded changes of one account's held amount, in booking order."""


class _Entry(msgspec.Struct, gc=False):
    """An entry that is not in its account's record yet. `held` and `balance` are its results."""

    key: Key
    version: int
    amount: int
    held: int
    balance: int
    hold: StatusChange | None


class AccountRecord(msgspec.Struct, array_like=True, gc=False):
    """An account's entries up to `version`."""

    version: int = 0
    held: int = 0
    rows: list[Row] = []
    """The sorted rows that are not in the tree yet."""
    root: list[Branch] = []
    holds: Link = b""
    """The changes of each open hold, in a `storage.dates.id_tree`."""
    marks: Link = b""
    """The places of the newest versions that are multiples of `MARK_VERSIONS`."""
    is_indexed: bool = True


_RECORD: Final = Codec(AccountRecord)
_PLACES: Final = Codec(list[tuple[int, int]])
_CHANGES: Final = Codec(_Changes)


class DateIndex:
    """Reads include the blocks that are not saved. Every method can raise DamagedStoreError."""

    def __init__(self, store: RecordStore) -> None:
        self.store = store
        self.incoming, self.declines = IncomingHolds(store), Declines(store)
        self._pending: defaultdict[str, list[_Entry]] = defaultdict(list)
        self._unsaved_entries = 0

    @property
    def last_index(self) -> int:
        """The last block that was added."""
        return self.store.head.index

    @property
    def is_batch_full(self) -> bool:
        """True if the caller must save before it adds more blocks."""
        return self._unsaved_entries >= BATCH_ENTRIES or len(self._pending) >= BATCH_ACCOUNTS

    def add(self, block: Block | StoredBody) -> None:
        """Add the next block, which must be verified and committed."""
        index, transactions, pending = block.index, block.transactions, self._pending
        assert index == self.last_index + 1, "blocks are added in order and exactly once"
        block_date = _epoch_date(block.timestamp_us // _DAY_US)
        for position in range(count_plain(transactions), len(transactions)):
            stored = decode_stored(transactions[position])
            request, *parts = stored.parts
            operation = decode_operation(request[SALT_BYTES:])
            terms, results = operation.terms, list(map(decode_result, parts))
            if stored.verdict not in EFFECTIVE and isinstance(terms, Movement):
                self._unsaved_entries += self.declines.add(terms, index, position)
            day = day_number((terms.date if isinstance(terms, Movement) else None) or block_date)
            key, states, hold = (day, index, position), [], None
            for result in results:
                if type(result) is AccountState:
                    states.append(result)
                elif type(result) is StatusChange and result.deadline_us is not None:
                    hold, payees = result, hold_payees(Decision(operation, None, results), result)
                    listed = result.deadline_us >> DEADLINE_SHIFT, index, position
                    self.incoming.changes.append((hold.transfer, listed, payees))
                    self._unsaved_entries += len(payees)
            for one in states:
                entry = _Entry(key, one.version, one.amount, one.held, one.balance, hold)
                pending[one.name].append(entry)
            self._unsaved_entries += len(states)
        self.store.head.index, self.store.head.hash = index, block.hash

    def save(self) -> None:
        """Make the added blocks durable. After NoSpaceError, they can still be read."""
        for name in list(self._pending):
            self.account(name, 0)
        self.incoming.merge()
        self.declines.merge()
        self.store.save()
        self._unsaved_entries = 0

    def account(self, name: str, version: int) -> AccountRecord:
        """Return the current record of an account that has reached `version` in an added block."""
        raw = self.store.get(ACCOUNTS, name.encode())
        record = _RECORD.decode(raw) if raw else AccountRecord()
        if entries := self._pending.pop(name, None):
            if record.version + len(entries) != entries[-1].version:
                raise self.store.damage(f"account {name!r} has the wrong version {record.version}")
            record.version += len(entries)
            if record.is_indexed:
                self._extend(record, entries)
                self._add_marks(
                    record, [one for one in entries if one.version % MARK_VERSIONS == 0]
                )
            self.store.put(ACCOUNTS, name.encode(), _RECORD.encode(record))
        if record.version < version:
            raise self.store.damage(f"account {name!r} lacks version {version}")
        return record

    def totals(self, record: AccountRecord, end: Key, index: int) -> Totals:
        """Sum an account's entries before `end`, as of block `index`."""
        inline = tree.totals_of(tree.select(record.rows, (-_FAR, 0, 0), end, index))
        return tree.combined([inline, *tree.totals_before(self.store, record.root, end, index)])

    def page(
        self, record: AccountRecord, bounds: tuple[Key, Key], index: int, limit: int, step: int
    ) -> list[tuple[Key, int, int]]:
        """Return the first entries of `tree.walk`, each with its balance and held amount."""
        stored = tree.walk(self.store, record.root, bounds, index, step)
        rows = merge(stored, tree.select(record.rows, *bounds, index)[::step], reverse=step < 0)
        groups = islice(groupby(rows, tree.key_of), limit)
        if not (entries := [(key, list(own)) for key, own in groups][::step]):
            return []
        opening, page = self.totals(record, entries[0][0], index), []
        balance, held = opening.money_in - opening.money_out, opening.held
        for key, own in entries:
            for row in own:
                balance, held = balance + row[tree.AMOUNT], held + row[tree.HELD_CHANGE]
            page.append((key, balance, held))
        return page[::step]

    def hold_places(self, record: AccountRecord, before: Place, limit: int) -> list[Place]:
        """Return the newest entries before a place, of the holds that still reserve money."""
        holds = map(_CHANGES.decode, id_tree.values(self.store, record.holds))
        reserving = (changes for changes in holds if sum(units for _, units in changes))
        places = (key[1:] for changes in reserving for key, _ in changes if key[1:] < before)
        return [Place(*place) for place in nlargest(limit, places)]

    def marks(self, record: AccountRecord, versions: list[int]) -> dict[int, tuple[int, int]]:
        """Return the places of those of the versions that have a mark."""
        places = _PLACES.decode(self.store.node(record.marks)) if record.marks else []
        marked = range(MARK_VERSIONS, record.version + 1, MARK_VERSIONS)[-_MARKS:]
        return {one: places[marked.index(one)] for one in versions if one in marked}

    def _add_marks(self, record: AccountRecord, entries: list[_Entry]) -> None:
        if entries:
            places = _PLACES.decode(self.store.pop_node(record.marks)) if record.marks else []
            places += ((block, position) for _day, block, position in (one.key for one in entries))
            record.marks = self.store.add_node(_PLACES.encode(places[-_MARKS:]))

    def _extend(self, record: AccountRecord, entries: list[_Entry]) -> None:
        rows = record.rows
        steps: defaultdict[bytes, list[tuple[Key, int, bool]]] = defaultdict(list)
        for entry in entries:
            hold, change, record.held = entry.hold, entry.held - record.held, entry.held
            rows.append((*entry.key, 0, entry.amount, change, entry.balance, entry.held))
            if hold is not None and (change or hold.has_ended):
                steps[hold.transfer].append((entry.key, change, hold.has_ended))

        def update_hold(hold_id: bytes, stored: bytes) -> bytes:
            changes = _CHANGES.decode(stored) if stored else []
            for key, change, has_ended in steps[hold_id]:
                if change and record.is_indexed:
                    corrections = _add_change(changes, key, change)
                    record.is_indexed = corrections is not None
                    rows.extend(corrections or ())
                if has_ended:
                    return b""
            return _CHANGES.encode(changes)

        if steps:
            record.holds = id_tree.update(self.store, record.holds, sorted(steps), update_hold)
        rows.sort()
        if not record.is_indexed:
            record.rows = []
        elif len(rows) >= INLINE_ROWS:
            record.root, record.rows = tree.insert(self.store, record.root, rows), []


@lru_cache(4_096)
def day_number(date: str) -> int:
    """Return a small number that sorts like a date, the empty text or `LAST_DAY`.

    Any other text also gets a number, because it can come from a cursor.
    """
    if not re.fullmatch(r"[0-9]{4}-[0-9]{2}-[0-9]{2}", date):
        return _FAR if date else -_FAR
    year, month, day = map(int, date.split("-"))
    return (year - 2000) * _YEAR + min(month, 13) * _MONTH + min(day, 32)


def day_text(number: int) -> str:
    """Return the date that has this `day_number`."""
    year, rest = divmod(number, _YEAR)
    return f"{year + 2000:04}-{rest // _MONTH:02}-{rest % _MONTH:02}"


@lru_cache(1)
def _epoch_date(days: int) -> str:
    return (dt.date(1970, 1, 1) + dt.timedelta(days)).isoformat()


def _add_change(changes: _Changes, key: Key, units: int) -> list[Row] | None:
    """Add a change to its hold. Return the rows that correct the held amounts, or None if too many.

    A recorded change is already right unless a release is booked before the amount that it frees.
    """
    insort(changes, (key, units))
    if changes[-1][0] == key:
        return []
    if len(changes) > MAX_HOLD_CHANGES:
        return None
    rows: list[Row] = []
    booked = 0
    for other, change in changes:
        if other >= key:
            stored = change if other == key else held_change(booked - units, change)
            if correction := held_change(booked, change) - stored:
                rows.append(tree.make_row(other, since=key[tree.BLOCK], held_change=correction))
        booked += change
    return rows if len(rows) <= MAX_CORRECTIONS else None
