"""Every JSON shape of the HTTP API, one frozen struct each: what is sent, read and documented.

The server encodes them, the client decodes them, and OpenAPI is made from them. Hashes, keys and
signatures are lower-case hex, ids are UUID text, times are RFC 3339 in UTC with microseconds.
Relies on msgspec, and on the core's limits for what the documents promise.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal
from uuid import UUID

import msgspec
from msgspec import UNSET, Meta, UnsetType

from bitnexus.consensus.membership.rules import MAX_ADDRESS_BYTES, ChangeRefusal
from bitnexus.consensus.transaction import MAX_KIND_BYTES, MAX_USER_ID_BYTES
from bitnexus.node.json_types import Hash, Index, Position, Shape, TransactionId

MAX_TIMEOUT_MS: Final = 60_000
"""The longest a call may ask a node to wait."""

_TIME = Meta(
    description="RFC 3339, in UTC, with microseconds", extra_json_schema={"format": "date-time"}
)
_KEY = Meta(
    min_length=1,
    description="An idempotency key. The id is derived from `user_id` and this key",
)

Time = Annotated[str, _TIME]
UserId = Annotated[
    str, Meta(min_length=1, description=f"Whose it is: 1 to {MAX_USER_ID_BYTES} bytes of UTF-8")
]
Kind = Annotated[
    str, Meta(min_length=1, description=f"What it is: 1 to {MAX_KIND_BYTES} bytes of UTF-8")
]
Payload = Annotated[
    Any,
    Meta(
        description="Any JSON value, nested at most 32 deep: integers of 64 bits, finite numbers,"
        " text without NUL, no key twice"
    ),
]


MemberName = Annotated[str, Meta(pattern="^[a-z0-9-]{1,63}$", description="The member's name")]
Address = Annotated[
    str, Meta(max_length=MAX_ADDRESS_BYTES, description="host:port; an IPv6 host in brackets")
]
ChangeReason = Annotated[
    str, Meta(description=f"Why a change is not made: {', '.join(ChangeRefusal)}")
]


class NewTransaction(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A transaction to record. Its id makes a retry safe; the node makes a UUIDv7 without one."""

    user_id: UserId
    kind: Kind
    payload: Payload
    id: UUID | UnsetType | None = UNSET
    key: Annotated[str, _KEY] | UnsetType | None = UNSET


