"""Converts an operation's canonical bytes to the HTTP request from which a node rebuilds them."""

from collections.abc import Callable, Sequence
from typing import Any, Final
from uuid import UUID

import msgspec
from msgspec import UNSET

from bitnexus.consensus.accounts import operations as terms
from bitnexus.consensus.decisions import OPERATION_MARK
from bitnexus.consensus.transaction import decode_transaction
from bitnexus.node.client.calls.arguments import LEDGER_PATH, path_segment
from bitnexus.node.client.policy.messages import Request
from bitnexus.node.protocol.input.identifiers import IdSource
from bitnexus.node.protocol.input.operation_lists import Draft
from bitnexus.node.protocol.input.signing import listed_signatures
from bitnexus.node.protocol.input.times import time_text
from bitnexus.node.protocol.input.uuid7 import uuid_text

_COLLECTIONS: Final[dict[type, str]] = {
    terms.TransferTerms: LEDGER_PATH + "transfers",
    terms.Record: LEDGER_PATH + "transactions",
    terms.Condition: LEDGER_PATH + "transactions",
    terms.Open: LEDGER_PATH + "accounts",
    terms.LockPeriod: LEDGER_PATH + "period-locks",
}
_OF_ACCOUNT: Final = (terms.Open, terms.Update)
_NO_PAYLOAD: Final = msgspec.Raw(msgspec.msgpack.encode(None))


def operation_of(raw: bytes) -> terms.Operation:
    """Decode an operation, or a plain record as an operation without signatures."""
    if raw.startswith(OPERATION_MARK):
        return terms.decode_operation(raw)
    record = decode_transaction(raw)
    fields = record.id, record.user_id, record.kind, record.payload
    return terms.Operation(*fields, terms.Record(), ())


def single_request(raw: bytes, source: IdSource) -> Request:
    """Return the request that submits one operation."""
    operation = operation_of(raw)
    subjects = [uuid_text(operation.id)]
    body = msgspec.json.encode(_body(raw, operation, subjects[0], source))
    if isinstance(operation.terms, _OF_ACCOUNT):  # the result is the account
        subjects.append(operation.user_id)
    method, path = "POST", _COLLECTIONS.get(type(operation.terms))
    if isinstance(operation.terms, terms.Update):
        method, path = "PATCH", f"{LEDGER_PATH}accounts/{path_segment(operation.user_id)}"
    elif path is None:
        path = f"{LEDGER_PATH}transfers/{operation.user_id}/{operation.kind}"
    return Request(method, path, body, is_timed=True, subjects=subjects)


def transfers_body(raws: list[bytes], ids: Sequence[str]) -> bytes:
    """Return the body of a batch of transfers. `ids` has the text of each id, or else its UUID."""
    source = IdSource()
    bodies = [
        _body(raw, operation, identifier, source, _pair_or_postings)
        for raw, operation, identifier in zip(raws, terms.decode_operations(raws), ids, strict=True)
    ]
    return msgspec.json.encode({"transfers": bodies})


def _postings(postings: tuple[terms.Posting, ...]) -> dict[str, Any]:
    return {"postings": _lines(postings)}


def _pair_or_postings(postings: tuple[terms.Posting, ...]) -> dict[str, Any]:
    """Return `from` and `to` if they result in the same postings, because they decode faster."""
    debit, credit = postings[0], postings[-1]
    if len(postings) > terms.MIN_POSTINGS or not debit.amount.startswith("-"):
        return _postings(postings)
    return {
        "from": debit.account,
        "to": credit.account,
        "amount": credit.amount,
        "currency": credit.currency,
    }


