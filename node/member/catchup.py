"""Catch-up: a member that is far behind fetches committed blocks from the other members.

The leader replicates only from memory. If a member needs older blocks, `Heartbeat.fetch_through`
specifies how far to fetch. The member requests ranges from several members in parallel, preferring
followers, and passes the replies in order to `Raft.take_fetched`, which verifies every block. A
member without a leader also polls the others. That is how a new member learns the membership, a
removed member learns of its removal, and a member that missed a change rejoins.

After a timeout, a peer may be down, or its replies may be queued on a slow link. Another request
would then only add a copy to that queue. The peer is therefore *silent*, and receives nothing but
probes, until a late reply or the response to a probe arrives. That response travels behind the
replies, so it proves that they are lost. Probes are small, and need no backoff. This module does no
I/O.
"""

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from random import Random
from typing import Final, NamedTuple

from bitnexus.consensus.block import Block
from bitnexus.consensus.messages import BlocksReply, BlocksRequest, MemberId
from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.member.effects import ServeRequest
from bitnexus.storage.chain.contract import Chain
from bitnexus.storage.errors import DamagedBlockError

MAX_RANGE_BLOCKS: Final = 64
"""The maximum number of blocks per reply. Verifying that many takes a few milliseconds."""
MAX_BULK_BLOCKS: Final = 512
"""The maximum number of blocks per reply to a bulk request."""
MAX_RANGE_BYTES: Final = 1 << 20
FIRST_RANGE_BLOCKS: Final = 4
"""The size of the first request, before the size of the blocks is known."""
MAX_LATE: Final = 64
"""The number of timed-out requests whose late replies are still accepted."""
RANGES_IN_FLIGHT: Final = 4
ANSWER_TIMEOUT_US: Final = 2_000_000
"""The time after which a request counts as lost and another member is asked."""
FIRST_TIMEOUT_US: Final = 500_000
"""The timeout for a member's first reply. It is short, as an invitation may list dead members."""
BACKOFF_US: Final = 1_000_000
"""The backoff for a member that does not have the requested blocks."""
PROBE: Final = BlocksRequest(1, 1)
"""The request for the first leader's empty block. Every release serves it on the bulk channel."""
PROBE_US: Final = 1_000_000
LARGE_REPLY_BYTES: Final = 64 << 10
"""The delay of a larger reply shows the speed of the link."""
MAX_TRANSIT_US: Final = 60_000_000


@dataclass(frozen=True, slots=True)
class _RangeRequest:
    """A range that was requested and has not arrived."""

    through: int
    target: MemberId
    sent_us: int
    due_us: int
    earlier_wait_us: int = 0
    """The time between an earlier copy of this request, which timed out, and `sent_us`."""


class FetchedRange(NamedTuple):
    """Consecutive encoded blocks from index `first`, and their sender."""

    source: MemberId
    term: int
    first: int
    blocks: tuple[bytes, ...]

    @property
    def last_index(self) -> int:
        """The index of the last block."""
        return self.first + len(self.blocks) - 1


