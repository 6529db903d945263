"""Reads and searches transfers, their follow-ups and groups, as a scope may see them."""

from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing
from typing import Final, NamedTuple

from bitnexus.consensus.accounts.operations import (
    FollowUp,
    Increase,
    Movement,
    Open,
    TransferTerms,
    Update,
    decode_operation,
    payers_of,
)
from bitnexus.consensus.accounts.parties import payees_of
from bitnexus.consensus.accounts.results import Decision, count_plain
from bitnexus.consensus.decisions import EFFECTIVE, SALT_BYTES, decode_stored
from bitnexus.node.books.account_views import (
    Recorded,
    Scope,
    author_shown,
    kind_shown,
    transfer_view,
)
from bitnexus.node.books.all_follow_ups import AllFollowUps
from bitnexus.node.books.date_reads import PLACES, DateReader
from bitnexus.node.books.decision_reads import STEP_ROWS, DecisionReader, just_before, place_of
from bitnexus.node.books.decision_sets import DecisionSet, changeable_id, in_sets
from bitnexus.node.books.read_budget import (
    ENTRY_BYTES,
    STEP_BYTES,
    Encoded,
    ReadBudget,
    charge,
    encoded,
    search_budget,
)
from bitnexus.node.books.transfer_filter import TransferFilter
from bitnexus.node.index.date_messages import ReadDeclines
from bitnexus.node.protocol import account_types as types
from bitnexus.node.protocol.account_types import Group, GroupMember
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.outcomes import NodeReceipt
from bitnexus.storage.index.recent import Place, id_of
from bitnexus.storage.index.subjects import (
    FORCED,
    REFERENCE,
    TRANSFER,
)

_BLOCK_BYTES: Final = 4 << 10
"""What a search charges for the fixed cost of reading one block."""
_LINE_LENGTH: Final = 3
"""A hold, its capture and a reversal. Declined follow-ups can form longer lines, or a cycle."""


class _Skipped(NamedTuple):
    """Consecutive decisions that a search has skipped in one step, with their sizes."""

    newest: Place
    sizes: list[int]

    def cursor(self, budget: ReadBudget) -> Place:
        """Return the decision that has spent the budget, so that no cursor reveals the steps."""
        excess_bytes, count = budget.excess_bytes, len(self.sizes)
        while count > 1 and excess_bytes > self.sizes[count - 1]:
            count -= 1
            excess_bytes -= self.sizes[count]
        return Place(self.newest.index, self.newest.position - count + 1)


type _Candidate = tuple[Place | _Skipped, Recorded | None]
"""A position at which a page can end, and its decision if that has the wanted outcome."""
type Selected = tuple[Place | _Skipped | None, Recorded | None]
"""The cursor if the page ends with this item, and the transfer to return, if any."""


class SearchKey(NamedTuple):
    """The position in a search by reference: a transfer, and its follow-ups that are still due.

    `skipped` is 0 if all were returned. Otherwise the last result was the transfer at `place` (1),
    one of its follow-ups (2), or a reversal of such a follow-up (3). `path` locates these
    follow-ups. It is empty if each is the only follow-up of its original, as in chain format 2.
    """

    place: Place
    skipped: int = 0
    path: tuple[Place, ...] = ()


type _Heir = tuple[SearchKey, Recorded | None, DecisionSet]
"""A key at which a search by reference can end, and the transfer to return, if any."""


class _Search(NamedTuple):
    """A search by reference. Without `all_follow_ups`, it adds only those that inherit it."""

    reference: str
    all_follow_ups: AllFollowUps | None
    last_index: int

    def omits(self, follow_up: Recorded) -> bool:
        """Return True if a follow-up and its own follow-ups do not follow their original."""
        own = follow_up.reference  # not yet inherited
        return own == self.reference if self.all_follow_ups else own is not None


