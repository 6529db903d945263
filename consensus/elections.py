"""Rules of elections that need no state: which terms are believed, which requests are disruptive.

A member campaigns, votes and changes its role in `consensus.raft`.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Final

from bitnexus.consensus.messages import PreVoteRequest, VoteRequest

if TYPE_CHECKING:
    from bitnexus.consensus.messages import RaftMessage

LEARNER_TIMEOUT_FACTOR: Final = 10
"""After so many of the longest election timeouts without a leader a learner asks for votes."""
FAR_TERM: Final = 3 << 61
"""No term beyond is believed unless so many elections may have led to it from ours.

Terms spread and never fall. By a single message whoever lies, or has a rotten bit in memory, would
bring them to the greatest number there is, after which nobody is elected any more. Below this one
there is room, and a member that is far ahead must be followed, or it would be lost.
"""
MAX_TERMS_AHEAD: Final = 1 << 20
"""A week of elections without a pause."""


def later_term(ours: int, told: int) -> int:
    """The later of two terms; ours where the one that was told of is out of reach."""
    return told if ours < told <= max(ours, FAR_TERM) + MAX_TERMS_AHEAD else ours


def disturbs(message: RaftMessage) -> bool:
    """Whether a message asks for an election that a living leader has not asked for itself."""
    if isinstance(message, VoteRequest):
        return not message.transfer
    return isinstance(message, PreVoteRequest)


def __getattr__(name: str) -> object:
    """`Elector` is a former name of `Raft`."""
    if name == "Elector":
        return import_module("bitnexus.consensus.raft").Raft
    raise AttributeError(name)
