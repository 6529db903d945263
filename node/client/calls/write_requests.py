"""Converts an operation's canonical bytes to the HTTP request from which a node rebuilds them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from uuid import UUID

import msgspec
from msgspec import UNSET

from bitnexus.consensus.accounts import operations as terms
from bitnexus.consensus.decisions import OPERATION_MARK
from bitnexus.consensus.transaction import decode_transaction
from bitnexus.node.client.calls.arguments import LEDGER_PATH, path_segment
from bitnexus.node.client.policy.messages import Request
from bitnexus.node.protocol.input.operation_lists import items_of
from bitnexus.node.protocol.input.signing import listed_signatures
from bitnexus.node.protocol.input.times import time_text
from bitnexus.node.protocol.input.uuid7 import uuid_text

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.node.protocol.input.identifiers import IdSource
    from bitnexus.node.protocol.input.operation_lists import Draft


def operation_of(raw: bytes) -> terms.Operation:
    """Decode an operation, or a plain record as an operation without signatures."""
    if raw.startswith(OPERATION_MARK):
        return terms.decode_operation(raw)
    record = decode_transaction(raw)
    return terms.Operation(
        record.id, record.user_id, record.kind, record.payload, terms.Record(), ()
    )


def single_request(raw: bytes, source: IdSource) -> Request:
    """Return the request that submits one operation."""
    operation = operation_of(raw)
    body = msgspec.json.encode(_body(raw, operation, source))
    subjects = [uuid_text(operation.id)]
    if isinstance(operation.terms, terms.Open | terms.Update):  # the result is the account
        subjects.append(operation.user_id)
    return Request(*route_of(operation), body, is_timed=True, subjects=subjects)


def route_of(operation: terms.Operation) -> tuple[str, str]:
    """Return the method and the path of an operation."""
    match operation.terms:
        case terms.TransferTerms():
            return "POST", f"{LEDGER_PATH}transfers"
        case terms.Record() | terms.Condition():
            return "POST", f"{LEDGER_PATH}transactions"
        case terms.Open():
            return "POST", f"{LEDGER_PATH}accounts"
        case terms.Update():
            return "PATCH", f"{LEDGER_PATH}accounts/{path_segment(operation.user_id)}"
        case terms.LockPeriod():
            return "POST", f"{LEDGER_PATH}period-locks"
        case _:
            return "POST", f"{LEDGER_PATH}transfers/{operation.user_id}/{operation.kind}"


def body_of(raw: bytes, source: IdSource) -> dict[str, Any]:
    """Return the JSON object of an operation.

    It includes the key or the text of a derived id, because a scoped token must send it.
    """
    return _body(raw, operation_of(raw), source)


def _body(raw: bytes, operation: terms.Operation, source: IdSource) -> dict[str, Any]:
    wanted, payload = operation.terms, msgspec.msgpack.decode(operation.payload)
    body: dict[str, Any] = {"id": source.text or uuid_text(operation.id), "key": source.key}
    if isinstance(wanted, terms.Movement):
        body |= {name: getattr(wanted, name) for name in terms.Movement.__struct_fields__}
    if not isinstance(wanted, terms.RecordTerms):
        body["metadata"] = payload
    options = wanted.options
    kept: dict[str, Any] = {}  # the fields for which None is a value
    match wanted:
        case terms.TransferTerms():
            body |= _moved(wanted)
            body["hold_s"], body["if_version"] = wanted.hold_s, dict(wanted.if_version) or None
        case terms.Record() | terms.Condition():
            kept = {"user_id": operation.user_id, "kind": operation.kind, "payload": payload}
            if isinstance(wanted, terms.Condition):
                kept["if_last"] = wanted.last and UUID(bytes=wanted.last)
        case terms.Open():
            body |= {"account": operation.user_id, "currency": wanted.currency}
            body |= {"decimals": wanted.decimals, "floor": wanted.floor or "none"}
        case terms.Update():
            body["closed"] = wanted.closed
            body["floor"] = (wanted.floor or "none") if wanted.sets_floor else None
        case terms.LockPeriod():
            body |= {"through": wanted.through or "none", "reopen": source.reopen or None}
        case _:
            body |= {"amount": wanted.amount, "postings": _lines(options.postings) or None}
            body |= {"final": None if options.final else False, "hold_s": options.hold_s}
    if options != terms.NO_OPTIONS:
        kept |= _conditions_and_controls(options)
    if isinstance(wanted, terms.Open | terms.Update) and wanted.signers is not None:
        body["keys"] = [one.hex() for one in wanted.signers.keys]
        body["threshold"] = wanted.signers.threshold or None
    if operation.signatures:
        kept["signatures"] = listed_signatures(raw)
    return {name: value for name, value in body.items() if value is not None} | kept


def request_of(raw: bytes, source: IdSource) -> tuple[str, dict[str, Any]]:
    """Return an operation's kind, and its body with the fields that `route_of` has in the path."""
    operation = operation_of(raw)
    body = _body(raw, operation, source)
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


def batch_items(drafts: Sequence[Draft]) -> list[dict[str, Any]]:
    """Return the `operations` of a batch, in which each group is one item."""
    return [
        {"atomic": list(map(member_of, item))} if item[0].group_size else member_of(item[0])
        for item in items_of(drafts)
    ]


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


def _moved(transfer: terms.TransferTerms) -> dict[str, Any]:
    """Return the fields that state what a transfer moves. Only a fixed amount is an `amount`."""
    if (draw := transfer.options.draw) is None:
        return {"postings": _lines(transfer.postings)}
    route = {"sources": list(draw.sources), "to": draw.target, "currency": draw.currency}
    if draw.up_to is not None and draw.up_to == draw.at_least:
        return route | {"amount": draw.up_to}
    return route | {"up_to": draw.up_to or "all", "at_least": draw.at_least}


def _lines(postings: tuple[terms.Posting, ...]) -> list[dict[str, str]]:
    return list(map(msgspec.structs.asdict, postings))


def _bounds(available: terms.AvailableRange) -> dict[str, str]:
    bounds = {"min": available.min, "max": available.max}
    return {name: amount for name, amount in bounds.items() if amount is not None}
