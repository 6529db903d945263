"""Says whether what clients saw of a ledger can be true: pure, fast, the same for any harness.

A history is what clients asked and heard, with the times at which they asked and heard it. The
chain of committed transactions is the order in which everything took effect, so nothing must be
searched for: a history is linearizable exactly if each answer agrees with the chain and the chain
agrees with the clock (Herlihy and Wing 1990). For each transaction it is known when it was first
offered and first heard of, and each answer is reduced to how much of its user's history it saw.
Sorting is the most expensive step.

Its structs are small and without a collector's overhead, for there are millions of them. Ids and
contents are bytes or text, whichever the harness has: they are only compared. Relies on msgspec.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from dataclasses import dataclass
from enum import StrEnum, unique
from itertools import accumulate
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

NEVER_US: Final = 1 << 62
"""Later than anything: the completion of an operation that nobody heard of again."""
MAX_KEPT: Final = 20
"""Breaches of one rule that are described; more are only counted."""

Id: TypeAlias = bytes | str


@unique
class Rule(StrEnum):
    """What must be true of every history; the value is the sentence that people read."""

    ACKNOWLEDGED = "acknowledged means present"
    KEPT = "acknowledged stays as it was"
    CONFLICT_PRESENT = "conflict means present"
    CONFLICT = "conflict means never present"
    CONFLICT_FUTURE = "a conflict is not with the future"
    UNIQUE = "ids are unique"
    RISING = "places rise"
    OFFERED = "nothing is recorded that was refused or not offered"
    ORDER = "the chain agrees with the clock"
    PIECE = "a read is a piece of the chain"
    STALE = "a read is not stale"
    FUTURE = "a read is not from the future"
    READ_INDEX = "a read shows all through its read index"
    READ_INDEX_STALE = "a read index is not stale"
    MIN_INDEX = "a read is as new as it was asked to be"
    OWN_WRITES = "a session sees its own writes"
    MONOTONIC = "a session never goes back"
    LOOKUP = "an answer about an id agrees with the chain"
    LOOKUP_STALE = "an answer about an id is not stale"


@unique
class Fate(StrEnum):
    ACKNOWLEDGED = "acknowledged"
    CONFLICT = "conflict"
    REFUSED = "refused"
    """It was not taken: by this call it will never be in the chain."""
    UNKNOWN = "unknown"


class Operation(msgspec.Struct, kw_only=True, gc=False):
    """One call of one client. `complete_us` is `NEVER_US` where no answer came.

    `line` is its number in the file it was read from, if it was read from one.
    """

    client: int
    invoke_us: int
    complete_us: int = NEVER_US
    line: int = 0


class Write(Operation, kw_only=True, gc=False):
    """A transaction offered once: its id, its content, and what became of it."""

    user: str
    id: Id
    content: Id
    fate: Fate = Fate.UNKNOWN
    place: tuple[int, int] | None = None


class Row(msgspec.Struct, frozen=True, gc=False):
    """A transaction in an answer or in the chain; places rise along the chain."""

    place: tuple[int, int]
    id: Id
    content: Id


class Read(Operation, kw_only=True, gc=False):
    """A user's newest transactions, newest first; None where no answer came.

    `limit` is how many were asked for: fewer rows mean that there were no more. `read_index` is the
    block that the answer says it is as new as, `min_index` the one it was asked to be as new as.
    A local read may be old, as old as these allow.
    """

    user: str
    limit: int
    rows: tuple[Row, ...] | None = None
    is_local: bool = False
    read_index: int | None = None
    min_index: int | None = None


class Lookup(Operation, kw_only=True, gc=False):
    """An answer to what became of an id: where it stands, or None for "not committed"."""

    id: Id
    place: tuple[int, int] | None
    is_local: bool = False


class Sight(Operation, kw_only=True, gc=False):
    """Any other answer from which it follows that a block was committed."""

    index: int


class Entry(msgspec.Struct, frozen=True, gc=False):
    user: str
    row: Row


@dataclass(frozen=True, slots=True)
class Breach:
    """Something that cannot be true, and the fewest operations that show it."""

    rule: str
    detail: str
    operations: tuple[Operation, ...] = ()
    lines: tuple[int, ...] = ()
    """Further lines of the file that show it."""


class Tally:
    def __init__(self) -> None:
        self.looked: Counter[str] = Counter()
        self.found: Counter[str] = Counter()
        self.breaches: list[Breach] = []

    def breach(
        self, rule: str, detail: str, *operations: Operation, lines: tuple[int, ...] = ()
    ) -> None:
        """Count a breach, and keep it where there are not many of its rule."""
        if not self.is_full(rule):
            self.breaches.append(Breach(rule, detail, operations, lines))
        self.found[rule] += 1

    def is_full(self, rule: str) -> bool:
        """Whether another breach of that rule is only counted: what shows it need not be found."""
        return self.found[rule] >= MAX_KEPT


def shown(value: Id) -> str:
    """An id as people write it."""
    return value if isinstance(value, str) else value.hex()


def check_history(operations: Iterable[Operation], chain: Sequence[Entry]) -> list[Breach]:
    """Return what in `operations` cannot be true if `chain` is what was committed.

    Of many breaches of one rule the first few are described.
    """
    tally = Tally()
    tally_history(tally, operations, chain)
    return tally.breaches


def tally_history(
    tally: Tally,
    operations: Iterable[Operation],
    chain: Sequence[Entry],
    *,
    has_all_writes: bool = True,
) -> Ledger:
    """The same, counted into `tally`; returns the chain with what was found out about it.

    If `has_all_writes` is false, an unrecorded client may have offered any transaction at any time.
    The rules that depend on a transaction's first offer are then skipped.
    """
    every = list(operations)
    writes = [each for each in every if isinstance(each, Write)]
    reads = [each for each in every if isinstance(each, Read) and each.rows is not None]
    lookups = [each for each in every if isinstance(each, Lookup)]
    sights = [each for each in every if isinstance(each, Sight)]
    ledger = Ledger(chain, tally)
    conflicts = check_writes(tally, ledger, writes)
    if has_all_writes:
        _check_conflicts(tally, ledger, conflicts)
        _check_offered(tally, ledger, writes)
        check_order(tally, ledger)
    else:
        ledger.offers = [None] * len(chain)
    seen = check_reads(tally, ledger, writes, reads)
    tally.looked[Rule.FUTURE] += len(seen) if has_all_writes else 0
    check_indexes(tally, ledger, seen, known_indexes(writes, seen, lookups, sights))
    check_sessions(tally, ledger, writes, seen)
    check_lookups(tally, ledger, writes, lookups)
    return ledger


class Ledger:
    """The chain by id and by user, and for each entry when it was first offered and first heard."""

    def __init__(self, chain: Sequence[Entry], tally: Tally) -> None:
        self.chain = chain
        self.order: dict[Id, int] = {}
        self.rows: dict[str, list[Row]] = {}
        self.ranks: list[int] = []
        self.offers: list[Write | None] = [None] * len(chain)
        self.acknowledged: list[Write | None] = [None] * len(chain)
        self._last_offers: dict[str, list[int]] | None = None
        last = (-1, -1)
        for number, entry in enumerate(chain):
            row = entry.row
            if self.order.setdefault(row.id, number) != number:
                tally.breach(
                    Rule.UNIQUE, f"{shown(row.id)} stands at {row.place} for a second time"
                )
            if row.place <= last:
                tally.breach(Rule.RISING, f"{row.place} after {last}")
            last = row.place
            rows = self.rows.setdefault(entry.user, [])
            self.ranks.append(len(rows))
            rows.append(row)
        tally.looked[Rule.UNIQUE] += len(chain)
        tally.looked[Rule.RISING] += len(chain)

    def find(self, transaction_id: Id) -> tuple[int, Row] | None:
        """Where an id stands: its number in the chain, and its row."""
        number = self.order.get(transaction_id)
        return None if number is None else (number, self.chain[number].row)

    def last_offers(self, user: str) -> list[int]:
        """For each length of a user's history, when the last offered of its rows was offered."""
        if self._last_offers is None:
            times: dict[str, list[int]] = {}
            for entry, offer in zip(self.chain, self.offers, strict=True):
                offered_us = -1 if offer is None else offer.invoke_us
                times.setdefault(entry.user, []).append(offered_us)
            self._last_offers = {user: list(accumulate(each, max)) for user, each in times.items()}
        return self._last_offers.get(user, [])


