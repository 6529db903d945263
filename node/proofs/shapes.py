"""The JSON schemas of proofs, which proof files and HTTP responses share.

Hashed and signed data is included as its exact bytes, in hex, so that a verifier decodes only the
bytes that it has hashed.
"""

from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, UnsetType

from bitnexus.consensus.block import MAX_TIMESTAMP_US
from bitnexus.node.protocol.json_types import Hash, Index, Position, Shape, TransactionId

type ProofFormat = Literal["bitnexus-proof/1", "bitnexus-proof/2", "bitnexus-proof/3"]
type StatementFormat = Literal[
    "bitnexus-statement/1",
    "bitnexus-statement/2",
    "bitnexus-statement/3",
    "bitnexus-statement/4",
    "bitnexus-statement/5",
]
DECISION_FORMAT: Final = "bitnexus-decision/1"
AUTHOR_FORMAT: Final = "bitnexus-decision/2"
DECISION_FORMATS: Final = (DECISION_FORMAT, AUTHOR_FORMAT)
STATEMENT_FORMAT: Final = "bitnexus-statement/1"
DATED_FORMAT: Final = "bitnexus-statement/2"
SHORT_FORMAT: Final = "bitnexus-statement/3"
CHANGED_DATED_FORMAT: Final = "bitnexus-statement/4"
CHANGED_SHORT_FORMAT: Final = "bitnexus-statement/5"
SHORT_FORMATS: Final = (SHORT_FORMAT, CHANGED_SHORT_FORMAT)
STATEMENT_FORMATS: Final = (STATEMENT_FORMAT, DATED_FORMAT, CHANGED_DATED_FORMAT, *SHORT_FORMATS)
MAX_PAGE_ENTRIES: Final = 1_000
CURSOR_PATTERN: Final = r"^[0-9]{4}-[0-9]{2}-[0-9]{2}\.[0-9]{1,18}\.[0-9]{1,9}(?!\n)$"
DAY_PATTERN: Final = "^[0-9]{4}-[0-9]{2}-[0-9]{2}$"
_HEX_PATTERN: Final = "^(?:[0-9a-f]{64})*(?:[0-9a-f]{2}){0,31}$"
"""An even number of digits. Matching them only in pairs takes more than twice as long."""

Hex = Annotated[str, Meta(pattern=_HEX_PATTERN, description="Bytes in hex")]
Size = Annotated[
    int, Meta(ge=1, description="The number of blocks that the head covers, starting at block 0")
]
Note = Annotated[
    str, Meta(description="A signed head: C2SP tlog-checkpoint text with its signature lines")
]
Path = Annotated[
    list[Hash], Meta(description="A Merkle path: the sibling hashes from leaf to root")
]
Micros = Annotated[
    int,
    Meta(ge=0, le=MAX_TIMESTAMP_US, description="An inclusive end of the period, in Unix µs"),
]
Day = Annotated[
    str, Meta(pattern=DAY_PATTERN, max_length=10, description="An inclusive booking date")
]
Units = Annotated[
    str, Meta(pattern=r"^(0|-?[1-9][0-9]{0,59})(?!\n)$", description="An amount in minor units")
]
PageCursor = Annotated[str, Meta(pattern=CURSOR_PATTERN, description="The end of a page")]


