"""Builds the body of `POST /transfers/batch` directly, without each transfer's canonical bytes.

This is a fast path for unsigned transfers with a fixed amount and no condition. It uses the checks
of the builders, and declines a batch that it cannot show to be valid. The caller then encodes the
transfers, which reports every error. Tests hold the two paths equal.
"""

import datetime as dt
from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from bitnexus.consensus.accounts.operations import (
    MAX_BATCH_BYTES,
    MAX_BATCH_OPERATIONS,
    MAX_HOLD_S,
    MAX_MEMO_BYTES,
    MAX_REFERENCE_BYTES,
    Posting,
    check_date,
    debited_accounts,
)
from bitnexus.consensus.payload import InvalidTransactionError, encode_payload
from bitnexus.consensus.transaction import MAX_TRANSACTION_BYTES, check_text
from bitnexus.node.protocol.input.account_requests import (
    NewPosting,
    NewTransfer,
    requested_movement,
)
from bitnexus.node.protocol.input.identifiers import IdSource
from bitnexus.node.protocol.input.operations import operation_id_bytes
from bitnexus.node.protocol.input.uuid7 import new_transaction_ids, uuid_text, uuid_texts

_ENCODER: Final = msgspec.json.Encoder()
_MSGPACK: Final = msgspec.msgpack.Encoder()
_EMPTY: Final = NewTransfer()
_UNSET_FIELDS: Final = dict.fromkeys(
    {"id", "date", "memo", "reference", "metadata", "hold_s"}
    | {"source", "target", "amount", "currency", "postings"}
)
"""The fields that `_convert` reads. A transfer that sets another field takes the general path."""
_FIXED_BYTES: Final = 64
"""An upper bound on the id, the kind and the headers in a transfer's canonical bytes."""


def plain_batch(news: Sequence[NewTransfer]) -> tuple[bytes, list[str]] | None:
    """Return the body of a batch and the UUID of each transfer, or None for the general path."""
    if not 0 < len(news) <= MAX_BATCH_OPERATIONS:
        return None
    bodies, ids, size_bytes = [], [], 0
    for new, default_id in zip(news, uuid_texts(new_transaction_ids(len(news))), strict=True):
        if type(new) is not NewTransfer or replace(new, **_UNSET_FIELDS) != _EMPTY:
            return None
        try:
            body, identifier, own_bytes = _convert(new, default_id)
        except InvalidTransactionError:
            return None
        size_bytes += own_bytes
        if own_bytes > MAX_TRANSACTION_BYTES or size_bytes > MAX_BATCH_BYTES:
            return None
        bodies.append(body)
        ids.append(identifier)
    return _ENCODER.encode({"transfers": bodies}), ids


def _convert(new: NewTransfer, default_id: str) -> tuple[NewTransfer, str, int]:
    """Return a transfer's body, its UUID and an upper bound on its canonical size.

    Raises InvalidTransactionError, also for some valid values, such as an empty memo.
    """
    postings = requested_movement(new.source, new.target, new.amount, new.currency, new.postings)
    if not isinstance(postings, tuple):
        raise InvalidTransactionError("from", "must be one account")
    _check_details(new)
    if new.postings is None:
        scope = postings[0].account
        body = replace(new, source=scope, amount=postings[1].amount, id=default_id)
    else:
        scope = debited_accounts(postings)[0]
        body = replace(new, postings=list(map(_line, postings)), id=default_id)
    identifier = default_id
    if new.id is not None:
        identifier = uuid_text(operation_id_bytes(new.id))
        body = replace(body, id=IdSource.of(new.id, None).text or identifier)
    content = scope, postings, new.date, new.memo, new.reference, new.hold_s
    size_bytes = _FIXED_BYTES + len(_MSGPACK.encode(content))
    if new.metadata is not None:
        payload = encode_payload(new.metadata)
        body = replace(body, metadata=msgspec.msgpack.decode(payload))
        size_bytes += len(payload)
    return body, identifier, size_bytes


def _check_details(new: NewTransfer) -> None:
    if new.hold_s is not None and not (type(new.hold_s) is int and 1 <= new.hold_s <= MAX_HOLD_S):
        raise InvalidTransactionError("hold_s", "is out of range")
    if new.memo is not None:
        check_text("memo", new.memo, MAX_MEMO_BYTES)
    if new.reference is not None:
        check_text("reference", new.reference, MAX_REFERENCE_BYTES)
    if new.date is not None:
        check_date("date", str(new.date) if type(new.date) in {str, dt.date} else "")


def _line(posting: Posting) -> NewPosting:
    return NewPosting(account=posting.account, amount=posting.amount, currency=posting.currency)