class TransferReader:
    """Serves the queries of transfers."""

    def __init__(self, decisions: DecisionReader, dates: DateReader) -> None:
        self._decisions = decisions
        self._dates = dates
        self._all_follow_ups = AllFollowUps(decisions, dates)

    async def get(self, transfer_id: bytes, scope: Scope) -> types.Transfer | None:
        """Return a transfer with its current status, or None if `scope` may not see it."""
        if (recorded := await self._decisions.recorded(transfer_id)) is None:
            return None
        related = DecisionSet(self._decisions, [recorded])
        if not await self.is_shown(recorded, scope, related):
            return None
        return await _current(recorded, related, self._decisions.applied_index(), scope)

    async def follow_ups(
        self,
        transfer_id: bytes,
        *,
        after: Place | None,
        limit: int,
        scope: Scope,
        with_declines: bool = False,
    ) -> tuple[Encoded, Place | None] | None:
        """Return a page of follow-ups, oldest first, and the position to continue after.

        Return None if there is no such transfer that `scope` may see.
        """
        original = await self._decisions.recorded(transfer_id)
        if original is None or not await self.is_shown(original, scope):
            return None
        transfers: Encoded = []
        index, budget = self._decisions.applied_index(), search_budget()
        start = after or (place_of(original) if with_declines else Place(0, 0))
        last_read = last_returned = start
        if with_declines:
            listed = self._all_follow_ups.listed(transfer_id, start, index)
        else:
            subject = TRANSFER + transfer_id.hex()
            listed = self._decisions.listed(subject, start, Place(index + 1, 0), limit + 1)
        async with aclosing(in_sets(self._decisions, listed, limit + 1, budget)) as rows:
            async for place, recorded, related in rows:
                if last_read != start and budget.is_spent:
                    return transfers, last_read
                terms = recorded.decision.operation.terms
                if recorded.decision.reason is None or (
                    isinstance(terms, FollowUp)
                    and terms.original == transfer_id
                    and await self.is_shown(recorded, scope, related)
                ):
                    if len(transfers) == limit:  # the cursor must not disclose a hidden decline
                        return transfers, last_returned
                    view = await _current(recorded, related, index, scope)
                    transfers.append(budget.encode(view))
                    last_returned = place
                last_read = place
        return transfers, None

    async def group(self, member_id: bytes, scope: Scope) -> Group | None:
        """Return an operation's group, or None if it is no member or `scope` may not see it."""
        member = await self._decisions.recorded(member_id)
        slot = None if member is None else member.decision.operation.terms.options.group
        if member is None or slot is None or not await self.is_visible(member.decision, scope):
            return None
        block, first = member.receipt.index, member.receipt.position - slot.position
        listed = self._decisions.read("", [Place(block, first + one) for one in range(slot.size)])
        members: Encoded = []
        index = self._decisions.applied_index()
        async for place, recorded, related in in_sets(self._decisions, listed):
            decision, operation = recorded.decision, recorded.decision.operation
            if await self.is_visible(decision, scope, related):
                view = await _current(recorded, related, index, scope) if decision.status else None
                shown = GroupMember(
                    id=uuid_text(operation.id),
                    position=place.position - first,
                    kind=kind_shown(decision),
                    reason=None if decision.reason is None else decision.reason.value,
                    account=operation.user_id if type(operation.terms) in {Open, Update} else None,
                    transfer=view,
                    author=author_shown(decision, scope),
                )
                members.append(encoded(shown))
        return Group(members=members, size=slot.size, read_index=index)

    async def by_reference(
        self,
        reference: str,
        *,
        after: SearchKey | None,
        limit: int,
        scope: Scope,
        all_follow_ups: bool = False,
    ) -> tuple[Encoded, SearchKey | None]:
        """Return up to `limit` transfers with a reference, and the key to continue after.

        The index lists only a transfer's own reference, so each transfer is followed by the
        follow-ups that inherit it, or by `all_follow_ups`, which include declines. A follow-up that
        repeats the reference is returned only at its own position. A page can be short or empty
        without being the last.
        """
        transfers: Encoded = []
        key = start = after or SearchKey(Place(0, 0))
        low = just_before(key.place) if key.skipped else key.place
        index, budget = self._decisions.applied_index(), search_budget()
        search = _Search(reference, self._all_follow_ups if all_follow_ups else None, index)
        listed = self._decisions.listed(REFERENCE + reference, low, Place(index + 1, 0), limit + 1)
        async with aclosing(in_sets(self._decisions, listed, limit + 1, budget)) as rows:
            async for place, first, related in rows:
                if budget.is_spent and key != start:
                    return transfers, key
                await charge(ENTRY_BYTES + _scope_check_bytes(first))
                if await self.is_shown(first, scope, related):
                    resumed = start if place == start.place else SearchKey(place)
                    heirs = self._with_heirs((first,), related, search, resumed)
                    async for own_key, found, own_set in heirs:
                        if found and (
                            found.decision.reason is None
                            or await self.is_shown(found, scope, own_set)
                        ):
                            if len(transfers) == limit:
                                return transfers, key
                            view = await _current(found, own_set, index, scope)
                            transfers.append(budget.encode(view))
                        key = own_key
                        if budget.is_spent:
                            return transfers, key
                key = SearchKey(place)
        return transfers, None

    async def latest(
        self,
        before: Place,
        wanted: TransferFilter,
        *,
        limit: int,
        is_declined: bool | None,
        accounts: Sequence[str] = (),
        scope: Scope,
    ) -> tuple[Encoded, Place | None]:
        """Return the newest transfers before a position, and the position to continue before.

        The index lists the forced operations, and the date index lists the declines. Otherwise this
        method scans the blocks backwards. A page can be short without being the last page.
        With `accounts`, it returns only the transfers that name one of them, and their follow-ups.
        """
        budget = search_budget()
        candidates: AsyncGenerator[_Candidate]
        if wanted.is_forced:
            candidates = self._decisions.listed(FORCED, Place(0, 0), before, limit, is_down=True)
        elif is_declined:
            candidates = self._declines(before, accounts, min(limit, STEP_ROWS))
        else:
            candidates = self._backwards(before, limit, accounts, is_declined=is_declined)

        async def is_match(recorded: Recorded, related: DecisionSet) -> bool:
            await charge(_scope_check_bytes(recorded))
            return (
                is_declined in {None, recorded.decision.reason is not None}
                and (not accounts or not set(accounts).isdisjoint(await _named(recorded, related)))
                and await self.is_shown(recorded, scope, related)
                and await wanted.matches(recorded, related)
            )

        async def select() -> AsyncGenerator[Selected]:
            count = 0
            async with aclosing(in_sets(self._decisions, candidates, limit, budget)) as rows:
                async for place, recorded, related in rows:
                    match = recorded if recorded and await is_match(recorded, related) else None
                    yield place, match
                    if (count := count + (match is not None)) == limit:
                        return
                    del recorded, match  # before the next set is read
            yield None, None

        return await self.page(select(), scope, budget)

    async def page(
        self, selected: AsyncGenerator[Selected], scope: Scope, budget: ReadBudget
    ) -> tuple[Encoded, Place | None]:
        """Convert the results of a search until `budget` is spent. Also return the last cursor.

        The results form their own sets, so that only their follow-ups are located.
        """
        transfers: Encoded = []
        last, index = None, self._decisions.applied_index()
        async with aclosing(in_sets(self._decisions, selected, budget=budget)) as rows:
            async for cursor, recorded, related in rows:
                if recorded is not None:
                    transfers.append(budget.encode(await _current(recorded, related, index, scope)))
                last = cursor.cursor(budget) if isinstance(cursor, _Skipped) else cursor
                if budget.is_spent:
                    break
        return transfers, last

    async def _declines(
        self, before: Place, accounts: Sequence[str], step: int
    ) -> AsyncGenerator[_Candidate]:
        while True:
            request = ReadDeclines(just_before(before).index, [*accounts], before, step)
            if (places := await self._dates.indexed(request, PLACES)) is None:
                break
            async for placed in self._decisions.read("", places):
                await charge(ENTRY_BYTES)
                yield placed
            if len(places) < step:
                return
            before, step = places[-1], STEP_ROWS
        async for candidate in self._backwards(before, step, accounts, is_declined=True):
            yield candidate

    async def _backwards(
        self, before: Place, step: int, accounts: Sequence[str], *, is_declined: bool | None
    ) -> AsyncGenerator[_Candidate]:
        names = [name.encode(errors="replace") for name in accounts]
        last = before.index - (before.position == 0)
        bodies = self._decisions.queries.scan(range(last, 0, -1), step)
        async with aclosing(bodies):
            async for index, body in bodies:
                end = before.position if index == before.index else None
                for place in _steps(index, body.transactions[:end], names):
                    if isinstance(place, _Skipped):
                        await charge(sum(place.sizes))
                        yield place, None
                        continue
                    raw = body.transactions[place.position]
                    await charge(len(raw))
                    is_wanted = is_declined in {None, decode_stored(raw).verdict not in EFFECTIVE}
                    receipt = NodeReceipt(id_of(raw), *place, body.block_hash, body.timestamp_us)
                    yield place, Recorded.decode(receipt, raw) if is_wanted else None
                await charge(_BLOCK_BYTES + body.size_bytes // 10)
                yield Place(index, 0), None

    async def parties(self, decision: Decision, related: DecisionSet | None = None) -> list[str]:
        """Return the accounts or the user whose scopes may see a decision.

        A decline discloses something about a balance, so only the scope that sent it may see it.
        """
        terms = decision.operation.terms
        if decision.reason is None and (names := _accounts_of(decision)):
            return names
        if not isinstance(terms, FollowUp):
            return [decision.operation.user_id]
        original = await (related or DecisionSet(self._decisions)).source(decision)
        if original is None:
            return []
        if decision.reason is None:
            return _accounts_of(original.decision) or await self.parties(original.decision, related)
        hold = original.decision.operation.terms
        if isinstance(terms, Increase) and isinstance(hold, TransferTerms):
            return payers_of(hold)
        return payees_of(original.decision)

    async def is_visible(
        self, decision: Decision, scope: Scope, related: DecisionSet | None = None
    ) -> bool:
        """Return True if `scope` covers one of the decision's `parties`."""
        return scope is None or any(name in scope for name in await self.parties(decision, related))

    async def _with_heirs(
        self, line: tuple[Recorded, ...], related: DecisionSet, search: _Search, resumed: SearchKey
    ) -> AsyncGenerator[_Heir]:
        """Yield the last transfer of `line` and then its follow-ups, each after its originals.

        `resumed` is relative to that transfer. An omitted follow-up yields only its key, so that
        the caller can count the cost of reading it.
        """
        place, skipped, path = resumed
        last, own_path = line[-1], tuple(map(place_of, line[1:]))
        is_omitted = len(line) > 1 and search.omits(last)
        if not skipped:
            is_itemized = any(step.decision.itemized is not None for step in line[1:])
            key = SearchKey(
                place, len(line), own_path if is_itemized or search.all_follow_ups else ()
            )
            yield key, None if is_omitted else last, related
        if is_omitted:
            return
        resumed = SearchKey(place, max(0, skipped - 1), path[1:])
        after = just_before(path[0]) if path else None
        listed = related.follow_ups(last, search.last_index, after, search.all_follow_ups)
        async with aclosing(listed):
            async for follow_up, own_set in listed:
                async for heir in self._with_heirs((*line, follow_up), own_set, search, resumed):
                    yield heir
                resumed = SearchKey(place)

    async def is_shown(
        self, recorded: Recorded, scope: Scope, related: DecisionSet | None = None
    ) -> bool:
        """Return True if the decision is a transfer that `scope` may see."""
        is_transfer = isinstance(recorded.decision.operation.terms, Movement)
        return is_transfer and await self.is_visible(recorded.decision, scope, related)


def _steps(
    index: int, transactions: Sequence[bytes], names: Sequence[bytes]
) -> Iterator[Place | _Skipped]:
    """Yield a block's decisions, newest first. With `names`, skip those that cannot name any."""
    skipped, size_bytes = None, 0
    for position in reversed(range(count_plain(transactions), len(transactions))):
        raw = transactions[position]
        is_candidate = not names or _may_name(raw, names)
        if skipped and (is_candidate or size_bytes > STEP_BYTES):
            yield skipped
            skipped, size_bytes = None, 0
        if is_candidate:
            yield Place(index, position)
        else:
            skipped = skipped or _Skipped(Place(index, position), [])
            skipped.sizes.append(len(raw))
            size_bytes += len(raw)
    if skipped:
        yield skipped


def _may_name(raw: bytes, names: Sequence[bytes]) -> bool:
    """A stored decision contains its accounts' names, unless only its original has them."""
    if any(map(raw.__contains__, names)):
        return True
    return isinstance(decode_operation(decode_stored(raw).parts[0][SALT_BYTES:]).terms, FollowUp)


async def _current(
    recorded: Recorded, related: DecisionSet, index: int, scope: Scope
) -> types.Transfer:
    """Return a transfer with its status as of block `index`."""
    recorded = await related.with_original(recorded)
    end = await related.newest_follow_up(recorded, index, changeable_id)
    return transfer_view(recorded, scope, end.decision if end else None)


async def _named(recorded: Recorded, related: DecisionSet) -> list[str]:
    """Return the accounts that a transfer or its original names."""
    for _ in range(_LINE_LENGTH):
        if not isinstance(recorded.decision.operation.terms, FollowUp):
            return _accounts_of(recorded.decision)
        await charge(_BLOCK_BYTES)
        if (original := await related.source(recorded.decision)) is None:
            break
        recorded = original
    return []


def _accounts_of(decision: Decision) -> list[str]:
    """Return a transfer's accounts, or nothing if only its original has all of them."""
    terms = decision.operation.terms
    if (draw := terms.options.draw) is not None:
        return [*draw.sources, draw.target]
    if isinstance(terms, FollowUp) and decision.itemized is not None:
        return []
    return [posting.account for posting in decision.postings]


def _scope_check_bytes(recorded: Recorded) -> int:
    """Return what a search charges for `parties`, which may read the original of a follow-up."""
    return _BLOCK_BYTES if isinstance(recorded.decision.operation.terms, FollowUp) else 0
