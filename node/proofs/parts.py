"""Decodes the disclosed parts of a decision, and describes its operation as JSON values.

`node/web/decision_parts.js` accepts exactly the same encodings.
"""

import re
from collections.abc import Iterable
from typing import Any, Final
from uuid import UUID

import msgspec
from msgspec.structs import asdict

from bitnexus.consensus.accounts.amounts import MAX_DECIMALS, UNITS_LIMIT
from bitnexus.consensus.accounts.operations import (
    NO_OPTIONS,
    OPTIONS_OF,
    LockPeriod,
    Open,
    Operation,
    Options,
    Posting,
    RecordTerms,
    TransferTerms,
    Update,
    decode_operation,
    operation_bytes,
)
from bitnexus.consensus.accounts.results import (
    AccountState,
    Amounts,
    DeclineFacts,
    Result,
    StatusChange,
    decode_result,
    encode_result,
)
from bitnexus.consensus.block import MAX_TIMESTAMP_US
from bitnexus.consensus.decisions import SALT_BYTES
from bitnexus.consensus.payload import InvalidTransactionError, check_payload
from bitnexus.consensus.transaction import TRANSACTION_ID_BYTES
from bitnexus.node.protocol.input.times import time_text

_AMOUNT: Final = re.compile(r"-?[0-9]{1,38}(\.[0-9]{1,18})?")


def read_operation(raw: bytes) -> Operation:
    """Decode an untrusted operation. Raises InvalidTransactionError."""
    operation = decode_operation(raw)
    terms = operation.terms
    check_payload(bytes(operation.payload))
    _check_amounts(terms.postings if isinstance(terms, TransferTerms) else ())
    if terms.options != NO_OPTIONS:
        _check_amounts(terms.options.postings)
        if _set_options(terms.options).keys() - OPTIONS_OF[type(terms)]:
            raise InvalidTransactionError("options", "has a key of another kind of operation")
        if not 0 <= (terms.options.valid_until_us or 0) <= MAX_TIMESTAMP_US:
            raise InvalidTransactionError("valid_until_us", "is out of range")
    if operation_bytes(operation) != raw:
        raise InvalidTransactionError("operation", "is not in its canonical encoding")
    return operation


def read_result(part: bytes) -> Result:
    """Decode an untrusted, salted result. Raises InvalidTransactionError."""
    result = decode_result(part)
    match result:
        case AccountState(controls=controls):
            units = (result.amount, result.balance, result.held, result.floor, result.initial_floor)
            ceilings = controls.ceiling, controls.initial_ceiling
            is_in_range = all(abs(one or 0) < UNITS_LIMIT for one in (*units, *ceilings))
            if not (is_in_range and 0 <= result.decimals <= MAX_DECIMALS):
                raise InvalidTransactionError("result", "has a number that is out of range")
        case DeclineFacts(last=bytes(last)) if len(last) != TRANSACTION_ID_BYTES:
            raise InvalidTransactionError("result", "`last` is not an id")
        case Amounts():
            _check_amounts(result.postings)
        case StatusChange() if result.remainder is not None:
            _check_amounts(result.remainder.postings)
    if encode_result(result) != part[SALT_BYTES:]:
        raise InvalidTransactionError("result", "is not in its canonical encoding")
    return result


def describe_operation(operation: Operation, *, is_declined: bool) -> dict[str, Any]:
    """Return an operation's type, scope, terms and payload, without nulls.

    The text "none" removes a ceiling, a freeze or a lock. The bounds of a transfer from sources
    are included only for a decline, so that no reader can mistake them for the amount that moved.
    """
    terms = operation.terms
    fields = {"type": terms.__struct_config__.tag, **asdict(terms), "options": None}
    if isinstance(terms, TransferTerms):
        fields["postings"] = None if terms.options.draw else list(map(asdict, terms.postings))
        fields["if_version"] = dict(terms.if_version) or None
    elif isinstance(terms, LockPeriod) and terms.through is None:
        fields["through"] = "none"
    elif isinstance(terms, Open | Update) and (signers := fields.pop("signers")):
        fields |= {"keys": [key.hex() for key in signers.keys], "threshold": signers.threshold}
    if terms.options != NO_OPTIONS:
        fields |= _describe_options(terms.options, has_bounds=is_declined)
    payload = msgspec.msgpack.decode(operation.payload)
    if isinstance(terms, RecordTerms):
        fields |= {"user_id": operation.user_id, "kind": operation.kind, "payload": payload}
    else:
        is_account = isinstance(terms, Open | Update)
        fields |= {"account": operation.user_id if is_account else None, "metadata": payload}
    return {
        name: str(UUID(bytes=value)) if isinstance(value, bytes) else value
        for name, value in fields.items()
        if value is not None
    }


def _describe_options(options: Options, *, has_bounds: bool) -> dict[str, Any]:
    fields = _set_options(options)
    fields |= {name: "none" for name, one in fields.items() if one is None}
    if (draw := fields.pop("draw", None)) is not None:
        fields |= {"sources": list(draw.sources), "to": draw.target, "currency": draw.currency}
        if has_bounds:
            up_to = "all" if draw.up_to is None else draw.up_to
            fields |= {"at_least": draw.at_least, "up_to": up_to}
    if options.group is not None:
        fields["group"] = asdict(options.group) | {"digest": options.group.digest.hex()}
    if options.if_available:
        bounds = {one.account: {"min": one.min, "max": one.max} for one in options.if_available}
        fields["if_available"] = bounds
    if options.postings:
        fields["postings"] = list(map(asdict, options.postings))
    if options.valid_until_us is not None:
        fields["valid_until"] = time_text(fields.pop("valid_until_us"))
    return fields


def _set_options(options: Options) -> dict[str, Any]:
    return {name: one for name, one in asdict(options).items() if one != getattr(NO_OPTIONS, name)}


def _check_amounts(postings: Iterable[Posting]) -> None:
    if not all(_AMOUNT.fullmatch(one.amount) for one in postings):
        raise InvalidTransactionError("postings", "has an invalid amount")
