"""Ledger clients that record their calls in a history, for applications under test."""

from collections.abc import Callable, Sequence
from typing import Any, Final, cast
from uuid import UUID

from msgspec import UNSET

from bitnexus.cluster.chaos.clients.caller import record_internal_errors
from bitnexus.cluster.chaos.clients.evidence import page_fields, place_of
from bitnexus.cluster.chaos.history import (
    ANY_NODE,
    AnyLine,
    Consistency,
    Outcome,
    Read,
    ReceiptRead,
    Write,
    digest,
)
from bitnexus.cluster.chaos.workloads.workloads import transfer_of
from bitnexus.cluster.checker.bank_decoding import ACCEPTED
from bitnexus.node.client.blocking import BlockingClient, Ledger
from bitnexus.node.client.calls.arguments import Consistency as Wanted
from bitnexus.node.client.calls.arguments import Order, as_uuid
from bitnexus.node.client.calls.records import canonical_bytes, with_id
from bitnexus.node.client.errors import (
    BatchError,
    ConflictError,
    LedgerClientError,
    RejectedError,
    UnavailableError,
)
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.input.identifiers import IdLike
from bitnexus.node.protocol.input.operations import UNCHANGED, Unchanged
from bitnexus.node.protocol.shapes import HistoryPage, NewTransaction, Receipt, ReceiptLookup

ATTEMPT_TIMEOUT_S: Final = 1.0
"""A short timeout per attempt, so that the client fails over as quickly as the cluster."""


class RecordingClient(LedgerClient):
    """A `LedgerClient` that records its calls as history lines.

    It records single and batch writes, the first page of newest-first history reads, receipt
    lookups, and the internal errors of all calls. It is one session, so make one call at a time.
    """

    def __init__(
        self,
        urls: Sequence[str],
        *,
        number: int,
        add: Callable[[AnyLine], None],
        now_us: Callable[[], int],
        timeout_s: float,
    ) -> None:
        """Pass each history line to `add`, with timestamps from `now_us`."""
        super().__init__(urls, timeout_s=timeout_s, attempt_timeout_s=ATTEMPT_TIMEOUT_S)
        self._number = number
        self._add = add
        self._now_us = now_us
        record_internal_errors(self, number, add, now_us)

    async def record_transaction(
        self,
        *,
        user_id: str,
        kind: str,
        payload: object,
        transaction_id: IdLike | None = None,
        key: str | None = None,
        if_last: IdLike | Unchanged | None = UNCHANGED,
        timeout_s: float | None = None,
    ) -> Receipt:
        given = cast("UUID | None", transaction_id)  # `with_id` converts the other forms
        last = UNSET if if_last is UNCHANGED else cast("UUID | None", if_last)
        new = with_id(
            NewTransaction(
                id=given, key=key, user_id=user_id, kind=kind, payload=payload, if_last=last
            )
        )
        raw = canonical_bytes(new)
        start_us = self._now_us()
        outcome: Receipt | BaseException | None = None
        try:
            outcome = await super().record_transaction(
                user_id=user_id,
                kind=kind,
                payload=payload,
                transaction_id=new.id or None,
                key=key,
                if_last=if_last,
                timeout_s=timeout_s,
            )
        except BaseException as error:
            outcome = error
            raise
        finally:
            self._add(self._write(new, raw, start_us, outcome))
        return outcome

    async def record_transactions(
        self, transactions: Sequence[NewTransaction], *, timeout_s: float | None = None
    ) -> list[Receipt]:
        news = [with_id(new) for new in transactions]
        raws = [canonical_bytes(new) for new in news]
        start_us = self._now_us()
        outcomes: Sequence[Receipt | BaseException | None] = [None] * len(news)
        try:
            receipts = await super().record_transactions(news, timeout_s=timeout_s)
            outcomes = receipts
        except BatchError as error:
            outcomes = error.outcomes
            raise
        except BaseException as error:
            outcomes = [error] * len(news)
            raise
        finally:
            for new, raw, outcome in zip(news, raws, outcomes, strict=True):
                self._add(self._write(new, raw, start_us, outcome))
        return receipts

    async def history_page(
        self,
        user_id: str,
        *,
        limit: int = 100,
        order: Order = "desc",
        consistency: Wanted = "linearizable",
        min_index: int | None = None,
        **selected: Any,  # noqa: ANN401 - passed on to `LedgerClient.history_page`
    ) -> HistoryPage:
        """Read a page of history. Record it only if it is an unfiltered, newest-first page."""
        start_us = self._now_us()
        page = await super().history_page(
            user_id,
            limit=limit,
            order=order,
            consistency=consistency,
            min_index=min_index,
            **selected,
        )
        if order == "desc" and all(each is None for each in selected.values()):
            self._add(
                Read(
                    **self._call(start_us),
                    **page_fields(page, limit),
                    outcome=Outcome.OK,
                    user=user_id,
                    consistency=Consistency(consistency),
                    min_index=min_index,
                )
            )
        return page

    async def receipt(
        self, transaction_id: IdLike, *, consistency: Wanted = "linearizable"
    ) -> ReceiptLookup:
        start_us = self._now_us()
        found = await super().receipt(transaction_id, consistency=consistency)
        self._add(
            ReceiptRead(
                **self._call(start_us),
                outcome=Outcome.OK,
                id=str(as_uuid(transaction_id)),
                consistency=Consistency(consistency),
                status=found.status,
                place=place_of(found),
            )
        )
        return found

    def _call(self, start_us: int) -> dict[str, Any]:
        return {
            "client": self._number,
            "node": ANY_NODE,
            "start_us": start_us,
            "end_us": self._now_us(),
        }

    def _write(
        self,
        new: NewTransaction,
        raw: bytes,
        start_us: int,
        outcome: Receipt | BaseException | None,
    ) -> Write:
        """Build the history line of one write. `outcome` is None if the caller gave up."""
        receipt = outcome if isinstance(outcome, Receipt) else None
        call = self._call(start_us)
        if receipt is None and not isinstance(outcome, LedgerClientError):
            call["end_us"] = None
        return Write(
            **call,
            outcome=_outcome_of(outcome),
            problem="" if receipt is not None else f"{type(outcome).__name__}: {outcome}",
            user=new.user_id,
            id=str(new.id),
            content=digest(raw),
            place=None if receipt is None else (receipt.index, receipt.position),
            block_hash=None if receipt is None else receipt.block_hash,
            transfer=transfer_of(new.kind, new.payload),
            verdict=None if receipt is None or new.if_last is UNSET else ACCEPTED,
        )


class BlockingRecordingClient(RecordingClient, BlockingClient):
    """The client of a `RecordingLedger`."""


class RecordingLedger(Ledger):
    """A blocking `Ledger` that records its calls, for Flask, Django and other synchronous code."""

    def __init__(self, urls: Sequence[str], make: Callable[[], LedgerClient]) -> None:
        """Create a blocking client. `make` creates its `BlockingRecordingClient`."""
        super().__init__(urls)
        self._make = make
        self._adopt(make())


def _outcome_of(outcome: Receipt | BaseException | None) -> Outcome:
    match outcome:
        case Receipt():
            return Outcome.OK
        case ConflictError():
            return Outcome.CONFLICT
        case RejectedError() | UnavailableError():
            return Outcome.REFUSED
        case _:
            return Outcome.UNKNOWN
