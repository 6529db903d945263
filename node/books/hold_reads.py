"""Lists the open holds that debit or credit an account."""

import asyncio
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from typing import Final, NamedTuple

import msgspec

from bitnexus.consensus.accounts.amounts import to_units
from bitnexus.consensus.accounts.operations import (
    MAX_HOLD_S,
    Posting,
)
from bitnexus.consensus.accounts.results import AccountState, Decision, TransferStatus
from bitnexus.node.books.account_views import (
    Recorded,
    Scope,
    is_hold,
    remainder_of,
    transfer_view,
)
from bitnexus.node.books.date_reads import PLACES, DateReader
from bitnexus.node.books.decision_reads import (
    STEP_ROWS,
    DecisionReader,
    just_before,
    place_of,
    state_in,
)
from bitnexus.node.books.decision_sets import DecisionSet, in_sets
from bitnexus.node.books.read_budget import ENTRY_BYTES, Encoded, charge, search_budget
from bitnexus.node.index.date_messages import ReadHolds, ReadIncoming
from bitnexus.node.protocol.account_types import Transfer
from bitnexus.storage.dates.incoming import HoldKey
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.subjects import (
    ACCOUNT,
    DEADLINE_SHIFT,
    TRANSFER,
    incoming_subject,
)

_STEP_HOLDS: Final = 25
_STEP_WINDOWS: Final = 50
_KEYS: Final = msgspec.json.Decoder(list[HoldKey] | None)


class IncomingKey(NamedTuple):
    """The position in a list of incoming holds: a window of deadlines, and a place within it."""

    window: int
    place: Place


