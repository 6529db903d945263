"""The JSON schemas of the HTTP API, as frozen structs shared by server, client and OpenAPI.

Hashes, keys and signatures are lower-case hex. Ids are UUID strings. Times are RFC 3339 in UTC with
microseconds.
"""

from typing import TYPE_CHECKING, Annotated, Any, Final, Literal
from uuid import UUID

import msgspec
from msgspec import UNSET, Meta, UnsetType

from bitnexus.consensus.membership.rules import MAX_ADDRESS_BYTES, ChangeRefusal
from bitnexus.consensus.transaction import MAX_KIND_BYTES, MAX_USER_ID_BYTES
from bitnexus.node.protocol.account_types import Account, PeriodLock, Transfer
from bitnexus.node.protocol.input.identifiers import IdLike
from bitnexus.node.protocol.json_types import (
    Author,
    Hash,
    Index,
    Payload,
    Position,
    Shape,
    Signatures,
    Time,
    Timestamped,
    TransactionId,
)
from bitnexus.node.protocol.token_types import TOKEN_REFUSALS

if TYPE_CHECKING:
    _Id = IdLike
else:  # the clients convert the other forms before they encode a request
    _Id = UUID

MAX_TIMEOUT_MS: Final = 60_000
"""The largest `timeout_ms` that a request may specify."""

_KEY = Meta(
    min_length=1,
    description="An idempotency key. The id is derived from `user_id` and this key",
)

UserId = Annotated[
    str, Meta(min_length=1, description=f"The user id: 1 to {MAX_USER_ID_BYTES} bytes of UTF-8")
]
Kind = Annotated[
    str,
    Meta(min_length=1, description=f"The transaction type: 1 to {MAX_KIND_BYTES} bytes of UTF-8"),
]


MemberName = Annotated[str, Meta(pattern="^[a-z0-9-]{1,63}$", description="The member's name")]
Address = Annotated[
    str,
    Meta(max_length=MAX_ADDRESS_BYTES, description="host:port; put an IPv6 address in brackets"),
]
Reason = Annotated[
    str,
    Meta(
        description="Why an operation was declined, such as insufficient_funds, or why a cluster"
        f" change was rejected ({', '.join([*ChangeRefusal, *TOKEN_REFUSALS])})"
    ),
]
_IF_LAST = Meta(
    description="Record only if this id is the user's newest record. null: only if there is none"
)


