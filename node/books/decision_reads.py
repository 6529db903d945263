"""Locates, reads and verifies the decisions in a node's applied blocks.

An account's state at any block is its newest result up to that block, which the index locates. The
caller passes a read barrier first if it needs one. A damaged block or index raises an error
(see `QueryService.history`), so None always means "does not exist".

Every decision that is decoded counts towards the page's `ReadBudget`. Pages hold their transfers
and entries as JSON text.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from bitnexus.consensus.accounts.operations import (
    Capture,
    FollowUp,
    Update,
)
from bitnexus.consensus.accounts.results import count_plain, decode_decision
from bitnexus.consensus.decisions import is_decision
from bitnexus.node.books.account_views import (
    Original,
    Recorded,
)
from bitnexus.node.books.read_budget import charge
from bitnexus.node.protocol.outcomes import NodeReceipt
from bitnexus.storage.index.recent import Place, id_of
from bitnexus.storage.index.subjects import (
    ACCOUNT,
    TRANSFER,
    describe,
    subjects_of,
)

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Sequence

    from bitnexus.consensus.accounts.results import AccountState, Decision
    from bitnexus.consensus.block import Block
    from bitnexus.node.books.queries import QueryService

STEP_ROWS: Final = 100
"""The number of decisions that are read from the chain at once."""
_READ_AHEAD_BYTES: Final = 1 << 20


class DecisionReader:
    """The reads that the queries of accounts, transfers and holds share."""

    def __init__(
        self,
        queries: QueryService,
        *,
        cached: Callable[[str], AccountState | None],
        applied_index: Callable[[], int],
    ) -> None:
        """`cached` returns an account as of the applied index, if the account is in memory."""
        self.queries = queries
        self.cached = cached
        self.applied_index = applied_index

    async def state(self, name: str, index: int) -> AccountState | None:
        """Return an account's newest result up to the applied block `index`."""
        if index == self.applied_index() and (state := self.cached(name)) is not None:
            return state
        newest = await self.newest(ACCOUNT + name, index)
        return None if newest is None else state_in(newest, name)

    async def recorded(self, operation_id: bytes) -> Recorded | None:
        """Return the decision with this id. A plain record without a condition has no decision."""
        status = await self.queries.receipt(operation_id)
        if status is None or status.receipt is None or status.decision is None:
            return None
        await charge(len(status.decision))
        return Recorded.decode(status.receipt, status.decision)

    async def with_original(self, recorded: Recorded) -> Recorded:
        """Add what a follow-up shows of its original, or the metadata that an update has kept."""
        decision = recorded.decision
        terms = decision.operation.terms
        if isinstance(terms, Update) and decision.accounts and not terms.options.sets_metadata:
            source = await self.metadata_source(decision.accounts[0])
            return replace(recorded, metadata_source=source)
        if decision.reason is not None or not isinstance(terms, FollowUp):
            return recorded
        original = await self.known(terms.original)
        original = await self.with_original(original)  # a reversed capture continues to its hold
        previous = None
        if isinstance(terms, Capture) and decision.itemized is not None:
            earlier = await self._before(TRANSFER + terms.original.hex(), place_of(recorded))
            previous = None if earlier is None else earlier.decision.status_change
        return replace(recorded, original=Original.of(original, decision, previous))

    async def in_block(self, block: Block) -> AsyncGenerator[Recorded]:
        """Yield the decisions of an applied block, each as `with_original` returns it."""
        for position in range(count_plain(block.transactions), len(block.transactions)):
            await charge(len(block.transactions[position]))
            yield await self.with_original(Recorded.at(block, position))

    async def newest_follow_up(
        self, transfer_id: bytes, index: int, place: Place | None = None
    ) -> Recorded | None:
        """Return a transfer's last accepted follow-up up to block `index`. It has the remainder.

        With the transfer's `place`, the search starts there, and stops if the first follow-up has
        ended the transfer.
        """
        subject = TRANSFER + transfer_id.hex()
        if place:
            places = self.queries.listed(subject, after=place, limit=1, newest_first=False)
            if not places or places[0].index > index:
                return None
            (first,) = [recorded async for recorded in self.read(subject, places)]
            if (change := first.decision.status_change) and change.has_ended:
                return first
            if not self.queries.listed(subject, after=places[0], limit=1, newest_first=False):
                return first
        return await self.newest(subject, index)

    async def metadata_source(self, state: AccountState) -> Decision | None:
        """Return the decision that has set an account's metadata, if it has metadata."""
        operation_id = state.controls.metadata_id
        return None if operation_id is None else (await self.known(operation_id)).decision

    async def known(self, operation_id: bytes) -> Recorded:
        """Return a decision that an applied result refers to."""
        if (recorded := await self.recorded(operation_id)) is None:
            raise self.queries.index_mismatch(f"the index lacks operation {operation_id.hex()}")
        return recorded

    async def newest(self, subject: str, index: int) -> Recorded | None:
        """Return a subject's last decision up to block `index`."""
        return await self._before(subject, Place(index + 1, 0))

    async def _before(self, subject: str, end: Place) -> Recorded | None:
        places = self.queries.listed(subject, after=end, limit=1, newest_first=True)
        found = [recorded async for recorded in self.read(subject, places)]
        return found[0] if found else None

    async def listed(
        self, subject: str, low: Place, high: Place, step: int = STEP_ROWS, *, is_down: bool = False
    ) -> AsyncGenerator[Recorded]:
        """Yield a subject's decisions between two exclusive positions, reading `step` at once."""
        after, step = high if is_down else low, min(step, STEP_ROWS)
        while True:
            places = self.queries.listed(subject, after=after, limit=step, newest_first=is_down)
            own = [place for place in places if low < place < high]
            async for recorded in self.read(subject, own):
                yield recorded
            if len(own) < step:
                return
            after = own[-1]
            await asyncio.sleep(0)

    def read(self, subject: str, places: Sequence[Place]) -> AsyncGenerator[Recorded]:
        """Yield the decisions that the index lists at `places` for a subject."""
        return self.read_each(dict.fromkeys(places, subject))

    async def read_each(self, subjects: dict[Place, str]) -> AsyncGenerator[Recorded]:
        """Yield the decisions at the places, and check that each belongs to its subject, if any."""
        places = list(subjects)
        while places:
            rows = await self.queries.rows_at(places[:STEP_ROWS], _READ_AHEAD_BYTES)
            del places[: len(rows)]
            for place, row in rows.items():
                subject, raw = subjects[place], b"" if row is None else row.transaction
                await charge(len(raw))
                decision = decode_decision(raw) if is_decision(raw) else None
                if row is None or decision is None or subject not in {"", *subjects_of(decision)}:
                    what = f"the index lists {place} for {describe(subject)}, which is not there"
                    raise self.queries.index_mismatch(what)
                receipt = NodeReceipt(id_of(raw), *place, row.block_hash, row.timestamp_us)
                yield Recorded(receipt, decision, len(raw))


def place_of(recorded: Recorded) -> Place:
    """Return the position of a decision in the chain."""
    return Place(recorded.receipt.index, recorded.receipt.position)


def state_in(recorded: Recorded, name: str) -> AccountState:
    """Return the result of an account that a decision has changed."""
    return next(state for state in recorded.decision.accounts if state.name == name)
