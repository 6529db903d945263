"""The JSON types that the HTTP API and proof files share."""

import datetime as dt
import json
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec import Meta

from bitnexus.consensus.accounts.operations import MAX_SIGNATURES

_TIME = Meta(
    description="RFC 3339, in UTC, with microseconds", extra_json_schema={"format": "date-time"}
)

Time = Annotated[str, _TIME]
Hash = Annotated[str, Meta(pattern="^[0-9a-f]{64}$", description="32 bytes in hex")]
TransactionId = Annotated[
    str, Meta(description="The transaction's id", extra_json_schema={"format": "uuid"})
]
Index = Annotated[int, Meta(ge=0, description="The index of a block. The genesis block is 0")]
Position = Annotated[int, Meta(ge=0, description="The position within the block, from 0")]
SignerKeys = Annotated[list[Hash], Meta(description="The public keys that signed the request")]
Author = Annotated[
    str,
    Meta(
        description="The name of the token that sent the request. It is recorded from chain"
        " format 4 on, and scoped tokens never receive it"
    ),
]
Payload = Annotated[
    Any,
    Meta(
        description="Any JSON value, nested at most 32 levels deep. Integers must fit in 64 bits"
        " and numbers must be finite. NUL characters and duplicate keys are rejected"
    ),
]


class Shape(msgspec.Struct, frozen=True, kw_only=True):
    """The base of all JSON objects. Decoding ignores unknown fields."""


class Timestamped:
    """Adds `recorded_at` to a shape that has a `timestamp`."""

    __slots__ = ()
    if TYPE_CHECKING:

        @property
        def timestamp(self) -> str:
            """The block's time in RFC 3339."""

    @property
    def recorded_at(self) -> dt.datetime:
        """`timestamp` as a datetime in UTC."""
        return dt.datetime.fromisoformat(self.timestamp)


class NewSignature(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An Ed25519 public key, and its signature of the cluster id and the request's content."""

    key: Hash
    signature: Annotated[str, Meta(pattern="^[0-9a-f]{128}$", description="64 bytes in hex")]


Signatures = Annotated[
    list[NewSignature],
    Meta(max_length=MAX_SIGNATURES, description="A signed request needs an `id`"),
]


def load_unique(text: bytes | str) -> object:
    """Decode JSON. Raises ValueError for a duplicate key, which parsers resolve differently."""
    return json.loads(text, object_pairs_hook=_unique)


def _unique(pairs: list[tuple[str, object]]) -> dict[str, object]:
    members: dict[str, object] = {}
    for name, value in pairs:
        if name in members:
            raise ValueError(f"a JSON object has the duplicate key {name!r:.80}")
        members[name] = value
    return members
