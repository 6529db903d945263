"""The client's ZeroMQ transport, with the same calls, retries and errors as HTTP."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from zmq import curve_keypair
from zmq.utils import z85

from bitnexus.node.client.errors import ProtocolError
from bitnexus.node.client.outcomes import FINAL_ERRORS, check_known, checked, lost, refusal
from bitnexus.node.client.resolver import StandbyNames
from bitnexus.node.client.retrying import (
    RETRIED,
    Failure,
    NodePicker,
    OutOfTimeError,
    failure_of,
    node_timeout_ms,
)
from bitnexus.node.client.tracing import begin_attempt
from bitnexus.node.client.traffic import Progress, Traffic
from bitnexus.node.client.zmq_link import LinkError, PortAddress, PortLink
from bitnexus.node.protocol.batch_limits import check_batch
from bitnexus.node.protocol.outcomes import Wait
from bitnexus.node.protocol.port_messages import (
    CLUSTER_ID_LOOK_UP,
    INCARNATIONS_LOOK_UP,
    AcceptedResult,
    LookUp,
    NotFoundResult,
    ProblemResult,
    ReceiptResult,
    Submit,
)
from bitnexus.node.protocol.problem_kinds import (
    ProblemError,
    ProblemKind,
    fault_error,
    make_problem,
)
from bitnexus.node.protocol.receipts import receipt_shape
from bitnexus.node.protocol.shapes import Problem, Receipt, ReceiptLookup

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from uuid import UUID

    from bitnexus.node.client.cluster_pin import ClusterPin
    from bitnexus.node.client.outcomes import PendingBatch
    from bitnexus.node.client.retrying import Attempts
    from bitnexus.node.protocol.port_messages import PortOutcome

_KEY_BYTES: Final = 32


class Ports(NodePicker):
    """The ZeroMQ transport: connections to the client ports of a cluster's nodes."""

    def __init__(
        self,
        urls: Sequence[str],
        *,
        attempt_timeout_s: float,
        client_key: bytes | None,
        pin: ClusterPin,
    ) -> None:
        """Create the transport. A None `client_key` generates a CURVE key. Raises ValueError."""
        super().__init__(len(urls), attempt_timeout_s=attempt_timeout_s)
        self._pin = pin
        self._traffic = Traffic()
        if client_key is None:
            client_key = z85.decode(curve_keypair()[1])
        if len(client_key) != _KEY_BYTES:
            raise ValueError(f"client_key must be {_KEY_BYTES} bytes long")
        self._links = [PortLink(PortAddress.of(url), client_key) for url in urls]
        self._names = [str(link.address) for link in self._links]
        self._standby = StandbyNames((link.address.host, link.address.port) for link in self._links)
        self._checked: dict[int, object] = {}
        """The connection on which each node was checked. A recovery ends every connection."""

    def close(self) -> None:
        """Close all connections and prevent further attempts."""
        self.waits.close()
        for link in self._links:
            link.close()

    async def record(self, raw: bytes, identifier: UUID, attempts: Attempts) -> Receipt:
        """Record one transaction. Raises the same errors as `LedgerClient.record_transaction`."""
        try:
            (outcome,) = await self._submit((raw,), attempts)
            if isinstance(outcome, Receipt):
                return checked(outcome, identifier)
        except OutOfTimeError as error:
            raise lost(identifier, error) from error
        except FINAL_ERRORS as error:
            check_known(identifier, error, attempts)
            raise
        raise refusal(outcome)  # only a conflict reaches this line

    async def send_open(self, batch: PendingBatch, attempts: Attempts) -> Failure | None:
        """Send a batch's pending transactions. Return the failure if any remain pending."""
        raws = tuple(batch.raw.values())
        try:
            check_batch(len(raws), sum(map(len, raws)))  # a node would drop an oversized message
        except ProblemError as error:
            raise refusal(error.problem) from None
        return batch.settle(await self._submit(raws, attempts))

    async def receipt(
        self, transaction_id: UUID, attempts: Attempts, *, is_linearizable: bool
    ) -> ReceiptLookup:
        """Look up the status of a transaction id. Raises UnavailableError."""

        def make(number: int) -> LookUp:
            timeout_ms = node_timeout_ms(attempts.attempt_s())
            return LookUp(number, transaction_id.bytes, is_linearizable, timeout_ms)

        while True:
            (outcome,) = _exactly(1, await self._ask(make, attempts))
            if not isinstance(outcome, ProblemResult):
                return _lookup(outcome)
            await attempts.prepare_retry(_failure(_problem(outcome)))

    async def _submit(
        self, raws: tuple[bytes, ...], attempts: Attempts
    ) -> Sequence[Receipt | Problem]:
        """Return an outcome per transaction. Raises OutOfTimeError or RejectedError."""

        def make(number: int) -> Submit:
            return Submit(number, Wait.COMMITTED, node_timeout_ms(attempts.attempt_s()), raws)

        while True:
            answer = await self._ask(make, attempts, sum(map(len, raws)))
            first = answer[0] if answer else None
            if (
                len(answer) == 1
                and isinstance(first, ProblemResult)
                and first.problem != ProblemKind.CONFLICT
            ):
                # The problem applies to the whole request, or to its only transaction.
                await attempts.prepare_retry(_failure(_problem(first)))
                continue
            return [_outcome(one) for one in _exactly(len(raws), answer)]

    async def _ask(
        self, make: Callable[[int], Submit | LookUp], attempts: Attempts, size_bytes: int = 0
    ) -> tuple[PortOutcome, ...]:
        """Return the first response from any node. Raises OutOfTimeError."""
        progress = Progress(self._traffic, size_bytes, clock=attempts.now, left_s=attempts.left_s())

        def is_working(node: int) -> bool:
            silent_s = attempts.now() - self._links[node].received_at
            return silent_s < self.hedge_s(size_bytes) and progress.may_be_in_backlog()

        async def ask(node: int) -> tuple[PortOutcome, ...] | Failure:
            link = self._links[node]
            try:
                with begin_attempt(attempts.calls, self._names[node]):
                    if not self._is_checked(node):
                        await self._check_cluster(node, attempts)
                    incarnation = self._pin.incarnation
                    attempt_s = attempts.attempt_s()
                    extensions_s = progress.extensions_s(attempt_s)
                    outcomes = await link.ask(make, attempt_s, extensions_s, attempts.lookups)
            except LinkError as error:
                is_sent = error.may_be_recorded
                return Failure(str(error), may_be_recorded=is_sent, is_unreachable=not is_sent)
            self._standby.refresh((link.address.host, link.address.port))
            if self._pin.has_left(incarnation):
                detail = f"incarnation {incarnation} was superseded during the request"
                return Failure(f"{link.address}: {detail}", may_be_recorded=True)
            return outcomes

        with progress:
            return await attempts.first_answer(ask, size_bytes=size_bytes, is_working=is_working)

    def _is_checked(self, node: int) -> bool:
        connection = self._links[node].connection
        is_same = connection is not None and connection is self._checked.get(node)
        return is_same and self._names[node] in self._pin.checked

    async def _check_cluster(self, node: int, attempts: Attempts) -> None:
        """Compare a node's identity with the pin. Raises LinkError to skip the node."""
        name = self._names[node]
        if incarnations := await self._look_up_hashes(node, INCARNATIONS_LOOK_UP, attempts):
            is_admitted = self._pin.admit(name, incarnations)
        else:
            found = await self._look_up_hashes(node, CLUSTER_ID_LOOK_UP, attempts)
            is_admitted = self._pin.admit_cluster(name, next(iter(found), None))
        if not is_admitted:
            reason = self._pin.exclude(name, incarnations, among=self._names)
            raise LinkError(f"{name} {reason}", may_be_recorded=False)
        if (connection := self._links[node].connection) is None:
            raise LinkError(f"{name} closed the connection", may_be_recorded=False)
        self._checked[node] = connection

    async def _look_up_hashes(self, node: int, reserved_id: bytes, attempts: Attempts) -> list[str]:
        """Return the hashes that a node reports for a reserved id. Raises LinkError."""
        timeout_s = attempts.attempt_s()
        timeout_ms = node_timeout_ms(timeout_s)
        look_up = partial(LookUp, id=reserved_id, is_linearizable=False, timeout_ms=timeout_ms)
        try:
            outcomes = await self._links[node].ask(look_up, timeout_s, lookups=attempts.lookups)
        except LinkError as error:  # the caller's own request was not sent
            raise LinkError(str(error), may_be_recorded=False) from error
        receipts = (one for one in outcomes if isinstance(one, ReceiptResult))
        return [one.block_hash.hex() for one in receipts if one.index == 0]


