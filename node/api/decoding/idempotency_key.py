"""Handles the `Idempotency-Key` header of a request that records one transaction.

Following draft-ietf-httpapi-idempotency-key-header, the value is a quoted string (RFC 8941), and
reusing a key with a different body returns 422. An unquoted value is also accepted. The transaction
id is derived from the user and the key, so a retry at any node returns the original receipt.

The id of a payment depends on its accounts, which an application can choose again for a retry. A
node therefore first records a claim, which binds the key to one id.
"""

import re
from collections.abc import Iterable
from hashlib import sha256
from typing import Final

import msgspec

from bitnexus.consensus.block import TRANSACTION_ID_BYTES
from bitnexus.consensus.transaction import encode_transaction, transaction_id
from bitnexus.node.api.decoding.fast_decoder import Requested
from bitnexus.node.api.decoding.transaction_decoder import SubmitBody, read_submission
from bitnexus.node.api.messages.problems import ProblemKind, fault_error
from bitnexus.node.keys.access import Users
from bitnexus.node.protocol.input.operations import id_of_key
from bitnexus.node.protocol.input.references import id_of_reference, uuid8
from bitnexus.node.protocol.input.uuid7 import new_transaction_ids, uuid_text
from bitnexus.node.protocol.outcomes import Outcome, Refusal, RefusalReason
from bitnexus.storage.index.recent import outlines_of, user_of

IDEMPOTENCY_KEY: Final = b"idempotency-key"
MAX_KEY_CHARACTERS: Final = 255
CLAIM_RECORD: Final = ("idempotency-keys", "claim")
"""The user and the kind of a claim."""
_PLACE: Final = "header.idempotency-key"
_QUOTED: Final = re.compile(r'"((?:[ !#-\[\]-~]|\\["\\])*+)"')
_BARE: Final = re.compile(r"[!#-+\--:<-~]++")
_ID: Final = slice(3, 3 + TRANSACTION_ID_BYTES)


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


def apply_key(member: Requested, key: str) -> None:
    """Give an unsigned operation the id that it would have with `key` in its body."""
    (outline,) = outlines_of([member.content])
    identifier = id_of_key(outline.kind, outline.user_id, key)
    member.content = member.raw = _with_id(member.content, identifier)
    member.has_id = True
    member.key = key


def claim_of(payment: Requested, key: str, scope: Users | None) -> bytes:
    """Return the record that binds a key to a payment's id, for one kind of payment and scope."""
    fields = ("idempotency-key", payment.kind, None if scope is None else scope.patterns, key)
    return encode_transaction(
        transaction_id=uuid8(sha256(msgspec.msgpack.encode(fields)).digest()),
        user_id=CLAIM_RECORD[0],
        kind=CLAIM_RECORD[1],
        payload={"id": uuid_text(transaction_id(payment.raw))},
    )


def check_reuse(raws: Iterable[bytes], key: str | None, outcomes: Iterable[Outcome]) -> None:
    """Raise a 422 ProblemError, instead of 409, if the key was used with a different body."""
    if key is None:
        return
    for raw, outcome in zip(raws, outcomes, strict=True):
        if not isinstance(outcome, Refusal) or outcome.reason is not RefusalReason.CONFLICT:
            continue
        (outline,) = outlines_of([raw])
        scope = outline.user_id
        if outcome.id in {id_of_reference(scope, key), id_of_key(outline.kind, scope, key)}:
            detail = f"was already used with a different body: {outcome.detail}"
            raise fault_error(ProblemKind.INVALID_CONTENT, _PLACE, detail)


def _with_id(raw: bytes, identifier: bytes) -> bytes:
    return raw[: _ID.start] + identifier + raw[_ID.stop :]
