"""The body and the results of the shared request of coalesced writes, `POST /operations`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from bitnexus.consensus.accounts.operations import MAX_BATCH_OPERATIONS
from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.consensus.transaction import transaction_id
from bitnexus.node.client.calls.arguments import LEDGER_PATH
from bitnexus.node.client.calls.coalescing import MAX_TOGETHER, MAX_TOGETHER_BYTES
from bitnexus.node.client.calls.write_requests import member_of, request_of
from bitnexus.node.client.errors import ProtocolError
from bitnexus.node.client.policy.messages import Request
from bitnexus.node.client.policy.outcomes import RETRIED, check_results, decode_body
from bitnexus.node.protocol.account_shapes import FailedTransfer, read_listed
from bitnexus.node.protocol.account_types import DeclinedError, Transfer
from bitnexus.node.protocol.input.identifiers import IdSource
from bitnexus.node.protocol.input.operation_lists import MAX_GROUPS
from bitnexus.node.protocol.input.uuid7 import uuid_texts
from bitnexus.node.protocol.operation_results import DeclinedTransfer, OperationResult

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bitnexus.node.client.calls.session import Session
    from bitnexus.node.client.policy.failover import Call
    from bitnexus.node.client.policy.messages import Response
    from bitnexus.node.protocol.input.operation_lists import Draft

_TRANSFER: Final = msgspec.json.Decoder(Transfer)


class Write(msgspec.Struct, gc=False):
    """A signed operation, and the type of its result."""

    raw: bytes
    source: IdSource
    shape: type[msgspec.Struct]


class GroupWrite(NamedTuple):
    """The signed members of an atomic group."""

    members: Sequence[Draft]

    @property
    def size_bytes(self) -> int:
        """The size, raised so that a full request also meets the limits on groups and members."""
        share = max(1 / MAX_GROUPS, len(self.members) / (MAX_BATCH_OPERATIONS - MAX_TOGETHER))
        return max(int(share * MAX_TOGETHER_BYTES) + 1, sum(len(one.raw) for one in self.members))


class _Results(msgspec.Struct):
    results: list[msgspec.Raw]


async def send_writes(
    session: Session, writes: Sequence[Write | GroupWrite], call: Call
) -> list[object]:
    """Send groups, and operations whose result is an `Account` or a `Transfer`. See `Coalescer`."""
    singles = [write for write in writes if isinstance(write, Write)]
    groups = [write.members for write in writes if isinstance(write, GroupWrite)]
    body: dict[str, Any] = {"operations": [dict([request_of(w.raw, w.source)]) for w in singles]}
    if groups:
        body["groups"] = [list(map(member_of, members)) for members in groups]
    raws = [write.raw for write in singles] + [draft.raw for group in groups for draft in group]
    ids = uuid_texts(list(map(transaction_id, raws)))
    results = listed_results(
        await session.transport.exchange(operations_request(body, ids[:1]), call), _decode
    )
    check_results(results, ids)
    of_singles, of_members = iter(results), iter(results[len(singles) :])
    return [
        _outcome(write, next(of_singles))
        if isinstance(write, Write)
        else _group_outcome([next(of_members) for _ in write.members])
        for write in writes
    ]


def operations_request(body: dict[str, Any], ids: Sequence[str]) -> Request:
    """Return a request to `POST /operations`, whose first result must have one of the `ids`."""
    content = msgspec.json.encode(body)
    return Request("POST", f"{LEDGER_PATH}operations", content, is_timed=True, subjects=ids)


def listed_results(response: Response, read: Callable[[Any], object]) -> list[Any]:
    """Decode the `results` of a response. `read` converts the JSON of one. Raises ProtocolError."""
    results = decode_body(response, _Results).results
    try:
        return list(map(read, results))
    except (ValueError, *DECODE_ERRORS) as error:
        raise ProtocolError(f"{response.host} returned an invalid result: {error}") from error


def _decode(text: msgspec.Raw) -> object:
    try:  # an accepted transfer needs only one pass
        transfer = _TRANSFER.decode(text)
    except msgspec.ValidationError:
        transfer = None
    return transfer if transfer and not transfer.reason else read_listed(msgspec.json.decode(text))


def _group_outcome(results: list[Any]) -> object:
    """Return a group's results or its problem. A rejected group is sent again alone."""
    for result in results:
        if isinstance(result, FailedTransfer):
            return result.problem if result.problem.status in RETRIED else None
    return results


def _outcome(write: Write, result: object) -> object:
    """Convert one result to the outcome of the single request. Raises ProtocolError."""
    if isinstance(result, FailedTransfer):
        return result.problem
    if isinstance(result, DeclinedTransfer | OperationResult) and result.reason is not None:
        return DeclinedError(
            result.reason,
            result.id,
            account=result.account,
            available=result.available,
            message=result.detail,
        )
    value = result.state if isinstance(result, OperationResult) else result
    if not isinstance(value, write.shape):
        raise ProtocolError(f"received a result that is not of type {write.shape.__name__}")
    return value