def _failure(problem: Problem) -> Failure:
    """Convert a retryable problem to a failure. Raises RejectedError for any other problem."""
    if problem.status not in RETRIED:
        raise refusal(problem)
    return failure_of(problem)


def _exactly(count: int, outcomes: tuple[PortOutcome, ...]) -> tuple[PortOutcome, ...]:
    if len(outcomes) != count:
        raise ProtocolError(f"received {len(outcomes)} outcomes for {count} transactions")
    return outcomes


def _outcome(outcome: PortOutcome) -> Receipt | Problem:
    if isinstance(outcome, ReceiptResult):
        return receipt_shape(outcome)
    if isinstance(outcome, ProblemResult):
        return _problem(outcome)
    raise ProtocolError(
        "the node reported a transaction as pending instead of waiting for its commit"
    )


def _problem(refused: ProblemResult) -> Problem:
    try:
        kind = ProblemKind(refused.problem)
    except ValueError as error:
        raise ProtocolError(
            f"the node returned an unknown problem type: {refused.problem}"
        ) from error
    if refused.path is not None:
        return fault_error(
            kind, refused.path, refused.detail.removeprefix(f"{refused.path}: ")
        ).problem
    return make_problem(kind, refused.detail, retry_after_s=refused.retry_after_s)


def _lookup(outcome: ReceiptResult | AcceptedResult | NotFoundResult) -> ReceiptLookup:
    match outcome:
        case ReceiptResult():
            return ReceiptLookup(status="committed", receipt=receipt_shape(outcome))
        case AcceptedResult():
            return ReceiptLookup(status="pending")
        case NotFoundResult():
            return ReceiptLookup(status="unknown")
