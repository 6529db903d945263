"""Decodes the usual transfers, holds, captures and voids several times faster than the builders.

It encodes a request without validating it, and the C library then validates the bytes. It hands
over to `operation_decoder` whatever is invalid or has a field that the structs below do not
declare. It checks no rights. A property test holds the two decoders equal.
"""

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType

from bitnexus.consensus.accounts.amounts import canonical_amount
from bitnexus.consensus.accounts.fast_path import count_simple
from bitnexus.consensus.compiled import LIBRARY
from bitnexus.consensus.payload import DECODE_ERRORS, ENCODER
from bitnexus.node.api.decoding.transaction_decoder import count_quotes
from bitnexus.node.protocol.input.exact_numbers import are_exact
from bitnexus.node.protocol.input.identifiers import IdSource, id_to_bytes
from bitnexus.node.protocol.input.uuid7 import new_transaction_ids, uuid_text
from bitnexus.node.protocol.json_types import Signatures

MAX_FAST_BYTES: Final = 32 << 10
"""The JSON to decode per event-loop iteration: about 350 small transfers, or 3 ms."""
_SHORTEST_UUID: Final = 32
_FAILURES: Final = (*DECODE_ERRORS, ValueError, OverflowError)
_encode_json: Final = msgspec.json.Encoder().encode


class Requested(msgspec.Struct, gc=False):
    """One decoded operation."""

    content: bytes
    """The canonical bytes without signatures, and before a group is linked."""
    kind: str
    has_id: bool = False
    key: str | None = None
    text_id: str | None = None
    signatures: Signatures | None = None
    original: bytes | None = None
    raw: bytes = b""
    """The bytes to submit. `operation_decoder` sets them and the JSON `path`."""
    former_id: bytes = b""
    """The id that earlier releases gave the operation, if its id is from an Idempotency-Key."""
    path: str = "$"
    reopen: bool = False
    group_size: int = 0


class _Strict(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True, gc=False):
    """A JSON object that has no other fields."""


class _Posting(_Strict):
    account: str
    amount: str
    currency: str


class _Write(_Strict):
    id: str | None = None
    key: None = None
    signatures: Signatures | None = None
    date: str | None = None
    memo: str | None = None
    reference: str | None = None
    metadata: Any = None


class _Transfer(_Write, rename={"source": "from", "target": "to"}):
    source: str | None = None
    target: str | None = None
    amount: str | None = None
    currency: str | None = None
    postings: list[_Posting] | None = None
    hold_s: int | None = None


class _Void(_Write):
    original: str | UnsetType = UNSET


class _Capture(_Void):
    amount: str | None = None


class _Member(_Strict):
    transfer: _Transfer | UnsetType = UNSET
    capture: _Capture | UnsetType = UNSET
    void: _Void | UnsetType = UNSET


_SHAPES: Final = {None: _Member, "transfer": _Transfer, "capture": _Capture, "void": _Void}
_DECODERS: Final = {kind: msgspec.json.Decoder(shape).decode for kind, shape in _SHAPES.items()}


def decode_fast(
    texts: Sequence[bytes], kind: str | None, original: bytes | None = None
) -> list[Requested | None]:
    """Decode bodies of one `kind`, or else items of `operations`. None hands a text over.

    `original` is the id in the path of a single follow-up.
    """
    found: list[Requested | None] = [None] * len(texts)
    if LIBRARY is None or kind not in _DECODERS or max(map(len, texts)) > MAX_FAST_BYTES:
        return found
    decode, taken, documents = _DECODERS[kind], {}, []
    new_ids = chain.from_iterable(map(new_transaction_ids, [len(texts)]))  # generated on demand
    for position, text in enumerate(texts):
        try:
            new: Any = decode(text)
            document = new
            if kind is None:
                (new,) = [one for one in msgspec.structs.astuple(new) if one is not UNSET]
            taken[position] = _encode(new, new_ids, original)
        except _FAILURES:
            continue
        documents.append(document)
    valid = list(taken)[: count_simple([one.content for one in taken.values()])]
    text = b"[%b]" % b",".join([texts[position] for position in valid])
    if not has_duplicate_key(text, documents[: len(valid)]) and are_exact(text):
        for position in valid:
            found[position] = taken[position]
    return found


def has_duplicate_key(text: bytes, decoded: object) -> bool:
    """Return True if decoding the JSON `text` has dropped one value of a duplicate key."""
    # A duplicate key leaves fewer quotes. So does a stated default, except in the untyped form.
    quotes = count_quotes(text)
    return quotes != count_quotes(_encode_json(decoded)) and quotes != count_quotes(
        _encode_json(msgspec.json.decode(text))
    )


def _encode(new: _Transfer | _Void, new_ids: Iterator[bytes], original: bytes | None) -> Requested:
    """Encode a request without validating the result. Raises one of `_FAILURES`."""
    terms: tuple[object, ...]
    if isinstance(new, _Transfer):
        kind, scope, amount, currency = "transfer", new.source, new.amount, new.currency
        postings: Sequence[object]
        if new.postings is None and amount and scope:
            if amount[-1] == "0":  # the usual way in which an amount is not canonical
                amount = canonical_amount(amount)
            postings = (scope, f"-{amount}", currency), (new.target, amount, currency)
        elif new.postings and (scope, new.target, amount, currency) == (None, None, None, None):
            postings = lines = [
                (one.account, canonical_amount(one.amount), one.currency) for one in new.postings
            ]
            scope = min([account for account, units, _ in lines if units[0] == "-"])
        else:
            raise ValueError("a transfer needs either `from` and `amount`, or `postings`")
        terms = kind, new.date, new.memo, new.reference, postings, new.hold_s, ()
    else:
        if original is None and new.original is not UNSET:
            original = id_to_bytes(new.original)
        elif original is None or new.original is not UNSET:
            raise ValueError("either the path or the body names the original")
        kind, scope = "capture" if isinstance(new, _Capture) else "void", uuid_text(original)
        terms = kind, new.date, new.memo, new.reference, original
        if isinstance(new, _Capture):
            terms = *terms, new.amount and canonical_amount(new.amount)
    text, has_id = new.id, new.id is not None
    operation_id = next(new_ids) if text is None else id_to_bytes(text)
    if text is not None and len(text) >= _SHORTEST_UUID:
        text = IdSource.of(text, None).text
    content = ENCODER.encode((operation_id, scope, kind, new.metadata, terms, ()))
    return Requested(content, kind, has_id, None, text, new.signatures, original)