def check_writes(tally: Tally, ledger: Ledger, writes: Sequence[Write]) -> list[tuple[Write, int]]:
    """Check each write's outcome against the chain. Return the conflicts with their entries."""
    conflicts: list[tuple[Write, int]] = []
    counts = dict.fromkeys(Fate, 0)
    for write in writes:
        fate = write.fate
        counts[fate] += 1
        number = ledger.order.get(write.id)
        if number is None:
            if fate is Fate.ACKNOWLEDGED:
                tally.breach(Rule.ACKNOWLEDGED, f"{shown(write.id)} is not in the chain", write)
            elif fate is Fate.CONFLICT:
                tally.breach(Rule.CONFLICT_PRESENT, f"{shown(write.id)} is not in the chain", write)
            continue
        row = ledger.chain[number].row
        same = row.content == write.content
        if fate is Fate.ACKNOWLEDGED:
            _check_receipt(tally, write, row)
            first = ledger.acknowledged[number]
            if first is None or write.complete_us < first.complete_us:
                ledger.acknowledged[number] = write
        elif fate is Fate.CONFLICT:
            conflicts.append((write, number))
            if same:
                detail = f"{shown(write.id)} is in the chain with this very content"
                tally.breach(Rule.CONFLICT, detail, write)
        if same and fate in (Fate.ACKNOWLEDGED, Fate.UNKNOWN):
            offer = ledger.offers[number]
            if offer is None or write.invoke_us < offer.invoke_us:
                ledger.offers[number] = write
    tally.looked[Rule.ACKNOWLEDGED] += counts[Fate.ACKNOWLEDGED]
    tally.looked[Rule.KEPT] += counts[Fate.ACKNOWLEDGED]
    for rule in (Rule.CONFLICT, Rule.CONFLICT_PRESENT):
        tally.looked[rule] += counts[Fate.CONFLICT]
    return conflicts


