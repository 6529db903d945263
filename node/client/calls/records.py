"""Validates plain records, builds their requests and decodes their receipts."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, cast
from uuid import UUID

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.consensus.transaction import decode_transaction, encode_transaction
from bitnexus.node.client.calls.arguments import LEDGER_PATH, validating
from bitnexus.node.client.errors import InvalidContentError, ProtocolError, UsageError
from bitnexus.node.client.policy.messages import Request, Response
from bitnexus.node.client.policy.outcomes import decode_body
from bitnexus.node.protocol import shapes
from bitnexus.node.protocol.input.identifiers import IdLike, warn_if_ambiguous
from bitnexus.node.protocol.input.operations import UNCHANGED, Unchanged, conditional_record
from bitnexus.node.protocol.input.signing import attach_signatures
from bitnexus.node.protocol.input.uuid7 import choose_id, id_bytes
from bitnexus.node.protocol.shapes import NewTransaction, Problem, Receipt


class _Receipts(msgspec.Struct):
    """A batch's response in which every transaction has a receipt."""

    receipts: list[Receipt]


_VALID: Final = msgspec.msgpack.Decoder(list[tuple[UUID, str, str, Any]])


def new_record(
    *,
    user_id: str,
    kind: str,
    payload: object,
    transaction_id: IdLike | None = None,
    key: str | None = None,
    if_last: IdLike | Unchanged | None = UNCHANGED,
) -> NewTransaction:
    """Return the record for the arguments of `record_transaction`. Raises InvalidContentError."""
    given = cast("UUID | None", transaction_id)  # `with_id` converts the other forms
    last = UNSET if if_last is UNCHANGED else cast("UUID | None", if_last)
    return with_id(
        NewTransaction(id=given, key=key, user_id=user_id, kind=kind, payload=payload, if_last=last)
    )


def with_id(new: NewTransaction) -> NewTransaction:
    """Return the transaction with UUIDs as its `id` and `if_last`. Raises InvalidContentError."""
    given, last = None if new.id is UNSET else new.id, new.if_last
    warn_if_ambiguous(given)
    key = None if new.key is UNSET else new.key
    with validating():
        identifier = choose_id(given, user_id=new.user_id, key=key)
    if last is not UNSET and last is not None:
        try:
            last = UUID(bytes=id_bytes(last))
        except InvalidTransactionError as error:
            raise InvalidContentError("if_last", error.detail) from None
    return replace(new, id=identifier, if_last=last)


def canonical_bytes(new: NewTransaction) -> bytes:
    """Return a transaction's encoding without its condition. Raises InvalidContentError."""
    assert isinstance(new.id, UUID), "`with_id` was called"
    with validating():
        return encode_transaction(
            transaction_id=new.id.bytes, user_id=new.user_id, kind=new.kind, payload=new.payload
        )


def record_operation(new: NewTransaction) -> bytes:
    """Return the canonical bytes of a record with its condition and its signatures."""
    assert isinstance(new.id, UUID), "`with_id` was called"
    raw = canonical_bytes(new)
    with validating():
        if new.if_last is not UNSET:
            raw = conditional_record(
                transaction_id=new.id.bytes,
                user_id=new.user_id,
                kind=new.kind,
                payload=new.payload,
                if_last=new.if_last,
            )
        return attach_signatures(raw, new.signatures, has_id=True) if new.signatures else raw


def checked_records(transactions: Iterable[NewTransaction]) -> list[NewTransaction]:
    """Validate and copy the records of a batch, and assign missing ids. Raises UsageError."""
    if not isinstance(transactions, Iterable):
        raise UsageError(f"a batch must be a list of NewTransaction, not {type(transactions)}")
    checked = []
    for position, new in enumerate(transactions):
        if not isinstance(new, NewTransaction):
            raise UsageError(f"transaction {position} must be a NewTransaction, not {type(new)}")
        identified = with_id(new)
        # Every attempt must send the same content, even if the caller mutates its payload.
        payload = msgspec.msgpack.decode(decode_transaction(canonical_bytes(identified)).payload)
        checked.append(replace(identified, payload=payload))
    return checked


def decoded_records(raws: Sequence[bytes], keys: Sequence[str | None]) -> list[NewTransaction]:
    """Return the records for canonical transactions that are already validated, and their keys."""
    decoded = _VALID.decode(b"".join([b"\xdd", len(raws).to_bytes(4), *raws]))  # an array 32
    return [
        NewTransaction(id=identifier, user_id=user, kind=kind, payload=payload, key=key or UNSET)
        for (identifier, user, kind, payload), key in zip(decoded, keys, strict=True)
    ]


def records_request(news: Sequence[NewTransaction]) -> Request:
    """Return the request for a batch. It has the keys, which a token with strict ids needs."""
    sent = [replace(new, id=UNSET) if new.key else new for new in news]  # a key implies its id
    path, body = f"{LEDGER_PATH}transaction-batches", msgspec.json.encode({"transactions": sent})
    return Request("POST", path, body, is_timed=True, subjects=[str(news[0].id)])


def receipts_in(response: Response) -> Sequence[Receipt | Problem]:
    """Decode the response to a batch. Raises ProtocolError."""
    with suppress(ProtocolError):  # one pass is faster, but cannot read a problem
        return decode_body(response, _Receipts).receipts
    return list(map(_read_outcome, decode_body(response, shapes.BatchAnswer).receipts))


def _read_outcome(document: object) -> Receipt | Problem:
    try:
        outcome = shapes.read_outcome(document)
    except msgspec.ValidationError as error:
        raise ProtocolError(str(error)) from error
    if not isinstance(outcome, Receipt | Problem):
        raise ProtocolError("the node reported a transaction as pending, and not as committed")
    return outcome
