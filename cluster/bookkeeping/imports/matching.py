"""Compares the staged rows of a table with the ledger, before anything is recorded.

A row is known if its id is committed. If the token may read, the histories of the file's users are
also compared by value. That finds rows that were recorded under other ids, and near matches. Each
recorded transaction accounts for at most one row.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, NamedTuple
from uuid import UUID

from bitnexus.cluster.bookkeeping.imports.dates import split_date
from bitnexus.cluster.bookkeeping.imports.entries import ImportEntry, batches
from bitnexus.cluster.bookkeeping.imports.legacy import LegacyTable, reference_ids, unsplit_rows
from bitnexus.cluster.bookkeeping.imports.lookups import committed, scan_histories
from bitnexus.cluster.bookkeeping.imports.staging import StagedRow, Staging, normalized, number_text
from bitnexus.cluster.bookkeeping.imports.tables import ROLE_KEYS, SOURCE_KEY, Table
from bitnexus.node.client.errors import BatchError, ConflictError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.amounts import amount_of
from bitnexus.node.protocol.shapes import HistoryItem, NewTransaction

_SHARED_COLUMNS: Final = 2
"""Undated rows with different columns are compared if they share at least this many values."""
_SHOWN_CHARACTERS: Final = 100
_MANY_LINES: Final = 10_000
_LINES_PER_USER: Final = 10
"""Above both thresholds, reading the histories is faster than looking up each id."""


class Match(NamedTuple):
    """The recorded transaction that a row was matched with."""

    identifier: bytes | None
    description: str = ""
    is_weak: bool = False
    """True if the text differs, and also the date or the amount. Some banks reuse their ids."""


@dataclass(slots=True)
class Matches:
    """The table rows that match or conflict with recorded transactions, by row number."""

    known: dict[int, Match] = field(default_factory=dict)
    similar: dict[int, Match] = field(default_factory=dict)
    """Rows that may or may not be recorded already. The user must decide."""
    conflicts: dict[int, Match] = field(default_factory=dict)
    """Rows whose explicit id or reference is already recorded with different content."""
    is_unsplit: bool = False
    """Whether `similar` has rows that version 0.2 recorded as unsplit lines of text."""


async def match_rows(
    ledger: LedgerClient, table: Table, staging: Staging, *, may_read: bool
) -> Matches:
    """Classify the rows of a table as new, already recorded, similar or conflicting."""
    legacy = LegacyTable(table, table.layout.grid.header.cells, table.layout.grid.body)
    old = await legacy.recorded_rows(ledger)
    if not old and not may_read:
        old = await legacy.first_row(ledger)
    aliases = {}
    for row in staging if table.options.id_from else ():
        for identifier in reference_ids(row.entry.user_id, row.key or ""):
            aliases[identifier] = row.row
    old |= {aliases[identifier]: identifier for identifier in await committed(ledger, aliases)}
    matches = Matches()
    if may_read:
        await _HistoryMatcher(table, staging, old, matches).run(ledger)
    else:
        await _match_by_receipts(ledger, table, staging, legacy, old, matches)
    for number, text_id in ({} if old else await unsplit_rows(ledger, table)).items():
        if number not in matches.known:
            matches.similar[number] = Match(text_id, "this line, imported by version 0.2 as text")
            matches.is_unsplit = True
    for skipped in staging.skipped:  # Version 0.2 also recorded rows such as totals.
        matches.known.pop(skipped.row, None)
        matches.similar.pop(skipped.row, None)
    doubt_undated(table, staging, matches)
    return matches


def doubt_undated(table: Table, staging: Staging, matches: Matches) -> None:
    """Mark known rows without a date as similar, because they can be repeated sales."""
    for row in () if table.is_dated else staging:
        if not row.has_own_id and row.row in matches.known:
            matches.similar[row.row] = matches.known.pop(row.row)


async def last_copy(
    staging: Staging, recorded: Callable[[list[StagedRow]], Awaitable[dict[int, Match]]]
) -> tuple[int, bool]:
    """Return how many copies `--again` has started, and whether the last copy is complete."""
    copy = 0
    while True:
        rows = (row for row in staging.rows(copy + 1) if not row.has_own_id)
        first = next(rows, None)
        if first is None or not await recorded([first]):
            return copy, True
        copy += 1
        if not await recorded([*deque(rows, maxlen=1)] or [first]):
            return copy, False


async def match_entries(
    ledger: LedgerClient, entries: Callable[[], Iterator[ImportEntry]], *, may_read: bool
) -> tuple[set[bytes], set[int]]:
    """Return the entries' ids that are already committed, and the lines that conflict with them."""
    users = Counter(entry.user_id for entry in entries())
    found: set[bytes] = set()
    if may_read and users.total() > _MANY_LINES + _LINES_PER_USER * len(users):
        await scan_histories(ledger, users, lambda item: found.add(UUID(item.id).bytes))
    else:
        found.update(await committed(ledger, (entry.id_bytes for entry in entries())))
    known = (entry for entry in (entries() if found else ()) if entry.id_bytes in found)
    return found, await differing(ledger, known)