def check_order(tally: Tally, ledger: Ledger) -> None:
    """What was acknowledged before another was offered stands before it."""
    latest: Write | None = None
    for number, offer in enumerate(ledger.offers):
        heard = ledger.acknowledged[number]
        if heard is not None and latest is not None and heard.complete_us < latest.invoke_us:
            before, after = shown(latest.id), shown(heard.id)
            detail = f"{before} stands before {after}, and was offered when that was acknowledged"
            tally.breach(Rule.ORDER, detail, heard, latest)
        if offer is not None and (latest is None or offer.invoke_us > latest.invoke_us):
            latest = offer
    tally.looked[Rule.ORDER] += len(ledger.chain)


def _check_receipt(tally: Tally, write: Write, row: Row) -> None:
    if row.place != write.place:
        detail = f"{shown(write.id)} was acknowledged at {write.place} and stands at {row.place}"
        tally.breach(Rule.KEPT, detail, write)
    elif row.content != write.content:
        detail = f"{shown(write.id)} has other content than was acknowledged"
        tally.breach(Rule.KEPT, detail, write)


def _check_conflicts(tally: Tally, ledger: Ledger, conflicts: list[tuple[Write, int]]) -> None:
    """Whoever conflicted with a write that is there had that offered before the answer."""
    tally.looked[Rule.CONFLICT_FUTURE] += len(conflicts)
    for write, number in conflicts:
        offer = ledger.offers[number]
        if offer is not None and offer.invoke_us > write.complete_us:
            detail = f"{shown(write.id)} was first offered after the answer"
            tally.breach(Rule.CONFLICT_FUTURE, detail, write, offer)


def _check_offered(tally: Tally, ledger: Ledger, writes: Sequence[Write]) -> None:
    tally.looked[Rule.OFFERED] += len(ledger.chain)
    strangers = {
        entry.row.id: entry.row.place
        for entry, offer in zip(ledger.chain, ledger.offers, strict=True)
        if offer is None
    }
    if not strangers:
        return
    heard: dict[Id, Write] = {}
    for write in writes:
        if write.id in strangers:
            heard.setdefault(write.id, write)
    for transaction_id, place in strangers.items():
        detail = f"{shown(transaction_id)} stands at {place}"
        witness = heard.get(transaction_id)
        tally.breach(Rule.OFFERED, detail, *(() if witness is None else (witness,)))


class Known(NamedTuple):
    """From then on somebody knew so much: a length of a history, or an index of the chain."""

    time_us: int
    amount: int
    witness: Operation


class Floor:
    """How much was known to somebody, over time."""

    def __init__(self, known: list[Known]) -> None:
        known.sort(key=attrgetter("time_us"))
        self._known = known
        self._times = [each.time_us for each in known]
        self._amounts = list(accumulate((each.amount for each in known), max))

    def before(self, time_us: int) -> int:
        """How much was known before that time; -1 for nothing."""
        count = bisect_left(self._times, time_us)
        return self._amounts[count - 1] if count else -1

    def witness(self, time_us: int) -> Operation:
        """The first operation from which it was known; there must be one."""
        amount = self.before(time_us)
        return self._known[bisect_left(self._amounts, amount)].witness


