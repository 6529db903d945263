"""The shared requests of coalesced account calls: `POST /operations` and `GET /accounts?names=`.

Each request makes one attempt, and returns the outcomes that `Coalescer` expects.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast
from uuid import UUID

import msgspec

from bitnexus.consensus.accounts.operations import MAX_BATCH_OPERATIONS
from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.consensus.transaction import transaction_id
from bitnexus.node.client.calls.write_requests import member_of, request_of
from bitnexus.node.client.coalescing import MAX_TOGETHER, MAX_TOGETHER_BYTES
from bitnexus.node.client.errors import (
    ConflictError,
    LedgerClientError,
    ProtocolError,
    UnknownOutcomeError,
    UsageError,
)
from bitnexus.node.client.http import quote
from bitnexus.node.client.http_calls import LEDGER_PATH, decode_body, is_final_for_one
from bitnexus.node.client.outcomes import check_id, refusal
from bitnexus.node.client.retrying import RETRIED, Request, failure_of
from bitnexus.node.protocol.account_shapes import FailedTransfer, read_listed
from bitnexus.node.protocol.account_types import Account, AccountPage, DeclinedError, Transfer
from bitnexus.node.protocol.input.operation_lists import MAX_GROUPS, first_with_id
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.operation_results import DeclinedTransfer, OperationResult

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from bitnexus.node.client.retrying import Attempts, Failure, HttpNodes
    from bitnexus.node.protocol.input.identifiers import IdSource
    from bitnexus.node.protocol.input.operation_lists import Draft
    from bitnexus.node.protocol.operation_results import AnyResult

    _Outcome = Account | Transfer | list[AnyResult] | LedgerClientError | Failure | None

MAX_NAMES_BYTES: Final = 4000
"""The space for `names` in a query, which a node limits to 4,096 bytes."""
_TRANSFER: Final = msgspec.json.Decoder(Transfer)


class Write(NamedTuple):
    """A signed operation, and the type of its result."""

    raw: bytes
    source: IdSource
    shape: type[msgspec.Struct]


class GroupWrite(NamedTuple):
    """The signed members of an atomic group."""

    members: Sequence[Draft]

    @property
    def raw(self) -> bytes:
        """The member whose id identifies the group in an error."""
        return self.members[first_with_id(self.members)].raw

    @property
    def size_bytes(self) -> int:
        """The size, raised so that a full request also meets the limits on groups and members."""
        share = max(1 / MAX_GROUPS, len(self.members) / (MAX_BATCH_OPERATIONS - MAX_TOGETHER))
        return max(int(share * MAX_TOGETHER_BYTES) + 1, sum(len(one.raw) for one in self.members))


class AccountRead(NamedTuple):
    """A read of an account's newest state. `path` and `query` are those of the read alone."""

    name: str
    min_index: int
    path: str
    query: dict[str, str]

    @property
    def size_bytes(self) -> int:
        """An upper bound on the name's percent-encoded size in a JSON array."""
        return 3 * (len(msgspec.json.encode(self.name)) + 1)


class _Results(msgspec.Struct):
    results: list[msgspec.Raw]


async def try_writes(
    nodes: HttpNodes, writes: Sequence[Write | GroupWrite], attempts: Attempts
) -> Sequence[_Outcome]:
    """Send groups, and operations whose result is an `Account` or a `Transfer`."""
    singles = [one for one in writes if isinstance(one, Write)]
    groups = [one.members for one in writes if isinstance(one, GroupWrite)]
    body: dict[str, Any] = {
        "operations": [dict([request_of(one.raw, one.source)]) for one in singles]
    }
    if groups:
        body["groups"] = [list(map(member_of, members)) for members in groups]
    first = singles[0].raw if singles else groups[0][0].raw
    request = operations_request(body, [uuid_text(transaction_id(first))])
    response = await nodes.exchange(request, attempts, is_final_for_one)
    try:
        results = decode_body(response, _Results).results
        return _outcomes(writes, results, len(singles), sum(map(len, groups)))
    except (ProtocolError, ValueError, *DECODE_ERRORS) as error:
        detail = f"{response.host} returned invalid results: {error}"
        ids = [UUID(bytes=transaction_id(one.raw)) for one in writes]
        return [UnknownOutcomeError(identifier, detail) for identifier in ids]


