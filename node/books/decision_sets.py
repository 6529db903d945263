"""Reads the originals and the follow-ups of a page's decisions together.

A trip to a thread costs more than reading and converting a row. Every list therefore passes its
rows through `in_sets`. When one row needs a related decision, its `DecisionSet` locates and reads
the same relation for all its rows. The decisions of that read are peers in turn, so a hold behind a
reversed capture adds one trip per set.

Reading ahead never changes a response. A decision counts towards the `ReadBudget` when a row uses
it, so a page ends where it would end if each row were read separately. Its cursor therefore
discloses nothing about the related decisions of rows that the reader may not see. Likewise, a
damaged block fails a page only if the page uses a decision of that block.
"""

from collections.abc import AsyncGenerator, Callable, Container, Iterable, Sequence
from contextlib import aclosing
from typing import Final, NamedTuple

from msgspec.structs import replace

from bitnexus.consensus.accounts.operations import Capture, FollowUp, TransferTerms, Update
from bitnexus.consensus.accounts.results import (
    Decision,
    DeclineReason,
    count_plain,
    decode_decision,
)
from bitnexus.consensus.block import Block
from bitnexus.consensus.decisions import decode_stored
from bitnexus.node.books.account_views import Recorded, is_hold
from bitnexus.node.books.all_follow_ups import AllFollowUps
from bitnexus.node.books.decision_reads import (
    READ_AHEAD_BYTES,
    STEP_ROWS,
    DecisionReader,
    decode_row,
    is_listed,
    just_before,
    place_of,
)
from bitnexus.node.books.read_budget import (
    ENTRY_BYTES,
    ReadBudget,
    charge,
    charged_bytes,
    refund_to,
)
from bitnexus.storage.errors import DamagedBlockError
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.subjects import FORCED, TRANSFER

SET_BYTES: Final = 96 << 10
"""A set ends after `STEP_ROWS` decisions, or after decisions of this size."""
LARGE_BYTES: Final = 4 << 10
"""A larger decision ends its set and is not kept for other rows, because its objects are large."""
_STEP_FOLLOW_UPS: Final = 10
_GROWTH: Final = 4


class _FollowUps(NamedTuple):
    """Selects a transfer's accepted follow-ups between two exclusive positions."""

    transfer_id: bytes
    low: Place
    high: Place
    oldest: int | None = None
    """The number of follow-ups from the oldest on. None selects only the newest."""
    every: AllFollowUps | None = None
    """If set, the oldest follow-ups include the declined follow-ups."""

    @property
    def subject(self) -> str:
        return TRANSFER + self.transfer_id.hex()


async def in_sets[Key, Row: Recorded | None](
    reader: DecisionReader,
    listed: AsyncGenerator[tuple[Key, Row]],
    expected: int = STEP_ROWS,
    budget: ReadBudget | None = None,
) -> AsyncGenerator[tuple[Key, Row, DecisionSet]]:
    """Yield each key and row of `listed` with the row's set.

    The first set has at most the `expected` number of decisions. No set reads beyond `budget`.
    """
    damage = None
    async with aclosing(listed):
        while damage is None:
            items: list[tuple[Key, Row, int]] = []
            rows: list[Recorded] = []
            start = before = charged_bytes()
            expected, left_bytes = min(expected, STEP_ROWS), SET_BYTES
            try:
                async for key, row in listed:
                    items.append((key, row, charged_bytes() - before))
                    before = charged_bytes()
                    if row is not None:
                        rows.append(row)
                        left_bytes -= SET_BYTES if row.size_bytes > LARGE_BYTES else row.size_bytes
                    if len(rows) == expected or left_bytes <= 0 or (budget and budget.is_spent):
                        break
            except DamagedBlockError as error:
                damage = error
            if not items and damage is None:
                return
            refund_to(start)
            related = DecisionSet(reader, rows)
            for key, row, cost_bytes in items:
                await charge(cost_bytes)
                yield key, row, related
            related.clear()  # the caller keeps its reference while the next set is read
            expected *= _GROWTH
    raise damage