class Seen(NamedTuple):
    """An answered read, and how many rows of its user's history it saw."""

    read: Read
    length: int


def check_reads(
    tally: Tally, ledger: Ledger, writes: Sequence[Write], reads: Iterable[Read]
) -> list[Seen]:
    """Each read is a prefix of its user's history, neither stale nor from the future."""
    seen: list[Seen] = []
    for read in reads:
        length = _length_seen(ledger, read)
        if length is None:
            tally.breach(Rule.PIECE, f"the rows of {read.user} stand nowhere like this", read)
        else:
            seen.append(Seen(read, length))
        tally.looked[Rule.PIECE] += 1
    floors = _floors(ledger, writes, seen)
    for read, length in seen:
        if not read.is_local and length < floors[read.user].before(read.invoke_us):
            _tell_stale(tally, floors[read.user], read, length)
        if length and ledger.last_offers(read.user)[length - 1] > read.complete_us:
            detail = f"a row of {read.user} was offered after the answer"
            shows = () if tally.is_full(Rule.FUTURE) else _offered_late(ledger, read, length)
            tally.breach(Rule.FUTURE, detail, *shows)
    tally.looked[Rule.STALE] += sum(1 for read, _ in seen if not read.is_local)
    return seen


def check_indexes(tally: Tally, ledger: Ledger, seen: Sequence[Seen], floor: Floor) -> None:
    """A read shows all through the index it names; that is not stale, and as new as asked for."""
    indexes = {user: [row.place[0] for row in rows] for user, rows in ledger.rows.items()}
    for read, length in seen:
        read_index = read.read_index
        if read_index is None:
            continue
        due = bisect_right(indexes.get(read.user, ()), read_index)
        if length < due:
            detail = f"{length} rows of {read.user}, where block {read_index} makes {due}"
            tally.breach(Rule.READ_INDEX, detail, read)
        tally.looked[Rule.READ_INDEX] += 1
        if not read.is_local:
            tally.looked[Rule.READ_INDEX_STALE] += 1
            known = floor.before(read.invoke_us)
            if read_index < known:
                detail = f"read index {read_index}, when block {known} was known"
                witness = floor.witness(read.invoke_us)
                tally.breach(Rule.READ_INDEX_STALE, detail, witness, read)
        if read.min_index is not None:
            tally.looked[Rule.MIN_INDEX] += 1
            if read_index < read.min_index:
                detail = f"read index {read_index}, asked for {read.min_index}"
                tally.breach(Rule.MIN_INDEX, detail, read)


def check_sessions(
    tally: Tally, ledger: Ledger, writes: Iterable[Write], seen: Iterable[Seen]
) -> None:
    """A session that asks for it sees its own writes, and never less than it saw before.

    Linearizable reads ask for it always, local ones by a `min_index` that covers it.
    """
    known: dict[tuple[int, str, Rule], list[Known]] = {}
    for user, each in _known_lengths(ledger, writes, seen):
        rule = Rule.OWN_WRITES if isinstance(each.witness, Write) else Rule.MONOTONIC
        known.setdefault((each.witness.client, user, rule), []).append(each)
    floors = {session: Floor(each) for session, each in known.items()}
    for read, length in seen:
        for rule in (Rule.OWN_WRITES, Rule.MONOTONIC):
            floor = floors.get((read.client, read.user, rule))
            amount = -1 if floor is None else floor.before(read.invoke_us)
            if floor is None or amount < 0:
                continue
            if read.is_local and not _covers(read, ledger.rows.get(read.user, []), amount):
                continue
            tally.looked[rule] += 1
            if length < amount:
                detail = f"client {read.client} sees {length} rows, and knew of {amount}"
                tally.breach(rule, detail, floor.witness(read.invoke_us), read)


def check_lookups(
    tally: Tally, ledger: Ledger, writes: Iterable[Write], lookups: Sequence[Lookup]
) -> None:
    """What was said of an id is so, and not older than what somebody knew when it was asked."""
    tally.looked[Rule.LOOKUP] += len(lookups)
    tally.looked[Rule.LOOKUP_STALE] += sum(1 for each in lookups if not each.is_local)
    known: dict[int, Operation] = {}
    for each in _placed(writes, lookups) if lookups else ():
        number = ledger.order.get(each.id)
        if number is not None:
            first = known.get(number)
            if first is None or each.complete_us < first.complete_us:
                known[number] = each
    for lookup in lookups:
        found = ledger.find(lookup.id)
        if lookup.place is not None:
            _check_place(tally, ledger, lookup)
        elif found is not None and not lookup.is_local:
            first = known.get(found[0])
            if first is not None and first.complete_us < lookup.invoke_us:
                detail = f"{shown(lookup.id)} was known to be committed"
                tally.breach(Rule.LOOKUP_STALE, detail, first, lookup)


