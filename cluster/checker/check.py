"""Checks a client history for linearizability. Both the simulator and chaos runs use it.

A history lists client operations with their invocation and completion times. The committed chain
gives the order in which writes took effect, so no search is needed: a history is linearizable
exactly if every response matches the chain and the chain order matches real-time order (Herlihy and
Wing 1990). The checker finds when each transaction was first submitted and first acknowledged, and
reduces each read to the length of the user's history that it observed. Sorting dominates the cost.

The structs opt out of garbage collection because there are millions of them. Ids and contents may
be bytes or text, because they are only compared.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum, unique
from itertools import accumulate
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

NEVER_US: Final = 1 << 62
"""The completion time of an operation that never received a response."""
MAX_KEPT: Final = 20
"""The number of violations per rule that are kept. Further violations are only counted."""

type Id = bytes | str


@unique
class Rule(StrEnum):
    """The rules that every history must satisfy. The values identify them in JSON output."""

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
class WriteOutcome(StrEnum):
    ACKNOWLEDGED = "acknowledged"
    CONFLICT = "conflict"
    REFUSED = "refused"
    """The write was rejected, so this call can never add it to the chain."""
    UNKNOWN = "unknown"


class Operation(msgspec.Struct, kw_only=True, gc=False):
    """One call by one client. `complete_us` is `NEVER_US` if no response arrived.

    `line` is the line number in the history file, or 0 if there is no file.
    """

    client: int
    invoke_us: int
    complete_us: int = NEVER_US
    line: int = 0


class Write(Operation, kw_only=True, gc=False):
    """One attempt to submit a transaction, and its outcome."""

    user: str
    id: Id
    content: Id
    outcome: WriteOutcome = WriteOutcome.UNKNOWN
    place: tuple[int, int] | None = None
    verdict: str | None = None
    """The reported verdict of an account operation. A decline is acknowledged too."""
    follows: Id | None = None
    """The id of the previous transaction in an ordered batch."""
    earlier: tuple[tuple[Id, ...], ...] = ()
    """In a batch with groups, the ids of each earlier item. Other writes can use these ids too."""


class Row(msgspec.Struct, frozen=True, gc=False):
    """A transaction in a response or in the chain. `place` is (block index, position)."""

    place: tuple[int, int]
    id: Id
    content: Id


class Read(Operation, kw_only=True, gc=False):
    """A read of a user's newest transactions, newest first. `rows` is None without a response.

    If there are fewer rows than `limit`, the user has no older transactions. `read_index` is the
    block that the response claims to include, and `min_index` is the block that the request
    required. A local read may be stale within these bounds.
    """

    user: str
    limit: int
    rows: tuple[Row, ...] | None = None
    is_local: bool = False
    read_index: int | None = None
    min_index: int | None = None


class Lookup(Operation, kw_only=True, gc=False):
    """A receipt lookup by transaction id. `place` is None if the response was "not committed"."""

    id: Id
    place: tuple[int, int] | None
    is_local: bool = False


class CommitObservation(Operation, kw_only=True, gc=False):
    """A response of any other type that shows that block `index` was committed."""

    index: int


class UserRow(msgspec.Struct, frozen=True, gc=False):
    user: str
    row: Row


@dataclass(frozen=True, slots=True)
class Breach:
    """A violation of a rule, with the fewest operations that demonstrate it."""

    rule: str
    detail: str
    operations: tuple[Operation, ...] = ()
    lines: tuple[int, ...] = ()
    """Further line numbers of the history file that demonstrate the violation."""


class Tally:
    def __init__(self) -> None:
        self.looked: Counter[str] = Counter()
        self.found: Counter[str] = Counter()
        self.breaches: list[Breach] = []

    def breach(
        self, rule: str, detail: str, *operations: Operation, lines: tuple[int, ...] = ()
    ) -> None:
        """Count a violation, and keep it unless its rule already has `MAX_KEPT`."""
        if not self.is_full(rule):
            self.breaches.append(Breach(rule, detail, operations, lines))
        self.found[rule] += 1

    def is_full(self, rule: str) -> bool:
        """Return whether `rule` has `MAX_KEPT` violations, so later ones are only counted."""
        return self.found[rule] >= MAX_KEPT


def shown(value: Id) -> str:
    return value if isinstance(value, str) else value.hex()


def check_history(operations: Iterable[Operation], chain: Sequence[UserRow]) -> list[Breach]:
    """Return the violations in `operations`, at most `MAX_KEPT` per rule, given the final chain."""
    tally = Tally()
    tally_history(tally, operations, chain)
    return tally.breaches


def tally_history(
    tally: Tally,
    operations: Iterable[Operation],
    chain: Sequence[UserRow],
    *,
    has_all_writes: bool = True,
    unrecorded: Container[Id] = (),
) -> Ledger:
    """Check a history, add the results to `tally`, and return the indexed chain.

    If `has_all_writes` is false, an unrecorded client may have submitted any transaction at any
    time. The rules that depend on a transaction's first submission are then skipped. They are also
    skipped for the `unrecorded` ids, whose submitted content is unknown.
    """
    every = list(operations)
    writes = [each for each in every if isinstance(each, Write)]
    reads = [each for each in every if isinstance(each, Read) and each.rows is not None]
    lookups = [each for each in every if isinstance(each, Lookup)]
    sights = [each for each in every if isinstance(each, CommitObservation)]
    ledger = Ledger(chain, tally)
    known = [w for w in writes if w.outcome is not WriteOutcome.CONFLICT or w.id not in unrecorded]
    conflicts = check_writes(tally, ledger, known)
    if has_all_writes:
        _check_conflicts(tally, ledger, conflicts)
        _check_offered(tally, ledger, writes, unrecorded)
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
    """The chain indexed by id and user, with each entry's first submission and acknowledgement."""

    def __init__(self, chain: Sequence[UserRow], tally: Tally) -> None:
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
                tally.breach(Rule.UNIQUE, f"{shown(row.id)} appears again at {row.place}")
            if row.place <= last:
                tally.breach(Rule.RISING, f"position {row.place} follows position {last}")
            last = row.place
            rows = self.rows.setdefault(entry.user, [])
            self.ranks.append(len(rows))
            rows.append(row)
        tally.looked[Rule.UNIQUE] += len(chain)
        tally.looked[Rule.RISING] += len(chain)

    def find(self, transaction_id: Id) -> tuple[int, Row] | None:
        """Return the sequence number and the row of a transaction, or None if it is absent."""
        number = self.order.get(transaction_id)
        return None if number is None else (number, self.chain[number].row)

    def last_offers(self, user: str) -> list[int]:
        """Return the latest submission time within each prefix of a user's history."""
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
    counts = dict.fromkeys(WriteOutcome, 0)
    for write in writes:
        outcome = write.outcome
        counts[outcome] += 1
        number = ledger.order.get(write.id)
        if number is None:
            if outcome is WriteOutcome.ACKNOWLEDGED:
                tally.breach(Rule.ACKNOWLEDGED, f"{shown(write.id)} is not in the chain", write)
            elif outcome is WriteOutcome.CONFLICT:
                tally.breach(Rule.CONFLICT_PRESENT, f"{shown(write.id)} is not in the chain", write)
            continue
        row = ledger.chain[number].row
        same = row.content == write.content
        if outcome is WriteOutcome.ACKNOWLEDGED:
            _check_receipt(tally, write, row)
            first = ledger.acknowledged[number]
            if first is None or write.complete_us < first.complete_us:
                ledger.acknowledged[number] = write
        elif outcome is WriteOutcome.CONFLICT:
            conflicts.append((write, number))
            if same:
                detail = f"{shown(write.id)} is in the chain with the content that was rejected"
                tally.breach(Rule.CONFLICT, detail, write)
        if same and outcome in (WriteOutcome.ACKNOWLEDGED, WriteOutcome.UNKNOWN):
            offer = ledger.offers[number]
            if offer is None or write.invoke_us < offer.invoke_us:
                ledger.offers[number] = write
    tally.looked[Rule.ACKNOWLEDGED] += counts[WriteOutcome.ACKNOWLEDGED]
    tally.looked[Rule.KEPT] += counts[WriteOutcome.ACKNOWLEDGED]
    for rule in (Rule.CONFLICT, Rule.CONFLICT_PRESENT):
        tally.looked[rule] += counts[WriteOutcome.CONFLICT]
    return conflicts