async def in_blocks(blocks: Iterable[Block]) -> AsyncGenerator[tuple[Place, Recorded]]:
    """Yield the decisions of applied blocks, with the cause of each declined group."""
    for block in blocks:
        causes: dict[int, Decision | None] = {}
        for position in decided_positions(block):
            await charge(len(block.transactions[position]))
            recorded = Recorded.at(block, position)
            slot = recorded.decision.operation.terms.options.group
            if slot is not None and recorded.decision.reason is DeclineReason.GROUP_DECLINED:
                if (first := position - slot.position) not in causes:
                    causes[first] = _group_cause(block.transactions[first : first + slot.size])
                recorded = replace(recorded, group_cause=causes[first])
            yield Place(block.index, position), recorded


def decided_positions(block: Block) -> range:
    """Return the positions of a block's decisions."""
    return range(count_plain(block.transactions), len(block.transactions))


class DecisionSet:
    """Reads the decisions that `rows` refer to, and the decisions that refer to `rows`.

    A set keeps about `READ_AHEAD_BYTES` of related decisions. It leaves any further decision to
    `DecisionReader`, and also any row that contradicts the index, so that the reader raises the
    error. The methods accept decisions from outside the set too.
    """

    def __init__(self, reader: DecisionReader, rows: Sequence[Recorded] = ()) -> None:
        self.rows = rows
        self._reader = reader
        self._left_bytes = READ_AHEAD_BYTES
        self._by_place: dict[tuple[int, int], Recorded] = {}
        self._by_id: dict[bytes, Recorded] = {}
        self._peers: dict[bytes, Sequence[Recorded]] = {}
        """For each decision's id, the decisions that were read with it."""
        self._searched_ids: set[bytes] = set()
        self._located: dict[_FollowUps, list[Place]] = {}
        self._forced: dict[int, Place] = {}
        self._add(rows)

    def clear(self) -> None:
        """Free the decisions of a set whose rows are done."""
        self.rows, self._by_place, self._by_id, self._peers = (), {}, {}, {}

    async def source(self, decision: Decision) -> Recorded | None:
        """Return a follow-up's original, or the decision whose metadata an update has kept.

        Only a declined follow-up can lack its original.
        """
        wanted = _source_id(decision)
        assert wanted is not None, "the decision refers to another decision"
        if wanted not in self._by_id and wanted not in self._searched_ids:
            referred = (_source_id(one.decision) for one in self._peers_of(decision))
            if ids := [one for one in dict.fromkeys(referred) if one and one not in self._by_id]:
                self._searched_ids.update(ids)
                await self._read_ahead(filter(None, await self._reader.places(ids)))
        if (found := self._by_id.get(wanted)) is None:
            read = self._reader.known if decision.reason is None else self._reader.recorded
            return await read(wanted)
        await charge(found.size_bytes)
        return found

    async def known_source(self, accepted: Decision) -> Recorded:
        """Return the `source` of an accepted decision."""
        found = await self.source(accepted)
        assert found is not None
        return found

    async def with_original(
        self, recorded: Recorded, *, texts_only: bool = False, in_page: bool = True
    ) -> Recorded:
        """Add what a follow-up shows of its original, or the metadata that an update has kept.

        `texts_only` omits the released amounts, which an entry does not show. Only a final capture
        needs the follow-up before it, but a page counts that follow-up for every capture.
        """
        decision = recorded.decision
        if decision.reason is not None or _source_id(decision) is None:
            return recorded
        source = await self.known_source(decision)
        if type(decision.operation.terms) is Update:
            return replace(recorded, metadata_source=source.decision)
        if _source_id(source.decision) is not None:  # a reversed capture has a hold
            source = await self.with_original(source, texts_only=True, in_page=in_page)
        is_needed = in_page or (not texts_only and _ends_transfer(recorded))
        earlier = None
        if is_needed and _before_capture(recorded):
            earlier = await self._follow_up(recorded, _before_capture)
        return recorded.inheriting(source, earlier, texts_only=texts_only)

    async def newest_follow_up(
        self, recorded: Recorded, index: int, transfer_of: Callable[[Decision], bytes | None]
    ) -> Recorded | None:
        """Return a transfer's last accepted follow-up up to block `index`. It has the remainder.

        `transfer_of` returns the id of the row or of its original, or None to skip the row.
        """

        def newest(one: Recorded) -> _FollowUps | None:
            if (transfer_id := transfer_of(one.decision)) is None:
                return None
            return _FollowUps(transfer_id, just_before(place_of(one)), Place(index + 1, 0))

        return await self._follow_up(recorded, newest)

    async def ending(
        self, transfer: Recorded, index: int, unchanged: Container[bytes]
    ) -> Recorded | None:
        """Return the newest follow-up up to block `index`, if the transfer has ended.

        That is usually the first follow-up, so the search rarely covers the later history.
        `unchanged` has the ids of rows that are known to have no follow-ups.
        """

        def first(one: Recorded) -> _FollowUps | None:
            return None if one.receipt.id in unchanged else _oldest(one, index, 1)

        def is_last(original: Recorded, follow_up: Recorded | None) -> bool:
            if follow_up is None or not _ends_transfer(follow_up):
                return False
            # Only a forced capture can follow the end of a hold.
            return not is_hold(original.decision) or self._last_forced(index) <= place_of(follow_up)

        def later(one: Recorded) -> _FollowUps | None:
            if (wanted := first(one)) is None or not (places := self._located.get(wanted)):
                return None
            if is_last(one, self._by_place.get(places[0])):
                return None
            return wanted._replace(low=places[0], oldest=None)

        found = await self._follow_up(transfer, first)
        if found is not None and not is_last(transfer, found):
            found = await self._follow_up(transfer, later) or found
        return found if _ends_transfer(found) else None

    async def follow_ups(
        self, transfer: Recorded, index: int, after: Place | None, every: AllFollowUps | None
    ) -> AsyncGenerator[tuple[Recorded, DecisionSet]]:
        """Yield a transfer's follow-ups up to block `index`, each with its set.

        Without `every`, yield only the accepted follow-ups.
        """

        def oldest(one: Recorded) -> _FollowUps | None:
            accepted = _oldest(one, index, _STEP_FOLLOW_UPS)
            return accepted and accepted._replace(every=every)

        if (wanted := oldest(transfer)) is None:
            return
        if after is None:
            await self._locate_with_peers(wanted, transfer, oldest)
            places = self._located[wanted]
            for place in places:
                follow_up = await self._at(place, "" if every else wanted.subject)
                if _source_id(follow_up.decision) == wanted.transfer_id:
                    yield follow_up, self
            if len(places) < _STEP_FOLLOW_UPS:
                return
            after = places[-1]
        if every is None:
            listed = self._reader.listed(wanted.subject, after, wanted.high, _STEP_FOLLOW_UPS)
        else:
            listed = every.listed(wanted.transfer_id, after, index)
        async with aclosing(in_sets(self._reader, listed, _STEP_FOLLOW_UPS)) as rest:
            async for _, follow_up, related in rest:
                if _source_id(follow_up.decision) == wanted.transfer_id:
                    yield follow_up, related

    async def _follow_up(
        self, recorded: Recorded, select: Callable[[Recorded], _FollowUps | None]
    ) -> Recorded | None:
        if (wanted := select(recorded)) is None:
            return None
        await self._locate_with_peers(wanted, recorded, select)
        places = self._located[wanted]
        return await self._at(places[0], wanted.subject) if places else None

    async def _locate_with_peers(
        self, wanted: _FollowUps, row: Recorded, select: Callable[[Recorded], _FollowUps | None]
    ) -> None:
        """Locate a row's `wanted` follow-ups, and read them with the follow-ups of its peers."""
        if wanted in self._located:
            return
        places, start = [], charged_bytes()
        for one in (wanted, *map(select, self._peers_of(row.decision))):
            if one is not None and one not in self._located:
                await charge(ENTRY_BYTES)
                self._located[one] = await self._locate(one)
                places += self._located[one]
        refund_to(start)
        await self._read_ahead(places)

    async def _locate(self, wanted: _FollowUps) -> list[Place]:
        """Search forwards first, which skips the part of the index that precedes the transfer."""
        if wanted.every and wanted.oldest:
            index = wanted.high.index - 1
            return await wanted.every.places(wanted.transfer_id, wanted.low, index, wanted.oldest)
        subject, listed = wanted.subject, self._reader.queries.listed
        places = listed(subject, after=wanted.low, limit=wanted.oldest or 2, newest_first=False)
        places = [place for place in places if place < wanted.high]
        if wanted.oldest is None and len(places) > 1:
            return listed(subject, after=wanted.high, limit=1, newest_first=True)
        return places

    async def _at(self, place: Place, subject: str) -> Recorded:
        found = self._by_place.get(place)
        if found is None or not is_listed(found.decision, subject):
            (found,) = [one async for _, one in self._reader.read(subject, [place])]
        else:
            await charge(found.size_bytes)
        return found

    def _last_forced(self, index: int) -> Place:
        """Return the place of the last forced operation up to block `index`, or the first place."""
        if index not in self._forced:
            end = Place(index + 1, 0)
            places = self._reader.queries.listed(FORCED, after=end, limit=1, newest_first=True)
            self._forced[index] = places[0] if places else Place(0, 0)
        return self._forced[index]

    def _peers_of(self, decision: Decision) -> Sequence[Recorded]:
        return self._peers.get(decision.operation.id, ()) if self._left_bytes > 0 else ()

    async def _read_ahead(self, places: Iterable[Place]) -> None:
        unread = [place for place in dict.fromkeys(places) if place not in self._by_place]
        if not unread or self._left_bytes <= 0:
            return
        try:
            rows = await self._reader.queries.rows_at(unread, self._left_bytes)
        except DamagedBlockError:
            self._left_bytes = 0  # a row that needs the block reads it again, and fails
            return
        found, start = [], charged_bytes()
        for place, row in rows.items():
            if row is None or self._left_bytes <= 0:
                break
            self._left_bytes -= len(row.transaction)
            if len(row.transaction) <= LARGE_BYTES:
                await charge(len(row.transaction))
                if (recorded := decode_row(place, row)) is not None:
                    found.append(recorded)
        refund_to(start)
        self._add(found)

    def _add(self, peers: Sequence[Recorded]) -> None:
        for peer in peers:
            receipt = peer.receipt
            self._by_place[receipt.index, receipt.position] = self._by_id[receipt.id] = peer
            self._peers[receipt.id] = peers


