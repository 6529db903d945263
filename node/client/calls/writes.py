"""`Writer`: signs writes, and sends them until their outcomes are known or their time is up.

A write is validated and gets its id before the first attempt, so all attempts have one outcome.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

import msgspec

from bitnexus.consensus.transaction import transaction_id
from bitnexus.node.client import errors
from bitnexus.node.client.calls import records, shared_requests
from bitnexus.node.client.calls.arguments import LEDGER_PATH, validating
from bitnexus.node.client.calls.coalescing import Coalescer
from bitnexus.node.client.calls.shared_requests import GroupWrite, Write, listed_results
from bitnexus.node.client.calls.transfer_batches import plain_batch
from bitnexus.node.client.calls.write_requests import (
    batch_items,
    member_of,
    request_of,
    single_request,
)
from bitnexus.node.client.policy.messages import Request, Response
from bitnexus.node.client.policy.outcomes import Batch, check_results, decode_body, write_error
from bitnexus.node.protocol.account_shapes import read_listed, read_result
from bitnexus.node.protocol.account_types import Account, ReplayedTransfer, Transfer
from bitnexus.node.protocol.input import account_requests
from bitnexus.node.protocol.input.account_requests import NewTransfer, check_batch_size
from bitnexus.node.protocol.input.identifiers import IdSource, warn_if_ambiguous
from bitnexus.node.protocol.input.operation_lists import Draft, check_signed_size, first_with_id
from bitnexus.node.protocol.input.signing import KeyedSigners, listed_signatures, sign_all
from bitnexus.node.protocol.input.uuid7 import uuid_texts
from bitnexus.node.protocol.shapes import NewTransaction, Receipt

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from bitnexus.node.client.calls.session import Session
    from bitnexus.node.client.policy.failover import Call


_SHARED_SHAPES: Final = (Transfer, Account)
"""The results that `POST /operations` can return."""


class _Transfers(msgspec.Struct):
    results: list[Transfer]


class Writer:
    """The writes of one client."""

    def __init__(self, session: Session, signers: KeyedSigners) -> None:
        self.signers = signers
        self._session = session
        send_writes = partial(shared_requests.send_writes, session)
        self._operations = Coalescer(session.transport, self._send_operation, send_writes)
        self._records = Coalescer(session.transport, self._send_record, self._send_records)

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

    async def decide(self, write: Write, timeout_s: float | None) -> Any:  # noqa: ANN401 - `write.shape`
        """Sign and record one operation."""
        if self.signers:
            write = Write((await self.sign([write.raw], timeout_s))[0], write.source, write.shape)
        call = self._session.call(timeout_s)
        if write.shape in _SHARED_SHAPES:
            return await self._operations.call(write, len(write.raw), call)
        return await self._send_operation(write, call)

    async def record(self, new: NewTransaction, timeout_s: float | None) -> Receipt:
        """Record one plain record, which has its id."""
        receipt: Receipt
        if new.if_last is not msgspec.UNSET or self.signers:
            # An operation would limit the size of a shared batch of records.
            write = Write(records.record_operation(new), IdSource(new.key or None), Receipt)
            receipt = await self.decide(write, timeout_s)
        else:
            raw, call = records.canonical_bytes(new), self._session.call(timeout_s)
            receipt = await self._records.call(records.as_recorded(new, raw), len(raw), call)
        return receipt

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
        plain = None if self.signers else plain_batch(news)
        content, ids = plain or await self._transfers_body(news, timeout_s)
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
            check_signed_size(drafts, is_atomic=is_atomic)
        call = self._session.call(timeout_s)
        if is_atomic and not is_dry_run:
            group = GroupWrite(drafts)
            results: list[Any] = await self._operations.call(group, group.size_bytes, call)
            return results
        return await self._send_list(drafts, call, is_atomic=is_atomic, is_dry_run=is_dry_run)

    async def _transfers_body(
        self, news: Sequence[NewTransfer], timeout_s: float | None
    ) -> tuple[bytes, list[str]]:
        """Validate and sign any transfers. Return their body and their UUIDs."""
        with validating():
            check_batch_size("transfers", len(news))
        raws = await self.sign([_encode(number, new) for number, new in enumerate(news)], timeout_s)
        with validating():
            check_batch_size("transfers", len(raws), sum(map(len, raws)))
        sources = [IdSource.of(new.id, new.key) for new in news]
        bodies = [body for _, body in map(request_of, raws, sources)]
        content = msgspec.json.encode({"transfers": bodies})
        return content, uuid_texts(list(map(transaction_id, raws)))

    def _send_operation(self, write: Write | GroupWrite, call: Call) -> Awaitable[Any]:
        if isinstance(write, GroupWrite):
            return self._send_list(write.members, call, is_atomic=True, is_dry_run=False)
        return self._send_one(single_request(write.raw, write.source), write.shape, call)

    def _send_record(self, new: NewTransaction, call: Call) -> Awaitable[Any]:
        return self._send_one(records.record_request(new), Receipt, call)

    async def _send_records(self, news: list[NewTransaction], call: Call) -> Sequence[object]:
        outcomes = records.receipts_in(
            await self._session.transport.exchange(records.records_request(news), call)
        )
        check_results(outcomes, msgspec.to_builtins([new.id for new in news]))
        return outcomes

    async def _send_list(
        self, drafts: Sequence[Draft], call: Call, *, is_atomic: bool, is_dry_run: bool
    ) -> list[Any]:
        members = list(map(member_of, drafts)) if is_atomic else batch_items(drafts)
        body = {"operations": members, "atomic": is_atomic, "dry_run": is_dry_run}
        ids = uuid_texts([transaction_id(draft.raw) for draft in drafts])
        request = shared_requests.operations_request(body, ids)
        read = partial(listed_results, read=lambda text: read_listed(msgspec.json.decode(text)))
        try:
            return await self._send_batch(ids, lambda _: (range(len(ids)), request), read, call)
        except errors.BatchError as error:
            outcomes = tuple(map(_as_unrecorded, error.outcomes)) if is_dry_run else error.outcomes
            if is_atomic:  # all members have the same error
                raise outcomes[first_with_id(drafts)] from None
            raise errors.BatchError(outcomes) from None

    async def _send_one(self, request: Request, shape: type[msgspec.Struct], call: Call) -> object:
        """Send a single write, whose id is the first subject of `request`."""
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
                batch.settle(
                    places, read(await self._session.transport.exchange(request, call)), monotonic()
                )
            except errors.LedgerClientError as error:
                batch.fail(error)
        return batch.results()


def _encode(number: int, new: NewTransfer) -> bytes:
    if not isinstance(new, NewTransfer):
        raise errors.UsageError(
            f"transfer {number} must be a NewTransfer, not {type(new).__name__}"
        )
    with validating(f"transfers[{number}]."):
        return account_requests.signed_as(account_requests.encode_transfer(new), new)


def _transfers_in(response: Response) -> Sequence[object]:
    with suppress(errors.ProtocolError):  # one pass is faster, but cannot read a failed transfer
        return decode_body(response, _Transfers).results
    return listed_results(response, lambda text: read_result(msgspec.json.decode(text)))


def _as_unrecorded(outcome: Any) -> Any:  # noqa: ANN401 - see `BatchError.outcomes`
    if isinstance(outcome, errors.UnknownOutcomeError):
        return errors.UnavailableError(f"the dry run failed: {str(outcome).partition(': ')[2]}")
    return outcome
