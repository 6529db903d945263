"""Decodes the body of a submit request into canonical transactions, or rejects all of it.

msgspec parses strict JSON (RFC 8259). NaN, duplicate keys, integers beyond 64 bits and unpaired
surrogates are rejected, never corrected. A batch is split into transactions and then decoded in
slices, so that a large batch does not block the event loop. A transaction that breaks a rule for
new transactions gets a `DeferredError`, because it may be a retry.
"""

from __future__ import annotations

import asyncio
import json
import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

import msgspec
from msgspec import UNSET, UnsetType

from bitnexus.consensus.block import (
    MAX_TRANSACTION_BYTES,
    RESERVED_KINDS,
    TRANSACTION_ID_BYTES,
    InvalidTransactionError,
    encode_transaction,
    transaction_ids,
)
from bitnexus.consensus.fast_codec import PlainKind, PlainPayload, PlainUserId, encode_plain
from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.node.api.json_scanner import find_violation, show_step
from bitnexus.node.api.problem_kinds import ProblemError, ProblemKind, fault_error
from bitnexus.node.input.exact_numbers import (
    ChangedNumberError,
    are_exact,
    check_numbers,
    have_floats,
    may_change,
)
from bitnexus.node.input.references import id_of_reference
from bitnexus.node.input.rules import DeferredError
from bitnexus.node.input.user_names import are_taken, name_fault

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator, Sequence

MAX_BODY_BYTES: Final = 8 << 20
MAX_BATCH_TRANSACTIONS: Final = 10_000
MAX_TEXT_BYTES: Final = 8 * MAX_TRANSACTION_BYTES
"""The longest JSON text of one transaction: escapes make a text at most six times as long."""

MAX_AT_ONCE_BYTES: Final = 16 * 1024
"""The longest body that is read without a pause, in some two milliseconds at most."""

_SUSPICIOUS_COMMAS: Final = 8 * MAX_BATCH_TRANSACTIONS
"""Twice what the largest batch has around its payloads."""

_SLICE_TRANSACTIONS: Final = 256
_SLICE_BYTES: Final = 256 * 1024
_SINGLE_DEPTH: Final = 1
_BATCH_DEPTH: Final = 3
"""The containers around a payload: the transaction; or the batch, its list and the transaction."""


