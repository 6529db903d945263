"""Decides when a learner has caught up enough to vote (dissertation §4.2.1).

The leader replicates to the learner in rounds. Each round sends the blocks that the log held when
the round began, and "if the last round lasts less than an election timeout, then the leader adds
the new server to the cluster".
"""

from dataclasses import dataclass


@dataclass(slots=True)
class Round:
    """A learner's current catch-up round, and whether its previous round finished quickly."""

    target_index: int
    began_us: int
    was_short: bool = False

    def acknowledged(
        self, match_index: int, *, last_index: int, now_us: int, within_us: int
    ) -> None:
        """Record an acknowledgement, and start the next round if it completes the current round.

        After a round shorter than `within_us`, so little remains that the learner would not delay
        commits as a voter. A round that leaves nothing to send also counts as short, because an
        idle cluster would produce no acknowledgement to end the next round.
        """
        if match_index < self.target_index:
            return
        self.was_short = now_us - self.began_us < within_us or match_index == last_index
        self.target_index = last_index
        self.began_us = now_us

    def is_near(self, match_index: int, *, now_us: int, within_us: int) -> bool:
        """Return True if the learner's last catch-up round was quick and this one is not late."""
        is_on_time = match_index >= self.target_index or now_us - self.began_us < within_us
        return self.was_short and is_on_time
