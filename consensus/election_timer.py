"""The election timer, which decides when a member campaigns and whether its leader is alive."""

from random import Random
from typing import Final

from bitnexus.consensus.leadership import RaftConfig

NOT_STARTED: Final = -1


class ElectionTimer:
    """One member's election timeout and the time of its last contact with a leader."""

    def __init__(self, config: RaftConfig, random: Random) -> None:
        """Create a stopped timer. The first call to `reset` starts it."""
        self._config = config
        self._random = random
        self.due_us = NOT_STARTED
        self.contact_us = 0
        self._begun_us = 0

    @property
    def has_begun(self) -> bool:
        """True if the timer has been started."""
        return self.due_us != NOT_STARTED

    def reset(self, now_us: int) -> None:
        """Restart the timer with a random timeout, so that split votes are rare (paper §5.2)."""
        if not self.has_begun:
            self._begun_us = now_us
        spread_us = self._config.election_max_us - self._config.election_min_us
        wait_us = self._config.election_min_us + self._random.randrange(spread_us)
        self.due_us = now_us + wait_us

    def record_contact(self, now_us: int) -> None:
        """Record a message from the current leader and restart the timer."""
        self.contact_us = now_us
        self.reset(now_us)

    def trusts_leader(self, now_us: int) -> bool:
        """Return True if the leader was last seen less than the minimum election timeout ago."""
        return now_us - self.contact_us < self._config.election_min_us

    def stepped_down(self, now_us: int) -> None:
        """Start the leaderless period now, because this member has just stepped down."""
        self._begun_us = now_us

    def leaderless_us(self, now_us: int) -> int:
        """Return how long this member has been without a leader."""
        return now_us - max(self.contact_us, self._begun_us)

    def leader_disconnected(self, now_us: int) -> None:
        """Stop treating the leader as alive, and shorten the election timeout."""
        self.contact_us = now_us - self._config.election_min_us
        timeout_us = self._random.randrange(self._config.election_min_us // 3)
        self.due_us = min(self.due_us, now_us + timeout_us)

    def retry(self, now_us: int) -> None:
        """Schedule an early, randomized retry after a split vote.

        Waiting a full timeout is pointless, because the term has no leader to wait for.
        """
        self.due_us = now_us + self._random.randrange(self._config.election_min_us)
