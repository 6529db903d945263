"""The header `Idempotency-Key` of a request that records one transaction.

As draft-ietf-httpapi-idempotency-key-header has it: the value is a string in quotes (RFC 8941),
and another body under the same key is 422. Many clients leave the quotes out, which is taken as
well. The transaction's id follows from its user and the key, so a retry gets the first receipt,
from any node. Relies on `transaction_decoder` for the body and on `references` for the id.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.consensus.block import TRANSACTION_ID_BYTES, decode_transaction
from bitnexus.node.api.problems import ProblemKind, fault_error
from bitnexus.node.api.transaction_decoder import read_submission
from bitnexus.node.input.references import id_of_reference
from bitnexus.node.input.uuid7 import new_transaction_ids
from bitnexus.node.outcomes import Refusal, RefusalReason

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bitnexus.node.api.transaction_decoder import Submission
    from bitnexus.node.outcomes import Outcome

IDEMPOTENCY_KEY: Final = b"idempotency-key"
MAX_KEY_CHARACTERS: Final = 255
_PLACE: Final = "header.idempotency-key"
_QUOTED: Final = re.compile(r'"((?:[ !#-\[\]-~]|\\["\\])*+)"')
_BARE: Final = re.compile(r"[!#-+\--:<-~]++")
_ID: Final = slice(3, 3 + TRANSACTION_ID_BYTES)


def read_key(headers: Iterable[tuple[bytes, bytes]]) -> str | None:
    """Return the key of a request, None where it has none; raises ProblemError."""
    values = [value for name, value in headers if name == IDEMPOTENCY_KEY]
    if not values:
        return None
    text = values[0].decode("latin-1").strip(" \t")
    quoted = _QUOTED.fullmatch(text)
    key = re.sub(r"\\(.)", r"\1", quoted[1]) if quoted else text
    is_sound = quoted is not None or _BARE.fullmatch(text) is not None
    if len(values) > 1 or not is_sound or not 0 < len(key) <= MAX_KEY_CHARACTERS:
        detail = f'must be one string of 1 to {MAX_KEY_CHARACTERS} ASCII characters, as "order-17"'
        raise fault_error(ProblemKind.INVALID_REQUEST, _PLACE, detail)
    return key


async def read_with_key(body: bytes, key: str) -> Submission:
    """Read a body as `read_submission`; a transaction without an id has the one of the key.

    An `id` in the body counts, and the key does not. Raises ProblemError also for a batch in which
    a transaction has no id: one key cannot tell several apart.
    """
    made: list[bytes] = []

    def make_ids(count: int) -> list[bytes]:
        made.extend(new_transaction_ids(count))
        return made[-count:]

    submission = await read_submission(body, make_ids)
    if not made:
        return submission
    if submission.is_batch:
        detail = "is for one transaction: in a batch give each an id of its own"
        raise fault_error(ProblemKind.INVALID_REQUEST, _PLACE, detail)
    (raw,) = submission.transactions
    identifier = id_of_reference(decode_transaction(raw).user_id, key)
    named = raw[: _ID.start] + identifier + raw[_ID.stop :]
    return msgspec.structs.replace(submission, transactions=[named])


def check_reuse(submission: Submission, key: str, outcomes: Iterable[Outcome]) -> None:
    """Raise ProblemError where the key was used with another body, which is no 409 but a 422."""
    for raw, outcome in zip(submission.transactions, outcomes, strict=True):
        if not isinstance(outcome, Refusal) or outcome.reason is not RefusalReason.CONFLICT:
            continue
        if outcome.id == id_of_reference(decode_transaction(raw).user_id, key):
            detail = "was used by this user with another body: take a new key for a new transaction"
            raise fault_error(ProblemKind.INVALID_CONTENT, _PLACE, detail)
