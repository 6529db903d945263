"""Keeps a node's `ChainTokens` current, and records issues and revocations.

At startup, the index lists the records, so a rebuilt, adopted or restored node needs no further
code. The blocks that are applied later extend the fold before their requests are settled.
"""

import asyncio
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from msgspec.structs import replace

from bitnexus.consensus.block import Block
from bitnexus.consensus.transaction import CLUSTER_USER_ID, token_records
from bitnexus.node.books.queries import QueryService
from bitnexus.node.keys.chain_tokens import (
    TOKENS_FORMAT,
    ChainTokens,
    Entry,
    Issue,
    Objection,
    Revoke,
    TokenRecord,
    encode_change,
    entry_of,
    named_revocations,
    records_in,
)
from bitnexus.node.member.replica import Replica
from bitnexus.node.protocol.input.uuid7 import new_transaction_id
from bitnexus.node.protocol.outcomes import Outcome, Refusal, RefusedError, Wait
from bitnexus.node.runtime.monitors.member_monitor import MemberMonitor
from bitnexus.node.runtime.writes.calls import SubmissionTracker
from bitnexus.node.system.aio.futures import resolver
from bitnexus.storage.errors import DamagedBlockError
from bitnexus.storage.index.recent import Place

MEMBERS_WAIT_S: Final = 2.0
"""How long a change waits for the reachable members to apply it."""
_POLL_S: Final = 0.005
_RETRY_S: Final = 1.0
_LAG_CHECK_S: Final = 0.25
_PAUSE_S: Final = 1.5
"""A longer pause between two checks can hide a change. It is shorter than `MEMBERS_WAIT_S`."""
_PAGE_ROWS: Final = 1_000


class TokenState:
    """The tokens that a node has applied, and whether that state can be trusted."""

    def __init__(self) -> None:
        self.chain = ChainTokens()
        self.is_required = False
        """True if the cluster requires tokens; see `node.runtime.token_requirement`."""
        self.damage: str | None = None
        """The reason why the records could not be loaded yet, or None."""
        self.is_current = True
        """False while the node may lack records that were committed before its start."""
        self.is_behind = False
        """True from the time at which the node lags or has no leader until it has caught up."""
        self.check_due_s = math.inf
        """The monotonic time after which the last check of `is_behind` is outdated."""
        self.doubted: set[bytes] = set()
        """The tokens that unapplied blocks revoked at startup. It is cleared with the catch-up."""
        self._listeners: list[Callable[[], None]] = []

    @contextmanager
    def subscribe(self, listener: Callable[[], None]) -> Iterator[None]:
        """Call `listener` after each change, for the duration of the `with` block."""
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)

    def announce(self) -> None:
        """Call the listeners after a change."""
        for listener in self._listeners:
            listener()

    def check_pause(self) -> None:
        """Set `is_behind` after a pause of the process, whose queued requests precede any timer."""
        if time.monotonic() > self.check_due_s and not self.is_behind:
            self.is_behind = True
            self.announce()

    def note_caught_up(self) -> None:
        """Record that the node has applied every block that was committed before its start."""
        if not self.is_current:
            self.is_current, self.doubted = True, set()
            self.announce()