def check_order(tally: Tally, ledger: Ledger) -> None:
    """Check that a write acknowledged before another was submitted precedes it in the chain."""
    latest: Write | None = None
    for number, offer in enumerate(ledger.offers):
        acknowledged = ledger.acknowledged[number]
        if (
            acknowledged is not None
            and latest is not None
            and acknowledged.complete_us < latest.invoke_us
        ):
            before, after = shown(latest.id), shown(acknowledged.id)
            detail = f"{before} precedes {after}, but was submitted after {after} was acknowledged"
            tally.breach(Rule.ORDER, detail, acknowledged, latest)
        if offer is not None and (latest is None or offer.invoke_us > latest.invoke_us):
            latest = offer
    tally.looked[Rule.ORDER] += len(ledger.chain)


def _check_receipt(tally: Tally, write: Write, row: Row) -> None:
    has_no_receipt = write.place is None and write.verdict is not None
    if row.place != write.place and not has_no_receipt:
        detail = f"{shown(write.id)} was acknowledged at {write.place}, but is at {row.place}"
        tally.breach(Rule.KEPT, detail, write)
    elif row.content != write.content:
        detail = f"the content of {shown(write.id)} differs from the acknowledged content"
        tally.breach(Rule.KEPT, detail, write)


def _check_conflicts(tally: Tally, ledger: Ledger, conflicts: list[tuple[Write, int]]) -> None:
    """Check that the write that caused each conflict was submitted before the response."""
    tally.looked[Rule.CONFLICT_FUTURE] += len(conflicts)
    for write, number in conflicts:
        offer = ledger.offers[number]
        if offer is not None and offer.invoke_us > write.complete_us:
            detail = f"{shown(write.id)} caused a conflict before it was submitted"
            tally.breach(Rule.CONFLICT_FUTURE, detail, write, offer)


