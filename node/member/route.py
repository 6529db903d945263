"""The interface through which a member passes its own clients' transactions to the leader.

A route serves one leader in one term, and is replaced when either changes. The leader's route is
its `Intake`, and a follower's route is its `Forwarding`. `PendingSubmissions` keeps the bytes of
every unsettled transaction, so a route may lose anything that it holds.
"""

from collections.abc import Mapping, Sequence

from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.member.pending_submissions import Submission


class Route:
    """The route while no leader is known. It sends nothing, because the next route gets all ids."""

    is_local = False
    """True if the route ends in this member's own mempool."""
    pipeline_blocks = 0
    """The uncommitted blocks whose transactions may be pending in addition to the queue's limit."""

    @property
    def transit_us(self) -> int:
        """How long a sent transaction may make no progress before it counts as lost."""
        return NEVER_US

    def has_room_for_batch(self, _size_bytes: int, _count: int, /) -> bool:
        """Return True if `send_batch` would now accept a batch of this size."""
        return True

    def note_arrivals(self, count: int, now_us: int, *, is_group: bool = False) -> None:
        """Record that this member has accepted `count` transactions."""

    def send_new(self, _transactions: dict[bytes, bytes], _authors: Mapping[bytes, str], /) -> bool:
        """Send all of these transactions, which are about to become pending, or return False."""
        return True

    def resend(self, _ids: Sequence[bytes], /) -> bool:
        """Send pending transactions again. Return False if some of them did not fit."""
        return True

    def send_batch(self, _batch: Submission, /) -> bool:
        """Send all unsettled transactions of an ordered batch, or return False."""
        return True

    def flush(self) -> bool:
        """Turn waiting transactions into messages. Return True if more remain."""
        return False

    def discard_unsent(self) -> None:
        """Forget the transactions that wait for `flush`."""