def known_indexes(
    writes: Iterable[Write],
    seen: Iterable[Seen],
    lookups: Iterable[Lookup],
    sights: Iterable[Sight],
) -> Floor:
    """Which blocks were known to be committed, over time, from any answer."""
    known = [
        Known(each.complete_us, each.place[0], each)
        for each in _placed(writes, lookups)
        if each.place is not None
    ]
    for read, length in seen:
        newest = read.rows[0].place[0] if length and read.rows else -1
        amount = max(newest, -1 if read.read_index is None else read.read_index)
        known.append(Known(read.complete_us, amount, read))
    known += [Known(sight.complete_us, sight.index, sight) for sight in sights]
    return Floor(known)


def _covers(read: Read, rows: list[Row], length: int) -> bool:
    """Whether a local read asked for all that the session knew."""
    if length == 0:
        return True
    return read.min_index is not None and rows[length - 1].place[0] <= read.min_index


def _placed(writes: Iterable[Write], lookups: Iterable[Lookup]) -> Iterator[Write | Lookup]:
    yield from (write for write in writes if write.fate is Fate.ACKNOWLEDGED)
    yield from (lookup for lookup in lookups if lookup.place is not None)


def _check_place(tally: Tally, ledger: Ledger, lookup: Lookup) -> None:
    found = ledger.find(lookup.id)
    if found is None or found[1].place != lookup.place:
        where = "nowhere" if found is None else f"at {found[1].place}"
        detail = f"{shown(lookup.id)} is said to stand at {lookup.place}, and stands {where}"
        tally.breach(Rule.LOOKUP, detail, lookup)
        return
    offer = ledger.offers[found[0]]
    if offer is not None and offer.invoke_us > lookup.complete_us:
        detail = f"{shown(lookup.id)} was offered after the answer"
        tally.breach(Rule.LOOKUP, detail, lookup, offer)


def _floors(ledger: Ledger, writes: Iterable[Write], seen: Iterable[Seen]) -> dict[str, Floor]:
    """For each user, how much of the history was known to somebody, over time."""
    known: dict[str, list[Known]] = {}
    for user, each in _known_lengths(ledger, writes, seen):
        known.setdefault(user, []).append(each)
    return {user: Floor(each) for user, each in known.items()}


def _known_lengths(
    ledger: Ledger, writes: Iterable[Write], seen: Iterable[Seen]
) -> Iterator[tuple[str, Known]]:
    """How much of which user's history each answer told of."""
    for write in writes:
        number = ledger.order.get(write.id) if write.fate is Fate.ACKNOWLEDGED else None
        if number is not None:
            length = ledger.ranks[number] + 1
            yield ledger.chain[number].user, Known(write.complete_us, length, write)
    for read, length in seen:
        yield read.user, Known(read.complete_us, length, read)


def _tell_stale(tally: Tally, floor: Floor, read: Read, length: int) -> None:
    known = floor.before(read.invoke_us)
    detail = f"{length} rows of {read.user}, when {known} were known"
    tally.breach(Rule.STALE, detail, floor.witness(read.invoke_us), read)


def _offered_late(ledger: Ledger, read: Read, length: int) -> tuple[Operation, ...]:
    for row in ledger.rows[read.user][:length]:
        offer = ledger.offers[ledger.order[row.id]]
        if offer is not None and offer.invoke_us > read.complete_us:
            return (read, offer)
    return (read,)


def _length_seen(ledger: Ledger, read: Read) -> int | None:
    """How much of its user's history a read saw; None where it saw what is not there."""
    assert read.rows is not None, "only answered reads are checked"
    if not read.rows:
        return 0
    rows = ledger.rows.get(read.user, [])
    number = ledger.order.get(read.rows[0].id)
    if number is None or ledger.chain[number].user != read.user:
        return None
    length = ledger.ranks[number] + 1
    first = max(0, length - read.limit)
    return length if list(read.rows) == rows[first:length][::-1] else None
