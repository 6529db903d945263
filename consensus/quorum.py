"""Majority quorums: their size, the index that a majority has reached, and vote counting.

Any two majorities of the same voters share a member (Raft paper §5.2). Every safety argument of the
core depends on this.
"""

from collections.abc import Collection

from bitnexus.consensus.messages import MemberId


def majority_of(voters: int) -> int:
    """Return the number of voters that form a majority."""
    assert voters > 0, "a cluster has at least one voter"
    return voters // 2 + 1


def majority_index(indexes: Collection[int]) -> int:
    """Return the highest index that a majority has reached, given one index per voter."""
    return sorted(indexes, reverse=True)[majority_of(len(indexes)) - 1]


class Poll:
    """The tally of one election. Each voter counts once, and a granted vote cannot be revoked."""

    def __init__(self, voters: Collection[MemberId]) -> None:
        self._voters = voters
        self._answers: dict[MemberId, bool] = {}

    def count(self, voter: MemberId, *, granted: bool) -> None:
        """Record one response. Responses from non-voters are ignored."""
        if voter in self._voters:
            self._answers[voter] = granted or self._answers.get(voter, False)

    @property
    def is_won(self) -> bool:
        """True if a majority of the voters have granted their votes."""
        return sum(self._answers.values()) >= majority_of(len(self._voters))

    @property
    def is_lost(self) -> bool:
        """True if so many voters have refused that a majority is no longer possible."""
        refusals = len(self._answers) - sum(self._answers.values())
        return len(self._voters) - refusals < majority_of(len(self._voters))