def with_known_original(
    recorded: Recorded, known: Callable[[bytes], Decision | None], *, texts_only: bool = False
) -> Recorded | None:
    """Complete an accepted payment, or return None if that needs `DecisionSet.with_original`.

    `known` returns the decision with an id, if it is in memory.
    """
    if (original_id := _source_id(recorded.decision)) is None:
        return recorded
    if not texts_only and _before_capture(recorded) and _ends_transfer(recorded):
        return None
    if (decision := known(original_id)) is None:
        return None
    # Only the texts and the postings of an original are used, so it needs no receipt of its own.
    original = with_known_original(Recorded(recorded.receipt, decision, 0), known, texts_only=True)
    return original and recorded.inheriting(original, None, texts_only=texts_only)


def changeable_id(decision: Decision) -> bytes | None:
    """Return a decision's id if the ledger can accept follow-ups of it."""
    return decision.operation.id if decision.is_reversible or is_hold(decision) else None


def _group_cause(members: Sequence[bytes]) -> Decision | None:
    causes = (raw for raw in members if decode_stored(raw).verdict != DeclineReason.GROUP_DECLINED)
    return next(map(decode_decision, causes), None)


def _source_id(decision: Decision) -> bytes | None:
    terms = decision.operation.terms
    if type(terms) is TransferTerms:  # the usual case, for which the next checks are slow
        return None
    if isinstance(terms, FollowUp):
        return terms.original
    if isinstance(terms, Update) and decision.accounts and not terms.options.sets_metadata:
        return decision.accounts[0].controls.metadata_id
    return None


def _before_capture(recorded: Recorded) -> _FollowUps | None:
    """Select the follow-up before an itemized capture, whose remainder the capture may release."""
    terms = recorded.decision.operation.terms
    if type(terms) is not Capture or recorded.decision.itemized is None:
        return None
    return _FollowUps(terms.original, Place(0, 0), place_of(recorded))


def _oldest(transfer: Recorded, index: int, count: int) -> _FollowUps | None:
    if (transfer_id := changeable_id(transfer.decision)) is None:
        return None
    return _FollowUps(transfer_id, place_of(transfer), Place(index + 1, 0), count)


def _ends_transfer(follow_up: Recorded | None) -> bool:
    change = None if follow_up is None else follow_up.decision.status_change
    return change is not None and change.has_ended