class SealedHeader(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A signed block header, with the Merkle path that proves the block is in the chain."""

    index: Index
    header: Hex
    signature: Annotated[
        Hex, Meta(description="The sealer's signature over the block hash; all zeros for block 0")
    ]
    history_path: Annotated[
        Path, Meta(description="The Merkle path from this block to the root in the signed head")
    ]


class MembersBlock(SealedHeader, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A block that defines the cluster's members, including its single transaction."""

    transaction: Hex
    approval: (
        Annotated[str, Meta(description="A note in which the previous voters signed this change")]
        | UnsetType
    ) = UNSET


Members = Annotated[
    list[MembersBlock],
    Meta(
        min_length=1,
        description="Block 0 and every membership change in the first `size` blocks."
        " They link the cluster id to the keys that signed the block and the head",
    ),
]


class Proof(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An inclusion proof: the data needed to verify offline that a transaction is in the chain."""

    format: Annotated[
        ProofFormat,
        Meta(
            description="Version 3 if `members` contains an `approval`, or else version 2 if it"
            " contains a `recover-with-key` change"
        ),
    ]
    cluster_id: Hash
    id: TransactionId
    transaction: Annotated[Hex, Meta(description="The transaction's canonical bytes")]
    position: Position
    transaction_path: Annotated[
        Path, Meta(description="The Merkle path from the transaction to `transactions_root`")
    ]
    block: SealedHeader
    size: Size
    head: Note
    members: Members


class Disclosure(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A decision's leaf, the leaf's place in its block, and the parts that the proof discloses."""

    position: Position
    path: Annotated[Path, Meta(description="The Merkle path from the leaf to `transactions_root`")]
    leaf: Annotated[Hex, Meta(description="The id, the verdict and the hash of every part")]
    operation: Annotated[Hex, Meta(description="The salted operation. Null if withheld")] | None
    results: Annotated[list[Hex], Meta(description="The salted results that are not withheld")]


class DecisionProof(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A proof of an operation's verdict, which may be a decline, and of one account's new state."""

    format: Annotated[
        Literal["bitnexus-decision/1", "bitnexus-decision/2"],
        Meta(description="Version 2 has `author`"),
    ]
    cluster_id: Hash
    id: TransactionId
    verdict: Annotated[str, Meta(description="`accepted`, `itemized`, or the reason for a decline")]
    decision: Disclosure
    author: (
        Annotated[Hex, Meta(description="The salted name of the token that sent the request")]
        | UnsetType
    ) = UNSET
    block: SealedHeader
    size: Size
    head: Note
    members: Members


class EntriesBlock(SealedHeader, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A block, with the decisions in it that change the statement's account."""

    entries: Annotated[list[Disclosure], Meta(min_length=1)]


class LockBlock(SealedHeader, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A block, with the decision in it that locks a period."""

    decision: Disclosure


class BookingPeriod(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The period of a proof by booking date, and the newest period lock, if there is one."""

    from_date: Day | None
    to_date: Day | None
    lock: LockBlock | None
    first_lock: (
        Annotated[
            LockBlock,
            Meta(description="The lock that first closed the period, if later entries changed it"),
        ]
        | UnsetType
    ) = UNSET


class PeriodRow(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An entry of a short proof, with the held amount after it in booking order."""

    version: Annotated[int, Meta(ge=0)]
    date: Day
    held: Units


class PeriodSummary(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The figures that members attest in one page of a short proof, and their signed note."""

    timestamp_us: Annotated[
        int, Meta(ge=0, le=MAX_TIMESTAMP_US, description="The time of the head's last block")
    ]
    currency: str
    decimals: Annotated[int, Meta(ge=0, le=18)]
    opening_balance: Units
    opening_held: Units
    closing_balance: Units
    closing_held: Units
    recorded_balance: Units
    lowest: Units
    highest: Units
    highest_held: Units
    after: PageCursor | None
    next: PageCursor | None
    rows: list[PeriodRow]
    note: str


class StatementPage(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One page of a statement proof. A proof file holds every page, each on its own line."""

    format: Annotated[
        StatementFormat,
        Meta(
            description="Version 2 has `booking`, and contains the account's whole history."
            " Version 3 also has `summary`, and contains only the period. Versions 4 and 5 are"
            " versions 2 and 3 with `booking.first_lock`"
        ),
    ]
    cluster_id: Hash
    account: str
    balance_only: Annotated[bool, Meta(description="True if only the closing balance is proved")]
    from_us: Micros | None
    to_us: Micros | None
    booking: BookingPeriod | UnsetType = UNSET
    summary: PeriodSummary | UnsetType = UNSET
    blocks: list[EntriesBlock]
    newest: (
        Annotated[
            str,
            Meta(
                description="A member's signed note that the last entry is the account's newest."
                " Null in a short proof, if another page follows, or if the last entry is later"
                " than the period"
            ),
        ]
        | None
    )
    next: Annotated[str, Meta(description="Pass as `after`, with `size`, for the next page")] | None
    size: Size
    head: Note
    members: Members

    @property
    def period(self) -> tuple[str, int | str | None, int | str | None]:
        """`time` or `date`, and the two ends of the period."""
        if self.booking is UNSET:
            return "time", self.from_us, self.to_us
        return "date", self.booking.from_date, self.booking.to_date


type AnyProof = Proof | DecisionProof | StatementPage


class Consistency(Shape, frozen=True, kw_only=True):
    """A proof that the chain of `old_size` blocks is a prefix of the chain of `new_size` blocks."""

    old_size: Size
    old_root: Hash
    new_size: Size
    new_root: Hash
    path: Annotated[
        Path, Meta(description="The consistency proof (RFC 9162 §2.1.4); empty for equal sizes")
    ]
    head: Annotated[Note, Meta(description="The signed head for `new_size`")]


def statement_format(booking: BookingPeriod | UnsetType, *, is_short: bool) -> StatementFormat:
    """Return the oldest format that has a page's fields, so that older verifiers accept it."""
    if booking is UNSET:
        return STATEMENT_FORMAT
    if booking.first_lock is UNSET:
        return SHORT_FORMAT if is_short else DATED_FORMAT
    return CHANGED_SHORT_FORMAT if is_short else CHANGED_DATED_FORMAT


def period_of(first_us: int | None, end_us: int | None) -> tuple[int | None, int | None]:
    """Convert a half-open range to a page's `from_us` and `to_us`, within the range of blocks."""
    return (
        None if first_us is None else min(max(first_us, 0), MAX_TIMESTAMP_US),
        None if end_us is None else min(max(end_us - 1, 0), MAX_TIMESTAMP_US),
    )