async def differing(ledger: LedgerClient, entries: Iterable[ImportEntry]) -> set[int]:
    """Return the lines whose ids are committed with different content.

    The ids must be committed. Submitting them again then records nothing and returns the original
    receipt or a conflict, so this check also works for a token without the `read` right.
    """
    lines = set()
    for batch in batches(entries):
        try:
            await ledger.record_transactions([entry.as_new() for entry in batch])
        except BatchError as error:
            for entry, outcome in zip(batch, error.outcomes, strict=True):
                if isinstance(outcome, ConflictError):
                    lines.add(entry.line)
                elif isinstance(outcome, Exception):
                    raise outcome from error
    return lines


async def _match_by_receipts(
    ledger: LedgerClient,
    table: Table,
    staging: Staging,
    legacy: LegacyTable,
    old: Mapping[int, bytes | None],
    matches: Matches,
) -> None:
    found = set(
        await committed(ledger, (row.entry.id_bytes for row in staging if row.row not in old))
    )
    own = {}
    for row in staging:
        if row.row in old or row.entry.id_bytes in found:
            matches.known[row.row] = Match(old.get(row.row, row.entry.id_bytes))
            if row.has_own_id and row.row not in old:
                own[row.row] = row.entry
    changed = await differing(ledger, (entry.without(table.unrecorded) for entry in own.values()))
    if table.unrecorded:  # Version 0.13 recorded all columns.
        changed = await differing(ledger, (own[line] for line in changed))
    tried: set[bytes] = set()
    for entries in legacy.payloads(set(changed)) if changed else ():
        again = [one.with_id(own[one.line].id_bytes) for one in entries if one.line in changed]
        again = [one for one in again if one.raw not in tried]
        tried.update(one.raw for one in again)
        changed -= {one.line for one in again} - await differing(ledger, again)
    for line in changed:
        matches.conflicts[line] = matches.known.pop(line)


class _Values(NamedTuple):
    """The comparable values of a row or of a recorded transaction."""

    user: str
    amount: str | None
    currency: str | None
    source: str | None
    dates: list[str]
    """The date, or all values if the date column is unknown."""
    cells: dict[str, str]
    """The normalized values of the remaining non-empty cells."""


@dataclass(slots=True)
class _Candidate:
    """A recorded transaction whose id does not occur in the file."""

    match: Match
    amount: str | None
    currency: str | None
    is_taken: bool = False


