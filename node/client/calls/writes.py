"""`Writer`: signs writes, and sends them until their outcomes are known or their time is up.

A write is validated and gets its id before the first attempt, so all attempts have one outcome.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, Final

import msgspec

from bitnexus.consensus.accounts.operations import MAX_BATCH_OPERATIONS
from bitnexus.consensus.payload import DECODE_ERRORS, InvalidTransactionError
from bitnexus.consensus.transaction import transaction_id
from bitnexus.node.client import errors
from bitnexus.node.client.calls import records
from bitnexus.node.client.calls.arguments import LEDGER_PATH, validating
from bitnexus.node.client.calls.coalescing import MAX_TOGETHER, MAX_TOGETHER_BYTES, Coalescer
from bitnexus.node.client.calls.session import Session
from bitnexus.node.client.calls.write_requests import (
    member_of,
    request_of,
    single_request,
    transfers_body,
)
from bitnexus.node.client.policy.failover import Call
from bitnexus.node.client.policy.messages import Request, Response
from bitnexus.node.client.policy.outcomes import (
    RETRIED,
    Batch,
    check_results,
    decode_body,
    write_error,
)
from bitnexus.node.protocol.account_shapes import FailedTransfer, read_listed, read_result
from bitnexus.node.protocol.account_types import Account, DeclinedError, ReplayedTransfer, Transfer
from bitnexus.node.protocol.input import account_requests, operation_lists
from bitnexus.node.protocol.input.account_requests import NewTransfer, check_batch_size
from bitnexus.node.protocol.input.identifiers import IdSource, text_id_of, warn_if_ambiguous
from bitnexus.node.protocol.input.operation_lists import Draft
from bitnexus.node.protocol.input.signing import KeyedSigners, listed_signatures, sign_all
from bitnexus.node.protocol.input.uuid7 import uuid_texts
from bitnexus.node.protocol.operation_results import DeclinedTransfer, OperationResult
from bitnexus.node.protocol.shapes import NewTransaction, Problem, Receipt

_TRANSFER: Final = msgspec.json.Decoder(Transfer)
_SHARED_SHAPES: Final = (Transfer, Account)
"""The results that `POST /operations` can return."""


class Write(msgspec.Struct, gc=False):
    """An operation or a plain record, and the type of its result."""

    raw: bytes
    source: IdSource
    shape: type[msgspec.Struct]


class _Results(msgspec.Struct):
    results: list[msgspec.Raw] = []
    receipts: list[Problem] = []
    """The problems of a batch of transfers that has failed at a node of release 0.13."""


class _Transfers(msgspec.Struct):
    results: list[Transfer]


class Writer:
    """The writes of one client."""

    def __init__(self, session: Session, signers: KeyedSigners) -> None:
        self.signers = signers
        self._session = session
        self._operations = Coalescer(session.transport, self._send_write, self._send_operations)
        self._records = Coalescer(session.transport, self._send_write, self._send_records)

    async def sign(self, raws: list[bytes], timeout_s: float | None) -> list[bytes]:
        """Add the client's signatures. Call this before the first attempt, and never in a retry."""
        if not self.signers:
            return raws
        cluster_id = bytes.fromhex(await self._session.cluster_id(timeout_s))
        with validating():
            return await self._session.http.driver.compute(sign_all, cluster_id, raws, self.signers)

    async def sign_drafts(self, drafts: Sequence[Draft], timeout_s: float | None) -> list[Draft]:
        """Add the client's signatures to the members of a list."""
        raws = await self.sign([draft.raw for draft in drafts], timeout_s)
        return [draft._replace(raw=raw) for draft, raw in zip(drafts, raws, strict=True)]

    def decide(
        self, raw: bytes, source: IdSource, shape: type[Any], timeout_s: float | None
    ) -> Awaitable[Any]:
        """Sign and record one operation, and return its result as a `shape`."""
        send = self._sign_and_submit if self.signers else self._submit
        return send(Write(raw, source, shape), timeout_s)

    def record(self, new: NewTransaction, timeout_s: float | None) -> Awaitable[Receipt]:
        """Record one record, which has its id."""
        raw, source = records.record_operation(new), IdSource(new.key or None)
        if new.if_last is not msgspec.UNSET or self.signers:
            # An operation would limit the size of a shared batch of records.
            return self.decide(raw, source, Receipt, timeout_s)
        call = self._session.call(timeout_s)
        return self._records.call(Write(raw, source, Receipt), len(raw), call)

    async def record_batch(
        self, news: list[NewTransaction], timeout_s: float | None = None
    ) -> list[Receipt]:
        """Record checked records. A retry omits the records that have an outcome."""
        if self.signers:
            with validating():
                check_batch_size("transactions", len(news))
            raws = await self.sign(list(map(records.record_operation, news)), timeout_s)
            news = [
                msgspec.structs.replace(new, signatures=listed_signatures(raw))
                for new, raw in zip(news, raws, strict=True)
            ]
        return await self._send_batch(
            msgspec.to_builtins([new.id for new in news]),
            lambda places: (places, records.records_request([news[place] for place in places])),
            records.receipts_in,
            self._session.call(timeout_s),
        )

    async def transfers(self, news: list[NewTransfer], timeout_s: float | None) -> list[Transfer]:
        """Decide transfers separately and in order."""
        for new in news:
            warn_if_ambiguous(getattr(new, "id", None))
        with validating():
            check_batch_size("transfers", len(news))
        raws = await self.sign(_encode_all(news), timeout_s)
        with validating():
            check_batch_size("transfers", len(raws), sum(map(len, raws)))
        ids = uuid_texts(list(map(transaction_id, raws)))
        content = transfers_body(
            raws, [text_id_of(new.id) or uuid for new, uuid in zip(news, ids, strict=True)]
        )
        path = f"{LEDGER_PATH}transfers/batch"
        request = Request("POST", path, content, is_timed=True, subjects=ids)
        call = self._session.call(timeout_s)
        return await self._send_batch(
            ids, lambda _: (range(len(ids)), request), _transfers_in, call
        )

    async def decide_list(
        self, drafts: Sequence[Draft], *, is_atomic: bool, is_dry_run: bool, timeout_s: float | None
    ) -> list[Any]:
        """Sign and decide the operations of a group, a batch or a dry run."""
        if not is_dry_run:  # a node could record a signed dry run
            drafts = await self.sign_drafts(drafts, timeout_s)
        with validating():
            operation_lists.check_signed_size(drafts, is_atomic=is_atomic)
        call = self._session.call(timeout_s)
        if is_atomic and not is_dry_run:
            results: list[Any] = await self._operations.call(drafts, _group_bytes(drafts), call)
            return results
        return await self._send_list(drafts, call, is_atomic=is_atomic, is_dry_run=is_dry_run)

    async def _sign_and_submit(self, write: Write, timeout_s: float | None) -> object:
        (write.raw,) = await self.sign([write.raw], timeout_s)
        return await self._submit(write, timeout_s)

    def _submit(self, write: Write, timeout_s: float | None) -> Awaitable[object]:
        call = self._session.call(timeout_s)
        if self._session.transport.shares_requests and write.shape in _SHARED_SHAPES:
            return self._operations.call(write, len(write.raw), call)
        return self._send_one(write, call)

    def _send_write(self, write: Write | Sequence[Draft], call: Call) -> Awaitable[Any]:
        if isinstance(write, Write):
            return self._send_one(write, call)
        return self._send_list(write, call, is_atomic=True, is_dry_run=False)

    async def _send_records(self, writes: Sequence[Any], call: Call) -> Sequence[object]:
        news = records.decoded_records([w.raw for w in writes], [w.source.key for w in writes])
        response = await self._session.transport.exchange(records.records_request(news), call)
        outcomes = records.receipts_in(response)
        check_results(outcomes, msgspec.to_builtins([new.id for new in news]))
        return outcomes

    async def _send_operations(
        self, writes: Sequence[Write | Sequence[Draft]], call: Call
    ) -> list[object]:
        """Send single operations and atomic groups in one request. See `Coalescer`."""
        singles = [write for write in writes if isinstance(write, Write)]
        groups = [write for write in writes if not isinstance(write, Write)]
        body: dict[str, Any] = {
            "operations": [dict([request_of(w.raw, w.source)]) for w in singles]
        }
        if groups:
            body["groups"] = [list(map(member_of, members)) for members in groups]
        raws = [write.raw for write in singles] + [draft.raw for group in groups for draft in group]
        ids = uuid_texts(list(map(transaction_id, raws)))
        response = await self._session.transport.exchange(_post("operations", body, ids[:1]), call)
        check_results(results := _results_in(response, _read_listed), ids)
        of_singles, of_members = iter(results), iter(results[len(singles) :])
        return [
            _outcome(write, next(of_singles))
            if isinstance(write, Write)
            else _group_outcome([next(of_members) for _ in write])
            for write in writes
        ]

    async def _send_list(
        self, drafts: Sequence[Draft], call: Call, *, is_atomic: bool, is_dry_run: bool
    ) -> list[Any]:
        members = list(map(member_of, drafts)) if is_atomic else _batch_items(drafts)
        body = {"operations": members, "atomic": is_atomic, "dry_run": is_dry_run}
        ids = uuid_texts([transaction_id(draft.raw) for draft in drafts])
        request, read = _post("operations", body, ids), partial(_results_in, read=_read_listed)
        try:
            return await self._send_batch(ids, lambda _: (range(len(ids)), request), read, call)
        except errors.BatchError as error:
            outcomes = tuple(map(_as_unrecorded, error.outcomes)) if is_dry_run else error.outcomes
            if is_atomic:  # all members have the same error
                raise outcomes[operation_lists.first_with_id(drafts)] from None
            raise errors.BatchError(outcomes) from None

    async def _send_one(self, write: Write, call: Call) -> Any:  # noqa: ANN401 - `write.shape`
        request, shape = single_request(write.raw, write.source), write.shape
        identifier = request.subjects[0] or ""
        try:
            response = await self._session.transport.exchange(request, call)
            is_replay = shape is Transfer and "idempotent-replayed" in response.headers
            result: Any = decode_body(response, ReplayedTransfer if is_replay else shape)
            if shape is not Account and result.id != identifier:
                check_results([result], [identifier])
        except errors.LedgerClientError as error:
            if (reported := write_error(call, identifier, error)) is error:
                raise
            raise reported from error
        return result

    async def _send_batch(
        self,
        ids: Sequence[str],
        request_for: Callable[[list[int]], tuple[Sequence[int], Request]],
        read: Callable[[Response], Sequence[object]],
        call: Call,
    ) -> list[Any]:
        """Send several writes until all have an outcome.

        `request_for` takes the pending positions, and returns the positions that its request has.
        An ordered batch always sends all positions.
        """
        batch = Batch(call, ids)
        while batch.pending:
            places, request = request_for(batch.pending)
            try:
                response = await self._session.transport.exchange(request, call)
                batch.settle(places, read(response), monotonic())
            except errors.LedgerClientError as error:
                batch.fail(error)
        return batch.results()


