"""Extracts what the date index needs from a block's usual decisions, with the C library."""

from collections.abc import Sequence
from typing import Final

import msgspec

from bitnexus.consensus.accounts.results import AccountState, StatusChange, count_plain
from bitnexus.consensus.compiled import LIBRARY, Output, packed

MIN_COMPILED: Final = 3
"""For fewer decisions, the call of the library costs more than it saves."""
_ROW_HEADER: Final = b"\x98"


class PostedEntry(msgspec.Struct, array_like=True, gc=False, tag=1):
    """One account's entry of a posted transfer. `row` is a `tree.Row` as msgpack."""

    position: int
    name: str
    version: int
    row: bytes


class HoldChange(msgspec.Struct, array_like=True, gc=False, tag=2):
    """The results of a hold or of its follow-up, and the accounts that the hold still credits."""

    position: int
    states: list[AccountState]
    status: StatusChange
    payees: list[str]


Change = PostedEntry | HoldChange | int
"""An integer is the position of a decision that the caller must decode."""
_CHANGES: Final = msgspec.msgpack.Decoder(list[Change], strict=False)  # units are decimal text


def changes_in(transactions: Sequence[bytes], day: int, index: int) -> Sequence[Change]:
    """List the changes of the verified block `index`, which was recorded on `day`, in order."""
    positions = range(count_plain(transactions), len(transactions))
    if LIBRARY is None or len(positions) < MIN_COMPILED:
        return positions
    inputs = packed(transactions)
    row_start = _ROW_HEADER + msgspec.msgpack.encode(day) + msgspec.msgpack.encode(index)
    output = Output(len(inputs[0]))
    fits = LIBRARY.ledger_list_date_changes(*inputs, row_start, len(row_start), *output.arguments)
    return _CHANGES.decode(output.written) if fits else positions
