"""Decodes only the fields that the indexes read, for many transactions at once.

The types here are prefixes of the types in `consensus.accounts`. msgspec skips the other fields
without creating objects, which takes half the time of `decode_decisions`.
"""

from collections.abc import Iterator, Sequence
from itertools import compress
from typing import Any, Final, get_args

import msgspec

from bitnexus.consensus.accounts.operations import (
    FollowUp,
    Open,
    RecordTerms,
    TransferTerms,
)
from bitnexus.consensus.accounts.results import (
    AccountName,
    Amounts,
    DeclineFacts,
    PeriodLock,
    StatusChange,
)
from bitnexus.consensus.decisions import EFFECTIVE, SALT_BYTES, decode_all_stored
from bitnexus.consensus.payload import as_array

OPEN_TAG: Final = Open.__struct_config__.tag
RECORD_TAGS: Final = frozenset(shape.__struct_config__.tag for shape in get_args(RecordTerms))
MOVEMENT_TAGS: Final = frozenset(
    shape.__struct_config__.tag for shape in get_args(TransferTerms | FollowUp)
)
_SLICE_DECISIONS: Final = 64
"""The objects of this many decisions stay in the processor's cache, unlike those of a block."""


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


class AccountOutline(AccountName, array_like=True, gc=False, tag=1):
    """The leading fields of an `AccountState`."""

    currency: str
    decimals: int
    version: int
    amount: int
    balance: int
    held: int


_Other = StatusChange | DeclineFacts | Amounts | PeriodLock
_OTHER_TYPES: Final = frozenset(get_args(_Other))


class DecisionOutlines[State](msgspec.Struct, gc=False):
    """Consecutive decisions as columns, in the order of the block."""

    first: int
    """The position of the first decision."""
    requests: bytes
    """The operations as one msgpack array. A search in it is much faster than decoding it."""
    declined: list[int]
    """The positions of the declined decisions."""
    states: list[State]
    state_positions: list[int]
    """The position of each state's decision."""
    others: list[tuple[int, _Other]]
    """The other results, each after the position of its decision."""

    def decode_operations(self) -> list[OperationOutline]:
        """Decode `requests`."""
        return _OPERATIONS.decode(self.requests)


_OUTLINES: Final = msgspec.msgpack.Decoder(list[Outline])
_OPERATIONS: Final = msgspec.msgpack.Decoder(list[OperationOutline])
_PARTS: Final[dict[type, msgspec.msgpack.Decoder[Any]]] = {
    AccountName: msgspec.msgpack.Decoder(list[AccountName | _Other | str], strict=False),
    AccountOutline: msgspec.msgpack.Decoder(list[AccountOutline | _Other | str], strict=False),
}
"""The decoders of results and authors. Without `strict`, they convert decimal text to integers."""


def outlines_of(records: Sequence[bytes]) -> list[Outline]:
    """Decode the id, user and kind of each plain record."""
    return _OUTLINES.decode(as_array(list(records)))


def decision_outlines[State: AccountName](
    transactions: Sequence[bytes], first: int, shape: type[State]
) -> Iterator[DecisionOutlines[State]]:
    """Yield slices of a verified block's decisions from position `first`. States have `shape`."""
    for start in range(first, len(transactions), _SLICE_DECISIONS):
        yield _outlines(transactions[start : start + _SLICE_DECISIONS], start, shape)


def _outlines[State: AccountName](
    raws: Sequence[bytes], first: int, shape: type[State]
) -> DecisionOutlines[State]:
    stored = decode_all_stored(raws)
    requests = as_array([decision.parts.pop(0)[SALT_BYTES:] for decision in stored])
    encoded = [part[SALT_BYTES:] for decision in stored for part in decision.parts]
    positions = [at for at, decision in enumerate(stored, first) for _ in decision.parts]
    parts = _PARTS[shape].decode(as_array(encoded))
    is_state = [type(part) is shape for part in parts]
    is_other = map(_OTHER_TYPES.__contains__, map(type, parts))
    return DecisionOutlines(
        first=first,
        requests=requests,
        declined=[at for at, found in enumerate(stored, first) if found.verdict not in EFFECTIVE],
        states=list(compress(parts, is_state)),
        state_positions=list(compress(positions, is_state)),
        others=list(compress(zip(positions, parts, strict=True), is_other)),
    )