class CatchUp:
    """Tracks the block ranges that a member has requested and not yet appended."""

    def __init__(self, *, election_max_us: int, random: Random) -> None:
        self.target_index = 0
        """The highest commit index known from other members."""
        self._election_max_us = election_max_us
        self._random = random
        self._asked: dict[int, _RangeRequest] = {}
        self._late: dict[tuple[int, MemberId], _RangeRequest] = {}
        self._arrived: dict[int, FetchedRange] = {}
        self._backoff_until: dict[MemberId, int] = {}
        self._silent: dict[MemberId, int] = {}
        """The time of the next probe of each silent peer."""
        self._unreliable: set[MemberId] = set()
        """The peers whose last request timed out. They may respond only to probes."""
        self._alive: set[MemberId] = set()
        self._answered: set[MemberId] = set()
        self._block_bytes: int | None = None
        self._transit_us = 0
        """An upper estimate of a window's time on this link. It extends every timeout."""
        self._orphan_since_us: int | None = None

    def is_idle(self, commit_index: int, fetch_through: int, leader: MemberId | None) -> bool:
        """Return True if there is nothing to request or wait for. This is the usual case."""
        if leader is None or self._asked or self._arrived:
            return False
        self._orphan_since_us = None
        return max(self.target_index, fetch_through) <= commit_index

    def requests(
        self,
        *,
        now_us: int,
        commit_index: int,
        leader: MemberId | None,
        peers: AbstractSet[MemberId],
    ) -> list[tuple[MemberId, BlocksRequest]]:
        """Return the requests to send now, each with its target."""
        self._forget_lost(now_us, commit_index)
        asked = self._probes(now_us, peers)
        if self.target_index <= commit_index:
            self._transit_us = 0
            self._unreliable.clear()
            return asked + self._poll_without_leader(now_us, commit_index, leader, peers)
        for first, through in self._open_ranges(commit_index):
            target = self._choose(now_us, leader, peers)
            if target is None:
                break
            asked.append((target, self._ask(target, first, through, now_us)))
        return asked

    def wake_us(self, now_us: int) -> int:
        """Return the time at which the next timeout or backoff expires."""
        times_us = [asked.due_us + self._transit_us for asked in self._asked.values()]
        times_us += self._backoff_until.values()
        times_us += self._silent.values()
        if self._orphan_since_us is not None:
            times_us.append(self._orphan_since_us + self._election_max_us)
        return min((due_us for due_us in times_us if due_us > now_us), default=NEVER_US)

    def arrived(self, source: MemberId, reply: BlocksReply, now_us: int) -> bool:
        """Process a reply. Return False if it is unsolicited or has no usable blocks."""
        if reply.first == PROBE.first:
            self._silent.pop(source, None)
        asked = self._take_request(source, reply.first)
        if asked is None:
            return False
        self._silent.pop(source, None)
        if now_us < asked.due_us + self._transit_us:
            self._unreliable.discard(source)
        self._measure(sum(map(len, reply.blocks)), asked, now_us)
        self._answered.add(source)
        self.mark_alive(source)
        self.target_index = max(self.target_index, reply.commit_index)
        # A late reply to a repair request may contain an uncommitted block.
        through = min(asked.through, reply.commit_index)
        blocks = reply.blocks[: max(0, through - reply.first + 1)]
        if not blocks:
            self.back_off(source, now_us)
            return False
        self._block_bytes = max(1, sum(map(len, blocks)) // len(blocks))
        self._arrived[reply.first] = FetchedRange(source, reply.term, reply.first, blocks)
        return True

    def back_off(self, member: MemberId, now_us: int) -> None:
        """Temporarily stop querying a member because it sent no blocks or invalid blocks."""
        self._backoff_until[member] = now_us + BACKOFF_US
        for first in [first for first, one in self._arrived.items() if one.source == member]:
            del self._arrived[first]

    def mark_alive(self, member: MemberId) -> None:
        """Mark a member as alive, which makes it a preferred source."""
        self._alive.add(member)

    def reachable(self, member: MemberId) -> None:
        """Record a new connection to a member, on which no reply is queued."""
        self._silent.pop(member, None)
        self._unreliable.discard(member)
        self.mark_alive(member)

    def unreachable(self, member: MemberId) -> None:
        """Cancel the pending requests to a member whose connection broke."""
        self._alive.discard(member)
        for first in [first for first, asked in self._asked.items() if asked.target == member]:
            del self._asked[first]

    def cancel(self) -> None:
        """Drop all requests and received ranges."""
        self._asked.clear()
        self._arrived.clear()

    def take(self, commit_index: int, max_bytes: int) -> FetchedRange | None:
        """Return the received blocks that follow `commit_index`, up to about `max_bytes`."""
        fetched = self._arrived.pop(commit_index + 1, None)
        if fetched is None:
            return None
        count, size_bytes = 1, len(fetched.blocks[0])
        while count < len(fetched.blocks) and size_bytes < max_bytes:
            size_bytes += len(fetched.blocks[count])
            count += 1
        rest = fetched.blocks[count:]
        if rest:
            first = fetched.first + count
            self._arrived[first] = fetched._replace(first=first, blocks=rest)
        return fetched._replace(blocks=fetched.blocks[:count])

    def put_back(self, fetched: FetchedRange, commit_index: int) -> None:
        """Keep the blocks after `commit_index` of a range that `take` returned, to retry them."""
        first = commit_index + 1
        self._arrived[first] = fetched._replace(
            first=first, blocks=fetched.blocks[first - fetched.first :]
        )

    def _measure(self, size_bytes: int, asked: _RangeRequest, now_us: int) -> None:
        """Estimate the link's speed, so that a range is not requested again while it is queued."""
        self._transit_us = self._transit_us * 3 // 4
        if size_bytes > LARGE_REPLY_BYTES:
            # The earlier copy may have been lost, so its wait counts for only one range.
            window_us = asked.earlier_wait_us + (now_us - asked.sent_us) * RANGES_IN_FLIGHT
            self._transit_us = min(max(self._transit_us, window_us), MAX_TRANSIT_US)
        elif now_us >= asked.due_us:
            # A slow disk delays the next reply too, but a pause does not, so extend only a little.
            self._transit_us = max(self._transit_us, ANSWER_TIMEOUT_US)

    def _take_request(self, source: MemberId, first: int) -> _RangeRequest | None:
        """Remove and return the request to `source`, or None if no reply is needed.

        Late replies are accepted, because every reply is late on a slow network.
        """
        asked, late = self._asked.get(first), self._late.pop((first, source), None)
        if asked is not None and asked.target == source:
            del self._asked[first]
            return replace(asked, earlier_wait_us=asked.sent_us - (late or asked).sent_us)
        if late is not None and first not in self._arrived:
            self._asked.pop(first, None)
            return late
        return None

    def _forget_lost(self, now_us: int, commit_index: int) -> None:
        """Expire overdue requests, and drop the ranges that start at or below `commit_index`."""
        lost = [
            first
            for first, asked in self._asked.items()
            if now_us >= asked.due_us + self._transit_us
        ]
        for first in lost:
            self._late[first, self._asked[first].target] = self._asked[first]
        while len(self._late) > MAX_LATE:
            del self._late[next(iter(self._late))]
        for target in sorted({self._asked.pop(first).target for first in lost}):
            self._alive.discard(target)
            self._answered.discard(target)
            self._unreliable.add(target)
            self._silent.setdefault(target, now_us)
        for known in (self._asked, self._arrived):
            for first in [first for first in known if first <= commit_index]:
                del known[first]

    def _probes(
        self, now_us: int, peers: AbstractSet[MemberId]
    ) -> list[tuple[MemberId, BlocksRequest]]:
        """Return the probes that are due, each with its target."""
        due = [peer for peer, due_us in self._silent.items() if due_us <= now_us and peer in peers]
        self._silent.update(dict.fromkeys(due, now_us + PROBE_US))
        return [(peer, PROBE) for peer in due]

    def _open_ranges(self, commit_index: int) -> list[tuple[int, int]]:
        """Return the next ranges that are neither received nor requested, in order.

        Only one range is requested until the first reply shows the size of the blocks.
        """
        size, limit = FIRST_RANGE_BLOCKS, 1
        if self._block_bytes is not None:
            size = max(1, min(MAX_RANGE_BLOCKS, MAX_RANGE_BYTES // self._block_bytes))
            limit = RANGES_IN_FLIGHT
        ranges: list[tuple[int, int]] = []
        first = commit_index + 1
        room = limit - len(self._asked) - len(self._arrived)
        if first not in self._asked and first not in self._arrived:
            room = max(1, room)  # later ranges are unusable without this range
        while first <= self.target_index and len(ranges) < room:
            if first in self._arrived:
                first = self._arrived[first].last_index + 1
            elif first in self._asked:
                first = self._asked[first].through + 1
            else:
                through = min(first + size - 1, self.target_index, self._next_known(first) - 1)
                ranges.append((first, through))
                first = through + 1
        return ranges

    def _next_known(self, first: int) -> int:
        """Return the start of the next received or requested range after `first`."""
        beyond = [known for known in (*self._asked, *self._arrived) if known > first]
        return min(beyond, default=self.target_index + 1)

    def _poll_without_leader(
        self,
        now_us: int,
        commit_index: int,
        leader: MemberId | None,
        peers: AbstractSet[MemberId],
    ) -> list[tuple[MemberId, BlocksRequest]]:
        """Poll one member after each election timeout without a leader."""
        if leader is not None:
            self._orphan_since_us = None
            return []
        if self._orphan_since_us is None:
            self._orphan_since_us = now_us
        first, through = commit_index + 1, commit_index + MAX_RANGE_BLOCKS
        if now_us - self._orphan_since_us < self._election_max_us or first in self._asked:
            return []
        self._orphan_since_us = now_us
        target = self._choose(now_us, leader, peers)
        if target is None:
            return []
        return [(target, self._ask(target, first, through, now_us))]

    def _ask(self, target: MemberId, first: int, through: int, now_us: int) -> BlocksRequest:
        timeout_us = ANSWER_TIMEOUT_US if target in self._answered else FIRST_TIMEOUT_US
        self._asked[first] = _RangeRequest(through, target, now_us, now_us + timeout_us)
        return BlocksRequest(first, through)

    def _choose(
        self, now_us: int, leader: MemberId | None, peers: AbstractSet[MemberId]
    ) -> MemberId | None:
        """Choose a member to ask: a live follower, else the leader, else any other member.

        The leader is busy, but it is still a better source than members that have sent nothing
        or are unreliable. Silent members and members in backoff are skipped. A member that has not
        replied yet gets one request at a time, so that several are tried in parallel.
        """
        busy = {asked.target for asked in self._asked.values()} - self._answered
        idle = peers - busy - self._silent.keys()
        willing = sorted(peer for peer in idle if self._backoff_until.get(peer, 0) <= now_us)
        reliable = self._alive - self._unreliable
        alive = [peer for peer in willing if peer in reliable and peer != leader]
        leading = [peer for peer in willing if peer == leader]
        choice = alive or leading or willing
        return self._random.choice(choice) if choice else None


def serve(
    chain: Chain, serving: ServeRequest, *, on_damage: Callable[[DamagedBlockError], None]
) -> BlocksReply:
    """Read the blocks that a peer requested, stopping at the first locally damaged block.

    `on_damage` receives the error. The damaged block can lie beyond the range, if it is needed to
    verify the requested blocks.
    """
    blocks: list[Block] = []
    count = serving.count
    while count > 0:
        try:
            blocks = chain.blocks_for_members(
                serving.first, max_blocks=count, max_bytes=MAX_RANGE_BYTES
            )
            break
        except DamagedBlockError as error:
            on_damage(error)
            count = error.index - serving.first if error.index < serving.first + count else 0
    if serving.hash is not None:
        blocks = [block for block in blocks if block.hash == serving.hash]
    encoded = tuple(block.encode() for block in blocks)
    return BlocksReply(serving.term, serving.first, serving.commit_index, encoded)
