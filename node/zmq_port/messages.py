"""What clients and the client port say to each other: msgpack, one frame for each ZeroMQ message.

    client: [version, [request, ...]]        node: [version, [answer, ...]]

    submit   [1, number, wait, timeout_ms, [transaction bytes, ...]]
    look-up  [2, number, id, is_linearizable, timeout_ms]
    answer   [number, [outcome, ...]]        one outcome for each transaction, or for the id

    outcome  [0, id, index, position, block_hash, timestamp_us]     a receipt
             [1, id]                                                taken, not waited for
             [2, problem, detail, path, retry_after_s]              refused; `problem` as over HTTP
             [3]                                                    a look-up found nothing

Numbers are the client's: an answer bears that of its request, and answers come in any order. A
transaction is its canonical bytes (`consensus.block`), made by the client with its id in them, so a
retry is byte for byte the same. A request that is refused as a whole has one outcome, a refusal,
and nothing of it is recorded. Where a message breaks the rules, by another version say, each of its
requests is refused, with the place and the reason. Relies on msgspec, and on the limits of the HTTP
API.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final, Literal, TypeAlias

import msgspec
from msgspec import Meta

from bitnexus.consensus.block import HASH_BYTES, TRANSACTION_ID_BYTES
from bitnexus.node.api.problems import TYPE_PREFIX, refusal_problem
from bitnexus.node.api.shapes import MAX_TIMEOUT_MS
from bitnexus.node.api.transaction_decoder import MAX_BODY_BYTES
from bitnexus.node.outcomes import Accepted, Receipt, Wait

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.node.api.shapes import Problem
    from bitnexus.node.outcomes import Outcome

VERSION: Final = 1
MAX_REQUESTS: Final = 1_024
"""Requests in one message."""
MAX_BATCH_BYTES: Final = MAX_BODY_BYTES
"""The transactions of one message, together."""
MAX_MESSAGE_BYTES: Final = MAX_BATCH_BYTES + (128 << 10)
"""With the length prefixes of the largest batch, and what stands around its transactions."""

MIN_TRANSACTION_BYTES: Final = 24
"""The shortest transaction there is: what claims to be a shorter one is not even decoded, or one
message would become two million objects, in a tenth of a second and 130 MiB."""

CLUSTER_ID_LOOK_UP: Final = b"bitnexus-cluster"
"""A look-up of this id returns a receipt for block 0, whose hash is the cluster id. Nodes before
0.3 find nothing. A new kind of request would make 0.1 close the connection."""

_RECEIPT: Final = 0
_ACCEPTED: Final = 1
_REFUSED: Final = 2
_NOTHING: Final = 3
_MAX_NUMBER: Final = (1 << 63) - 1

Number = Annotated[int, Meta(ge=0, le=_MAX_NUMBER)]
TransactionId = Annotated[
    bytes, Meta(min_length=TRANSACTION_ID_BYTES, max_length=TRANSACTION_ID_BYTES)
]
RawTransaction = Annotated[bytes, Meta(min_length=MIN_TRANSACTION_BYTES)]
TimeoutMs = Annotated[int, Meta(ge=1, le=MAX_TIMEOUT_MS)]


class _Part(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """An array with a fixed number of members."""


class Submit(_Part, tag=1, frozen=True):
    """Transactions to record, each for itself."""

    number: Number
    wait: Wait
    timeout_ms: TimeoutMs
    transactions: tuple[RawTransaction, ...]


class LookUp(_Part, tag=2, frozen=True):
    """Asks where a transaction stands in the chain."""

    number: Number
    id: TransactionId
    is_linearizable: bool
    timeout_ms: TimeoutMs


class Recorded(_Part, tag=_RECEIPT, frozen=True):
    """A receipt."""

    id: TransactionId
    index: Number
    position: Number
    block_hash: Annotated[bytes, Meta(min_length=HASH_BYTES, max_length=HASH_BYTES)]
    timestamp_us: Number


class Taken(_Part, tag=_ACCEPTED, frozen=True):
    """On its way: taken without waiting for the commit, or found pending by a look-up."""

    id: TransactionId


class Refused(_Part, tag=_REFUSED, frozen=True):
    """No receipt. `problem` is one of `ProblemKind`, `path` what it is about, as over HTTP."""

    problem: str
    detail: str
    path: str | None
    retry_after_s: Number | None


class Nothing(_Part, tag=_NOTHING, frozen=True):
    """This node knows nothing of the id."""


PortOutcome: TypeAlias = Recorded | Taken | Refused | Nothing


class PortResponse(_Part, frozen=True):
    """What became of one request."""

    number: Number
    outcomes: tuple[PortOutcome, ...]


class RequestMessage(_Part, frozen=True):
    """One message of a client."""

    version: Literal[1]
    requests: Annotated[tuple[Submit | LookUp, ...], Meta(min_length=1, max_length=MAX_REQUESTS)]


class _NumberedRequest(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A request of any version, as far as it takes to answer it; the rest is not even decoded."""

    kind: int
    number: Number


