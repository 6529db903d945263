"""The JSON of proofs: what `GET /proofs/{id}` and `/consistency` answer, and a proof file holds.

Everything that is hashed or signed is there as its very bytes, in hex, so that a verifier decodes
what it has hashed and nothing else. Relies on `shapes`.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from bitnexus.node.json_types import Hash, Index, Position, Shape, TransactionId

Hex = Annotated[str, Meta(pattern="^([0-9a-f]{2})*$", description="Bytes in hex")]
Size = Annotated[
    int, Meta(ge=1, description="How many blocks the head covers: 0 to one less than this")
]
Note = Annotated[
    str, Meta(description="A signed head: C2SP tlog-checkpoint text with its signature lines")
]
Path = Annotated[
    list[Hash], Meta(description="The hashes beside the way to the root, the lowest first")
]


class SealedHeader(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A block without its transactions: the bytes that its hash covers, and where it stands."""

    index: Index
    header: Hex
    signature: Annotated[Hex, Meta(description="Of the sealer, over the hash; zeros of block 0")]
    history_path: Annotated[
        Path, Meta(description="From the leaf hash of the block's hash to the head's root")
    ]


class MembersBlock(SealedHeader, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A block that says who the members are, with its one transaction."""

    transaction: Hex


class Proof(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All that is needed to see, without any node, that a transaction is in the chain."""

    format: Literal["bitnexus-proof/1"]
    cluster_id: Hash
    id: TransactionId
    transaction: Annotated[Hex, Meta(description="Its canonical bytes, the leaf of its block")]
    position: Position
    transaction_path: Annotated[
        Path, Meta(description="From the transaction's leaf hash to its block's transactions_root")
    ]
    block: SealedHeader
    size: Size
    head: Note
    members: Annotated[
        list[MembersBlock],
        Meta(
            min_length=1,
            description="Block 0 and every later block below `size` that changes the members:"
            " they lead from the cluster id to the keys of whoever sealed and signed",
        ),
    ]


class Consistency(Shape, frozen=True, kw_only=True):
    """That the chain of `old_size` blocks is the beginning of the chain of `new_size`."""

    old_size: Size
    old_root: Hash
    new_size: Size
    new_root: Hash
    path: Annotated[Path, Meta(description="As RFC 9162, 2.1.4; empty where the sizes are equal")]
    head: Annotated[Note, Meta(description="Of the new size")]