def _encode_all(news: Sequence[NewTransfer]) -> list[bytes]:
    raws: list[bytes] = []
    try:
        for new in news:
            if not isinstance(new, NewTransfer):
                kind = type(new).__name__
                raise errors.UsageError(f"transfer {len(raws)} must be a NewTransfer, not {kind}")
            raws.append(account_requests.signed_as(account_requests.encode_transfer(new), new))
    except InvalidTransactionError as error:
        field = f"transfers[{len(raws)}].{error.field}"
        raise errors.InvalidContentError(field, error.detail) from None
    return raws


def _group_bytes(members: Sequence[Draft]) -> int:
    """Return a group's size, raised so that a full request meets the limits on all its groups."""
    share = max(
        1 / operation_lists.MAX_GROUPS, len(members) / (MAX_BATCH_OPERATIONS - MAX_TOGETHER)
    )
    return max(int(share * MAX_TOGETHER_BYTES) + 1, sum(len(draft.raw) for draft in members))


def _batch_items(drafts: Sequence[Draft]) -> list[dict[str, Any]]:
    """Return the `operations` of a batch, in which each group is one item."""
    return [
        {"atomic": list(map(member_of, item))} if item[0].group_size else member_of(item[0])
        for item in operation_lists.items_of(drafts)
    ]


