"""One machine of a `Network`: its disk, its member, and the checks that need only this machine.

A member may send only state that survives a crash, and a confirmed read must include every earlier
commit.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from bitnexus.consensus.messages import (
    AppendReply,
    PreVoteReply,
    PreVoteRequest,
    VoteReply,
    VoteRequest,
)
from tests.consensus.raft_chains import member_id, name_of
from tests.consensus.raft_delivery import describe

if TYPE_CHECKING:
    from bitnexus.consensus.block import Block
    from bitnexus.consensus.raft import Raft
    from bitnexus.consensus.ready import Save
    from tests.consensus.raft_chains import DurableChain


@dataclass(slots=True)
class Host:
    """One member's machine: its disk, and the `Raft` that runs while `raft` is not None."""

    name: str
    chain: DurableChain
    raft: Raft | None = None
    starts: int = 0
    save: Save | None = None
    save_due_us: int = 0
    start_applied: int = 0
    applied: list[Block] = field(default_factory=list)
    reads: dict[int, int | None] = field(default_factory=dict)
    read_floors: dict[int, int] = field(default_factory=dict)

    @property
    def running(self):
        """The running member, which must not be crashed."""
        assert self.raft is not None, f"{self.name} is down"
        return self.raft

    @property
    def applied_index(self):
        """The index of the last block that this member released to be applied."""
        return self.start_applied + len(self.applied)

    def check_before_send(self, message, target):
        """Asserts that a message reveals only durable state (paper, figure 2)."""
        durable = self.chain.hard_state
        match message:
            case PreVoteRequest():
                assert message.term <= durable.term + 1
                return
            case PreVoteReply(granted=True):
                return
            case VoteRequest():
                assert durable.vote == member_id(self.name), "it asks before it voted for itself"
            case VoteReply(granted=True):
                assert durable.vote == target, "it has not saved that vote"
            case AppendReply():
                last_index = self.chain.last_index
                assert message.match_index <= last_index, "it acknowledges what is not on its disk"
            case _:
                pass
        assert message.term == durable.term, f"{describe(message)} speaks of an unsaved term"

    def check_read(self, token, read_index, *, commit_index):
        """Asserts that a read includes all earlier commits, and nothing uncommitted."""
        assert token not in self.reads, "a read is answered once"
        self.reads[token] = read_index
        if read_index is not None:
            floor = self.read_floors[token]
            assert read_index >= floor, f"a read at {read_index} misses block {floor}"
            assert read_index <= commit_index, "nobody committed that much"


def describe_save(save):
    """Formats a save for the trace."""
    state = save.hard_state
    vote = "nobody" if state.vote is None else name_of(state.vote)
    parts = [f"term {state.term}, vote {vote}, commit {state.commit_index}"]
    if save.truncate_from is not None:
        parts.append(f"truncates from {save.truncate_from}")
    if save.blocks:
        parts.append(f"blocks {' '.join(f'{block.index}/{block.term}' for block in save.blocks)}")
    return "; ".join(parts)
