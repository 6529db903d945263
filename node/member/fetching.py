"""Exchanges blocks with other members for catch-up and block repair, without doing I/O."""

from collections import Counter
from collections.abc import Mapping
from typing import Final

from bitnexus.consensus.block import Block
from bitnexus.consensus.membership.changes import Membership
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.messages import BlocksReply, BlocksRequest, MemberId, RepairRequest
from bitnexus.consensus.raft import Raft
from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.member.block_repair import BlockRepair, Reread
from bitnexus.node.member.catchup import (
    MAX_BULK_BLOCKS,
    MAX_RANGE_BLOCKS,
    PROBE,
    RANGES_IN_FLIGHT,
    CatchUp,
)
from bitnexus.node.member.channel import Channel
from bitnexus.node.member.effects import Envelope, ServeRequest
from bitnexus.node.member.peer_discovery import find_members, former_places

MAX_UNSAVED_BLOCKS: Final = MAX_RANGE_BLOCKS * RANGES_IN_FLIGHT
"""Fetching pauses at this many unsaved blocks, because the disk is then the bottleneck."""
MAX_SERVINGS: Final = RANGES_IN_FLIGHT
"""The limit on concurrent reads per peer. Further requests are dropped, and the peer retries.

A probe is dropped during any read, so that probes never displace requests at a slow disk.
"""
SLICE_BYTES: Final = 256 << 10
"""The bytes of blocks appended per event-loop iteration. Verifying them takes about 10 ms."""
MAX_FORMER: Final = 9
"""How many recently removed members stay connected, so that they can learn of their removal."""