class NewBatch(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Transactions to record in one request, at most 10,000 or 8 MiB of them."""

    transactions: Annotated[list[NewTransaction], Meta(min_length=1, max_length=10_000)]


class Fault(Shape, frozen=True, kw_only=True):
    """One thing that is wrong: where, as `$.transactions[3].payload.memo`, and what."""

    path: str
    detail: str


class Problem(Shape, frozen=True, kw_only=True, omit_defaults=True):
    """Problem details (RFC 9457): why a request, or one transaction of it, was refused."""

    type: str
    title: str
    status: int
    detail: str
    errors: tuple[Fault, ...] = ()
    reason: ChangeReason | None = None
    id: TransactionId | None = None
    retry_after_s: int | None = None


class Receipt(Shape, frozen=True, kw_only=True):
    """Proof of commit: where a transaction stands in the chain."""

    id: TransactionId
    index: Index
    position: Position
    block_hash: Hash
    timestamp: Time


class Pending(Shape, frozen=True, kw_only=True):
    """A transaction that was queued and not waited for."""

    id: TransactionId
    status: Literal["pending"]


class BatchEntry(Shape, frozen=True, kw_only=True):
    """The outcome of one transaction of a batch.

    A committed transaction has the fields of a receipt. A failed transaction has `type` and the
    other fields of a problem. A queued transaction has the `status` "pending".
    """

    id: TransactionId
    index: Index | UnsetType = UNSET
    position: Position | UnsetType = UNSET
    block_hash: Hash | UnsetType = UNSET
    timestamp: Time | UnsetType = UNSET
    type: str | UnsetType = UNSET
    title: str | UnsetType = UNSET
    status: Annotated[Any, Meta(description='The HTTP status of a problem, or "pending"')] = UNSET
    detail: str | UnsetType = UNSET
    retry_after_s: int | UnsetType = UNSET


_OUTCOME = Meta(extra_json_schema={"$ref": "#/components/schemas/BatchEntry"})


class BatchAnswer(Shape, frozen=True, kw_only=True):
    """What became of each transaction of a batch, in the order sent."""

    # msgspec tells structs of a union apart by a tag, and these have none: see `read_outcome`.
    receipts: list[Annotated[Any, _OUTCOME]]


class BatchRefusal(Problem, frozen=True, kw_only=True, omit_defaults=True):
    """A problem that every transaction of a batch has, with the problem of each."""

    receipts: list[Problem] = []  # noqa: RUF012 - msgspec copies it


class RecordedTransaction(Shape, frozen=True, kw_only=True):
    """A transaction within its block."""

    id: TransactionId
    user_id: UserId
    kind: Kind
    payload: Payload


class HistoryItem(RecordedTransaction, frozen=True, kw_only=True):
    """One committed transaction of a user."""

    index: Index
    position: Position
    timestamp: Time


class HistoryPage(Shape, frozen=True, kw_only=True):
    """A page of a user's transactions. `next` is what `after` takes to read on, null at the end."""

    transactions: list[HistoryItem]
    next: str | None
    read_index: Index


class Total(Shape, frozen=True, kw_only=True):
    """The sum of a user's amounts of one kind and currency."""

    kind: str
    currency: Annotated[str, Meta(description="null for amounts that name none")] | None
    amount: Annotated[
        str, Meta(pattern=r"^-?[0-9]+(\.[0-9]+)?$", description="Exact, with all its digits")
    ]
    transactions: Annotated[int, Meta(ge=1, description="How many are in the sum")]


class TotalsPage(Shape, frozen=True, kw_only=True):
    """A user's sums, of transactions through block `read_index`.

    `without_amount` counts transactions that are in no sum: they have no amount, or one that is not
    exact. `next` is null unless a `limit` was asked for, and more transactions follow.
    """

    user_id: str
    totals: list[Total]
    without_amount: Annotated[int, Meta(ge=0)]
    next: str | None
    read_index: Index


class User(Shape, frozen=True, kw_only=True):
    """Somebody of whom a transaction is recorded."""

    user_id: str


class UserPage(Shape, frozen=True, kw_only=True):
    """A page of users in the order of their names. `next` is what `after` takes to read on."""

    users: list[User]
    next: str | None
    read_index: Index


class ReceiptLookup(Shape, frozen=True, kw_only=True, omit_defaults=True):
    """What is known of an id; `receipt` is there exactly when it is committed."""

    status: Literal["committed", "pending", "unknown"]
    receipt: Receipt | UnsetType = UNSET


class BlockSummary(Shape, frozen=True, kw_only=True):
    """A block without its transactions: the header's fields by name, and what is beside it."""

    version: int
    cluster_id: Hash
    index: Index
    term: Annotated[int, Meta(ge=0)]
    previous_hash: Hash
    transactions_root: Hash
    transaction_count: Annotated[int, Meta(ge=0)]
    history_root: Hash
    timestamp_us: Annotated[int, Meta(ge=0)]
    timestamp: Time
    sealer: Hash
    nonce: Annotated[
        int,
        Meta(
            ge=0,
            description="64 bits without a sign: `nonce_text` has it where numbers lose digits",
            extra_json_schema={"format": "uint64"},
        ),
    ]
    nonce_text: Annotated[str, Meta(pattern="^[0-9]{0,20}$", description="The nonce as text")] = ""
    hash: Hash
    signature: Annotated[str, Meta(pattern="^[0-9a-f]{128}$", description="64 bytes in hex")]
    size_bytes: Annotated[int, Meta(ge=0)]


class BlockDetail(BlockSummary, frozen=True, kw_only=True):
    """A block with its transactions."""

    transactions: list[RecordedTransaction]


class FilteredBlock(Shape, frozen=True, kw_only=True):
    """The transactions of one block that match a filter. A progress mark has no transactions."""

    index: Index
    hash: Hash
    timestamp: Time
    transactions: list[HistoryItem]


class BlockPage(Shape, frozen=True, kw_only=True):
    """Blocks in ascending order. `last_index` is the last that is committed on this node."""

    blocks: list[BlockSummary]
    last_index: Index


class MemberState(Shape, frozen=True, kw_only=True, omit_defaults=True):
    """A member as the node sees it; only the leader knows `match_index`."""

    name: str
    public_key: Hash
    role: Annotated[
        str, Meta(description="leader, follower, or learner for one that does not vote yet")
    ]
    peer: str
    http: str
    match_index: int | UnsetType = UNSET
    state: (
        Annotated[str, Meta(description="in step, behind, silent, or unknown: it has told nothing")]
        | None
    ) = None
    silent_s: Annotated[int, Meta(ge=0, description="Seconds since it was heard")] | None = None
    applied_index: Annotated[int, Meta(ge=0, description="As it last told")] | None = None
    behind_blocks: (
        Annotated[int, Meta(ge=0, description="What it lacks of all that is a second old")] | None
    ) = None
    disk_free_bytes: Annotated[int, Meta(ge=0)] | None = None
    disk_total_bytes: Annotated[int, Meta(ge=0)] | None = None
    alarms: Annotated[list[str], Meta(description="Its own, as it last told")] | None = None
    version: str | None = None


class MemberList(Shape, frozen=True, kw_only=True):
    """The members as the node sees them, by name in ascending order."""

    node: str
    leader: str | None
    members: list[MemberState]


class NewMember(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A member to add: what `bitnexus node init` writes into `member.json`."""

    name: MemberName
    public_key: Hash
    peer: Address
    http: Address


class NewAddresses(
    Shape, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """Where a member is from now on; what is left out stays, and one of them must be there."""

    peer: Address | UnsetType = UNSET
    http: Address | UnsetType = UNSET


class MembersChanged(Shape, frozen=True, kw_only=True):
    """A change of the members that is committed: the block that records it, and all members."""

    index: Index
    block_hash: Hash
    members: list[MemberState]


class Handover(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Who is to lead: the voter `to`, or whoever is closest."""

    to: MemberName | UnsetType = UNSET


class NewLeader(Shape, frozen=True, kw_only=True):
    """Who leads after a transfer of leadership."""

    leader: str


class Checkpoint(Shape, frozen=True, kw_only=True):
    """How far PostgreSQL has come, as the node knows."""

    index: Annotated[int, Meta(ge=-1, description="The last block there; -1 for none")]
    lag_blocks: Annotated[int, Meta(ge=0, description="Blocks applied here and not known there")]
    rows_per_second: Annotated[
        int, Meta(ge=0, description="Transactions that this node copies; 0 where another does")
    ]
    last_error: Annotated[str, Meta(description="Until something goes well again")] | None


class Verdict(Shape, frozen=True, kw_only=True):
    """The cluster in a few words, as the node sees it."""

    state: Annotated[
        str,
        Meta(description="healthy; degraded: look at it; down: nothing can be recorded now"),
    ]
    text: str


class Cluster(Shape, frozen=True, kw_only=True):
    """The cluster as the node sees it."""

    cluster_id: Hash
    incarnation: Hash
    name: str
    node: str
    role: str
    leader: str | None
    term: int
    last_index: Index
    commit_index: Index
    applied_index: Index
    catching_up_to: (
        Annotated[int, Meta(description="How far others have committed, while it fetches blocks")]
        | None
    ) = None
    members: list[MemberState]
    alarms: list[str]
    checkpoint: Checkpoint | None = None
    version: Annotated[str, Meta(description="What the node runs; 0.1 did not tell")] | None = None
    verdict: Verdict | None = None
    transactions_per_second: Annotated[
        list[Annotated[float, Meta(extra_json_schema={"format": "double"})]],
        Meta(
            max_length=60,
            description="Means of 10 s each, of the last 10 minutes, as the node applied them",
        ),
    ] = msgspec.field(default_factory=list)


def read_outcome(document: object) -> Receipt | Pending | Problem:
    """Return the shape of one entry of a batch's `receipts`; raises msgspec.ValidationError."""
    members = document if isinstance(document, dict) else {}
    if "block_hash" in members:
        return msgspec.convert(document, Receipt)
    if "type" in members:
        return msgspec.convert(document, Problem)
    return msgspec.convert(document, Pending)


class Health(Shape, frozen=True, kw_only=True):
    """Whether a node lives, or is ready to serve."""

    status: Literal["live", "ready"]
