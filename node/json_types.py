"""The JSON types that the HTTP API and proof files share."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

Hash = Annotated[str, Meta(pattern="^[0-9a-f]{64}$", description="32 bytes in hex")]
TransactionId = Annotated[
    str, Meta(description="The transaction's id", extra_json_schema={"format": "uuid"})
]
Index = Annotated[int, Meta(ge=0, description="The index of a block. The genesis block is 0")]
Position = Annotated[int, Meta(ge=0, description="The position within the block, from 0")]


class Shape(msgspec.Struct, frozen=True, kw_only=True):
    """The base of all JSON objects. Decoding ignores unknown fields."""