def operations_request(body: dict[str, Any], ids: Sequence[str]) -> Request:
    """Return a request to `POST /operations`, whose first result must have one of the `ids`."""
    content = msgspec.json.encode(body)
    return Request("POST", f"{LEDGER_PATH}operations", content, is_timed=True, subjects=ids)


def split_names(names: Iterable[str]) -> list[list[str]]:
    """Split distinct names into the fewest lists that fit into `names`. Raises UsageError.

    A name that does not fit alone is dropped, because no account has such a long name.
    """
    parts: list[list[str]] = []
    free_bytes = 0
    for name in dict.fromkeys(names):
        try:
            size_bytes = len(quote(msgspec.json.encode(name).decode() + ","))
        except UnicodeEncodeError as error:
            raise UsageError(f"{name!r} cannot be encoded as UTF-8") from error
        if size_bytes > MAX_NAMES_BYTES:
            continue
        if size_bytes > free_bytes:
            parts.append([])
            free_bytes = MAX_NAMES_BYTES
        parts[-1].append(name)
        free_bytes -= size_bytes
    return parts


async def try_reads(
    nodes: HttpNodes, reads: Sequence[AccountRead], attempts: Attempts
) -> Sequence[Account | None]:
    """Read accounts with the same consistency. A read that the page cannot serve is sent alone.

    The page omits missing and forbidden accounts. The request has no `min_index`, so that one read
    never makes the others wait for a block.
    """
    names, consistency = [one.name for one in reads], reads[0].query["consistency"]
    query = {"names": msgspec.json.encode(names).decode(), "consistency": consistency}
    request = Request(
        "GET", f"{LEDGER_PATH}accounts", parameters=query, is_timed=True, subjects=[*names, None]
    )
    page = decode_body(await nodes.exchange(request, attempts, is_final_for_one), AccountPage)
    left = page.accounts[::-1]
    found = [left.pop() if left and left[-1].account == one.name else None for one in reads]
    return [
        account if one.min_index <= page.read_index else None
        for one, account in zip(reads, found, strict=True)
    ]


def _outcomes(
    writes: Sequence[Write | GroupWrite], results: list[msgspec.Raw], singles: int, members: int
) -> list[_Outcome]:
    """Assign the results, which list the single operations first. Raises ProtocolError."""
    if len(results) != singles + members:
        raise ProtocolError(f"received {len(results)} results for {singles + members} operations")
    of_singles, of_members = iter(results), iter(results[singles:])
    return [
        _outcome(one, next(of_singles))
        if isinstance(one, Write)
        else _group_outcome(one, of_members)
        for one in writes
    ]


def _group_outcome(group: GroupWrite, texts: Iterator[msgspec.Raw]) -> _Outcome:
    """Consume a group's results. A rejected group is sent alone, to get its own error."""
    results = [_decode(one.raw, next(texts)) for one in group.members]
    for result in results:
        if isinstance(result, FailedTransfer):
            return failure_of(result.problem) if result.problem.status in RETRIED else None
    return cast("list[AnyResult]", results)


def _outcome(write: Write, text: msgspec.Raw) -> _Outcome:
    """Convert one result to the outcome of the single request. Raises ProtocolError."""
    result = _decode(write.raw, text)
    if isinstance(result, FailedTransfer):
        if result.problem.status in RETRIED:
            return failure_of(result.problem)
        # Any other rejection has recorded nothing, and its text refers to the shared request.
        return error if isinstance(error := refusal(result.problem), ConflictError) else None
    if result.reason is not None and isinstance(result, DeclinedTransfer | OperationResult):
        return DeclinedError(
            result.reason,
            result.id,
            account=result.account,
            available=result.available,
            message=result.detail,
        )
    value = result.state if isinstance(result, OperationResult) else result
    if not isinstance(value, write.shape):
        raise ProtocolError(f"the result of {result.id} is not of type {write.shape.__name__}")
    return value


def _decode(raw: bytes, text: msgspec.Raw) -> Transfer | OperationResult | FailedTransfer:
    """Decode the result of the operation `raw`. Raises ProtocolError if it has another id."""
    try:  # an accepted transfer needs only one pass
        transfer = _TRANSFER.decode(text)
    except msgspec.ValidationError:
        transfer = None
    result = (
        transfer if transfer and not transfer.reason else read_listed(msgspec.json.decode(text))
    )
    check_id(result.id, uuid_text(transaction_id(raw)))
    return result