class NewTransaction(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A transaction to record. Set `id` or `key` for safe retries. The default id is a UUIDv7."""

    user_id: UserId
    kind: Kind
    payload: Payload
    id: _Id | UnsetType | None = UNSET
    key: Annotated[str, _KEY] | UnsetType | None = UNSET
    if_last: Annotated[_Id, _IF_LAST] | UnsetType | None = UNSET
    signatures: Signatures | UnsetType | None = UNSET


class NewBatch(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Transactions to record in one request: at most 10,000 transactions and 8 MiB."""

    transactions: Annotated[list[NewTransaction], Meta(min_length=1, max_length=10_000)]


class Fault(Shape, frozen=True, kw_only=True):
    """One validation error. `path` locates the field, as in `$.transactions[3].payload.memo`."""

    path: str
    detail: str


class Problem(Shape, frozen=True, kw_only=True, omit_defaults=True):
    """Problem details (RFC 9457) for a failed request or a failed transaction of a batch."""

    type: str
    title: str
    status: int
    detail: str
    errors: tuple[Fault, ...] = ()
    reason: Reason | None = None
    id: TransactionId | None = None
    retry_after_s: int | None = None
    account: Annotated[str, Meta(description="The account that caused a decline")] | None = None
    available: Annotated[str, Meta(description="That account's available amount")] | None = None
    last: Annotated[str, Meta(description="The user's newest record")] | UnsetType | None = UNSET


class Receipt(Shape, Timestamped, frozen=True, kw_only=True):
    """Confirms that a transaction is committed, and gives its block and position."""

    id: TransactionId
    index: Index
    position: Position
    block_hash: Hash
    timestamp: Time


class Pending(Shape, frozen=True, kw_only=True):
    """A transaction that is queued but not yet known to be committed."""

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
    reason: Reason | UnsetType = UNSET
    last: str | UnsetType | None = UNSET


_OUTCOME = Meta(extra_json_schema={"$ref": "#/components/schemas/BatchEntry"})


class BatchAnswer(Shape, frozen=True, kw_only=True):
    """The outcome of each transaction of a batch, in request order."""

    # msgspec needs a tag to decode a union of structs, and these have none. See `read_outcome`.
    receipts: list[Annotated[Any, _OUTCOME]]


class ReceiptsProblem(Problem, frozen=True, kw_only=True, omit_defaults=True):
    """A problem. If records of a batch have failed, it also has the outcome of each record."""

    receipts: list[Annotated[Any, _OUTCOME]] = []  # noqa: RUF012 - msgspec copies it


class RecordedTransaction(Shape, frozen=True, kw_only=True, omit_defaults=True):
    """A transaction as it is listed in a block. Only a conditional or signed one has an author."""

    id: TransactionId
    user_id: UserId
    kind: Kind
    payload: Payload
    signers: Annotated[
        tuple[Hash, ...], Meta(description="The public keys that signed. Absent if it is unsigned")
    ] = ()
    author: Author | None = None


class HistoryItem(RecordedTransaction, Timestamped, frozen=True, kw_only=True):
    """One committed transaction of a user."""

    index: Index
    position: Position
    timestamp: Time


_AccountNotice = Annotated[
    str,
    Meta(
        description="Set if no record was found and an account has the user's name. It names the"
        " route that lists the account's transfers"
    ),
]


class HistoryPage(Shape, frozen=True, kw_only=True):
    """A page of a user's transactions. Pass `next` as `after` until `next` is null."""

    transactions: list[HistoryItem]
    next: str | None
    read_index: Index
    notice: _AccountNotice | UnsetType = UNSET


class Total(Shape, frozen=True, kw_only=True):
    """The sum of a user's amounts of one kind and currency."""

    kind: str
    currency: Annotated[str, Meta(description="null for amounts without a currency")] | None
    amount: Annotated[
        str, Meta(pattern=r"^-?[0-9]+(\.[0-9]+)?$", description="The exact sum as a decimal string")
    ]
    transactions: Annotated[int, Meta(ge=1, description="The number of transactions summed")]


class TotalsPage(Shape, frozen=True, kw_only=True):
    """A user's totals over the transactions up to and including block `read_index`.

    `without_amount` counts the transactions that have no exact amount and are not in any total.
    `next` is null unless the request set `limit` and more transactions follow.
    """

    user_id: str
    totals: list[Total]
    without_amount: Annotated[int, Meta(ge=0)]
    next: str | None
    read_index: Index
    notice: _AccountNotice | UnsetType = UNSET


class User(Shape, frozen=True, kw_only=True):
    """A user who has at least one committed transaction."""

    user_id: str


class UserPage(Shape, frozen=True, kw_only=True):
    """A page of users, sorted by id. Pass `next` as `after` to get the next page."""

    users: list[User]
    next: str | None
    read_index: Index


class ReceiptLookup(Shape, frozen=True, kw_only=True, omit_defaults=True):
    """The status of a transaction. `receipt` is present only if it is committed."""

    status: Literal["committed", "pending", "unknown"]
    receipt: Receipt | UnsetType = UNSET


class BlockSummary(Shape, Timestamped, frozen=True, kw_only=True):
    """A block's header fields, hash, signature and size, without its transactions."""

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
            description="Unsigned 64-bit integer. Use `nonce_text` if your parser rounds it",
            extra_json_schema={"format": "uint64"},
        ),
    ]
    nonce_text: Annotated[str, Meta(pattern="^[0-9]{0,20}$", description="The nonce as text")] = ""
    hash: Hash
    signature: Annotated[str, Meta(pattern="^[0-9a-f]{128}$", description="64 bytes in hex")]
    size_bytes: Annotated[int, Meta(ge=0)]


