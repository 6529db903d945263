"""A walk of a few elections and changes, which starts in a running cluster.

Liveness is checked only in the state in which a walk ends. A long walk passes through many states
in which a majority could stall, but its later steps repair them.
"""

from collections.abc import Callable
from typing import Final

from bitnexus.cluster.simulation.walks.chains import NAMES
from bitnexus.cluster.simulation.walks.delivery import SECOND_US
from bitnexus.cluster.simulation.walks.untimed import UntimedWalk
from bitnexus.consensus.membership.changes import ChangeKind

_SETTLE_US: Final = 5 * SECOND_US
_MISSED_CHANGES: Final = 4


class ShortWalk(UntimedWalk):
    """In each step, a leader changes the membership or seals, and reaches only some members."""

    STEPS = 2
    SIZES = (2, 2, 3, 3, 3, 4, 4, 5)
    BARE_MAJORITIES = 1.0

    def weights(self) -> dict[Callable[[], None], int]:
        return {self.change: 3, self.seal_some: 1}

    def step(self) -> None:
        cluster = self.cluster
        if self.random.getrandbits(1):
            self.elect_among([name for name in cluster.up if name != cluster.leader])
        super().step()
        if (leader := cluster.leader) is not None:
            peers = [name for name in cluster.up if name != leader]
            reached = min(len(peers), self.random.choice((0, 1, 1, len(peers))))
            self.run_rounds([leader, *self.random.sample(peers, reached)])

    def begin(self) -> None:
        """Elect a leader, and give most clusters a read replica or a member that missed changes."""
        super().begin()
        self.cluster.run(_SETTLE_US, until=self._is_settled)
        self.random.choice((self._add_read_replica, self._change_without_member, lambda: None))()

    def _add_read_replica(self) -> None:
        cluster = self.cluster
        if cluster.leader is not None:
            name = NAMES[cluster.size]
            cluster.change(cluster.leader, ChangeKind.ADD, name)
            cluster.join(name, is_read_replica=True)
            cluster.run(_SETTLE_US, until=self._is_settled)

    def _change_without_member(self) -> None:
        """Crash a member, and let the others attempt several changes."""
        self.crash()
        for _ in range(_MISSED_CHANGES):
            self.cluster.run(self.cluster.config.election_max_us)
            self.change()
        self.cluster.run(self.cluster.config.election_max_us)

    def _is_settled(self) -> bool:
        """Return True if every member has acknowledged a leader's whole log."""
        name = self.cluster.leader
        if name is None:
            return False
        leader = self.cluster[name]
        assert leader.leadership is not None, "a leader has leader state"
        matches = [progress.match_index for progress in leader.leadership.followers.values()]
        return min(leader.log.commit_index, *matches) == leader.log.last_index
