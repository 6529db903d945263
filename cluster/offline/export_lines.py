"""The lines of an export: one JSON object for each block, or for each transaction.

A plain record has the form that the HTTP API gives it. A decision appears twice: `raw` has the
bytes in the block, from which the block is rebuilt, and the other fields are derived from them for
people and programs. The verifier derives each line again, so these forms must never change.
The fields of chain formats 3 and 4 are present only if they are set, so older lines are unchanged.
"""

from collections.abc import Iterator
from enum import StrEnum, unique
from typing import Any, Final

import msgspec

from bitnexus.consensus.accounts.amounts import format_units
from bitnexus.consensus.accounts.operations import (
    NO_OPTIONS,
    Open,
    Options,
    Signers,
    Terms,
    Update,
    kind_of,
)
from bitnexus.consensus.accounts.results import (
    NO_CONTROLS,
    AccountState,
    Decision,
    Result,
    StatusChange,
    count_plain,
    decode_decision,
)
from bitnexus.consensus.block import Block
from bitnexus.consensus.decisions import ACCEPTED, ITEMIZED, is_decision
from bitnexus.node.api.messages.serializers import (
    block_summary,
    history_item,
    recorded_transaction,
    time_text,
)
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.outcomes import HistoryRow
from bitnexus.storage.index.recent import Place

_ENCODER: Final = msgspec.json.Encoder()


@unique
class What(StrEnum):
    """The kind of object on each line of an export."""

    BLOCKS = "blocks"
    TRANSACTIONS = "transactions"


class _Stored(msgspec.Struct):
    raw: bytes


class _Decisions(msgspec.Struct):
    decision: _Stored | None = None
    decisions: tuple[_Stored, ...] = ()


_DECISIONS_DECODER: Final = msgspec.json.Decoder(_Decisions)


def lines_of(block: Block, what: What) -> Iterator[bytes]:
    """Yield the newline-terminated export lines for one block."""
    if what is What.BLOCKS:
        yield block_line(block)
        return
    for position, raw in enumerate(block.transactions):
        yield transaction_line(HistoryRow(Place(block.index, position), raw, block.timestamp_us))


def block_line(block: Block) -> bytes:
    """Return a block's line: its header, its accepted records, and its decisions if it has any."""
    count = count_plain(block.transactions)
    decided = [(decode_decision(raw), raw) for raw in block.transactions[count:]]
    records = [*block.transactions[:count], *filter(None, (one.record for one, _ in decided))]
    fields = msgspec.structs.asdict(block_summary(block))
    fields["transactions"] = list(map(recorded_transaction, records))
    if decided:
        fields["decisions"] = [_decision_fields(*pair) for pair in decided]
    return _ENCODER.encode(fields) + b"\n"


def transaction_line(row: HistoryRow) -> bytes:
    """Return a transaction's line. Only accepted records have `user_id`, `kind` and `payload`."""
    if not is_decision(row.transaction):
        return _ENCODER.encode(history_item(row)) + b"\n"
    decision = decode_decision(row.transaction)
    if (record := decision.record) is not None:
        fields = msgspec.structs.asdict(
            history_item(HistoryRow(row.place, record, row.timestamp_us))
        )
        del fields["signers"], fields["author"]  # an export has them in `decision`
    else:
        fields = {"id": uuid_text(decision.operation.id), **row.place._asdict()}
        fields["timestamp"] = time_text(row.timestamp_us)
    fields["decision"] = _decision_fields(decision, row.transaction)
    return _ENCODER.encode(fields) + b"\n"


def decisions_on(line: bytes) -> list[bytes]:
    """Return the stored bytes of the decisions on a line. Raises ValueError or RecursionError."""
    if b'"decision' not in line:
        return []
    found = _DECISIONS_DECODER.decode(line)
    return [one.raw for one in (found.decision, *found.decisions) if one is not None]


def _decision_fields(decision: Decision, raw: bytes) -> dict[str, Any]:
    operation = decision.operation
    return {
        "id": uuid_text(operation.id),
        "operation": kind_of(operation.terms),
        "scope": operation.user_id,
        "terms": _terms_fields(operation.terms),
        "metadata": msgspec.msgpack.decode(operation.payload),
        "signers": [one.key.hex() for one in operation.signatures],
        **({"author": decision.author} if decision.author else {}),
        "verdict": decision.reason or (ACCEPTED if decision.itemized is None else ITEMIZED),
        "results": list(map(_result_fields, decision.results)),
        "raw": raw,
    }


def _terms_fields(terms: Terms) -> object:
    named = msgspec.structs.asdict(terms).items()
    fields = {name: _readable(value) for name, value in named if name not in {"signers", "options"}}
    if isinstance(terms, Open | Update):
        fields |= _key_fields(terms.signers)
    if terms.options != NO_OPTIONS:
        fields["options"] = _option_fields(terms.options)
    return fields


def _option_fields(options: Options) -> dict[str, object]:
    fields = {
        name: _readable(value)
        for name, value in msgspec.structs.asdict(options).items()
        if value != getattr(NO_OPTIONS, name) and name != "group"
    }
    if (slot := options.group) is not None:
        fields["group"] = msgspec.structs.asdict(slot) | {"digest": slot.digest.hex()}
    return fields


def _key_fields(signers: Signers | None) -> dict[str, object]:
    if signers is None:
        return {}
    return {"keys": [key.hex() for key in signers.keys], "threshold": signers.threshold}


def _result_fields(result: Result) -> object:
    if isinstance(result, StatusChange):
        deadline = None if result.deadline_us is None else time_text(result.deadline_us)
        return {
            "transfer": uuid_text(result.transfer),
            "status": result.status,
            "deadline": deadline,
        } | ({} if result.remainder is None else {"remainder": _readable(result.remainder)})
    if not isinstance(result, AccountState):
        return _readable(result)
    return (
        {
            "account": result.name,
            "version": result.version,
            "currency": result.currency,
            "amount": format_units(result.amount, result.decimals),
            "balance": format_units(result.balance, result.decimals),
            "held": format_units(result.held, result.decimals),
            "floor": None if result.floor is None else format_units(result.floor, result.decimals),
            "closed": result.closed,
        }
        | _key_fields(result.signers)
        | _control_fields(result)
    )


def _control_fields(state: AccountState) -> dict[str, object]:
    if (controls := state.controls) == NO_CONTROLS:
        return {}
    ceiling = None if controls.ceiling is None else format_units(controls.ceiling, state.decimals)
    metadata_id = _readable(controls.metadata_id)
    return {"ceiling": ceiling, "frozen": controls.frozen, "metadata_id": metadata_id}


def _readable(value: object) -> object:
    """Convert a struct that is stored as an array to an object, and its ids to text."""
    if isinstance(value, msgspec.Struct):
        return {name: _readable(field) for name, field in msgspec.structs.asdict(value).items()}
    if isinstance(value, tuple):
        return list(map(_readable, value))
    return uuid_text(value) if isinstance(value, bytes) else value
