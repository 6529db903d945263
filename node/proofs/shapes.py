"""The JSON schemas of proofs, used in proof files and by `GET /proofs/{id}` and `/consistency`.

Hashed and signed data is included as its exact bytes, in hex, so that a verifier decodes only the
bytes that it has hashed.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from bitnexus.node.json_types import Hash, Index, Position, Shape, TransactionId

Hex = Annotated[str, Meta(pattern="^([0-9a-f]{2})*$", description="Bytes in hex")]
Size = Annotated[
    int, Meta(ge=1, description="The number of blocks that the head covers, starting at block 0")
]
Note = Annotated[
    str, Meta(description="A signed head: C2SP tlog-checkpoint text with its signature lines")
]
Path = Annotated[
    list[Hash], Meta(description="A Merkle path: the sibling hashes from leaf to root")
]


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


class Proof(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An inclusion proof: the data needed to verify offline that a transaction is in the chain."""

    format: Literal["bitnexus-proof/1"]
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
    members: Annotated[
        list[MembersBlock],
        Meta(
            min_length=1,
            description="Block 0 and every membership change in the first `size` blocks."
            " They link the cluster id to the keys that signed the block and the head",
        ),
    ]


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
