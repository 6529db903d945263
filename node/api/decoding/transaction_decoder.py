"""Decodes the body of a submit request into canonical transactions, or rejects all of it.

msgspec parses strict JSON (RFC 8259). NaN, duplicate keys, integers beyond 64 bits and unpaired
surrogates are rejected, never corrected. A batch is split into transactions and then decoded in
slices, so that a large batch does not block the event loop. A transaction that breaks a rule for
new transactions gets a `DeferredError`, because it may be a retry.
"""

import asyncio
import json
import re
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec
from msgspec import UNSET, UnsetType

from bitnexus.consensus.accounts.signatures import content_of
from bitnexus.consensus.block import (
    MAX_TRANSACTION_BYTES,
    TRANSACTION_ID_BYTES,
    InvalidTransactionError,
    encode_transaction,
    transaction_ids,
)
from bitnexus.consensus.decisions import OPERATION_MARK
from bitnexus.consensus.fast_codec import are_plain
from bitnexus.consensus.payload import DECODE_ERRORS, ENCODER
from bitnexus.consensus.transaction import is_reserved
from bitnexus.node.api.decoding.known_fields import describe_fields
from bitnexus.node.protocol.batch_limits import MAX_BATCH_TRANSACTIONS, MAX_BODY_BYTES, check_batch
from bitnexus.node.protocol.input.account_requests import check_batch_size
from bitnexus.node.protocol.input.exact_numbers import (
    ChangedNumberError,
    are_exact,
    check_numbers,
    have_floats,
    may_change,
)
from bitnexus.node.protocol.input.json_scanner import find_violation, show_step
from bitnexus.node.protocol.input.operations import conditional_record
from bitnexus.node.protocol.input.references import id_of_reference
from bitnexus.node.protocol.input.rules import DeferredError
from bitnexus.node.protocol.input.signing import attach_signatures
from bitnexus.node.protocol.input.user_names import are_valid_names, name_fault
from bitnexus.node.protocol.input.uuid7 import KEY_ADVICE
from bitnexus.node.protocol.json_types import Signatures
from bitnexus.node.protocol.problem_kinds import ProblemError, ProblemKind, fault_error

type _NewIds = Callable[[int], list[bytes]]

MAX_TEXT_BYTES: Final = 8 * MAX_TRANSACTION_BYTES
"""The size limit for one transaction's JSON. Escapes expand a string at most sixfold."""

MAX_AT_ONCE_BYTES: Final = 16 * 1024
"""The largest body that is decoded without yielding, which takes at most about 2 ms."""

_SUSPICIOUS_COMMAS: Final = 8 * MAX_BATCH_TRANSACTIONS
"""Twice the number of commas that the largest batch has outside its payloads."""

_SLICE_TRANSACTIONS: Final = 256
_SLICE_BYTES: Final = 256 * 1024
_SINGLE_DEPTH: Final = 1
_BATCH_DEPTH: Final = 3
"""Nesting levels around a payload in a batch: the body, its list and the transaction."""