class _HistoryMatcher:
    def __init__(
        self, table: Table, staging: Staging, old: Mapping[int, bytes | None], matches: Matches
    ) -> None:
        self._table = table
        self._staging = staging
        self._old = old
        self._matches = matches
        columns = table.columns
        self._amount_key = columns.name("amount")
        self._ignored = {SOURCE_KEY, *ROLE_KEYS}.difference(columns.names)
        self._ignored |= {"amount", "currency", self._amount_key} if columns.has_amount else set()
        self._is_by_day = table.is_dated and columns.has_amount
        self._rows: dict[bytes, int] = {one: row for row, one in old.items() if one is not None}
        self._own: dict[int, tuple[Match, _Values] | None] = {}
        self._shapes: set[frozenset[str]] = set()
        """The sets of columns that the table shares with transactions that have fewer columns."""
        self._equal: defaultdict[int, list[_Candidate]] = defaultdict(list)
        self._near: defaultdict[int, list[_Candidate]] = defaultdict(list)

    async def run(self, ledger: LedgerClient) -> None:
        users = set()
        for row in self._staging:
            self._rows[row.entry.id_bytes] = row.row
            users.add(row.entry.user_id)
            if row.has_own_id:
                self._own[row.row] = None
        await scan_histories(ledger, users, self._visit)
        known = self._matches.known
        for row, values in self._open_rows():
            if (recorded := self._own.get(row.row)) is not None:
                match, other = recorded
                omitted = self._table.unrecorded.keys() - other.cells.keys()
                cells = {key: cell for key, cell in values.cells.items() if key not in omitted}
                is_same = other.cells == cells and self._agree(values, other)
                (known if is_same else self._matches.conflicts)[row.row] = match
            elif equal := self._take(self._equal.get(_exact_key(values)), values, exact=True):
                known[row.row] = equal
            elif row.row in self._old:
                self._take_near(values)
                known[row.row] = Match(self._old[row.row])
        for row, values in self._open_rows() if self._near else ():
            if near := self._take_near(values):
                self._matches.similar[row.row] = near
        # An id from the file can also belong to a transaction of another user.
        unseen = {row.entry.id_bytes: row.row for row in self._unmatched() if row.key is None}
        for identifier in await committed(ledger, unseen):
            self._matches.conflicts[unseen[identifier]] = Match(identifier)

    @cached_property
    def _wanted(self) -> set[int]:
        """The lookup keys of all rows. Recorded transactions that match no key are discarded."""
        rows = (self._values(row.entry.as_new()) for row in self._staging)
        return {key for values in rows for key in self._near_keys(values)}

    def _unmatched(self) -> Iterator[StagedRow]:
        known, conflicts = self._matches.known, self._matches.conflicts
        return (row for row in self._staging if row.row not in known and row.row not in conflicts)

    def _open_rows(self) -> Iterator[tuple[StagedRow, _Values]]:
        """Yield the unmatched rows to compare by value, excluding rows with an explicit UUID."""
        if self._near or self._equal or self._own or self._old:
            for row in self._unmatched():
                if row.key is not None or self._own[row.row] is not None:
                    yield row, self._values(row.entry.as_new())

    def _visit(self, item: HistoryItem) -> None:
        identifier = UUID(item.id).bytes
        if (row := self._rows.get(identifier)) is not None:
            if row in self._own and self._old.get(row) != identifier:
                self._own[row] = _match(item), self._values(item)
            else:
                self._matches.known[row] = Match(identifier) if self._is_by_day else _match(item)
            return
        values, source = self._values(item), self._table.options.source
        if None not in {values.source, source} and values.source != source:
            return
        keys = set(self._near_keys(values))
        if self._is_by_day or self._table.options.id_from:
            keys &= self._wanted
        else:
            shape = frozenset(values.cells.keys() & {"", *self._table.columns.names})
            if len(shape) + (values.amount is not None) >= _SHARED_COLUMNS and shape:
                self._shapes.add(shape)
                keys.add(self._content_key(values, shape))
        if keys:
            candidate = _Candidate(_match(item), values.amount, values.currency)
            if values.source == source:
                self._equal[_exact_key(values)].append(candidate)
            for key in keys:
                self._near[key].append(candidate)

    def _values(self, transaction: HistoryItem | NewTransaction) -> _Values:
        payload = transaction.payload if isinstance(transaction.payload, dict) else {}
        cells = {key: normalized(str(value)) for key, value in payload.items()}
        money = amount_of(payload)
        amount = cells.get(self._amount_key) if money is None else number_text(money.value)
        cells = {key: value for key, value in cells.items() if value and key not in self._ignored}
        if "kind" in self._table.columns.roles:
            cells[""] = transaction.kind
        day = payload.get(self._table.columns.name("date"), payload.get("date"))
        dates = [str(value) for value in ([day] if day else payload.values())]
        currency, source = (str(payload.get(key, "")) or None for key in ("currency", SOURCE_KEY))
        return _Values(transaction.user_id, amount, currency, source, dates, cells)

    def _near_keys(self, values: _Values) -> Iterator[int]:
        """Yield the lookup keys that a row would share with a similar recorded transaction."""
        if self._table.options.id_from:
            yield hash((values.user, values.cells.get(self._table.columns.name("id_from"))))
        elif self._is_by_day:
            # Version 0.2 recorded debit and credit columns, and some dates, as they were written.
            amounts = values.cells.values() if values.amount is None else [values.amount]
            for day in _days(values):
                yield from (hash((values.user, day, one.removeprefix("-"))) for one in amounts)
        else:
            yield self._content_key(values, values.cells)

    def _content_key(self, values: _Values, names: Collection[str]) -> int:
        cells = sorted(values.cells[name] for name in names if name)
        return hash((values.user, values.cells.get(""), values.amount, *cells))

    def _take_near(self, values: _Values) -> Match | None:
        keys = list(self._near_keys(values))
        keys += [
            self._content_key(values, one) for one in self._shapes if one <= values.cells.keys()
        ]
        found = (self._take(self._near.get(key), values, exact=False) for key in keys)
        return next(filter(None, found), None)

    def _take(
        self, bucket: list[_Candidate] | None, values: _Values, *, exact: bool
    ) -> Match | None:
        while bucket and bucket[-1].is_taken:
            bucket.pop()
        for candidate in reversed(bucket or ()):
            is_match = (
                self._agree(values, candidate) if exact else _same_currency(values, candidate)
            )
            if is_match and not candidate.is_taken:
                candidate.is_taken = True
                return candidate.match
        return None

    def _agree(self, row: _Values, recorded: _Values | _Candidate) -> bool:
        """Return whether the amounts are equal, given that the other cells are."""
        roles = self._table.columns.roles
        if recorded.amount is None or row.amount is None:
            return row.amount == recorded.amount or "amount" not in roles
        ignored = "-" if "sign" in roles else ""  # Version 0.2 did not apply a sign column.
        is_equal = row.amount.removeprefix(ignored) == recorded.amount.removeprefix(ignored)
        return is_equal and _same_currency(row, recorded)


def _same_currency(row: _Values, recorded: _Values | _Candidate) -> bool:
    return not (row.currency and recorded.currency) or row.currency == recorded.currency.upper()


def _exact_key(values: _Values) -> int:
    days = frozenset(_days(values)) if len(values.dates) == 1 else None
    return hash((values.user, days, frozenset(values.cells.items())))


def _days(values: _Values) -> set[tuple[int, int, int]]:
    """Return the possible interpretations of a transaction's date, with two-digit years."""
    readings = (
        day for one in filter(None, map(split_date, values.dates)) for day in one.readings.values()
    )
    return {(year % 100, month, day) for year, month, day in readings}


def payload_text(payload: object) -> str:
    """Return the distinct values of a payload as one short line."""
    values = dict.fromkeys(map(str, payload.values())) if isinstance(payload, dict) else [payload]
    return " | ".join(map(str, filter(None, values)))[:_SHOWN_CHARACTERS]


def _match(item: HistoryItem) -> Match:
    return Match(UUID(item.id).bytes, f"{payload_text(item.payload)} (block {item.index})")