class _Incoming(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    user_id: str
    kind: str
    payload: Any
    id: UUID | UnsetType | None = UNSET
    key: str | UnsetType | None = UNSET


class _Plain(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """As `_Incoming`, for those that can be encoded without a closer look: see `encode_plain`."""

    user_id: PlainUserId
    kind: PlainKind
    payload: PlainPayload
    id: UUID | UnsetType | None = UNSET


class _PlainSlice(NamedTuple):
    """The canonical bytes of a slice, and the quotes that its text has without duplicate keys."""

    transactions: list[bytes]
    quotes: int


class _RawBatch(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A batch, split but not decoded."""

    transactions: list[msgspec.Raw]


class _Outline(msgspec.Struct, gc=False):
    """What every transaction has; anything else ends the decoding of an `_Outlines` at once."""

    user_id: str
    kind: str
    payload: msgspec.Raw


class _Outlines(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A batch, of which nothing is kept."""

    transactions: list[_Outline]


class _Either(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A body that is one transaction or a batch: which, its members say."""

    user_id: str | UnsetType = UNSET
    kind: str | UnsetType = UNSET
    payload: Any = UNSET
    id: UUID | UnsetType | None = UNSET
    key: str | UnsetType | None = UNSET
    transactions: list[msgspec.Raw] | UnsetType = UNSET


_EITHER_DECODER: Final = msgspec.json.Decoder(_Either)
_BATCH_DECODER: Final = msgspec.json.Decoder(_RawBatch)
_OUTLINES_DECODER: Final = msgspec.json.Decoder(_Outlines)
_ONE_DECODER: Final = msgspec.json.Decoder(_Incoming)
_SLICE_DECODER: Final = msgspec.json.Decoder(list[_Incoming])
_PLAIN_DECODER: Final = msgspec.json.Decoder(list[_Plain])
_PLAIN_SINGLE_DECODER: Final = msgspec.json.Decoder(_Plain)
_ENCODER: Final = msgspec.json.Encoder()
_NUL_ESCAPE: Final = b"\\u0000"


def _refuse_constant(name: str) -> None:
    """Refuse NaN and Infinity, which Python's own decoder takes."""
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


class Submission(msgspec.Struct, frozen=True):
    """What a body asks to record. `transactions` are canonical and hold each id once.

    `order` says for each transaction sent where it is in `transactions`; None where the two lists
    are the same, which is nearly always. `doubts` must be settled before anything is recorded: see
    `node.input.rules`.
    """

    is_batch: bool
    transactions: list[bytes]
    order: tuple[int, ...] | None = None
    doubts: tuple[DeferredError, ...] = ()
    keyed_ids: frozenset[bytes] = frozenset()
    """The ids that were derived from a `key` in the body."""


class _Notes(NamedTuple):
    """Collects `Submission.doubts` and `Submission.keyed_ids` while a body is decoded."""

    doubts: list[DeferredError]
    keyed_ids: set[bytes]

    def add_to(self, submission: Submission) -> Submission:
        return msgspec.structs.replace(
            submission, doubts=tuple(self.doubts), keyed_ids=frozenset(self.keyed_ids)
        )


async def read_submission(body: bytes, new_ids: Callable[[int], list[bytes]]) -> Submission:
    """Read a body: one transaction, or `{"transactions": [...]}`.

    `new_ids` makes so many 16-byte ids, for transactions that came without. Raises ProblemError
    naming the first fault found; then nothing of the body may be recorded.
    """
    if len(body) <= MAX_TEXT_BYTES:
        plain = read_plain_singles([body], new_ids)
        if plain is not None:
            return Submission(is_batch=False, transactions=plain)
    steps = _steps(body, new_ids)
    try:
        while True:
            next(steps)
            # Let the loop serve others: a slice takes about a millisecond.
            await asyncio.sleep(0)
    except StopIteration as end:
        submission: Submission = end.value
        return submission


def _steps(body: bytes, new_ids: Callable[[int], list[bytes]]) -> Generator[None, None, Submission]:
    """Read a body, with a stop between the slices of a batch."""
    if len(body) > MAX_BODY_BYTES:
        raise _too_large("$", f"has more than {MAX_BODY_BYTES} bytes")
    try:
        return (yield from _read(body, new_ids))
    except RecursionError as error:
        # A text nested nearly as deep as the interpreter allows is decoded, and then some other
        # step needs one frame more. Far beyond the depth allowed, whatever step it was.
        raise explain(body, error, "$", _depth_around(body)) from None


def _depth_around(body: bytes) -> int:
    return _BATCH_DEPTH if _BEGINS_BATCH.match(body) else _SINGLE_DEPTH


def _read(body: bytes, new_ids: Callable[[int], list[bytes]]) -> Generator[None, None, Submission]:
    try:
        head = _decode_head(body)
    except DECODE_ERRORS as error:
        if len(body) > MAX_TEXT_BYTES and not _BEGINS_BATCH.match(body):
            detail = f"has {len(body)} bytes of JSON; one transaction has at most {MAX_TEXT_BYTES}"
            raise _too_large("$", detail) from None
        raise (yield from _explain_body(body, error)) from None
    if head.transactions is UNSET:
        assert isinstance(head, _Either)
        notes = _Notes([], set())
        transaction = _read_single(head, body, new_ids, notes)
        return notes.add_to(Submission(is_batch=False, transactions=[transaction]))
    if isinstance(head, _Either):
        _refuse_both(head)
    return (yield from _read_batch(head.transactions, body, new_ids))


def _decode_head(body: bytes) -> _Either | _RawBatch:
    """Decode all but the transactions of a batch; raises DECODE_ERRORS."""
    if len(body) <= MAX_TEXT_BYTES:
        return _EITHER_DECODER.decode(body)
    if body.count(b",") > _SUSPICIOUS_COMMAS:
        # Four million members that are no transactions would hold the loop for a quarter of a
        # second, and 290 MiB, before they are counted.
        _OUTLINES_DECODER.decode(body)
    return _BATCH_DECODER.decode(body)


def count_quotes(text: bytes) -> int:
    r"""Return how many quotes begin or end a string, or a key, in a valid JSON text.

    Every string has two quotes that no backslash escapes. Backslashes stand in strings alone, so
    once `\\` is gone each one left begins an escape, and a quote after it is no end of a string.
    """
    if b"\\" in text:
        text = text.replace(rb"\\", b"").replace(rb"\"", b"")
    return text.count(b'"')


def _may_have_nul(text: bytes) -> bool:
    """Whether a JSON text has a NUL's escape; to look for one byte takes a tenth of the time."""
    return b"\\" in text and _NUL_ESCAPE in text


def _read_single(
    head: _Either, body: bytes, new_ids: Callable[[int], list[bytes]], notes: _Notes
) -> bytes:
    for name in ("user_id", "kind", "payload"):
        if getattr(head, name) is UNSET:
            raise fault_error(ProblemKind.INVALID_CONTENT, f"$.{name}", "is missing")
    # A duplicate key is decoded to its last value alone: the text then holds more strings.
    if count_quotes(_ENCODER.encode(head)) != count_quotes(body):
        raise _duplicate(body, "$", _SINGLE_DEPTH)
    assert isinstance(head.user_id, str)
    assert isinstance(head.kind, str)
    incoming = _Incoming(head.user_id, head.kind, head.payload, head.id, head.key)
    return _encode(incoming, body, "$", new_ids, notes)


def read_plain_singles(
    bodies: Sequence[bytes], new_ids: Callable[[int], list[bytes]]
) -> list[bytes] | None:
    """Read bodies of one plain transaction each, in a third of the time; None where one is not."""
    text = b"".join(bodies)
    if _may_have_nul(text):
        return None
    try:
        news = [_PLAIN_SINGLE_DECODER.decode(body) for body in bodies]
    except DECODE_ERRORS:
        return None
    plain = _encode_plain(news, new_ids)
    # A duplicate key only adds quotes, so where the sums are equal no body has one.
    if plain is None or plain.quotes != count_quotes(text):
        return None
    if may_change(text) and have_floats(plain.transactions):
        return plain.transactions if all(map(are_exact, bodies)) else None
    return plain.transactions


def _refuse_both(head: _Either) -> None:
    """Refuse a body that is a batch and a transaction at once."""
    for name in ("user_id", "kind", "payload", "id", "key"):
        if getattr(head, name) is not UNSET:
            detail = "must not stand beside `transactions`"
            raise fault_error(ProblemKind.INVALID_CONTENT, f"$.{name}", detail)


def _read_batch(
    texts: list[msgspec.Raw], body: bytes, new_ids: Callable[[int], list[bytes]]
) -> Generator[None, None, Submission]:
    check_batch(len(texts))
    quotes = count_quotes(b'"transactions"')
    transactions: list[bytes] = []
    notes = _Notes([], set())
    for first, part in _slices(texts, len(body)):
        if first:
            yield
        plain = _read_plain(part, new_ids)
        if plain is not None:
            transactions += plain.transactions
            quotes += plain.quotes
            continue
        incoming = _decode_slice(first, part)
        quotes += count_quotes(_ENCODER.encode(incoming))
        transactions += [
            _encode(one, bytes(text), f"$.transactions[{position}]", new_ids, notes)
            for position, (one, text) in enumerate(zip(incoming, part, strict=True), first)
        ]
    if quotes != count_quotes(body):
        raise _find_duplicate(texts)
    return notes.add_to(without_repeats(transactions))


def check_batch(count: int, size_bytes: int = 0) -> None:
    """Refuse a batch that is empty or too large; raises ProblemError."""
    if not count:
        raise fault_error(ProblemKind.INVALID_CONTENT, "$.transactions", "must not be empty")
    if count > MAX_BATCH_TRANSACTIONS:
        detail = f"has {count} transactions; at most {MAX_BATCH_TRANSACTIONS}"
        raise _too_large("$.transactions", detail)
    if size_bytes > MAX_BODY_BYTES:
        raise _too_large("$.transactions", f"has more than {MAX_BODY_BYTES} bytes")


def _read_plain(
    texts: list[msgspec.Raw], new_ids: Callable[[int], list[bytes]]
) -> _PlainSlice | None:
    """Decode and encode a slice in a few calls; None where one of it is not plain, or at fault."""
    text = b"[" + b",".join(texts) + b"]"
    if _may_have_nul(text):
        return None
    try:
        news = _PLAIN_DECODER.decode(text)
    except DECODE_ERRORS:
        return None
    plain = _encode_plain(news, new_ids)
    if plain is not None and may_change(text) and have_floats(plain.transactions):
        return plain if are_exact(text) else None
    return plain


def _encode_plain(news: list[_Plain], new_ids: Callable[[int], list[bytes]]) -> _PlainSlice | None:
    """Encode what was decoded as plain; None where one is not plain after all."""
    if not RESERVED_KINDS.isdisjoint([new.kind for new in news]):
        return None
    if not are_taken([new.user_id for new in news]):
        return None
    ids = [new.id.bytes if new.id else b"" for new in news]
    missing = ids.count(b"")
    if missing:
        made = iter(new_ids(missing))
        ids = [identifier or next(made) for identifier in ids]
    transactions = encode_plain(
        [
            (identifier, new.user_id, new.kind, new.payload)
            for identifier, new in zip(ids, news, strict=True)
        ]
    )
    if transactions is None:
        return None
    return _PlainSlice(transactions, count_quotes(_ENCODER.encode(news)))


def _slices(texts: list[msgspec.Raw], body_bytes: int) -> Iterator[tuple[int, list[msgspec.Raw]]]:
    """Cut a batch where a slice has enough transactions or bytes; raises on one too long."""
    if body_bytes <= _SLICE_BYTES:  # most are so short that no text needs to be measured
        for first in range(0, len(texts), _SLICE_TRANSACTIONS):
            yield first, texts[first : first + _SLICE_TRANSACTIONS]
        return
    first = 0
    size_bytes = 0
    for position, text in enumerate(texts):
        text_bytes = len(memoryview(text))
        if text_bytes > MAX_TEXT_BYTES:
            detail = f"has {text_bytes} bytes of JSON; at most {MAX_TEXT_BYTES}"
            raise _too_large(f"$.transactions[{position}]", detail)
        size_bytes += text_bytes
        if size_bytes >= _SLICE_BYTES or position - first + 1 >= _SLICE_TRANSACTIONS:
            yield first, texts[first : position + 1]
            first = position + 1
            size_bytes = 0
    if first < len(texts):
        yield first, texts[first:]


def _decode_slice(first: int, texts: Sequence[msgspec.Raw]) -> list[_Incoming]:
    """Decode a slice in one call, and on a fault each alone to find the one at fault."""
    try:
        return _SLICE_DECODER.decode(b"[" + b",".join(texts) + b"]")
    except DECODE_ERRORS as error:
        for position, text in enumerate(texts, first):
            try:
                _ONE_DECODER.decode(text)
            except DECODE_ERRORS as own_error:
                path = f"$.transactions[{position}]"
                raise explain(bytes(text), own_error, path, _SINGLE_DEPTH) from None
        if isinstance(error, RecursionError):
            raise  # one container deeper than the transaction alone
        raise AssertionError("a slice is refused and each of its transactions is not") from error


def _encode(
    incoming: _Incoming,
    text: bytes,
    path: str,
    new_ids: Callable[[int], list[bytes]],
    notes: _Notes,
) -> bytes:
    """Return the canonical bytes of a transaction, whose text is `text`; may add to `notes`."""
    if incoming.kind in RESERVED_KINDS:
        detail = f"{incoming.kind} is recorded by the cluster itself alone"
        raise fault_error(ProblemKind.INVALID_CONTENT, f"{path}.kind", detail)
    if isinstance(incoming.key, str):
        identifier = _id_from_key(incoming, incoming.key, path)
        notes.keyed_ids.add(identifier)
    else:
        identifier = incoming.id.bytes if incoming.id else new_ids(1)[0]
    try:
        raw = encode_transaction(
            transaction_id=identifier,
            user_id=incoming.user_id,
            kind=incoming.kind,
            payload=incoming.payload,
        )
    except InvalidTransactionError as error:
        kind = ProblemKind.TOO_LARGE if _is_too_large(incoming) else ProblemKind.INVALID_CONTENT
        raise fault_error(kind, f"{path}.{error.field}", error.detail) from None
    doubt = _doubt(incoming, text, path, identifier)
    if doubt is not None:
        if not incoming.id and not incoming.key:
            raise doubt.error
        notes.doubts.append(doubt)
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


def _doubt(incoming: _Incoming, text: bytes, path: str, identifier: bytes) -> DeferredError | None:
    """Say which rule for new transactions one breaks, if any."""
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
    """Whether a refused transaction is so for its size, which has a status code of its own."""
    try:
        fields = (bytes(TRANSACTION_ID_BYTES), incoming.user_id, incoming.kind, incoming.payload)
        return len(msgspec.msgpack.encode(fields)) > MAX_TRANSACTION_BYTES
    except OverflowError:
        return False


def without_repeats(transactions: list[bytes]) -> Submission:
    """Fold transactions that were sent twice into one; refuse an id with two contents."""
    ids = transaction_ids(transactions)
    if len(set(ids)) == len(ids):
        return Submission(is_batch=True, transactions=transactions)
    places: dict[bytes, int] = {}
    unique: list[bytes] = []
    order: list[int] = []
    for position, (identifier, raw) in enumerate(zip(ids, transactions, strict=True)):
        place = places.setdefault(identifier, len(unique))
        if place == len(unique):
            unique.append(raw)
        elif unique[place] != raw:
            detail = f"is also the id of $.transactions[{ids.index(identifier)}], of other content"
            path = f"$.transactions[{position}].id"
            raise fault_error(ProblemKind.INVALID_CONTENT, path, detail)
        order.append(place)
    return Submission(is_batch=True, transactions=unique, order=tuple(order))


def _find_duplicate(texts: list[msgspec.Raw]) -> ProblemError:
    """Name the transaction of a batch that has a key twice, or else the batch itself."""
    for position, text in enumerate(texts):
        raw = bytes(text)
        if count_quotes(_ENCODER.encode(_ONE_DECODER.decode(raw))) != count_quotes(raw):
            return _duplicate(raw, f"$.transactions[{position}]", _SINGLE_DEPTH)
    return fault_error(ProblemKind.INVALID_CONTENT, "$.transactions", "is there twice")


def _duplicate(text: bytes, path: str, depth_around: int) -> ProblemError:
    located = locate(text, path, depth_around)
    return located or fault_error(ProblemKind.INVALID_CONTENT, path, "has a key twice")


def _too_large(path: str, detail: str) -> ProblemError:
    return fault_error(ProblemKind.TOO_LARGE, path, detail)


def _explain_body(body: bytes, error: Exception) -> Generator[None, None, ProblemError]:
    """As `explain`, for a whole body: of a batch, the transaction at fault is looked for."""
    problem = explain(body, error, "$", _depth_around(body))
    begin = _BEGINS_LIST.match(body)
    if begin is None or [fault.path for fault in problem.problem.errors] != ["$"]:
        return problem
    text = body.decode("utf-8", "surrogateescape")
    position, number = begin.end(), 0
    while True:
        start = position
        try:
            position = _SCANNER.raw_decode(text, start)[1]
        except (ValueError, RecursionError):
            break
        after = _AFTER_TRANSACTION.match(text, position)
        if after is None:
            break
        if after[1] != ",":
            return problem  # it is beyond the transactions
        position, number = after.end(), number + 1
        if number % _SLICE_TRANSACTIONS == 0:
            yield
    part = text[start : start + MAX_TEXT_BYTES].encode("utf-8", "surrogateescape")
    return explain(part, error, f"$.transactions[{number}]", _SINGLE_DEPTH)


def locate(text: bytes, path: str, depth_around: int) -> ProblemError | None:
    """Return the first fault in a text as a problem, if it is found."""
    found = find_violation(text, path=path, depth_around=depth_around)
    if found is None:
        return None
    return fault_error(_SYNTAX[found.is_syntax], found.path, found.detail)


def explain(text: bytes, error: Exception, path: str, depth_around: int) -> ProblemError:
    """Return the problem for a text that msgspec refused, with the place of the fault."""
    is_typed = isinstance(error, msgspec.ValidationError)
    if not is_typed or "out of range" in str(error):
        located = locate(text, path, depth_around)
        if located is not None:
            return located
    if isinstance(error, RecursionError):
        return fault_error(ProblemKind.INVALID_CONTENT, path, "is nested too deep")
    if not is_typed:
        return fault_error(ProblemKind.INVALID_JSON, path, str(error))
    return _explain_type(str(error), path)


def _explain_type(message: str, path: str) -> ProblemError:
    """Translate msgspec's message about a type into a place and what is wrong there."""
    located = _LOCATED.match(message)
    assert located is not None
    path += located["path"] or ""
    detail = located["detail"]
    field = _FIELD.match(detail)
    if field is None:
        return fault_error(ProblemKind.INVALID_CONTENT, path, detail.replace("`", ""))
    what = "is missing" if field["what"].startswith("missing") else "is not a known member"
    return fault_error(ProblemKind.INVALID_CONTENT, path + show_step(field[2]), what)
