"""Decodes only the fields that the indexes read, for all transactions of a block at once.

The types here are prefixes of the types in `consensus.accounts`. msgspec skips the other fields
without creating objects, which takes half the time of `decode_decisions`.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final, get_args

import msgspec

from bitnexus.consensus.accounts.operations import FollowUp, Open, RecordTerms, TransferTerms
from bitnexus.consensus.accounts.results import Amounts, DeclineFacts, PeriodLock, StatusChange
from bitnexus.consensus.decisions import EFFECTIVE, SALT_BYTES, decode_all_stored
from bitnexus.consensus.payload import as_array

OPEN_TAG: Final = Open.__struct_config__.tag
RECORD_TAGS: Final = frozenset(shape.__struct_config__.tag for shape in get_args(RecordTerms))
MOVEMENT_TAGS: Final = frozenset(
    shape.__struct_config__.tag for shape in get_args(TransferTerms | FollowUp)
)


class Outline(msgspec.Struct, array_like=True, gc=False):
    """The leading fields of a transaction, without the payload."""

    id: bytes
    user_id: str
    kind: str


class TermsOutline(msgspec.Struct, array_like=True, gc=False):
    """The fields of a `Movement`. They have no meaning unless `tag` is in `MOVEMENT_TAGS`."""

    tag: str
    date: Any = None
    memo: Any = None
    reference: Any = None


class OperationOutline(Outline, array_like=True, gc=False):
    """The leading fields of an `Operation`."""

    payload: msgspec.Raw
    terms: TermsOutline


class AccountName(msgspec.Struct, array_like=True, gc=False, tag=1):
    """The first field of an `AccountState`."""

    name: str


class AccountOutline(AccountName, array_like=True, gc=False, tag=1):
    """The leading fields of an `AccountState`."""

    currency: str
    decimals: int
    version: int
    amount: int
    balance: int
    held: int


_Other = StatusChange | DeclineFacts | Amounts | PeriodLock | str
Part = AccountName | _Other
"""A result, or the author."""

_OUTLINES: Final = msgspec.msgpack.Decoder(list[Outline])
_OPERATIONS: Final = msgspec.msgpack.Decoder(list[OperationOutline])
_PARTS: Final = msgspec.msgpack.Decoder(list[Part], strict=False)
_PARTS_WITH_UNITS: Final = msgspec.msgpack.Decoder(list[AccountOutline | _Other], strict=False)
"""Without `strict`, both decoders convert decimal text to integers, like `decode_decision`."""


def outlines_of(records: Sequence[bytes]) -> list[Outline]:
    """Decode the id, user and kind of each plain record."""
    return _OUTLINES.decode(as_array(list(records)))


def decision_outlines(
    decisions: Sequence[bytes], *, with_units: bool = False
) -> Iterator[tuple[OperationOutline, bool, list[Part]]]:
    """Yield each verified decision's operation, whether it was accepted, and its other parts.

    An account's state is an `AccountOutline` if `with_units`, and otherwise only an `AccountName`.
    """
    stored = decode_all_stored(decisions)
    requests = [decision.parts.pop(0)[SALT_BYTES:] for decision in stored]
    encoded = [part[SALT_BYTES:] for decision in stored for part in decision.parts]
    parts: list[Any] = (_PARTS_WITH_UNITS if with_units else _PARTS).decode(as_array(encoded))
    end = 0
    for decision, operation in zip(stored, _OPERATIONS.decode(as_array(requests)), strict=True):
        start = end
        end += len(decision.parts)
        yield operation, decision.verdict in EFFECTIVE, parts[start:end]