def _body(
    raw: bytes,
    operation: terms.Operation,
    uuid: str,
    source: IdSource,
    moved: Callable[[tuple[terms.Posting, ...]], dict[str, Any]] = _postings,
) -> dict[str, Any]:
    """Return the JSON object. A scoped token must send the key or the text of a derived id."""
    wanted = operation.terms
    body: dict[str, Any] = {"id": source.text or uuid}
    if source.key is not None:
        body["key"] = source.key
    if isinstance(wanted, terms.Movement) and (wanted.date or wanted.memo or wanted.reference):
        body |= _given(date=wanted.date, memo=wanted.memo, reference=wanted.reference)
    if operation.payload != _NO_PAYLOAD and not isinstance(wanted, terms.RecordTerms):
        body["metadata"] = msgspec.msgpack.decode(operation.payload)
    if isinstance(wanted, terms.TransferTerms):
        draw = wanted.options.draw
        body |= moved(wanted.postings) if draw is None else _drawn(draw)
        if wanted.hold_s or wanted.if_version:
            body |= _given(hold_s=wanted.hold_s, if_version=dict(wanted.if_version) or None)
    elif isinstance(wanted, terms.RecordTerms):
        payload = msgspec.msgpack.decode(operation.payload)
        body |= {"user_id": operation.user_id, "kind": operation.kind, "payload": payload}
        if isinstance(wanted, terms.Condition):
            body["if_last"] = wanted.last and UUID(bytes=wanted.last)
    elif isinstance(wanted, _OF_ACCOUNT):
        body |= _account_fields(operation.user_id, wanted)
    elif isinstance(wanted, terms.LockPeriod):
        body |= _given(through=wanted.through or "none", reopen=source.reopen or None)
    else:
        options = wanted.options
        body |= _given(amount=wanted.amount, postings=_lines(options.postings) or None)
        body |= _given(final=None if options.final else False, hold_s=options.hold_s)
    if wanted.options != terms.NO_OPTIONS:
        body |= _conditions_and_controls(wanted.options)
    if operation.signatures:
        body["signatures"] = listed_signatures(raw)
    return body


def _account_fields(account: str, wanted: terms.Open | terms.Update) -> dict[str, Any]:
    fields: dict[str, Any]
    if isinstance(wanted, terms.Open):
        fields = {"account": account, "currency": wanted.currency, "decimals": wanted.decimals}
    else:
        fields = {"closed": wanted.closed}
    if isinstance(wanted, terms.Open) or wanted.sets_floor:
        fields["floor"] = wanted.floor or "none"
    if wanted.signers is not None:
        fields["keys"] = [key.hex() for key in wanted.signers.keys]
        fields["threshold"] = wanted.signers.threshold or None
    return _given(**fields)


def request_of(raw: bytes, source: IdSource) -> tuple[str, dict[str, Any]]:
    """Return an operation's kind, and its body with the fields that a route has in its path."""
    operation = operation_of(raw)
    body = _body(raw, operation, uuid_text(operation.id), source)
    if isinstance(operation.terms, terms.RecordTerms):
        return "record", body
    if isinstance(operation.terms, terms.Update):
        body = {"account": operation.user_id} | body
    elif isinstance(operation.terms, terms.FollowUp):
        body = {"original": operation.user_id} | body
    return operation.kind, body


def member_of(draft: Draft) -> dict[str, dict[str, Any]]:
    """Return an item of `operations`. It omits an id that the node derives."""
    kind, body = request_of(draft.raw, draft.source)
    if not draft.has_id:
        del body["id"]
    return {kind: body}


def _conditions_and_controls(options: terms.Options) -> dict[str, Any]:
    """Return the fields that are set. "none" removes a ceiling or a freeze."""
    until_us = options.valid_until_us
    ranges = {one.account: _given(min=one.min, max=one.max) for one in options.if_available}
    return _given(
        if_available=ranges or None,
        force=options.force or None,
        ceiling=None if options.ceiling is UNSET else options.ceiling or "none",
        frozen=None if options.frozen is UNSET else options.frozen or "none",
        valid_until=None if until_us is None else time_text(until_us),
    )


def _drawn(draw: terms.Draw) -> dict[str, Any]:
    """Return the fields that state what a draw moves. Only a fixed amount is an `amount`."""
    route = {"sources": list(draw.sources), "to": draw.target, "currency": draw.currency}
    if draw.up_to is not None and draw.up_to == draw.at_least:
        return route | {"amount": draw.up_to}
    return route | _given(up_to=draw.up_to or "all", at_least=draw.at_least)


def _lines(postings: tuple[terms.Posting, ...]) -> list[dict[str, str]]:
    return [{"account": p.account, "amount": p.amount, "currency": p.currency} for p in postings]


def _given(**fields: object) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}