class TokenRegistry:
    """Loads and extends a `TokenState`. Use it from one asyncio loop only."""

    def __init__(
        self,
        state: TokenState,
        replica: Replica,
        queries: QueryService,
        calls: SubmissionTracker,
        monitor: Callable[[], MemberMonitor],
    ) -> None:
        self._state, self._replica = state, replica
        self._queries, self._calls, self._monitor = queries, calls, monitor
        self._after = Place(0, 0)
        self._end = Place(replica.applied_index + 1, 0)
        self._later: list[TokenRecord] = []
        """The records from `_end` on, which wait until the earlier records are loaded."""

    async def open(self) -> None:
        """Load the tokens, before the replica runs. A joining node may not know the format yet."""
        log, state = self._replica.raft.log, self._state
        own, roster = self._replica.raft.member, log.roster
        is_joining = own not in roster.latest.keys and own not in roster.former(roster.latest_index)
        self._replica.on_block = self._on_block
        state.is_current = not is_joining and roster.format_at(log.last_index) < TOKENS_FORMAT
        if state.is_current:
            return
        # A commit index is saved late, so the node may have applied these blocks before it crashed.
        for index in range(self._end.index, log.last_index + 1):
            with suppress(DamagedBlockError):
                state.doubted |= named_revocations(records_in(log.block(index)))
        await self._load()

    async def run(self, read: Callable[[Callable[[int], None]], object]) -> None:
        """Finish a load that a damaged block has interrupted, and then maintain `is_behind`.

        `read` starts a read barrier. A new leader alone does not show what this node has missed.
        """
        state = self._state
        while state.damage is not None:
            await asyncio.sleep(_RETRY_S)
            await self._load()
        while True:
            has_lagged = state.is_behind or self._lags()  # one check would count every election
            can_miss = self._has_tokens and len(self._replica.raft.log.roster.latest.members) > 1
            state.check_due_s = time.monotonic() + _PAUSE_S if can_miss else math.inf
            await asyncio.sleep(_LAG_CHECK_S)
            state.check_pause()
            if state.is_behind:
                applied: asyncio.Future[int] = asyncio.get_running_loop().create_future()
                read(resolver(applied))
                await applied
            if has_lagged and state.is_behind != self._lags():
                state.is_behind = not state.is_behind
                state.announce()

    async def record(self, change: Issue | Revoke, *, timeout_s: float) -> Objection | None:
        """Commit a change, and return why the fold has ignored it, or None.

        Raises:
            InvalidTransactionError: the change cannot be encoded.
            RefusedError: the change was not accepted, or its outcome is unknown.
        """
        identifier = new_transaction_id()
        raws = [encode_change(identifier, change)]
        done: asyncio.Future[list[Outcome]] = asyncio.get_running_loop().create_future()
        self._calls.begin(raws, wait=Wait.COMMITTED, timeout_s=timeout_s, on_done=resolver(done))
        (outcome,) = await done
        if isinstance(outcome, Refusal):
            raise RefusedError(outcome)
        return self._state.chain.ignored.get(identifier)

    async def entry(self, digest: bytes, earlier: Entry | None = None) -> Entry | None:
        """Return a token's details, or None if the chain lacks the token.

        The records of an ended token are read from the chain, except for the issue if the caller
        has an `earlier` entry. Raises DamagedBlockError.
        """
        chain = self._state.chain
        if digest in chain.live or (places := chain.history.find(digest)) is None:
            return chain.live_entries.get(digest)
        wanted = (places.issued if earlier is None else None, places.revoked)
        records = await self._read([one for one in wanted if one])
        entry = entry_of(places, {record.place: record for record in records})
        return entry if earlier is None else replace(earlier, revoked=entry.revoked)

    async def members_behind(self, index: int, *, timeout_s: float) -> list[str]:
        """Wait briefly until all members have applied a block. Return the names of the others."""
        deadline_s = time.monotonic() + min(timeout_s, MEMBERS_WAIT_S)
        while True:
            behind = self._monitor().tracker.members_before(index)
            if not any(behind.values()) or time.monotonic() >= deadline_s:
                return sorted(behind)
            await asyncio.sleep(_POLL_S)

    @property
    def _has_tokens(self) -> bool:
        log = self._replica.raft.log
        return log.roster.format_at(log.last_index) >= TOKENS_FORMAT

    def _lags(self) -> bool:
        """Return True if the other members may have committed records that this node lacks."""
        return self._has_tokens and (
            self._replica.halt_reason is not None
            or self._replica.raft.leader is None
            or self._monitor().tracker.is_behind
            or time.monotonic() > self._state.check_due_s
        )

    async def _load(self) -> None:
        """Fold the stored records. A history would also list conditional records as plain."""
        state, queries = self._state, self._queries
        format_at = self._replica.raft.log.roster.format_at
        while True:
            listed = queries.listed(
                CLUSTER_USER_ID, after=self._after, limit=_PAGE_ROWS, newest_first=False
            )
            if not (places := [place for place in listed if place < self._end]):
                break
            try:
                records = await self._read(
                    [place for place in places if format_at(place.index) >= TOKENS_FORMAT]
                )
            except DamagedBlockError as error:
                state.damage = f"this node cannot read its tokens until the repair: {error}"
                return
            for record in records:
                state.chain.apply(record)
            self._after = places[-1]
        state.damage = None
        self._apply_later()

    async def _read(self, places: list[Place]) -> list[TokenRecord]:
        """Return the token records among the transactions at these places."""
        records = []
        for place, row in (await self._queries.rows_at(places)).items():
            if row is None:
                raise self._queries.index_mismatch(f"the index lists {place}, which does not exist")
            if token_records([row.transaction]):
                records.append(TokenRecord(row.transaction, place, row.timestamp_us))
        return records

    def _on_block(self, block: Block) -> None:
        format_at = self._replica.raft.log.roster.format_at
        if (records := records_in(block)) and format_at(block.index) >= TOKENS_FORMAT:
            self._later += records
            if self._state.damage is None:
                self._apply_later()
                asyncio.get_running_loop().call_soon(self._monitor().report_now)

    def _apply_later(self) -> None:
        for record in self._later:
            self._state.chain.apply(record)
        self._later.clear()
        self._state.announce()
