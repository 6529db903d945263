"""The client port's wire format: msgpack, with one frame per ZeroMQ message.

    client: [version, [request, ...]]        node: [version, [response, ...]]

    submit   [1, number, wait, timeout_ms, [transaction bytes, ...]]
    look-up  [2, number, id, is_linearizable, timeout_ms]
    response [number, [outcome, ...]]        one outcome per transaction or look-up

    outcome  [0, id, index, position, block_hash, timestamp_us]     committed
             [1, id]                                                pending
             [2, problem, detail, path, retry_after_s]              failed; `problem` as in HTTP
             [3]                                                    not found

The client numbers its requests. A response carries its request's number and may arrive out of
order. The client encodes each transaction, including its id, as canonical bytes, so a retry is
identical. A request that is rejected as a whole records nothing and has a single problem as its
outcome. If a message is invalid, each of its requests is rejected with the path and the reason.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final, Literal, TypeAlias

import msgspec
from msgspec import Meta

from bitnexus.consensus.block import HASH_BYTES, TRANSACTION_ID_BYTES
from bitnexus.node.protocol.batch_limits import MAX_BODY_BYTES
from bitnexus.node.protocol.outcomes import Accepted, NodeReceipt, Refusal, Wait
from bitnexus.node.protocol.problem_kinds import TYPE_PREFIX
from bitnexus.node.protocol.refusals import refusal_problem
from bitnexus.node.protocol.shapes import MAX_TIMEOUT_MS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.node.protocol.outcomes import Outcome
    from bitnexus.node.protocol.shapes import Problem

VERSION: Final = 1
MAX_REQUESTS: Final = 1_024
"""The maximum number of requests in one message."""
MAX_BATCH_BYTES: Final = MAX_BODY_BYTES
"""The limit on the total size of the transactions in one message."""
MAX_MESSAGE_BYTES: Final = MAX_BATCH_BYTES + (128 << 10)
"""The size limit of a message, including the framing of the largest batch."""

MIN_TRANSACTION_BYTES: Final = 24
"""The size of the shortest valid transaction. Without this bound, one message could decode to two
million objects, taking 0.1 s and 130 MiB.
"""

CLUSTER_ID_LOOK_UP: Final = b"bitnexus-cluster"
"""The reserved id that clients look up to get the cluster id, which is the hash of block 0.

Nodes before 0.3 report it as not found. A new request type would make 0.1 nodes disconnect.
"""
INCARNATIONS_LOOK_UP: Final = b"bitnexus-history"
"""The reserved id whose look-up returns one receipt per incarnation, starting with the cluster id.

Nodes before 0.4 report it as not found.
"""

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
    """A struct that is encoded as a fixed-length array."""


class Submit(_Part, tag=1, frozen=True):
    """A request to record transactions. Each transaction has its own outcome."""

    number: Number
    wait: Wait
    timeout_ms: TimeoutMs
    transactions: tuple[RawTransaction, ...]


class LookUp(_Part, tag=2, frozen=True):
    """A request for the status of a transaction."""

    number: Number
    id: TransactionId
    is_linearizable: bool
    timeout_ms: TimeoutMs


class ReceiptResult(_Part, tag=_RECEIPT, frozen=True):
    """The receipt of a committed transaction."""

    id: TransactionId
    index: Number
    position: Number
    block_hash: Annotated[bytes, Meta(min_length=HASH_BYTES, max_length=HASH_BYTES)]
    timestamp_us: Number


class AcceptedResult(_Part, tag=_ACCEPTED, frozen=True):
    """A transaction that is queued but not yet known to be committed."""

    id: TransactionId


class ProblemResult(_Part, tag=_REFUSED, frozen=True):
    """A failure. `problem` is a `ProblemKind` value, and `path` locates the invalid field."""

    problem: str
    detail: str
    path: str | None
    retry_after_s: Number | None


class NotFoundResult(_Part, tag=_NOTHING, frozen=True):
    """The outcome of a look-up that did not find the id on this node."""


PortOutcome: TypeAlias = ReceiptResult | AcceptedResult | ProblemResult | NotFoundResult


class PortResponse(_Part, frozen=True):
    """The outcomes of one request."""

    number: Number
    outcomes: tuple[PortOutcome, ...]


class RequestMessage(_Part, frozen=True):
    """A message from a client to the node."""

    version: Literal[1]
    requests: Annotated[tuple[Submit | LookUp, ...], Meta(min_length=1, max_length=MAX_REQUESTS)]


class _NumberedRequest(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The leading fields of a request in any protocol version, needed for an error response."""

    kind: int
    number: Number


class _NumberedRequests(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A possibly invalid client message, decoded only for its request numbers."""

    version: int
    requests: Annotated[tuple[_NumberedRequest, ...], Meta(min_length=1, max_length=MAX_REQUESTS)]


class ResponseMessage(_Part, frozen=True):
    """A message from the node to a client."""

    version: Literal[1]
    answers: tuple[PortResponse, ...]


_ENCODER: Final = msgspec.msgpack.Encoder()
_REQUESTS: Final = msgspec.msgpack.Decoder(RequestMessage)
_NUMBERED: Final = msgspec.msgpack.Decoder(_NumberedRequests)
_ANSWERS: Final = msgspec.msgpack.Decoder(ResponseMessage)

Fields: TypeAlias = tuple[object, ...]
"""An outcome as a plain tuple, which is ten times faster to create than a struct."""


def encode_requests(requests: Sequence[Submit | LookUp]) -> bytes:
    """Encode requests as one client message."""
    return _ENCODER.encode((VERSION, requests))


def decode_requests(message: bytes) -> tuple[Submit | LookUp, ...]:
    """Decode the requests in a client message. Raises one of DECODE_ERRORS."""
    return _REQUESTS.decode(message).requests


def decode_numbers(message: bytes) -> tuple[int, ...]:
    """Extract the request numbers from an invalid message. Raises one of DECODE_ERRORS."""
    return tuple(request.number for request in _NUMBERED.decode(message).requests)


def encode_answers(answers: Sequence[tuple[int, Sequence[Fields]]]) -> bytes:
    """Encode pairs of request number and outcomes as one node message."""
    return _ENCODER.encode((VERSION, answers))


def decode_answers(message: bytes) -> tuple[PortResponse, ...]:
    """Decode the responses in a node message. Raises one of DECODE_ERRORS."""
    return _ANSWERS.decode(message).answers


def outcome_fields(outcome: Outcome) -> Fields:
    """Convert a transaction's outcome to its wire form."""
    if isinstance(outcome, NodeReceipt):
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
    assert isinstance(outcome, Refusal), "the client port accepts only plain records"
    return problem_fields(refusal_problem(outcome))


def pending_fields(identifier: bytes) -> Fields:
    """Return the wire form of a pending transaction."""
    return (_ACCEPTED, identifier)


def not_found_fields() -> Fields:
    """Return the wire form of a look-up that found nothing."""
    return (_NOTHING,)


def problem_fields(problem: Problem) -> Fields:
    """Convert HTTP problem details to their wire form."""
    path = problem.errors[0].path if problem.errors else None
    kind = problem.type.removeprefix(TYPE_PREFIX)
    return (_REFUSED, kind, problem.detail, path, problem.retry_after_s)
