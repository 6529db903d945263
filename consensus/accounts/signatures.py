"""Clients' Ed25519 signatures on transactions: the signed bytes, and their verification.

A transaction's *content* is its encoding without signatures. A signed plain record is an operation
with the terms `Record`, and its content is the plain record. The rules (`rules.py`) only count the
keys of an operation's signatures, so every caller of the rules must verify the signatures first.
"""

from collections.abc import Collection, Iterable
from hashlib import sha256
from typing import Final

import msgspec
lazy import nacl.bindings
lazy import nacl.exceptions

from bitnexus.consensus.accounts.operations import Record, Signature, check_operation
from bitnexus.consensus.decisions import (
    RECORD_MARK,
    SALT_BYTES,
    decode_stored,
    is_decision,
)
from bitnexus.consensus.payload import DECODE_ERRORS, ENCODER, InvalidTransactionError

DOMAIN_TAG: Final = b"bitnexus-transaction/1\n"

_RECORD_TERMS: Final = msgspec.Raw(ENCODER.encode(Record()))
_SIGNATURE_START: Final = b"\x92\xc4\x20"
"""The msgpack headers of a `Signature` and its key, which every canonical signed operation has."""


class _Envelope(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A plain record or an operation, of which only the signatures are decoded."""

    id: msgspec.Raw
    user_id: msgspec.Raw
    kind: msgspec.Raw
    payload: msgspec.Raw
    terms: msgspec.Raw = _RECORD_TERMS
    signatures: tuple[Signature, ...] = ()

    @property
    def content(self) -> bytes:
        record = self.id, self.user_id, self.kind, self.payload
        return ENCODER.encode(record if self.terms == _RECORD_TERMS else (*record, self.terms, ()))


_DECODER: Final = msgspec.msgpack.Decoder(_Envelope)


def content_of(raw: bytes) -> bytes:
    """Return a plain record, an operation or a decision's operation without its signatures."""
    return _decode(raw).content


def signatures_of(raw: bytes) -> tuple[Signature, ...]:
    """Return the signatures of a plain record, an operation or a decision's operation."""
    return _decode(raw).signatures if _SIGNATURE_START in raw else ()


def signed_bytes(cluster_id: bytes, raw: bytes) -> bytes:
    """Return the message that a client signs for a transaction.

    The message holds a hash of the content, because HSMs limit the size of an Ed25519 message.
    """
    return _message(cluster_id, _decode(raw))


def with_signatures(raw: bytes, signatures: Iterable[Signature]) -> bytes:
    """Add signatures to a plain record or an operation, without verifying them.

    A key's last signature replaces its earlier signatures. Raises InvalidTransactionError.
    """
    envelope = _decode(raw)
    by_key = {one.key: one for one in (*envelope.signatures, *signatures)}
    if not by_key:
        return raw
    envelope.signatures = tuple(by_key[key] for key in sorted(by_key))
    signed = ENCODER.encode(envelope)
    check_operation(signed)
    return signed


def verify_signatures(cluster_id: bytes, raw: bytes) -> int:
    """Verify a transaction's signatures and count them. Raises InvalidTransactionError."""
    envelope = _decode(raw)
    message = _message(cluster_id, envelope)
    for one in envelope.signatures:
        try:
            nacl.bindings.crypto_sign_open(one.signature + message, one.key)
        except nacl.exceptions.BadSignatureError:
            detail = (
                f"the signature of key {one.key.hex()} is not valid for this content in cluster "
                f"{cluster_id.hex()}"
            )
            raise InvalidTransactionError("signatures", detail) from None
    return len(envelope.signatures)


def maybe_signed(transactions: Collection[bytes]) -> list[bytes]:
    """Return the operations that may be signed, also those inside decisions.

    No signed operation is missing if the transactions are canonical. Raises InvalidTransactionError
    for a malformed decision.
    """
    if _SIGNATURE_START not in b"".join(transactions):  # three times faster than the loop
        return []
    marked = [raw for raw in transactions if _SIGNATURE_START in raw]
    return [_request_of(raw) for raw in marked if not raw.startswith(RECORD_MARK)]


def max_signatures(raw: bytes) -> int:
    """Return an upper bound on the signatures in a canonical transaction, without decoding it."""
    return raw.count(_SIGNATURE_START)


def _request_of(raw: bytes) -> bytes:
    return decode_stored(raw).parts[0][SALT_BYTES:] if is_decision(raw) else raw


def _decode(raw: bytes) -> _Envelope:
    request = _request_of(raw)
    try:
        return _DECODER.decode(request)
    except DECODE_ERRORS as error:
        raise InvalidTransactionError("operation", str(error)) from None


def _message(cluster_id: bytes, envelope: _Envelope) -> bytes:
    return DOMAIN_TAG + cluster_id + sha256(envelope.content).digest()