class _NumberedRequests(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A message of a client that may be wrong in any other way."""

    version: int
    requests: Annotated[tuple[_NumberedRequest, ...], Meta(min_length=1, max_length=MAX_REQUESTS)]


class ResponseMessage(_Part, frozen=True):
    """One message of a node."""

    version: Literal[1]
    answers: tuple[PortResponse, ...]


_ENCODER: Final = msgspec.msgpack.Encoder()
_REQUESTS: Final = msgspec.msgpack.Decoder(RequestMessage)
_NUMBERED: Final = msgspec.msgpack.Decoder(_NumberedRequests)
_ANSWERS: Final = msgspec.msgpack.Decoder(ResponseMessage)

Fields: TypeAlias = tuple[object, ...]
"""An outcome as the array that travels: of tuples the node makes ten where it made one struct."""


def encode_requests(requests: Sequence[Submit | LookUp]) -> bytes:
    """A client's message."""
    return _ENCODER.encode((VERSION, requests))


def decode_requests(message: bytes) -> tuple[Submit | LookUp, ...]:
    """The requests of a message; raises one of DECODE_ERRORS."""
    return _REQUESTS.decode(message).requests


def decode_numbers(message: bytes) -> tuple[int, ...]:
    """The numbers of requests that cannot be read otherwise; raises one of DECODE_ERRORS."""
    return tuple(request.number for request in _NUMBERED.decode(message).requests)


def encode_answers(answers: Sequence[tuple[int, Sequence[Fields]]]) -> bytes:
    """A node's message: request numbers and outcomes."""
    return _ENCODER.encode((VERSION, answers))


def decode_answers(message: bytes) -> tuple[PortResponse, ...]:
    """The answers of a message; raises one of DECODE_ERRORS."""
    return _ANSWERS.decode(message).answers


def outcome_fields(outcome: Outcome) -> Fields:
    """An outcome as it travels."""
    if isinstance(outcome, Receipt):
        return (
            _RECEIPT,
            outcome.id,
            outcome.index,
            outcome.position,
            outcome.block_hash,
            outcome.timestamp_us,
        )
    if isinstance(outcome, Accepted):
        return (_ACCEPTED, outcome.id)
    return problem_fields(refusal_problem(outcome))


def taken_fields(identifier: bytes) -> Fields:
    """That a transaction is on its way, as it travels."""
    return (_ACCEPTED, identifier)


def nothing_fields() -> Fields:
    """That nothing is known of an id, as it travels."""
    return (_NOTHING,)


def problem_fields(problem: Problem) -> Fields:
    """A problem of the HTTP API as it travels here."""
    path = problem.errors[0].path if problem.errors else None
    kind = problem.type.removeprefix(TYPE_PREFIX)
    return (_REFUSED, kind, problem.detail, path, problem.retry_after_s)