class HoldReader:
    """Serves the queries of open holds."""

    def __init__(self, decisions: DecisionReader, dates: DateReader) -> None:
        self._decisions = decisions
        self._dates = dates

    async def outgoing(
        self, name: str, index: int, *, before: Place | None, limit: int, scope: Scope
    ) -> tuple[Encoded, Place | None]:
        """Return an account's open holds, newest first, and the position to continue before.

        A hold is listed at the entry since which it reserves the account's money. That is an
        increase if the account gave nothing at first, or if its share was released. The date index
        lists these entries, so a page reads none of the other entries between its holds.
        """
        state = await self._decisions.state(name, index)
        if state is None or not state.held:
            return [], None
        high, places = before or Place(index + 1, 0), None
        if state.version > STEP_ROWS or before is not None:
            request = ReadHolds(index, (name, state.version), high, limit + 1)
            places = await self._dates.indexed(request, PLACES)
        if places is None:
            return await self._scan_outgoing(name, index, high, limit, scope)
        holds: Encoded = []
        budget, listed = search_budget(), self._decisions.read(ACCOUNT + name, places[:limit])
        async with aclosing(in_sets(self._decisions, listed, limit, budget)) as rows:
            async for _, recorded, related in rows:
                await charge(ENTRY_BYTES)
                newest = await related.newest_follow_up(recorded, index, _open_hold_id)
                holds.append(budget.encode(await _hold_view(recorded, newest, related, scope)))
                if budget.is_spent:
                    break
        return holds, places[len(holds) - 1] if len(places) > len(holds) else None

    async def _scan_outgoing(
        self, name: str, index: int, high: Place, limit: int, scope: Scope
    ) -> tuple[Encoded, Place | None]:
        """Search the entries before `high` backwards, until no held amount is unexplained."""
        holds: dict[bytes, msgspec.Raw] = {}
        unexplained, budget = None, search_budget()
        listed = self._decisions.listed(ACCOUNT + name, Place(0, 0), high, is_down=True)
        async with aclosing(in_sets(self._decisions, listed, limit, budget)) as rows:
            async for place, recorded, related in rows:
                state, decision = state_in(recorded, name), recorded.decision
                unexplained = state.held if unexplained is None else min(unexplained, state.held)
                await charge(ENTRY_BYTES)
                change = decision.status_change
                if change is not None and change.status is TransferStatus.HELD:
                    newest = await related.newest_follow_up(recorded, index, _open_hold_id)
                    current = newest.decision.status_change if newest else None
                    if current is None or not current.has_ended:
                        units = _reserved(decision.itemized or decision.postings, state)
                        units = units if decision.status is TransferStatus.HELD else -units
                        unexplained -= units
                        if (
                            change.transfer not in holds
                            and _begins_to_reserve(decision, state)
                            and _reserved(remainder_of(decision, current), state)
                            and not (newest and await self._begins_again(newest, state, high))
                        ):
                            view = await _hold_view(recorded, newest, related, scope)
                            holds[change.transfer] = budget.encode(view)
                if unexplained == 0:
                    break
                if len(holds) == limit or budget.is_spent:
                    return list(holds.values()), place
        return list(holds.values()), None

    async def _begins_again(self, newest: Recorded, state: AccountState, since: Place) -> bool:
        """Return True if an earlier page has listed a hold, at a follow-up from `since` on."""
        change, end = newest.decision.status_change, place_of(newest)
        assert change is not None, "the follow-up was accepted"
        if end < since:
            return False
        listed = self._decisions.listed(TRANSFER + change.transfer.hex(), just_before(since), end)
        async with aclosing(listed):
            async for _, follow_up in listed:
                if _begins_to_reserve(follow_up.decision, state):
                    return True
        return _begins_to_reserve(newest.decision, state)

    async def incoming(
        self, name: str, index: int, *, after: IncomingKey | None, limit: int, scope: Scope
    ) -> tuple[Encoded, IncomingKey | None]:
        """Return the open holds that credit an account, and the key to continue after.

        A hold is listed at the newest decision that has changed it, and the date index lists these
        decisions. Without that index, the search reads each window of deadlines that has not
        passed, including the holds that ended early.
        """
        now_us = (await self._decisions.queries.block(index)).timestamp_us
        first = IncomingKey(now_us >> DEADLINE_SHIFT, Place(0, 0))
        key = max(after or first, first)
        request = ReadIncoming(index, name, (key.window, *key.place), limit)
        if (keys := await self._dates.indexed(request, _KEYS)) is None:
            last_window = now_us + MAX_HOLD_S * 10**6 >> DEADLINE_SHIFT
            listed, expected = self._in_windows(name, index, key, last_window), _STEP_HOLDS
        else:
            listed, expected = self._at_keys(name, keys), limit
        holds: Encoded = []
        budget = search_budget()
        async with aclosing(in_sets(self._decisions, listed, min(limit, expected), budget)) as rows:
            async for key, recorded, related in rows:
                view = await self._incoming_view(name, recorded, related, index, scope)
                if view is not None:
                    holds.append(budget.encode(view))
                if len(holds) == limit or budget.is_spent:
                    return holds, key
        return holds, key if keys and len(keys) == limit else None

    async def _in_windows(
        self, name: str, index: int, start: IncomingKey, last_window: int
    ) -> AsyncGenerator[tuple[IncomingKey, Recorded]]:
        for window in range(start.window, last_window + 1):
            low = start.place if window == start.window else Place(0, 0)
            subject = incoming_subject(name, window << DEADLINE_SHIFT)
            # Most windows are empty, and this lookup is cheaper than an empty list.
            if self._decisions.queries.listed(subject, after=low, limit=1, newest_first=False):
                async for place, recorded in self._decisions.listed(
                    subject, low, Place(index + 1, 0), _STEP_HOLDS
                ):
                    yield IncomingKey(window, place), recorded
            if window % _STEP_WINDOWS == 0:
                await asyncio.sleep(0)

    async def _at_keys(
        self, name: str, keys: list[HoldKey]
    ) -> AsyncGenerator[tuple[IncomingKey, Recorded]]:
        windows = {Place(*place): window for window, *place in keys}
        subjects = {
            at: incoming_subject(name, one << DEADLINE_SHIFT) for at, one in windows.items()
        }
        async for place, recorded in self._decisions.read_each(subjects):
            yield IncomingKey(windows[place], place), recorded

    async def _incoming_view(
        self, name: str, recorded: Recorded, related: DecisionSet, index: int, scope: Scope
    ) -> Transfer | None:
        """Return a hold if `recorded` is its newest change, and it still credits the account."""
        newest = await related.newest_follow_up(recorded, index, _open_hold_id) or recorded
        await charge(ENTRY_BYTES)
        if place_of(newest) != place_of(recorded):
            return None
        if is_hold(decision := recorded.decision):
            await charge(recorded.size_bytes)  # a returned hold costs the same in either case
            view = transfer_view(recorded, scope)
        else:
            view = transfer_view(await related.known_source(decision), scope, decision)
        # The index lists positive postings, which other postings can cancel.
        is_credited = any(one.account == name and one.amount > 0 for one in view.remaining)
        return view if is_credited else None


async def _hold_view(
    recorded: Recorded, newest: Recorded | None, related: DecisionSet, scope: Scope
) -> Transfer:
    """Convert the hold that `recorded` has opened or increased, as `newest` has left it."""
    hold = recorded if is_hold(recorded.decision) else await related.known_source(recorded.decision)
    return transfer_view(hold, scope, newest.decision if newest else None)


def _open_hold_id(decision: Decision) -> bytes | None:
    """Return the id of the hold that a decision has opened, or has changed and left open."""
    change = decision.status_change
    return change.transfer if change and change.status is TransferStatus.HELD else None


def _begins_to_reserve(decision: Decision, state: AccountState) -> bool:
    """Return True if a hold reserved nothing of an account before a decision, and does after it."""
    if decision.status is not TransferStatus.HELD:
        return False
    remainder = remainder_of(decision, None if is_hold(decision) else decision.status_change)
    return (
        0 < _reserved(decision.itemized or decision.postings, state) == _reserved(remainder, state)
    )


def _reserved(postings: Iterable[Posting], state: AccountState) -> int:
    """Return the units that postings with the signs of a hold reserve of an account."""
    own = (one for one in postings if one.account == state.name)
    return max(0, -sum(to_units(one.amount, state.decimals) or 0 for one in own))