class BlockFetcher:
    """Requests blocks from other members and serves their requests."""

    def __init__(self, raft: Raft, seeds: Mapping[MemberId, Member], seeds_index: int) -> None:
        """`seeds` are the members as of block `seeds_index`; see `find_members`."""
        self._raft = raft
        self._seeds = {key: seed for key, seed in seeds.items() if key != raft.member}
        self._seeds_index = seeds_index
        self._reading: Counter[MemberId] = Counter()
        self._memberships: list[Membership] = []
        self._catch_up = CatchUp(election_max_us=raft.config.election_max_us, random=raft.random)
        self.block_repair = BlockRepair(
            expected_hash=raft.log.expected_hash, held=raft.log.recent_block, random=raft.random
        )
        self._envelopes: list[Envelope] = []
        self._servings: list[ServeRequest] = []

    @property
    def peers(self) -> dict[MemberId, Member]:
        """The members to connect to, including recently removed members."""
        log = self._raft.log
        members = find_members(log, self._seeds, self._seeds_index)
        taken = {member.peer for member in members.values()}
        gone = log.roster.former(log.last_index).values()
        latest = [member for member, _ in sorted(gone, key=lambda one: one[1])[-MAX_FORMER:]]
        former = {member.public_key: member for member in latest if member.peer not in taken}
        peers = former | members
        peers.pop(self._raft.member, None)
        return peers

    @property
    def former_places(self) -> dict[MemberId, list[str]]:
        """The previous addresses of the `peers` that have moved."""
        return former_places(self._raft.log.roster, self.peers)

    @property
    def _is_behind_seeds(self) -> bool:
        return self._raft.log.commit_index < self._seeds_index

    @property
    def is_idle(self) -> bool:
        """True if there is nothing to fetch, repair or serve, which is the usual case."""
        raft = self._raft
        if self._envelopes or self._servings or not self.block_repair.is_idle:
            return False
        return self._catch_up.is_idle(raft.log.commit_index, raft.fetch_through, raft.leader)

    def note_members(self) -> bool:
        """Return True if the latest or the committed membership changed since the last call."""
        log = self._raft.log
        before, self._memberships = self._memberships, [log.roster.latest]
        if log.roster.latest_index > log.commit_index:
            self._memberships.append(log.roster.at(log.commit_index))
        return self._memberships != before

    def step(self, now_us: int) -> bool:
        """Append some received blocks and request more. Return True if more may be ready."""
        log, catch_up = self._raft.log, self._catch_up
        if self._raft.alarm is not None or self._catch_up.is_idle(
            log.commit_index, self._raft.fetch_through, self._raft.leader
        ):
            return False
        fetched = catch_up.take(log.commit_index, SLICE_BYTES)
        if fetched is not None:
            self._raft.take_fetched(fetched.term, fetched.first, fetched.blocks)
            if log.commit_index < fetched.last_index and self._raft.appends.is_postponed:
                catch_up.put_back(fetched, log.commit_index)
                fetched = None
            elif log.commit_index < fetched.last_index:
                catch_up.back_off(fetched.source, now_us)
        catch_up.target_index = max(catch_up.target_index, self._raft.fetch_through)
        has_room = (
            log.last_index - log.saved_index < MAX_UNSAVED_BLOCKS and not self._raft.is_disk_full
        )
        if self._raft.leadership is not None:
            catch_up.cancel()  # a leader has every committed block
        elif has_room:
            self._ask(now_us)
        return fetched is not None

    def wake_us(self, now_us: int) -> int:
        """Return the time at which the next timeout or backoff expires."""
        log, raft = self._raft.log, self._raft
        due_us = NEVER_US if self.block_repair.is_idle else self.block_repair.wake_us(now_us)
        if raft.alarm is not None or raft.leadership is not None:
            return due_us
        if self._catch_up.is_idle(log.commit_index, raft.fetch_through, raft.leader):
            return due_us
        return min(due_us, self._catch_up.wake_us(now_us))

    def receive(
        self,
        source: MemberId,
        message: BlocksRequest | BlocksReply | RepairRequest,
        now_us: int,
    ) -> None:
        """Dispatch a peer's request or reply."""
        match message:
            case BlocksRequest():
                self.on_request(source, message)
            case BlocksReply():
                self.on_reply(source, message, now_us)
            case RepairRequest():
                self.on_repair_request(source, message)

    def on_request(self, source: MemberId, request: BlocksRequest) -> None:
        """Serve committed blocks. A removed member receives blocks only up to its removal."""
        log = self._raft.log
        term, commit_index = self._raft.known_commits
        through = min(commit_index, log.saved_index)
        gone = log.roster.former(through).get(source)
        if gone is not None:
            through = gone[1]
        count = min(request.through, through) - request.first + 1
        if request.first < 1 or count < 1:
            reply = BlocksReply(term, request.first, through, ())
            self._envelopes.append(Envelope(source, Channel.CONTROL, reply))
        elif self._reading[source] < (1 if request == PROBE else MAX_SERVINGS):
            self._reading[source] += 1
            count = min(count, MAX_BULK_BLOCKS if request.is_bulk else MAX_RANGE_BLOCKS)
            self._servings.append(ServeRequest(source, request.first, count, term, through))

    def on_repair_request(self, source: MemberId, request: RepairRequest) -> None:
        """Serve one block by hash. It may be uncommitted, because the hash identifies it."""
        log = self._raft.log
        if source not in self._members or self._reading[source] >= MAX_SERVINGS:
            return
        term, commit_index = self._raft.known_commits
        if not 0 <= request.index <= log.saved_index:
            reply = BlocksReply(term, request.index, commit_index, ())
            self._envelopes.append(Envelope(source, Channel.CONTROL, reply))
            return
        self._reading[source] += 1
        self._servings.append(
            ServeRequest(source, request.index, 1, term, commit_index, request.hash)
        )

    def served(self, target: MemberId) -> None:
        """Record that a read for `target` has ended, successfully or not."""
        self._reading[target] -= 1

    def on_reply(self, source: MemberId, reply: BlocksReply, now_us: int) -> None:
        """Pass a reply to block repair if it matches a repair request, else to catch-up."""
        if self.block_repair.arrived(source, reply, now_us):
            return
        self._catch_up.arrived(source, reply, now_us)

    def mark_alive(self, peer: MemberId) -> None:
        """Record that a message from `peer` arrived."""
        self._catch_up.mark_alive(peer)

    def reachable(self, peer: MemberId) -> None:
        """Record that a connection to `peer` was established."""
        self._catch_up.reachable(peer)
        self.block_repair.reachable(peer)

    def unreachable(self, peer: MemberId) -> None:
        """Record that the connection to `peer` broke."""
        self._catch_up.unreachable(peer)

    def take_repairs(self, now_us: int) -> tuple[Block | Reread, ...]:
        """Queue the due repair requests, and return the blocks to write or reread."""
        if self.block_repair.is_idle:
            return ()
        peers = self._members - {self._raft.member}
        for target, request in self.block_repair.step(
            now_us, peers, last_index=self._raft.log.last_index
        ):
            self._envelopes.append(Envelope(target, Channel.CONTROL, request))
        return self.block_repair.take_repairs()

    def take_envelopes(self) -> list[Envelope]:
        """Return and clear the messages to send."""
        envelopes, self._envelopes = self._envelopes, []
        return envelopes

    def take_servings(self) -> tuple[ServeRequest, ...]:
        """Return and clear the ranges to read and send to peers."""
        servings, self._servings = tuple(self._servings), []
        return servings

    @property
    def _members(self) -> frozenset[MemberId]:
        """Both the latest and committed members, as fetched blocks can undo a pending change."""
        log = self._raft.log
        return log.roster.latest.keys | log.roster.at(log.commit_index).keys

    def _ask(self, now_us: int) -> None:
        log, keys = self._raft.log, self._members
        if self._is_behind_seeds or self._raft.leader is None:
            # Skip removed members: they have no newer blocks and are no longer trusted.
            keys |= self._seeds.keys() - log.roster.former(log.commit_index).keys()
        for target, request in self._catch_up.requests(
            now_us=now_us,
            commit_index=log.commit_index,
            leader=self._raft.leader,
            peers=keys - {self._raft.member},
        ):
            self._envelopes.append(Envelope(target, Channel.CONTROL, request))
