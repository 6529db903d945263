"""What a node answers: receipts, refusals, statuses, and the errors of its Python interface.

Relies on the storage layer for places and for where a transaction names its user. The HTTP API,
the client and the command line translate these types and add none of their own.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum, unique
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from bitnexus.consensus.errors import PicklableError
from bitnexus.storage.index.recent import Place

if TYPE_CHECKING:
    from bitnexus.consensus.membership.members import Member


@unique
class Wait(StrEnum):
    """How long a submit waits: until the transaction is committed, or only until it is queued."""

    COMMITTED = "committed"
    ACCEPTED = "accepted"


@unique
class RefusalReason(StrEnum):
    """Why a transaction has no receipt."""

    CONFLICT = "conflict"
    """The id is in the chain with other content. Final."""
    QUEUE_FULL = "queue-full"
    """The leader's queue, or what this member may hold, is full: not taken. Retry later."""
    NO_SPACE = "no-space"
    """Disks are full: not taken. Retry later, or elsewhere."""
    UNKNOWN = "unknown"
    """No answer within the time allowed: it may be recorded. Retry with the same id."""
    UNAVAILABLE = "unavailable"
    """This node cannot answer: its chain is damaged."""


class Receipt(msgspec.Struct, frozen=True, gc=False):
    """Proof of commit: where a transaction stands in the chain.

    A msgspec struct, since one is made for each transaction: a quarter of a dataclass's time.
    """

    id: bytes
    index: int
    position: int
    block_hash: bytes
    timestamp_us: int


@dataclass(frozen=True, slots=True)
class Accepted:
    """A transaction that is queued and was not waited for."""

    id: bytes


@dataclass(frozen=True, slots=True)
class Refusal:
    """A transaction without a receipt, and why. `retry_after_s` is set where waiting helps."""

    id: bytes
    reason: RefusalReason
    detail: str
    retry_after_s: int | None = None


Outcome = Receipt | Accepted | Refusal


@unique
class TransactionState(StrEnum):
    """What this node knows of an id. `UNKNOWN` is no promise that it will never commit."""

    COMMITTED = "committed"
    PENDING = "pending"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class ReceiptStatus:
    """The answer to a receipt look-up; `receipt` is set exactly when committed."""

    state: TransactionState
    receipt: Receipt | None = None


class HistoryRow(msgspec.Struct, frozen=True):
    """One committed transaction of a user: its canonical bytes, its place and its block's time."""

    place: Place
    transaction: bytes
    timestamp_us: int


class Selection(msgspec.Struct, frozen=True):
    """Which of a user's transactions are asked for, and in which order."""

    user_id: str
    newest_first: bool
    after: Place | None = None
    """Only those strictly beyond this place, in their order."""
    until: Place | None = None
    """Only those strictly before this one."""
    kind: str | None = None


class HistoryPart(NamedTuple):
    """Some of the rows that were asked for, and where the rest begins."""

    rows: list[HistoryRow]
    after: Place | None
    """The place to go on after, though there may be no rows yet; None at the end."""


@unique
class MemberState(StrEnum):
    """How a member is, as far as this node has heard of it."""

    IN_STEP = "in step"
    BEHIND = "behind"
    """It has yet to apply what was committed more than a second ago."""
    SILENT = "silent"
    UNKNOWN = "unknown"
    """It has told nothing: it starts, or runs a version that does not tell."""


@dataclass(frozen=True, slots=True)
class MemberHealth:
    """How a member is, and what it last told of itself; None where it has told nothing."""

    state: MemberState
    silent_s: int | None = None
    applied_index: int | None = None
    behind_blocks: int | None = None
    disk_free_bytes: int | None = None
    disk_total_bytes: int | None = None
    alarms: tuple[str, ...] | None = None
    version: str | None = None


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """A member as this node sees it; `match_index` is known to the leader only.

    `role` is `leader`, `follower`, or `learner` for one that does not vote.
    """

    member: Member
    role: str
    match_index: int | None
    health: MemberHealth | None = None


@unique
class VerdictState(StrEnum):
    """Whether the cluster does its work."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    """It records, and a person should look at it."""
    DOWN = "down"
    """Nothing can be recorded now, as far as this node can tell."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The cluster in a few words, such as "All 3 nodes in sync"."""

    state: VerdictState
    text: str


@dataclass(frozen=True, slots=True)
class CheckpointStatus:
    """How far PostgreSQL has come, as the checkpointer of this node knows."""

    index: int
    """The last block there, whoever copied it; -1 for none."""
    lag_blocks: int
    rows_per_second: int
    """What this node copies; 0 where another does."""
    last_error: str | None
    """What went wrong last, until something goes well again."""


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The cluster as this node sees it. `leader` is a member's name, or None."""

    cluster_id: bytes
    incarnation: bytes
    """The last block that gave up a lost quorum, by its hash; the cluster id where there is none.

    Nodes of different incarnations never talk.
    """
    name: str
    node: str
    role: str
    leader: str | None
    term: int
    last_index: int
    commit_index: int
    applied_index: int
    catching_up_to: int | None
    """How far others have committed, where this node fetches what it lacks."""
    members: tuple[MemberStatus, ...]
    alarms: tuple[str, ...]
    checkpoint: CheckpointStatus | None = None
    """None where this node keeps no checkpoints."""
    verdict: Verdict | None = None
    transactions_per_second: tuple[float, ...] = ()
    """What this node applied: a mean for each ten seconds of the last ten minutes."""


class LedgerError(PicklableError):
    """Base of the errors of a node's Python interface."""


class NoLeaderError(LedgerError):
    """No leader confirmed within the time allowed: a read cannot be linearizable now."""


class UsersNotReadyError(LedgerError):
    """The list of users is not whole yet: the node is making it, beside its other work."""


class BehindError(LedgerError):
    """A block was not applied here within the time allowed: the node is behind, or all are."""


class UnknownChangeError(LedgerError):
    """A change of the membership of which this node cannot say that it holds.

    Either its fate is not known yet, and it may be made still; or another leader's blocks took its
    place in the chain, and it will not be. The message says which; the list of members is the
    truth.
    """


class LostChainError(LedgerError):
    """The chain of a node that has run before is gone, and with it its durable state."""


class RefusedError(LedgerError):
    """A transaction has no receipt; `refusal` says why and whether to retry with the same id."""

    def __init__(self, refusal: Refusal) -> None:
        super().__init__(f"{refusal.reason}: {refusal.detail}")
        self.refusal = refusal


class NodeFailedError(LedgerError):
    """The node has stopped itself: a failed disk or a broken invariant."""