def _post(route: str, body: dict[str, Any], ids: Sequence[str]) -> Request:
    """Return a request whose first result must have one of the `ids`."""
    content = msgspec.json.encode(body)
    return Request("POST", LEDGER_PATH + route, content, is_timed=True, subjects=ids)


def _results_in(response: Response, read: Callable[[Any], object]) -> list[Any]:
    """Decode the `results` of a response. `read` converts the JSON of one. Raises ProtocolError."""
    listed = decode_body(response, _Results)
    try:
        return listed.receipts or list(map(read, listed.results))
    except (ValueError, *DECODE_ERRORS) as error:
        raise errors.ProtocolError(
            f"{response.host} returned an invalid result: {error}"
        ) from error


def _read_listed(text: msgspec.Raw) -> object:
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
        raise errors.ProtocolError(f"received a result that is not of type {write.shape.__name__}")
    return value


def _transfers_in(response: Response) -> Sequence[object]:
    with suppress(errors.ProtocolError):  # one pass is faster, but cannot read a failed transfer
        return decode_body(response, _Transfers).results
    return _results_in(response, lambda text: read_result(msgspec.json.decode(text)))


def _as_unrecorded(outcome: Any) -> Any:  # noqa: ANN401 - see `BatchError.outcomes`
    if isinstance(outcome, errors.UnknownOutcomeError):
        return errors.UnavailableError(f"the dry run failed: {str(outcome).partition(': ')[2]}")
    return outcome