class _Incoming(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    user_id: str
    kind: str
    payload: Any
    id: UUID | UnsetType | None = UNSET
    key: str | UnsetType | None = UNSET
    if_last: UUID | UnsetType | None = UNSET
    signatures: Signatures | UnsetType | None = UNSET


class _RawBatch(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A batch that is split into transactions, each of which is still raw JSON."""

    transactions: list[msgspec.Raw]


class _Outline(msgspec.Struct, gc=False):
    """The required fields of a transaction, used to reject a malformed batch early."""

    user_id: str
    kind: str
    payload: msgspec.Raw


class _Outlines(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A batch that is decoded only to check its structure."""

    transactions: list[_Outline]


class _Either(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A body that is either one transaction or a batch, depending on which fields are set."""

    user_id: str | UnsetType = UNSET
    kind: str | UnsetType = UNSET
    payload: Any = UNSET
    id: UUID | UnsetType | None = UNSET
    key: str | UnsetType | None = UNSET
    if_last: UUID | UnsetType | None = UNSET
    signatures: Signatures | UnsetType | None = UNSET
    transactions: list[msgspec.Raw] | UnsetType = UNSET


_EITHER_DECODER: Final = msgspec.json.Decoder(_Either)
_BATCH_DECODER: Final = msgspec.json.Decoder(_RawBatch)
_OUTLINES_DECODER: Final = msgspec.json.Decoder(_Outlines)
_ONE_DECODER: Final = msgspec.json.Decoder(_Incoming)
_SLICE_DECODER: Final = msgspec.json.Decoder(list[_Incoming])
_ENCODER: Final = msgspec.json.Encoder()


def _refuse_constant(name: str) -> None:
    """Reject NaN and Infinity, which the standard `json` module accepts."""
    raise ValueError(name)


_SYNTAX: Final = (ProblemKind.INVALID_CONTENT, ProblemKind.INVALID_JSON)
_BEGINS_BATCH: Final = re.compile(rb'[ \t\r\n]*+\{[ \t\r\n]*+"transactions"')
_BEGINS_LIST: Final = re.compile(
    rb'[ \t\r\n]*+\{[ \t\r\n]*+"transactions"[ \t\r\n]*+:[ \t\r\n]*+\[[ \t\r\n]*+'
)
_AFTER_TRANSACTION: Final = re.compile(r"[ \t\r\n]*+([],])[ \t\r\n]*+")
_SCANNER: Final = json.JSONDecoder(parse_constant=_refuse_constant, parse_int=str, parse_float=str)
_LOCATED: Final = re.compile(r"^(?P<detail>.*?)(?: - at `\$(?P<path>[^`]*)`)?$", re.DOTALL)
_FIELD: Final = re.compile(
    r"^Object (?P<what>missing required|contains unknown) field `(.*)`$", re.DOTALL
)


class SubmitBody(msgspec.Struct, frozen=True):
    """A decoded submit request. `transactions` holds canonical bytes, with each id only once.

    `order` maps each position in the request to an index in `transactions`. It is None if the
    request repeated no transaction. Pass `deferred_errors` to `check_deferred_errors` before
    recording.
    """

    is_batch: bool
    transactions: list[bytes]
    order: tuple[int, ...] | None = None
    deferred_errors: tuple[DeferredError, ...] = ()
    keyed_ids: frozenset[bytes] = frozenset()
    """The ids that were derived from a `key` in the body."""
    has_operation: bool = False
    """True if a record is conditional or signed. That needs chain format 2 and orders the batch."""

    def path_of(self, place: int) -> str:
        """Return the JSON path of a deduplicated transaction in the original request."""
        if not self.is_batch:
            return "$"
        return f"$.transactions[{place if self.order is None else self.order.index(place)}]"


class _Notes(NamedTuple):
    """Collects deferred errors and key-derived ids while a body is decoded."""

    deferred_errors: list[DeferredError]
    keyed_ids: set[bytes]

    def add_to(self, submission: SubmitBody) -> SubmitBody:
        has_operation = max(submission.transactions).startswith(OPERATION_MARK)
        if has_operation:
            raws = submission.transactions
            check_ordered_batch("transactions", len(raws), sum(map(len, raws)))
        return msgspec.structs.replace(
            submission,
            has_operation=has_operation,
            deferred_errors=tuple(self.deferred_errors),
            keyed_ids=frozenset(self.keyed_ids),
        )


async def read_submission(body: bytes, new_ids: _NewIds) -> SubmitBody:
    """Decode a body that is one transaction or `{"transactions": [...]}`.

    `new_ids(n)` generates n 16-byte ids for transactions without an id. Raises ProblemError for the
    first error, in which case the caller must not record any part of the body.
    """
    if len(body) <= MAX_TEXT_BYTES:
        plain = read_plain_singles([body], new_ids)
        if plain is not None:
            return SubmitBody(is_batch=False, transactions=plain)
    if len(body) > MAX_BODY_BYTES:
        raise _too_large("$", f"has more than {MAX_BODY_BYTES} bytes")
    try:
        return await _read(body, new_ids)
    except RecursionError as error:
        # JSON nested close to the interpreter's recursion limit can decode successfully and then
        # overflow in a later step. Either way it is far beyond the allowed depth.
        raise explain(body, error, "$", _depth_around(body), _Either) from None


def _depth_around(body: bytes) -> int:
    return _BATCH_DEPTH if _BEGINS_BATCH.match(body) else _SINGLE_DEPTH


async def _read(body: bytes, new_ids: _NewIds) -> SubmitBody:
    try:
        head = _decode_head(body)
    except DECODE_ERRORS as error:
        if len(body) > MAX_TEXT_BYTES and not _BEGINS_BATCH.match(body):
            detail = f"has {len(body)} bytes of JSON; the limit is {MAX_TEXT_BYTES} per transaction"
            raise _too_large("$", detail) from None
        raise await _explain_body(body, error) from None
    if head.transactions is UNSET:
        assert isinstance(head, _Either)
        notes = _Notes([], set())
        transaction = _read_single(head, body, new_ids, notes)
        return notes.add_to(SubmitBody(is_batch=False, transactions=[transaction]))
    if isinstance(head, _Either):
        _refuse_both(head)
    return await _read_batch(head.transactions, body, new_ids)


def _decode_head(body: bytes) -> _Either | _RawBatch:
    """Decode a body but leave a batch's transactions as raw JSON. Raises DECODE_ERRORS."""
    if len(body) <= MAX_TEXT_BYTES:
        return _EITHER_DECODER.decode(body)
    if body.count(b",") > _SUSPICIOUS_COMMAS:
        # Without this check, a list of four million non-transactions would block the event loop for
        # 250 ms and use 290 MiB before it is counted.
        _OUTLINES_DECODER.decode(body)
    return _BATCH_DECODER.decode(body)


def count_quotes(text: bytes) -> int:
    r"""Count the quotes that delimit strings and keys in valid JSON.

    Backslashes occur only in strings. After `\\` is removed, each remaining backslash starts an
    escape, so a quote that follows it is not a delimiter.
    """
    if b"\\" in text:
        text = text.replace(rb"\\", b"").replace(rb"\"", b"")
    return text.count(b'"')


def _read_single(head: _Either, body: bytes, new_ids: _NewIds, notes: _Notes) -> bytes:
    for name in ("user_id", "kind", "payload"):
        if getattr(head, name) is UNSET:
            raise fault_error(ProblemKind.INVALID_CONTENT, f"$.{name}", "is missing")
    # Decoding keeps only the last value of a duplicate key, so the re-encoded JSON has fewer
    # quotes.
    if count_quotes(_ENCODER.encode(head)) != count_quotes(body):
        raise _duplicate(body, "$", _SINGLE_DEPTH)
    assert isinstance(head.user_id, str)
    assert isinstance(head.kind, str)
    incoming = _Incoming(
        head.user_id, head.kind, head.payload, head.id, head.key, head.if_last, head.signatures
    )
    return _encode(incoming, body, "$", new_ids, notes)


def read_plain_singles(bodies: Sequence[bytes], new_ids: _NewIds) -> list[bytes] | None:
    """Decode single-transaction bodies together. Return None unless all are plain, without keys."""
    try:
        items = list(map(_ONE_DECODER.decode, bodies))
    except DECODE_ERRORS:
        return None
    text = b"[%b]" % b",".join(bodies)
    if any(new.key is not UNSET for new in items):
        return None
    transactions = _encode_together(text, items, new_ids, set())
    # A duplicate key can only add quotes, so equal totals prove that no body has a duplicate.
    if transactions is None or count_quotes(_ENCODER.encode(items)) != count_quotes(text):
        return None
    return transactions


def _refuse_both(head: _Either) -> None:
    """Reject a body that has both `transactions` and the fields of a single transaction."""
    for name in ("user_id", "kind", "payload", "id", "key", "if_last", "signatures"):
        if getattr(head, name) is not UNSET:
            detail = "must not be combined with `transactions`"
            raise fault_error(ProblemKind.INVALID_CONTENT, f"$.{name}", detail)


async def _read_batch(texts: list[msgspec.Raw], body: bytes, new_ids: _NewIds) -> SubmitBody:
    check_batch(len(texts))
    quotes = count_quotes(b'"transactions"')
    transactions: list[bytes] = []
    notes = _Notes([], set())
    for first, part in _slices(texts, len(body)):
        if first:
            await asyncio.sleep(0)  # A slice takes about a millisecond.
        array = b"[%b]" % b",".join(part)
        incoming = _decode_slice(first, part, array)
        quotes += count_quotes(_ENCODER.encode(incoming))
        transactions += _encode_together(array, incoming, new_ids, notes.keyed_ids) or [
            _encode(one, bytes(text), f"$.transactions[{position}]", new_ids, notes)
            for position, (one, text) in enumerate(zip(incoming, part, strict=True), first)
        ]
    if quotes != count_quotes(body):
        raise _find_duplicate(texts)
    return notes.add_to(without_repeats(transactions))


def check_ordered_batch(field: str, count: int, size_bytes: int) -> None:
    """Raise ProblemError if a batch that keeps its order is too large."""
    try:
        check_batch_size(field, count, size_bytes)
    except InvalidTransactionError as error:
        raise _too_large(f"$.{field}", error.detail) from None


def _encode_together(
    text: bytes, items: Sequence[_Incoming], new_ids: _NewIds, keyed_ids: set[bytes]
) -> list[bytes] | None:
    """Encode the items of the JSON array `text`, and validate them as a follower does.

    Return None if any item needs `_encode`, which also reports the errors.
    """
    if not are_valid_names([new.user_id for new in items]):
        return None
    ids = []
    keyed = []
    for new in items:
        if new.if_last is not UNSET or new.signatures:
            return None
        if new.key is UNSET:
            ids.append(new.id.bytes if new.id else b"")
        elif new.key and not new.id:
            keyed.append(id_of_reference(new.user_id, new.key))
            ids.append(keyed[-1])
        else:
            return None
    made = iter(new_ids(missing) if (missing := ids.count(b"")) else ())
    try:
        transactions = [
            ENCODER.encode((identifier or next(made), new.user_id, new.kind, new.payload))
            for identifier, new in zip(ids, items, strict=True)
        ]
    except OverflowError, RecursionError:
        return None
    if not are_plain(transactions):
        return None
    if may_change(text) and have_floats(transactions) and not are_exact(text):
        return None
    keyed_ids.update(keyed)
    return transactions


def _slices(texts: list[msgspec.Raw], body_bytes: int) -> Iterator[tuple[int, list[msgspec.Raw]]]:
    """Split a batch into slices by count and size. Raises ProblemError for an oversized item."""
    if body_bytes <= _SLICE_BYTES:  # A small body needs no per-transaction size check.
        for first in range(0, len(texts), _SLICE_TRANSACTIONS):
            yield first, texts[first : first + _SLICE_TRANSACTIONS]
        return
    first = 0
    size_bytes = 0
    for position, text in enumerate(texts):
        text_bytes = len(memoryview(text))
        if text_bytes > MAX_TEXT_BYTES:
            detail = f"has {text_bytes} bytes of JSON; the limit is {MAX_TEXT_BYTES}"
            raise _too_large(f"$.transactions[{position}]", detail)
        size_bytes += text_bytes
        if size_bytes >= _SLICE_BYTES or position - first + 1 >= _SLICE_TRANSACTIONS:
            yield first, texts[first : position + 1]
            first = position + 1
            size_bytes = 0
    if first < len(texts):
        yield first, texts[first:]


def _decode_slice(first: int, texts: Sequence[msgspec.Raw], array: bytes) -> list[_Incoming]:
    """Decode a slice in one call. On failure, decode each item to find the invalid transaction."""
    try:
        return _SLICE_DECODER.decode(array)
    except DECODE_ERRORS as error:
        for position, text in enumerate(texts, first):
            try:
                _ONE_DECODER.decode(text)
            except DECODE_ERRORS as own_error:
                path = f"$.transactions[{position}]"
                raise explain(bytes(text), own_error, path, _SINGLE_DEPTH, _Incoming) from None
        if isinstance(error, RecursionError):
            raise  # The slice's list adds one level of nesting.
        raise AssertionError("a slice failed to decode, but each of its items decoded") from error


def _encode(incoming: _Incoming, text: bytes, path: str, new_ids: _NewIds, notes: _Notes) -> bytes:
    """Validate a transaction and return its canonical bytes. `text` is its JSON."""
    if is_reserved(incoming.user_id, incoming.kind):
        detail = f"{incoming.kind} is reserved for the cluster's own transactions"
        raise fault_error(ProblemKind.INVALID_CONTENT, f"{path}.kind", detail)
    if isinstance(incoming.key, str):
        identifier = _id_from_key(incoming, incoming.key, path)
        notes.keyed_ids.add(identifier)
    else:
        identifier = incoming.id.bytes if incoming.id else new_ids(1)[0]
    encode: Callable[..., bytes] = encode_transaction
    if incoming.if_last is not UNSET:
        encode = partial(conditional_record, if_last=incoming.if_last)
    try:
        raw = encode(
            transaction_id=identifier,
            user_id=incoming.user_id,
            kind=incoming.kind,
            payload=incoming.payload,
        )
        if incoming.signatures:
            has_id = bool(incoming.id or incoming.key)
            raw = attach_signatures(raw, incoming.signatures, has_id=has_id)
    except InvalidTransactionError as error:
        if error.field == "operation":
            raise _too_large(path, error.detail) from None
        kind = ProblemKind.TOO_LARGE if _is_too_large(incoming) else ProblemKind.INVALID_CONTENT
        raise fault_error(kind, f"{path}.{error.field}", error.detail) from None
    deferred = _deferred_error(incoming, text, path, identifier)
    if deferred is not None:
        if not incoming.id and not incoming.key:
            raise deferred.error
        notes.deferred_errors.append(deferred)
    return raw


def _id_from_key(incoming: _Incoming, key: str, path: str) -> bytes:
    """Derive the id from the user and the key. An `id` sent with the key must be equal to it."""
    if not key:
        raise fault_error(ProblemKind.INVALID_CONTENT, f"{path}.key", "must not be empty")
    identifier = id_of_reference(incoming.user_id, key)
    if incoming.id and incoming.id.bytes != identifier:
        detail = "is not the id derived from `user_id` and `key`. Send only one of `id` and `key`"
        raise fault_error(ProblemKind.INVALID_CONTENT, f"{path}.id", detail)
    return identifier


def _deferred_error(
    incoming: _Incoming, text: bytes, path: str, identifier: bytes
) -> DeferredError | None:
    """Return a deferred error if the transaction breaks a rule for new transactions."""
    try:
        check_numbers(text)
    except ChangedNumberError as error:
        located = locate(text, path, _SINGLE_DEPTH)
        other = fault_error(ProblemKind.INVALID_CONTENT, f"{path}.payload", str(error))
        return DeferredError(identifier, located or other)
    fault = name_fault(incoming.user_id)
    if fault is None:
        return None
    refusal = fault_error(ProblemKind.INVALID_CONTENT, f"{path}.user_id", fault)
    return DeferredError(identifier, refusal)


def _is_too_large(incoming: _Incoming) -> bool:
    """Return whether a transaction was rejected for its size, which is reported as 413."""
    try:
        fields = (bytes(TRANSACTION_ID_BYTES), incoming.user_id, incoming.kind, incoming.payload)
        return len(msgspec.msgpack.encode(fields)) > MAX_TRANSACTION_BYTES
    except OverflowError:
        return False


def without_repeats(transactions: list[bytes]) -> SubmitBody:
    """Deduplicate a batch. Raises ProblemError if two different transactions share an id."""
    ids = transaction_ids(transactions)
    if len(set(ids)) == len(ids):
        return SubmitBody(is_batch=True, transactions=transactions)
    places: dict[bytes, int] = {}
    unique: list[bytes] = []
    order: list[int] = []
    for position, (identifier, raw) in enumerate(zip(ids, transactions, strict=True)):
        place = places.setdefault(identifier, len(unique))
        if place == len(unique):
            unique.append(raw)
        elif unique[place] != raw:
            what = (
                "content differs"
                if content_of(unique[place]) != content_of(raw)
                else "signatures differ"
            )
            detail = f"is also used by $.transactions[{ids.index(identifier)}], whose {what}"
            path = f"$.transactions[{position}].id"
            raise fault_error(ProblemKind.INVALID_CONTENT, path, detail)
        order.append(place)
    return SubmitBody(is_batch=True, transactions=unique, order=tuple(order))


def _find_duplicate(texts: list[msgspec.Raw]) -> ProblemError:
    """Build the error for a duplicate JSON key in a transaction or in the batch object."""
    for position, text in enumerate(texts):
        raw = bytes(text)
        if count_quotes(_ENCODER.encode(_ONE_DECODER.decode(raw))) != count_quotes(raw):
            return _duplicate(raw, f"$.transactions[{position}]", _SINGLE_DEPTH)
    return fault_error(ProblemKind.INVALID_CONTENT, "$.transactions", "is a duplicate key")


def _duplicate(text: bytes, path: str, depth_around: int) -> ProblemError:
    located = locate(text, path, depth_around)
    return located or fault_error(ProblemKind.INVALID_CONTENT, path, "has a duplicate key")


def _too_large(path: str, detail: str) -> ProblemError:
    return fault_error(ProblemKind.TOO_LARGE, path, detail)


async def _explain_body(body: bytes, error: Exception) -> ProblemError:
    """Build the error for a body that failed to decode. In a batch, find the invalid item."""
    problem = explain(body, error, "$", _depth_around(body), _Either)
    begin = _BEGINS_LIST.match(body)
    if begin is None or [fault.path for fault in problem.problem.errors] != ["$"]:
        return problem
    text = body.decode("utf-8", "surrogateescape")
    position, number = begin.end(), 0
    while True:
        start = position
        try:
            position = _SCANNER.raw_decode(text, start)[1]
        except ValueError, RecursionError:
            break
        after = _AFTER_TRANSACTION.match(text, position)
        if after is None:
            break
        if after[1] != ",":
            return problem  # The error is after the list of transactions.
        position, number = after.end(), number + 1
        if number % _SLICE_TRANSACTIONS == 0:
            await asyncio.sleep(0)
    part = text[start : start + MAX_TEXT_BYTES].encode("utf-8", "surrogateescape")
    return explain(part, error, f"$.transactions[{number}]", _SINGLE_DEPTH, _Incoming)


def locate(text: bytes, path: str, depth_around: int) -> ProblemError | None:
    """Scan JSON and return its first violation as a ProblemError, or None if none is found."""
    found = find_violation(text, path=path, depth_around=depth_around)
    if found is None:
        return None
    return fault_error(_SYNTAX[found.is_syntax], found.path, found.detail)


def explain(
    text: bytes, error: Exception, path: str, depth_around: int, shape: type
) -> ProblemError:
    """Convert an error from decoding `shape` to a ProblemError with the invalid value's path."""
    is_typed = isinstance(error, msgspec.ValidationError)
    if not is_typed or "out of range" in str(error):
        located = locate(text, path, depth_around)
        if located is not None:
            return located
    if isinstance(error, RecursionError):
        return fault_error(ProblemKind.INVALID_CONTENT, path, "is nested too deeply")
    if not is_typed:
        return fault_error(ProblemKind.INVALID_JSON, path, str(error))
    return _explain_type(str(error), path, shape)


def _explain_type(message: str, path: str, shape: type) -> ProblemError:
    """Convert a msgspec validation message to a ProblemError with a path and a detail."""
    located = _LOCATED.match(message)
    assert located is not None
    inner_path, detail = located["path"] or "", located["detail"]
    path += inner_path
    if inner_path == ".id" and shape in (_Either, _Incoming):
        return fault_error(ProblemKind.INVALID_CONTENT, path, f"must be a UUID. {KEY_ADVICE}")
    field = _FIELD.match(detail)
    if field is None:
        return fault_error(ProblemKind.INVALID_CONTENT, path, detail.replace("`", ""))
    if field["what"].startswith("missing"):
        what = "is missing"
    else:
        what = f"is not a known field. {describe_fields(shape, inner_path)}"
    return fault_error(ProblemKind.INVALID_CONTENT, path + show_step(field[2]), what)
