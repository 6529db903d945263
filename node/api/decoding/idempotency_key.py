"""Handles the `Idempotency-Key` header of a request that records one transaction.

Following draft-ietf-httpapi-idempotency-key-header, the value is a quoted string (RFC 8941), and
reusing a key with a different body returns 422. An unquoted value is also accepted. The id is
derived from the key, so a retry at any node returns the original outcome. The id of a payment also
depends on its kind and on the token's scope, but never on its body.

Two rules keep a request of an earlier release from paying again:

- Up to 0.13.0, the id depended on the debited account or the original. If that former id is
  recorded, the payment keeps it (`keep_former_ids`).
- A node of 0.13.0 first records a claim: a plain record that names the former id. Today's payment
  has the id of that claim, so the chain accepts only one of the two. If the claim is first, the
  payment takes the id that the claim names (`follow_claim`). If the payment is first, the node of
  0.13.0 rejects the key as used.
"""

import re
from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Final, TypeGuard
from uuid import UUID

import msgspec

from bitnexus.consensus.block import TRANSACTION_ID_BYTES
from bitnexus.consensus.transaction import decode_transaction, transaction_id
from bitnexus.node.api.decoding.operation_decoder import Requested
from bitnexus.node.api.decoding.transaction_decoder import SubmitBody, read_submission
from bitnexus.node.api.messages.problems import ProblemError, ProblemKind, fault_error
from bitnexus.node.keys.access import ApiClient, Users
from bitnexus.node.protocol.input.account_requests import PAYMENT_KINDS
from bitnexus.node.protocol.input.operations import id_of_key
from bitnexus.node.protocol.input.references import id_of_reference, uuid8
from bitnexus.node.protocol.input.uuid7 import new_transaction_ids
from bitnexus.node.protocol.outcomes import Outcome, Refusal, RefusalReason
from bitnexus.node.protocol.rights import PAYING_RIGHTS
from bitnexus.node.runtime.node import Node
from bitnexus.storage.index.recent import user_of

IDEMPOTENCY_KEY: Final = b"idempotency-key"
MAX_KEY_CHARACTERS: Final = 255
CLAIM_RECORD: Final = ("idempotency-keys", "claim")
"""The user and the kind of the claims of 0.13.0."""
_CLAIM_USER: Final = CLAIM_RECORD[0].encode()
_PLACE: Final = "header.idempotency-key"
_QUOTED: Final = re.compile(r'"((?:[ !#-\[\]-~]|\\["\\])*+)"')
_BARE: Final = re.compile(r"[!#-+\--:<-~]++")
_USUAL_FIELD: Final = re.compile(rb"\r\n(?i:idempotency-key): ([!-~]++)(?=\r\n[^ \t])")
_ID: Final = slice(3, 3 + TRANSACTION_ID_BYTES)


class _Claim(msgspec.Struct):
    id: UUID


def split_keys(head: bytes) -> tuple[bytes, list[bytes]]:
    """Return a request's head without the keys in their usual spelling, and these keys.

    A key differs in every request, so a head that includes the key could not be cached.
    """
    parts = _USUAL_FIELD.split(head)
    return b"".join(parts[::2]), parts[1::2]


def read_key(headers: Iterable[tuple[bytes, bytes]]) -> str | None:
    """Return a request's Idempotency-Key, or None if it has none. Raises ProblemError."""
    values = [value for name, value in headers if name == IDEMPOTENCY_KEY]
    if not values:
        return None
    text = values[0].decode("latin-1").strip(" \t")
    quoted = _QUOTED.fullmatch(text)
    key = re.sub(r"\\(.)", r"\1", quoted[1]) if quoted else text
    is_valid = quoted is not None or _BARE.fullmatch(text) is not None
    if len(values) > 1 or not is_valid or not 0 < len(key) <= MAX_KEY_CHARACTERS:
        detail = f'must be one string of 1 to {MAX_KEY_CHARACTERS} ASCII characters, e.g. "order-1"'
        raise fault_error(ProblemKind.INVALID_REQUEST, _PLACE, detail)
    return key


