"""Calls `_account_responses.c`, which writes the usual transfers and entries as JSON.

The library may leave any decision to `transfer_view` or `entry_view`, which define the result.
"""

from array import array
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Any, Final

import msgspec

from bitnexus.consensus.compiled import LIBRARY, Output, packed

GAP: Final = b"\0"
"""Marks a missing value in a template. JSON never contains this byte."""

_GAPS: Final = 13
_LIST_BYTES: Final = 16
"""An upper bound on the list headers in an output."""
_ENTRY_BYTES: Final = 512
"""The space in an output for an entry's keys and numbers."""
_DESCRIPTIONS: Final = msgspec.msgpack.Decoder(list[bytes | tuple[Any, bytes] | None])


class EntryText(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An account's entry as the library has written it."""

    originals_bytes: int
    """The size of the decisions from which a follow-up inherits its memo and its reference."""
    json: bytes


_ENTRIES: Final = msgspec.msgpack.Decoder(list[EntryText | bytes | None])


def describe_transfers(
    decisions: Sequence[bytes],
    holds: Sequence[bytes],
    positions: Iterable[int],
    template: bytes,
    today: str,
    visible: Sequence[str] | None,
) -> list[bytes | tuple[object, bytes] | None]:
    """Return the JSON of each accepted simple transfer, hold or capture, and None for the rest.

    The decisions are verified. A capture needs the decision of its hold at its position in `holds`.
    `template` has a `GAP` for each of the id, kind, status, postings, position, date, memo,
    reference, metadata, deadline, original, signers and remainder, in this order. `today` is the
    default date. A transfer with metadata yields the metadata and the JSON, in which the gap for
    the metadata remains. `visible` lists the accounts whose balances are shown, as names or as
    prefixes that end with `*`. None shows all balances, and the authors too.
    """
    assert template.count(GAP) == _GAPS, "the library relies on the number of gaps"
    inputs, originals = packed(decisions), packed(holds)
    size_bytes = len(inputs[0]) + len(originals[0])
    output = Output(5 * size_bytes + len(template) * len(decisions) + _LIST_BYTES)
    patterns = None if visible is None else "\0".join([*visible, ""]).encode()
    details = array("I", positions).tobytes(), template, today.encode(), patterns
    if LIBRARY is None or not LIBRARY.ledger_describe_transfers(
        *inputs, *originals, *details, *output.arguments
    ):
        return [None] * len(decisions)
    return _DESCRIPTIONS.decode(output.written)


def describe_entries(
    decisions: Sequence[bytes],
    stamps: Sequence[tuple[int, int, int]],
    account: str,
    *,
    shows_authors: bool,
) -> list[EntryText | bytes | None]:
    """Return an account's entry in each of the leading verified decisions that have a stamp.

    A stamp is a block index, a position and the block's time. A follow-up needs its originals among
    `decisions`, and otherwise yields the id of the first missing original. The result is None for
    a decision that Python must convert, and for the remaining entries once the output is full.
    """
    if LIBRARY is None or not stamps:
        return [None] * len(stamps)
    inputs, name = packed(decisions), account.encode()
    output = Output(sum(map(len, decisions[: len(stamps)])) + _ENTRY_BYTES * len(stamps))
    numbers = array("Q", chain.from_iterable(stamps)).tobytes()
    is_written = LIBRARY.ledger_describe_entries(
        *inputs, numbers, len(stamps), name, len(name), shows_authors, *output.arguments
    )
    assert is_written, "each stamp has a decision, and space for nil"
    return _ENTRIES.decode(output.written)