class BlockDetail(BlockSummary, frozen=True, kw_only=True, omit_defaults=True):
    """A block with its accepted records, its transfers and the accounts that it opens or updates.

    `transfers` includes declined transfers, each with its status in this block. `transfers`,
    `accounts` and `locks` are absent if they are empty.
    """

    transactions: list[RecordedTransaction]
    transfers: list[Transfer] = []  # noqa: RUF012 - msgspec copies it
    accounts: list[Account] = []  # noqa: RUF012 - msgspec copies it
    locks: list[PeriodLock] = []  # noqa: RUF012 - msgspec copies it
    stored_decisions: Annotated[
        tuple[bytes, ...],
        Meta(description="The bytes of the block's decisions, for verifiers. Absent in events"),
    ] = ()


class FilteredBlock(Shape, Timestamped, frozen=True, kw_only=True, omit_defaults=True):
    """The parts of a `BlockDetail` that match a filter. The lists are empty in a progress event."""

    index: Index
    hash: Hash
    timestamp: Time
    transactions: list[HistoryItem]
    transfers: list[Transfer] = []  # noqa: RUF012 - msgspec copies it
    accounts: list[Account] = []  # noqa: RUF012 - msgspec copies it
    locks: list[PeriodLock] = []  # noqa: RUF012 - msgspec copies it


class BlockPage(Shape, frozen=True, kw_only=True):
    """Blocks in ascending order. `last_index` is the last committed block on this node."""

    blocks: list[BlockSummary]
    last_index: Index


class MemberState(Shape, frozen=True, kw_only=True, omit_defaults=True):
    """A member's state as reported by this node. Only the leader reports `match_index`."""

    name: str
    public_key: Hash
    role: Annotated[
        str, Meta(description="leader, follower, or learner (a member that does not vote yet)")
    ]
    peer: str
    http: str
    match_index: int | UnsetType = UNSET
    state: (
        Annotated[str, Meta(description="in step, behind, silent, or unknown (no report received)")]
        | None
    ) = None
    silent_s: Annotated[int, Meta(ge=0, description="Seconds since last contact")] | None = None
    applied_index: Annotated[int, Meta(ge=0, description="Last reported value")] | None = None
    behind_blocks: (
        Annotated[int, Meta(ge=0, description="Lag in blocks, ignoring the last second")] | None
    ) = None
    disk_free_bytes: Annotated[int, Meta(ge=0)] | None = None
    disk_total_bytes: Annotated[int, Meta(ge=0)] | None = None
    alarms: Annotated[list[str], Meta(description="The member's last reported alarms")] | None = (
        None
    )
    version: str | None = None
    max_chain_format: (
        Annotated[int, Meta(ge=0, description="The newest chain format that the member accepts")]
        | None
    ) = None
    read_replica: Annotated[
        bool, Meta(description="True for a learner that is not promoted automatically")
    ] = False
    unaudited_index: Annotated[
        bool, Meta(description="True until the member has verified an index that it has adopted")
    ] = False
    settings: (
        Annotated[
            dict[str, Any],
            Meta(description="The shared settings of node.toml. Only for administrators"),
        ]
        | None
    ) = None


class MemberList(Shape, frozen=True, kw_only=True):
    """The members as reported by this node, sorted by name."""

    node: str
    leader: str | None
    members: list[MemberState]