def _check_offered(
    tally: Tally, ledger: Ledger, writes: Sequence[Write], unrecorded: Container[Id]
) -> None:
    tally.looked[Rule.OFFERED] += len(ledger.chain)
    unexplained = {
        entry.row.id: entry.row.place
        for entry, offer in zip(ledger.chain, ledger.offers, strict=True)
        if offer is None and entry.row.id not in unrecorded
    }
    if not unexplained:
        return
    acknowledged: dict[Id, Write] = {}
    for write in writes:
        if write.id in unexplained:
            acknowledged.setdefault(write.id, write)
    for transaction_id, place in unexplained.items():
        detail = f"{shown(transaction_id)} is at {place}, but was rejected or never submitted"
        witness = acknowledged.get(transaction_id)
        tally.breach(Rule.OFFERED, detail, *(() if witness is None else (witness,)))


class Observed(NamedTuple):
    """A history length or block index that a client observed at `time_us`."""

    time_us: int
    amount: int
    witness: Operation


class HighWaterMark:
    """The highest value that any client had observed, as a function of time."""

    def __init__(self, known: list[Observed]) -> None:
        known.sort(key=attrgetter("time_us"))
        self._known = known
        self._times = [each.time_us for each in known]
        self._amounts = list(accumulate((each.amount for each in known), max))

    def before(self, time_us: int) -> int:
        """Return the highest value observed before `time_us`, or -1."""
        count = bisect_left(self._times, time_us)
        return self._amounts[count - 1] if count else -1

    def witness(self, time_us: int) -> Operation:
        """Return the first operation that observed `before(time_us)`, which must not be -1."""
        amount = self.before(time_us)
        return self._known[bisect_left(self._amounts, amount)].witness


