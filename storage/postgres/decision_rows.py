"""Derives the rows of `bitnexus.decisions` and `bitnexus.entries` from a block, without any I/O.

The copy writes these rows, and the comparison expects them. Ids are 16 bytes, which is the binary
form of a uuid. A jsonb value is msgpack in a `msgspec.Raw`.
"""

from collections.abc import Iterator, Sequence
from datetime import date, timedelta
from decimal import Decimal
from typing import Any, Final

import msgspec

from bitnexus.consensus.accounts.operations import (
    Draw,
    FollowUp,
    LockPeriod,
    Movement,
    Posting,
    kind_of,
)
from bitnexus.consensus.accounts.results import AccountState, Decision, TransferStatus, decisions_in
from bitnexus.consensus.block import Block
from bitnexus.consensus.payload import ENCODER

type Values = tuple[Any, ...]

_DECISION_PAYMENT_COLUMNS: Final = {
    "amounts": "jsonb",
    "requested": "jsonb",
    "original_status": "text",
    "original_remaining": "jsonb",
    "group_position": "int4",
    "group_size": "int4",
    "through": "date",
}
_ENTRY_PAYMENT_COLUMNS: Final = {"ceiling": "numeric", "frozen": "text", "metadata_id": "uuid"}
_SCHEMA_OF_COLUMN: Final = {
    **dict.fromkeys(_DECISION_PAYMENT_COLUMNS | _ENTRY_PAYMENT_COLUMNS, 4),
    "forced": 5,
}
DECISION_COLUMNS: Final = {
    "id": "uuid",
    "block_index": "int8",
    "position": "int4",
    "operation": "text",
    "scope": "text",
    "status": "text",
    "reason": "text",
    "account": "text",
    "available": "numeric",
    "signers": "text[]",
    "original": "uuid",
    "deadline_us": "int8",
    "date": "date",
    "memo": "text",
    "reference": "text",
    "postings": "jsonb",
    "metadata": "jsonb",
    **_DECISION_PAYMENT_COLUMNS,
    "forced": "bool",
    "raw": "bytea",
}
ENTRY_COLUMNS: Final = {
    "id": "uuid",
    "block_index": "int8",
    "position": "int4",
    "account": "text",
    "version": "int8",
    "currency": "text",
    "decimals": "int4",
    "amount": "numeric",
    "balance": "numeric",
    "held": "numeric",
    "floor": "numeric",
    "closed": "bool",
    "keys": "text[]",
    "threshold": "int4",
    **_ENTRY_PAYMENT_COLUMNS,
    "date": "date",
}
"""The name and type of each column, in the order of the rows."""

_EPOCH: Final = date(1970, 1, 1)
_NULL: Final = msgspec.Raw(ENCODER.encode(None))


def decision_rows(block: Block) -> Iterator[tuple[Values, list[Values]]]:
    """Yield each decision's row with the rows of its entries. Raises InvalidTransactionError."""
    block_date = _EPOCH + timedelta(microseconds=block.timestamp_us)
    for position, decision in decisions_in(block.transactions):
        operation, facts = decision.operation, decision.facts
        terms = operation.terms
        stated = terms.date if isinstance(terms, Movement) else None
        booked = block_date if stated is None else date.fromisoformat(stated)
        key = (operation.id, block.index, position)
        status = decision.status
        row = (
            *key,
            kind_of(terms),
            operation.user_id,
            status and status.value,
            decision.reason and decision.reason.value,
            facts.account,
            None if facts.available is None else Decimal(facts.available),
            [one.key.hex() for one in operation.signatures] or None,
            *_transfer_values(decision, booked),
            None if operation.payload == _NULL else operation.payload,
            *_payment_values(decision),
            terms.options.force,
            block.transactions[position],
        )
        yield row, [(*key, *_entry_values(account), booked) for account in decision.accounts]


def absent_columns(schema_version: int | None) -> frozenset[str]:
    """Return the columns that a schema lacks. In its blocks, they all have their defaults."""
    installed = schema_version or 0
    return frozenset(name for name, needed in _SCHEMA_OF_COLUMN.items() if installed < needed)


def _transfer_values(decision: Decision, booked: date) -> Values:
    """Return the columns from `original` to `postings`, which only transfers have."""
    terms, change = decision.operation.terms, decision.status_change
    if not isinstance(terms, Movement):
        return (None,) * 6
    return (
        terms.original if isinstance(terms, FollowUp) else None,
        change.deadline_us if change and change.status is TransferStatus.HELD else None,
        booked,
        terms.memo,
        terms.reference,
        _postings_value(decision.postings),
    )


def _payment_values(decision: Decision) -> Values:
    """Return the columns from `amounts` to `through`."""
    terms, amounts = decision.operation.terms, decision.itemized
    draw, slot = terms.options.draw, terms.options.group
    change = decision.status_change if amounts is not None and draw is None else None
    through = terms.through if isinstance(terms, LockPeriod) else None
    return (
        None if amounts is None else _postings_value(amounts),
        draw and _requested_value(draw),
        change and change.status.value,
        change and change.remainder and _postings_value(change.remainder.postings),
        slot and slot.position,
        slot and slot.size,
        through and date.fromisoformat(through),
    )


def _postings_value(postings: Sequence[Posting]) -> msgspec.Raw:
    objects = [
        {"account": one.account, "amount": one.amount, "currency": one.currency} for one in postings
    ]
    return msgspec.Raw(ENCODER.encode(objects))


def _requested_value(draw: Draw) -> msgspec.Raw:
    is_fixed = draw.up_to is not None and draw.at_least == draw.up_to
    requested = {
        "sources": draw.sources,
        "to": draw.target,
        "currency": draw.currency,
        "amount": draw.up_to if is_fixed else None,
        "up_to": None if is_fixed else draw.up_to or "all",
        "at_least": None if is_fixed else draw.at_least,
    }
    return msgspec.Raw(ENCODER.encode(requested))


def _entry_values(account: AccountState) -> Values:
    # Parsing is exact, whereas Decimal arithmetic would round to 28 digits.
    scale, signers, controls = f"e-{account.decimals}", account.signers, account.controls
    return (
        account.name,
        account.version,
        account.currency,
        account.decimals,
        Decimal(f"{account.amount}{scale}"),
        Decimal(f"{account.balance}{scale}"),
        Decimal(f"{account.held}{scale}"),
        None if account.floor is None else Decimal(f"{account.floor}{scale}"),
        account.closed,
        signers and [key.hex() for key in signers.keys],
        signers and signers.threshold,
        None if controls.ceiling is None else Decimal(f"{controls.ceiling}{scale}"),
        controls.frozen,
        controls.metadata_id,
    )
