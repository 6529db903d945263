"""Stateless election rules: which terms are plausible and which requests are disruptive.

Campaigning, voting and role changes are in `consensus.raft`.
"""

from typing import Final

from bitnexus.consensus.messages import PreVoteRequest, RaftMessage, VoteRequest

LEARNER_TIMEOUT_FACTOR: Final = 10
"""The number of maximum election timeouts without a leader after which a learner campaigns."""
FAR_TERM: Final = 3 << 61
"""The threshold above which a received term is checked for plausibility.

A term is rejected if it exceeds both this value and the local term by more than `MAX_TERMS_AHEAD`.
Terms propagate and never decrease, so one malicious or corrupt message could otherwise raise the
term to the maximum integer and prevent all further elections. Lower terms leave enough headroom and
are always accepted, because a member that is far ahead could otherwise never rejoin.
"""
MAX_TERMS_AHEAD: Final = 1 << 20
"""The largest accepted term increase above `FAR_TERM`: about a week of continuous elections."""


def later_term(ours: int, received: int) -> int:
    """Return the later of two terms, or `ours` if `received` is implausibly high."""
    return received if ours < received <= max(ours, FAR_TERM) + MAX_TERMS_AHEAD else ours


def is_disruptive(message: RaftMessage) -> bool:
    """Return True for a vote or pre-vote request that is not part of a leadership transfer."""
    if isinstance(message, VoteRequest):
        return not message.transfer
    return isinstance(message, PreVoteRequest)