class ObservedRead(NamedTuple):
    """A completed read, and the length of the user's history that it observed."""

    read: Read
    length: int


def check_reads(
    tally: Tally, ledger: Ledger, writes: Sequence[Write], reads: Iterable[Read]
) -> list[ObservedRead]:
    """Check that each read saw a prefix of its user's history, with no stale or future data."""
    seen: list[ObservedRead] = []
    for read in reads:
        length = _length_seen(ledger, read)
        if length is None:
            tally.breach(Rule.PIECE, f"the rows read for {read.user} do not match the chain", read)
        else:
            seen.append(ObservedRead(read, length))
        tally.looked[Rule.PIECE] += 1
    floors = _floors(ledger, writes, seen)
    for read, length in seen:
        if not read.is_local and length < floors[read.user].before(read.invoke_us):
            _report_stale(tally, floors[read.user], read, length)
        if length and ledger.last_offers(read.user)[length - 1] > read.complete_us:
            detail = f"a read of {read.user} returned a row that was submitted after the response"
            shows = () if tally.is_full(Rule.FUTURE) else _offered_late(ledger, read, length)
            tally.breach(Rule.FUTURE, detail, *shows)
    tally.looked[Rule.STALE] += sum(1 for read, _ in seen if not read.is_local)
    return seen


def check_indexes(
    tally: Tally, ledger: Ledger, seen: Sequence[ObservedRead], floor: HighWaterMark
) -> None:
    """Check that each read is complete up to its read index, and that this index is recent."""
    indexes = {user: [row.place[0] for row in rows] for user, rows in ledger.rows.items()}
    for read, length in seen:
        read_index = read.read_index
        if read_index is None:
            continue
        due = bisect_right(indexes.get(read.user, ()), read_index)
        if length < due:
            detail = f"observed {length} rows of {read.user}, expected {due} by block {read_index}"
            tally.breach(Rule.READ_INDEX, detail, read)
        tally.looked[Rule.READ_INDEX] += 1
        if not read.is_local:
            tally.looked[Rule.READ_INDEX_STALE] += 1
            known = floor.before(read.invoke_us)
            if read_index < known:
                detail = f"read index {read_index} is stale: block {known} was already committed"
                witness = floor.witness(read.invoke_us)
                tally.breach(Rule.READ_INDEX_STALE, detail, witness, read)
        if read.min_index is not None:
            tally.looked[Rule.MIN_INDEX] += 1
            if read_index < read.min_index:
                detail = f"read index {read_index} is below min_index {read.min_index}"
                tally.breach(Rule.MIN_INDEX, detail, read)


def check_sessions(
    tally: Tally, ledger: Ledger, writes: Iterable[Write], seen: Iterable[ObservedRead]
) -> None:
    """Check read-your-writes and monotonic reads for each session.

    These guarantees apply to every linearizable read, and to a local read whose `min_index` is high
    enough.
    """
    known: dict[tuple[int, str, Rule], list[Observed]] = {}
    for user, each in _known_lengths(ledger, writes, seen):
        rule = Rule.OWN_WRITES if isinstance(each.witness, Write) else Rule.MONOTONIC
        known.setdefault((each.witness.client, user, rule), []).append(each)
    floors = {session: HighWaterMark(each) for session, each in known.items()}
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
                detail = f"client {read.client} saw {length} rows after it had seen {amount}"
                tally.breach(rule, detail, floor.witness(read.invoke_us), read)


def check_lookups(
    tally: Tally, ledger: Ledger, writes: Iterable[Write], lookups: Sequence[Lookup]
) -> None:
    """Check that each receipt lookup matches the chain and is not stale."""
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
                detail = f"a lookup missed {shown(lookup.id)}, which was known to be committed"
                tally.breach(Rule.LOOKUP_STALE, detail, first, lookup)


