"""One machine of a `RaftCluster`: its disk, its member, and the checks that need only this machine.

A member may send only state that survives a crash, and a confirmed read must include every earlier
commit.
"""

from dataclasses import dataclass, field
from enum import StrEnum, unique

from bitnexus.cluster.simulation.walks.chains import DurableChain, member_id, name_of
from bitnexus.cluster.simulation.walks.delivery import describe
from bitnexus.consensus.block import Block
from bitnexus.consensus.membership.changes import may_use_reserve
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.messages import (
    AppendReply,
    MemberId,
    PreVoteReply,
    PreVoteRequest,
    RaftMessage,
    VoteReply,
    VoteRequest,
)
from bitnexus.consensus.raft import Raft
from bitnexus.consensus.ready import Save
from bitnexus.node.member.peer_discovery import find_members


@unique
class Space(StrEnum):
    """The free space of a disk."""

    AMPLE = "ample space"
    RESERVE = "only its reserve"
    NONE = "no space"


@dataclass(slots=True)
class Host:
    """One member's machine: its disk, and the `Raft` that runs while `raft` is not None."""

    name: str
    chain: DurableChain
    seeds: dict[MemberId, Member] = field(default_factory=dict)
    """The members in the invitation of a new machine, as of block `seeds_index`."""
    seeds_index: int = 0
    is_read_replica: bool = False
    space: Space = Space.AMPLE
    raft: Raft | None = None
    starts: int = 0
    save: Save | None = None
    save_due_us: int = 0
    start_applied: int = 0
    applied: list[Block] = field(default_factory=list)
    reads: dict[int, int | None] = field(default_factory=dict)
    read_floors: dict[int, int] = field(default_factory=dict)

    @property
    def running(self) -> Raft:
        assert self.raft is not None, f"{self.name} is down"
        return self.raft

    @property
    def applied_index(self) -> int:
        """The index of the last block that this member released to be applied."""
        return self.start_applied + len(self.applied)

    def has_space_for(self, save: Save) -> bool:
        if self.space is Space.RESERVE:
            return may_use_reserve(save.blocks)
        return self.space is Space.AMPLE

    def contacts(self, peer: str) -> bool:
        """Return True if this member's chain or its invitation names `peer` as a member."""
        log = self.running.log
        key = member_id(peer)
        if key in log.roster.latest.keys:
            return True
        return key in find_members(log, self.seeds, self.seeds_index)

    def accepts(self, peer: str) -> bool:
        """Return True if a node would accept a connection from `peer`, which may be removed."""
        log = self.running.log
        return self.contacts(peer) or member_id(peer) in log.roster.former(log.last_index)

    def check_before_send(self, message: RaftMessage, target: MemberId) -> None:
        """Assert that a message reveals only durable state (paper, figure 2)."""
        durable = self.chain.hard_state
        match message:
            case PreVoteRequest():
                assert message.term <= durable.term + 1, "a pre-vote follows an unsaved term"
                return
            case PreVoteReply(granted=True):
                return
            case VoteRequest():
                assert durable.vote == member_id(self.name), "a candidate's own vote is unsaved"
            case VoteReply(granted=True):
                assert durable.vote == target, "a granted vote is unsaved"
            case AppendReply():
                last_index = self.chain.last_index
                assert message.match_index <= last_index, "an acknowledged block is unsaved"
            case _:
                pass
        assert message.term == durable.term, f"{describe(message)} has an unsaved term"

    def check_read(self, token: int, read_index: int | None, *, commit_index: int) -> None:
        """Assert that a read includes all earlier commits, and nothing uncommitted."""
        assert token not in self.reads, f"read {token} has two results"
        self.reads[token] = read_index
        if read_index is not None:
            floor = self.read_floors[token]
            assert read_index >= floor, f"a read at {read_index} misses block {floor}"
            assert read_index <= commit_index, f"a read includes the uncommitted block {read_index}"


def describe_save(save: Save) -> str:
    state = save.hard_state
    vote = "nobody" if state.vote is None else name_of(state.vote)
    parts = [f"term {state.term}, vote {vote}, commit {state.commit_index}"]
    if save.truncate_from is not None:
        parts.append(f"truncates from {save.truncate_from}")
    if save.blocks:
        parts.append(f"blocks {' '.join(f'{block.index}/{block.term}' for block in save.blocks)}")
    return "; ".join(parts)
