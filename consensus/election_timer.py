"""Decides when a member campaigns, and whether it still counts its leader as alive.

Relies on the times of `RaftConfig`; time comes in as microseconds, randomness as a seeded source.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from random import Random

    from bitnexus.consensus.leadership import RaftConfig

NOT_STARTED: Final = -1


class ElectionTimer:
    """The election timeout of one member, and when it last heard from a leader."""

    def __init__(self, config: RaftConfig, random: Random) -> None:
        """Begins with the first `rest`."""
        self._config = config
        self._random = random
        self.due_us = NOT_STARTED
        self.heard_us = 0
        self._begun_us = 0

    @property
    def has_begun(self) -> bool:
        """Whether a timeout runs at all."""
        return self.due_us != NOT_STARTED

    def rest(self, now_us: int) -> None:
        """A fresh random timeout, so that split votes are rare (paper §5.2)."""
        if not self.has_begun:
            self._begun_us = now_us
        spread_us = self._config.election_max_us - self._config.election_min_us
        wait_us = self._config.election_min_us + self._random.randrange(spread_us)
        self.due_us = now_us + wait_us

    def heard(self, now_us: int) -> None:
        """The leader of this term has spoken."""
        self.heard_us = now_us
        self.rest(now_us)

    def trusts_leader(self, now_us: int) -> bool:
        """Whether the minimum election timeout since the leader's last word is not over."""
        return now_us - self.heard_us < self._config.election_min_us

    def begin_anew(self, now_us: int) -> None:
        """This member stepped down: until now there was a leader, though none was heard."""
        self._begun_us = now_us

    def lost_for_us(self, now_us: int) -> int:
        """How long there was no leader, as far as this member knows."""
        return now_us - max(self.heard_us, self._begun_us)

    def doubt(self, now_us: int) -> None:
        """Leader disconnected: drop leader stickiness and shorten the election timeout."""
        self.heard_us = now_us - self._config.election_min_us
        timeout_us = self._random.randrange(self._config.election_min_us // 3)
        self.due_us = min(self.due_us, now_us + timeout_us)

    def retry(self, now_us: int) -> None:
        """Nobody won a vote that could be won: the next one comes soon, at another time for each.

        A whole timeout would be waited for in vain, since no leader is there who might speak.
        """
        self.due_us = now_us + self._random.randrange(self._config.election_min_us)