def known_indexes(
    writes: Iterable[Write],
    seen: Iterable[ObservedRead],
    lookups: Iterable[Lookup],
    sights: Iterable[CommitObservation],
) -> HighWaterMark:
    """Return the highest block index that any response had shown as committed, over time."""
    known = [
        Observed(each.complete_us, each.place[0], each)
        for each in _placed(writes, lookups)
        if each.place is not None
    ]
    for read, length in seen:
        newest = read.rows[0].place[0] if length and read.rows else -1
        amount = max(newest, -1 if read.read_index is None else read.read_index)
        known.append(Observed(read.complete_us, amount, read))
    known += [Observed(sight.complete_us, sight.index, sight) for sight in sights]
    return HighWaterMark(known)


def _covers(read: Read, rows: list[Row], length: int) -> bool:
    """Return whether a local read's `min_index` covers the first `length` rows."""
    if length == 0:
        return True
    return read.min_index is not None and rows[length - 1].place[0] <= read.min_index


def _placed(writes: Iterable[Write], lookups: Iterable[Lookup]) -> Iterator[Write | Lookup]:
    yield from (write for write in writes if write.outcome is WriteOutcome.ACKNOWLEDGED)
    yield from (lookup for lookup in lookups if lookup.place is not None)


def _check_place(tally: Tally, ledger: Ledger, lookup: Lookup) -> None:
    found = ledger.find(lookup.id)
    if found is None or found[1].place != lookup.place:
        where = "not in the chain" if found is None else f"at {found[1].place}"
        detail = f"a lookup reported {shown(lookup.id)} at {lookup.place}, but it is {where}"
        tally.breach(Rule.LOOKUP, detail, lookup)
        return
    offer = ledger.offers[found[0]]
    if offer is not None and offer.invoke_us > lookup.complete_us:
        detail = f"a lookup found {shown(lookup.id)} before it was submitted"
        tally.breach(Rule.LOOKUP, detail, lookup, offer)


def _floors(
    ledger: Ledger, writes: Iterable[Write], seen: Iterable[ObservedRead]
) -> dict[str, HighWaterMark]:
    """Return the longest history of each user that any client had observed, over time."""
    known: dict[str, list[Observed]] = {}
    for user, each in _known_lengths(ledger, writes, seen):
        known.setdefault(user, []).append(each)
    return {user: HighWaterMark(each) for user, each in known.items()}


def _known_lengths(
    ledger: Ledger, writes: Iterable[Write], seen: Iterable[ObservedRead]
) -> Iterator[tuple[str, Observed]]:
    """Yield the user and the history length that each response revealed."""
    for write in writes:
        number = ledger.order.get(write.id) if write.outcome is WriteOutcome.ACKNOWLEDGED else None
        if number is not None:
            length = ledger.ranks[number] + 1
            yield ledger.chain[number].user, Observed(write.complete_us, length, write)
    for read, length in seen:
        yield read.user, Observed(read.complete_us, length, read)


def _report_stale(tally: Tally, floor: HighWaterMark, read: Read, length: int) -> None:
    known = floor.before(read.invoke_us)
    detail = f"a read observed {length} rows of {read.user}, but {known} were already committed"
    tally.breach(Rule.STALE, detail, floor.witness(read.invoke_us), read)


def _offered_late(ledger: Ledger, read: Read, length: int) -> tuple[Operation, ...]:
    for row in ledger.rows[read.user][:length]:
        offer = ledger.offers[ledger.order[row.id]]
        if offer is not None and offer.invoke_us > read.complete_us:
            return (read, offer)
    return (read,)


def _length_seen(ledger: Ledger, read: Read) -> int | None:
    """Return the history length that a read observed, or None if its rows contradict the chain."""
    assert read.rows is not None, "only completed reads are checked"
    if not read.rows:
        return 0
    rows = ledger.rows.get(read.user, [])
    number = ledger.order.get(read.rows[0].id)
    if number is None or ledger.chain[number].user != read.user:
        return None
    length = ledger.ranks[number] + 1
    first = max(0, length - read.limit)
    return length if list(read.rows) == rows[first:length][::-1] else None
