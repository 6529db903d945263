"""Validates, decides and verifies runs of simple transfers in the C library (`_accounts.c`).

The library only accepts transfers, and stops at the first transaction that it cannot accept. The
caller gives that transaction to the rules in Python, which define every decline and every error.
Accounts stay in their encoded form, because decoding them costs more than deciding.
"""

from __future__ import annotations

from array import array
from itertools import count, islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from bitnexus.consensus.accounts.results import count_plain, states_in
from bitnexus.consensus.compiled import LIBRARY, Output, list_states, packed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

FEW: Final = 4
"""Below this many transactions, the library is not called."""
GAP: Final = b"\0"
"""Marks a missing value in a template. JSON never contains this byte."""

_GAPS: Final = 8
_MIN_RUN: Final = 16
_MAX_SKIPPED: Final = 64
_LIST_BYTES: Final = 16
"""An upper bound on the list headers in an output."""
_GROWTH_BYTES: Final = 128
"""An upper bound on the bytes that a posting adds to an output, in addition to its old state."""
_NAMES: Final = msgspec.msgpack.Decoder(list[str])
_OPERATIONS: Final = msgspec.msgpack.Decoder(list[bytes])
_STATES: Final = msgspec.msgpack.Decoder(dict[str, bytes])
_POSTED: Final = msgspec.msgpack.Decoder(tuple[list[bytes], list[bytes]])
_DESCRIPTIONS: Final = msgspec.msgpack.Decoder(list[bytes | tuple[Any, bytes] | None])


class Accepted(NamedTuple):
    """The decisions of consecutive transfers, and the final state of each changed account."""

    decisions: Sequence[bytes]
    states: Iterable[tuple[str, bytes]]


def remaining(
    transactions: Sequence[bytes], take: Callable[[Sequence[bytes]], int]
) -> Iterator[tuple[int, bytes]]:
    """Offer runs of transactions to `take`, and yield the position and bytes of those it leaves.

    `take` handles a prefix of a run and returns its length. The next run is offered only after the
    caller has handled the yielded transactions, so the order is kept. Runs shrink after a stop, so
    the total cost is linear for any mix of transactions.
    """
    position, length, skipped = 0, len(transactions), 1
    while position < len(transactions):
        run = transactions[position : position + length]
        taken = take(run) if len(run) >= FEW else 0
        position += taken
        length = max(2 * taken, _MIN_RUN)
        if taken < len(run):
            yield from enumerate(transactions[position : position + skipped], position)
            position += skipped
            skipped = 1 if taken >= FEW else min(2 * skipped, _MAX_SKIPPED)


def count_simple(operations: Sequence[bytes]) -> int:
    """Count the leading operations that are valid simple transfers. The rest may be valid too."""
    return _scan(packed(operations), are_decided=False)[0]


def convert_requests(
    bodies: Sequence[bytes], ids: Sequence[bytes], *, are_batches: bool
) -> list[bytes] | None:
    """Convert JSON transfers to valid operations, or return None if any transfer needs Python.

    A transfer may have `from`, `to`, `amount`, `currency`, `id`, `key`, `date`, `memo` and
    `reference`, as strings without escapes. `ids` needs a default id for each transfer.
    """
    inputs = packed(bodies)
    output = Output(2 * len(inputs[0]) + _GROWTH_BYTES * len(ids) + _LIST_BYTES)
    if LIBRARY is None or not LIBRARY.ledger_convert_requests(
        *inputs, are_batches, b"".join(ids), len(ids), *output.arguments
    ):
        return None
    return _OPERATIONS.decode(output.written)


def accept_transfers(
    transactions: Sequence[bytes],
    states_of: Callable[[list[str]], Sequence[bytes]],
    *,
    salts: Iterator[bytes] | None = None,
    free_bytes: int = 0,
) -> Accepted:
    """Accept the leading simple transfers, or none if the library is missing.

    With `salts`, the transactions are operations, whose decisions may take `free_bytes` of a block.
    Without, they are decisions to verify. `states_of` returns the encoded state of each account,
    which is empty if the account does not exist.
    """
    joined, sizes, _ = inputs = packed(transactions)
    simple, names = _scan(inputs, are_decided=salts is None)
    if LIBRARY is None or not simple:
        return Accepted((), ())
    firsts: dict[str, int] = {}
    numbers = array("I", map(firsts.setdefault, names, count())).tobytes()
    old = states_of(list(firsts))
    states, state_sizes, _ = packed(old)
    drawn = None if salts is None else b"".join(islice(salts, simple + len(names)))
    results_bytes = (max(map(len, old)) + _GROWTH_BYTES) * (len(old) + len(names))
    output = Output(len(joined) + results_bytes + _LIST_BYTES)
    accounts = numbers, len(names), states, state_sizes
    taken = LIBRARY.ledger_post_transfers(
        joined, sizes, simple, *accounts, drawn, max(free_bytes, 0), *output.arguments
    )
    if not taken:
        return Accepted((), ())
    decisions, changed = _POSTED.decode(output.written)
    return Accepted(decisions or transactions[:taken], zip(firsts, changed, strict=False))


def describe_transfers(
    decisions: Sequence[bytes], positions: Iterable[int], template: bytes, today: str
) -> list[bytes | tuple[object, bytes] | None]:
    """Return the JSON of each posted simple transfer among verified decisions, or None.

    `template` has a `GAP` for each of the id, postings, position, date, memo, reference, metadata
    and signers, in this order. `today` is the default date. A transfer with metadata yields the
    metadata and the JSON, in which the gap for the metadata remains.
    """
    assert template.count(GAP) == _GAPS, "the library relies on the number of gaps"
    inputs = packed(decisions)
    output = Output(2 * len(inputs[0]) + len(template) * len(decisions) + _LIST_BYTES)
    details = array("I", positions).tobytes(), template, today.encode()
    if LIBRARY is None or not LIBRARY.ledger_describe_transfers(
        *inputs, *details, *output.arguments
    ):
        return [None] * len(decisions)
    return _DESCRIPTIONS.decode(output.written)


def final_states(transactions: Sequence[bytes]) -> dict[str, bytes]:
    """Return `results.states_in`, computed by the library if possible."""
    decisions = transactions[count_plain(transactions) :]
    listed = list_states(LIBRARY, decisions) if LIBRARY is not None and decisions else None
    return states_in(decisions) if listed is None else _STATES.decode(listed)


def _scan(inputs: tuple[bytes, bytes, int], *, are_decided: bool) -> tuple[int, list[str]]:
    """Return the number of leading simple transfers, and the account of each of their postings."""
    if LIBRARY is None:
        return 0, []
    output = Output(len(inputs[0]) + _LIST_BYTES)
    simple = LIBRARY.ledger_scan_transfers(*inputs, are_decided, *output.arguments)
    return simple, _NAMES.decode(output.written) if simple else []