class NewMember(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A member to add. `bitnexus node init` writes this object to `member.json`."""

    name: MemberName
    public_key: Hash
    peer: Address
    http: Address


class NewAddresses(
    Shape, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """A member's new addresses. At least one is required. An omitted address stays unchanged."""

    peer: Address | UnsetType = UNSET
    http: Address | UnsetType = UNSET


class MembersChanged(Shape, frozen=True, kw_only=True):
    """A committed membership change: the block that records it, and the resulting members."""

    index: Index
    block_hash: Hash
    members: list[MemberState]


class Handover(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A request to transfer leadership to `to`, which defaults to the most up-to-date voter."""

    to: MemberName | UnsetType = UNSET


class NewRecoveryKey(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The Ed25519 public key that can recover the cluster from a backup."""

    public_key: Hash


class Upgrade(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A request to switch the chain to the format `to`, which defaults to the newest format."""

    to: Annotated[int, Meta(ge=1)] | UnsetType = UNSET


class ChainFormat(Shape, frozen=True, kw_only=True):
    """The chain's format after an upgrade."""

    chain_format: Annotated[int, Meta(ge=1)]


class ConfirmedClock(Shape, frozen=True, kw_only=True):
    """The forward step of its clock that a node has adopted."""

    node: str
    step_s: Annotated[int, Meta(ge=0, description="The size of the step; 0 if none was pending")]


class NewLeader(Shape, frozen=True, kw_only=True):
    """The leader after a leadership transfer."""

    leader: str


class Backup(Shape, frozen=True, kw_only=True):
    """The state of the backup repository when this node last read or wrote it."""

    index: Annotated[int, Meta(ge=-1, description="The newest backed-up block, or -1")]
    age_s: Annotated[int, Meta(ge=0, description="Seconds since that block was sealed")] | None
    lag_blocks: Annotated[int, Meta(ge=0, description="Applied blocks without a backup")]
    lag_s: Annotated[int, Meta(ge=0, description="How long a block has waited for backup")]
    last_error: Annotated[str, Meta(description="The last error; null after a success")] | None


class JobProgress(Shape, frozen=True, kw_only=True):
    """The progress of a new member's bulk copy, or of a deferred verification."""

    index: Annotated[int, Meta(ge=0, description="The last finished block")]
    target_index: Index
    remaining_s: Annotated[int, Meta(ge=0, description="The estimated remaining time")] | None


class Checkpoint(Shape, frozen=True, kw_only=True):
    """The progress of copying blocks to PostgreSQL, as reported by this node."""

    index: Annotated[int, Meta(ge=-1, description="The last block copied, or -1")]
    lag_blocks: Annotated[int, Meta(ge=0, description="Applied blocks not yet known to be copied")]
    rows_per_second: Annotated[
        int, Meta(ge=0, description="Transactions copied per second; 0 if another node is copying")
    ]
    last_error: Annotated[str, Meta(description="The last error; null after a success")] | None


class Verdict(Shape, frozen=True, kw_only=True):
    """A summary of the cluster's health, as reported by this node."""

    state: Annotated[
        str,
        Meta(description="healthy, degraded (needs attention), or down (cannot record)"),
    ]
    text: str


class Cluster(Shape, frozen=True, kw_only=True):
    """The cluster status as reported by this node."""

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
        Annotated[int, Meta(description="The target index while this node is catching up")] | None
    ) = None
    members: list[MemberState]
    alarms: list[str]
    checkpoint: Checkpoint | None = None
    backup: Backup | None = None
    date_indexed_index: (
        Annotated[int, Meta(description="The last block in the date index")] | None
    ) = None
    bulk_copy: JobProgress | None = None
    audit: JobProgress | None = None
    version: Annotated[str, Meta(description="The node's version")] | None = None
    verdict: Verdict | None = None
    chain_format: Annotated[int, Meta(ge=1, description="Accounts need format 2")] = 1
    recovery_key: Hash | None = None
    transactions_per_second: Annotated[
        list[Annotated[float, Meta(extra_json_schema={"format": "double"})]],
        Meta(
            max_length=60,
            description="The apply rate over the last 10 minutes, in 10-second averages",
        ),
    ] = msgspec.field(default_factory=list)
    write_nodes: Annotated[
        list[str],
        Meta(description="The members over which clients should spread; only on a busy leader"),
    ] = msgspec.field(default_factory=list)


def read_outcome(document: object) -> Receipt | Pending | Problem:
    """Convert one entry of a batch's `receipts` to its struct. Raises msgspec.ValidationError."""
    members = document if isinstance(document, dict) else {}
    if "block_hash" in members:
        return msgspec.convert(document, Receipt)
    if "type" in members:
        return msgspec.convert(document, Problem)
    return msgspec.convert(document, Pending)


class Health(Shape, frozen=True, kw_only=True):
    """The result of a successful liveness or readiness check."""

    status: Literal["live", "ready"]
