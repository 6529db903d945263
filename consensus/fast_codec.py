"""Validates batches of plain records in a few calls of msgspec.

A typed decoder validates *plain* transactions, which have short names and a shallow payload.
Success here proves that the transactions are valid, but failure is inconclusive. The caller then
runs `check_transaction` on each transaction, which also reports the error.
"""

from collections.abc import Sequence
from types import GenericAlias
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from bitnexus.consensus.block import (
    MAX_KIND_BYTES,
    MAX_TRANSACTION_BYTES,
    MAX_USER_ID_BYTES,
    RESERVED_KINDS,
    TRANSACTION_ID_BYTES,
)
from bitnexus.consensus.payload import DECODE_ERRORS, ENCODER, MAX_PAYLOAD_DEPTH, as_array

_DEPTH: Final = 4
"""Maximum nesting depth of a plain payload. The decoder's type doubles with each level."""
assert _DEPTH <= MAX_PAYLOAD_DEPTH
_MAX_CHARACTER_BYTES: Final = 4
_LARGEST: Final = 1.7976931348623157e308
_NUL_ESCAPE: Final = b"\\u0000"

_Scalar = None | bool | int | Annotated[float, Meta(ge=-_LARGEST, le=_LARGEST)] | str


def _nested(depth: int) -> Any:  # noqa: ANN401 - builds a type at runtime for msgspec
    if depth == 0:
        return _Scalar
    inner = _nested(depth - 1)
    return _Scalar | GenericAlias(list, (inner,)) | GenericAlias(dict, (str, inner))


_Payload: Any = _nested(_DEPTH)
"""The type of a shallow payload without non-finite numbers or bytes."""
_UserId = Annotated[str, Meta(min_length=1, max_length=MAX_USER_ID_BYTES // _MAX_CHARACTER_BYTES)]
_Kind = Annotated[str, Meta(min_length=1, max_length=MAX_KIND_BYTES // _MAX_CHARACTER_BYTES)]


class _Plain(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A fully decoded plain transaction."""

    id: Annotated[bytes, Meta(min_length=TRANSACTION_ID_BYTES, max_length=TRANSACTION_ID_BYTES)]
    user_id: _UserId
    kind: _Kind
    payload: _Payload


_DECODER: Final = msgspec.msgpack.Decoder(list[_Plain])
_JSON_ENCODER: Final = msgspec.json.Encoder()


def are_plain(transactions: Sequence[bytes]) -> bool:
    """Return True if all transactions are valid and none has a reserved kind.

    A result of False does not prove that a transaction is invalid.

    Each decoded transaction must re-encode to its input bytes. This rejects non-canonical
    encodings, and inputs that only parse across the boundary between two transactions.
    """
    if max(map(len, transactions), default=0) > MAX_TRANSACTION_BYTES:
        return False
    try:
        decoded = _DECODER.decode(as_array(transactions))
        encoded = list(map(ENCODER.encode, decoded))
    except DECODE_ERRORS:
        return False
    # Text that contains a literal "\u0000" also matches, and takes the slow path.
    if encoded != list(transactions) or _NUL_ESCAPE in _JSON_ENCODER.encode(decoded):
        return False
    return RESERVED_KINDS.isdisjoint([record.kind for record in decoded])