async def read_with_key(body: bytes, key: str) -> SubmitBody:
    """Decode a submit body, deriving the transaction id from `key` if the body has no id.

    An `id` in the body takes precedence. Raises ProblemError if a transaction in a batch has no id,
    because one key cannot identify several transactions.
    """
    made: list[bytes] = []

    def make_ids(count: int) -> list[bytes]:
        made.extend(new_transaction_ids(count))
        return made[-count:]

    submission = await read_submission(body, make_ids)
    if not made:
        return submission
    if submission.is_batch:
        detail = (
            "applies to a single transaction. In a batch, give each transaction an `id` or `key`"
        )
        raise fault_error(ProblemKind.INVALID_REQUEST, _PLACE, detail)
    (raw,) = submission.transactions
    named = _with_id(raw, id_of_reference(user_of(raw).decode(), key))
    return msgspec.structs.replace(submission, transactions=[named])


def apply_key(member: Requested, key: str, scope: Users | None) -> None:
    """Derive the id of an unsigned operation from a key and from the scope of its token."""
    identifier = member.former_id = id_of_key(member.kind, user_of(member.content).decode(), key)
    if member.kind in PAYMENT_KINDS:
        fields = ("idempotency-key", member.kind, None if scope is None else scope.patterns, key)
        identifier = uuid8(sha256(msgspec.msgpack.encode(fields)).digest())
    member.content = member.raw = _with_id(member.content, identifier)
    member.has_id = True
    member.key = key


def keep_former_ids(node: Node, payments: Sequence[Requested]) -> None:
    """Give each payment its former id if the node has applied a transaction with that id."""
    places = node.books.decisions.queries.places([payment.former_id for payment in payments])
    for payment, place in zip(payments, places, strict=True):
        if place is not None:
            payment.content = payment.raw = _with_id(payment.raw, payment.former_id)


async def follow_claim(node: Node, payment: Requested) -> bool:
    """Give a payment the id in the claim that has taken its id. Return False without a claim."""
    status = await node.lookup(transaction_id(payment.raw))
    if status.receipt is None or status.decision is not None:
        return False
    block = await node.block(status.receipt.index)
    record = decode_transaction(block.transactions[status.receipt.position])
    if (record.user_id, record.kind) != CLAIM_RECORD:
        return False
    try:
        claim = msgspec.msgpack.decode(record.payload, type=_Claim)
    except msgspec.ValidationError:  # a client can record anything under this user
        return False
    payment.content = payment.raw = _with_id(payment.raw, claim.id.bytes)
    return True


def first_claim(raws: Sequence[bytes]) -> int | None:
    """Return the position of the first record of the claims' user, or None."""
    if _CLAIM_USER not in b"".join(raws):  # much faster than reading each user
        return None
    return next((place for place, raw in enumerate(raws) if user_of(raw) == _CLAIM_USER), None)


def check_claims(client: ApiClient, submission: SubmitBody) -> None:
    """Raise ProblemError if a client records a claim, although it may not make every payment.

    A claim that names an equal payment would report a new order as paid.
    """
    if not PAYING_RIGHTS.isdisjoint(client.rights):
        return
    if (place := first_claim(submission.transactions)) is not None:
        detail = "is reserved for tokens that can pay from all accounts. Use another user id"
        raise fault_error(ProblemKind.FORBIDDEN, f"{submission.path_of(place)}.user_id", detail)


def check_reuse(raws: Iterable[bytes], key: str | None, outcomes: Iterable[Outcome]) -> None:
    """Raise `reuse_error` if a record conflicts with the record that has the same key."""
    if key is None:
        return
    for raw, outcome in zip(raws, outcomes, strict=True):
        if is_conflict(outcome) and outcome.id == id_of_reference(user_of(raw).decode(), key):
            raise reuse_error(outcome)


def is_conflict(outcome: Outcome) -> TypeGuard[Refusal]:
    """Return True if a transaction was refused because its id is recorded with other content."""
    return isinstance(outcome, Refusal) and outcome.reason is RefusalReason.CONFLICT


def reuse_error(conflict: Refusal) -> ProblemError:
    """Build the 422 error that replaces a conflict if the id is from the header."""
    detail = f"was already used with a different body: {conflict.detail}"
    return fault_error(ProblemKind.INVALID_CONTENT, _PLACE, detail)


def _with_id(raw: bytes, identifier: bytes) -> bytes:
    return raw[: _ID.start] + identifier + raw[_ID.stop :]
