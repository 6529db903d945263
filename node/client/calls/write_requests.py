"""Converts an operation's canonical bytes to the HTTP request from which a node rebuilds them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

import msgspec
from msgspec import UNSET

from bitnexus.consensus.accounts import operations as terms
from bitnexus.consensus.decisions import OPERATION_MARK
from bitnexus.consensus.transaction import decode_transaction
from bitnexus.node.client.calls.arguments import LEDGER_PATH, path_segment
from bitnexus.node.client.policy.messages import Request
from bitnexus.node.protocol.input.signing import listed_signatures
from bitnexus.node.protocol.input.times import time_text
from bitnexus.node.protocol.input.uuid7 import uuid_text

if TYPE_CHECKING:
    from bitnexus.node.protocol.input.identifiers import IdSource
    from bitnexus.node.protocol.input.operation_lists import Draft


_COLLECTIONS: Final[dict[type, str]] = {
    terms.TransferTerms: "transfers",
    terms.Record: "transactions",
    terms.Condition: "transactions",
    terms.Open: "accounts",
    terms.LockPeriod: "period-locks",
}
_OF_ACCOUNT: Final = (terms.Open, terms.Update)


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
    method, path = _route_of(operation)
    return Request(method, LEDGER_PATH + path, body, is_timed=True, subjects=subjects)


def _route_of(operation: terms.Operation) -> tuple[str, str]:
    if (collection := _COLLECTIONS.get(type(operation.terms))) is not None:
        return "POST", collection
    if isinstance(operation.terms, terms.Update):
        return "PATCH", f"accounts/{path_segment(operation.user_id)}"
    return "POST", f"transfers/{operation.user_id}/{operation.kind}"


def _body(raw: bytes, operation: terms.Operation, uuid: str, source: IdSource) -> dict[str, Any]:
    """Return the JSON object. A scoped token must send the key or the text of a derived id."""
    wanted, payload = operation.terms, msgspec.msgpack.decode(operation.payload)
    body: dict[str, Any] = {"id": source.text or uuid, "key": source.key}
    if isinstance(wanted, terms.Movement):
        body["date"], body["memo"], body["reference"] = wanted.date, wanted.memo, wanted.reference
    body["metadata"] = payload
    options = wanted.options
    kept: dict[str, Any] = {}  # the fields for which None is a value
    if isinstance(wanted, terms.TransferTerms):
        body |= _drawn(options.draw) if options.draw else {"postings": _lines(wanted.postings)}
        body["hold_s"], body["if_version"] = wanted.hold_s, dict(wanted.if_version) or None
    elif isinstance(wanted, terms.RecordTerms):
        kept = {"user_id": operation.user_id, "kind": operation.kind, "payload": payload}
        del body["metadata"]
        if isinstance(wanted, terms.Condition):
            kept["if_last"] = wanted.last and UUID(bytes=wanted.last)
    elif isinstance(wanted, _OF_ACCOUNT):
        body |= _account_fields(operation.user_id, wanted)
    elif isinstance(wanted, terms.LockPeriod):
        body |= {"through": wanted.through or "none", "reopen": source.reopen or None}
    else:
        body |= {"amount": wanted.amount, "postings": _lines(options.postings) or None}
        body |= {"final": None if options.final else False, "hold_s": options.hold_s}
    if options != terms.NO_OPTIONS:
        kept |= _conditions_and_controls(options)
    if operation.signatures:
        kept["signatures"] = listed_signatures(raw)
    return {name: value for name, value in body.items() if value is not None} | kept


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
    return fields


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
    fields = {
        "if_available": {one.account: _bounds(one) for one in options.if_available} or UNSET,
        "ceiling": "none" if options.ceiling is None else options.ceiling,
        "frozen": "none" if options.frozen is None else options.frozen,
        "valid_until": UNSET if until_us is None else time_text(until_us),
    }
    return {name: value for name, value in fields.items() if value is not UNSET}


def _drawn(draw: terms.Draw) -> dict[str, Any]:
    """Return the fields that state what a draw moves. Only a fixed amount is an `amount`."""
    route = {"sources": list(draw.sources), "to": draw.target, "currency": draw.currency}
    if draw.up_to is not None and draw.up_to == draw.at_least:
        return route | {"amount": draw.up_to}
    return route | {"up_to": draw.up_to or "all", "at_least": draw.at_least}


def _lines(postings: tuple[terms.Posting, ...]) -> list[dict[str, str]]:
    return [{"account": p.account, "amount": p.amount, "currency": p.currency} for p in postings]


def _bounds(available: terms.AvailableRange) -> dict[str, str]:
    bounds = {"min": available.min, "max": available.max}
    return {name: amount for name, amount in bounds.items() if amount is not None}
