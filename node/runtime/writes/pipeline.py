"""The stages that every write takes, from an HTTP handler, an HTTP batch or an embedded `Node`.

`Admission` checks operations against the applied chain, and `Submit` passes transactions to the
replica. Only decoding, rights and the form of the results differ between the callers.
"""

from collections.abc import Callable, Sequence
from typing import Protocol, TypedDict

from bitnexus.consensus.accounts.operations import Operation, decode_operation, required_format
from bitnexus.consensus.accounts.parties import parties_of
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.protocol.input.operation_lists import Draft
from bitnexus.node.protocol.outcomes import Outcome, Wait
from bitnexus.node.runtime.writes.dry_run import BooksNode
from bitnexus.node.runtime.writes.lock_order import LockOrder, reopen_advice
from bitnexus.node.runtime.writes.write_budget import WriteBudget
from bitnexus.node.system.aio.failure_guard import Guard

type OnSettled = Callable[[int, Sequence[Outcome]], None]


class WritingNode(BooksNode, Protocol):
    """The part of `Node` that the pipeline uses."""

    @property
    def applied_index(self) -> int:
        """The index of the last applied block."""

    def hold_at_hand(self, hold_id: bytes) -> bytes | None:
        """Return the encoded decision of an applied hold if it is in memory."""

    async def require_format(self, wanted: int, *, timeout_s: float) -> None:
        """Check that the chain has at least a format."""

    async def submit(
        self,
        transactions: Sequence[bytes],
        *,
        wait: Wait,
        timeout_s: float,
        is_ordered: bool,
        author: str,
    ) -> list[Outcome]:
        """Record encoded transactions and return their outcomes."""

    def begin_submit(
        self,
        transactions: Sequence[bytes],
        *,
        wait: Wait,
        timeout_s: float,
        is_ordered: bool,
        author: str,
        on_settled: OnSettled,
    ) -> Submission:
        """Record unsigned transactions, and report each run of outcomes."""

    def abandon(self, call: Submission, slot: int | None = None) -> None:
        """Stop resending a submission, or one of its slots."""


class _Options(TypedDict):
    wait: Wait
    is_ordered: bool
    author: str


class Log(Protocol):
    """Receives the end of each transaction of a submit."""

    def settle(self, slot: int, outcomes: Sequence[Outcome]) -> None:
        """Log the outcomes of consecutive transactions."""

    def abandon(self, slots: Sequence[int], *, is_refused: bool = False) -> None:
        """Log that some outcomes are no longer awaited, or that a signature was invalid."""


class Admission:
    """Checks the budget, the order of the locks and the chain format for one request."""

    def __init__(self, node: WritingNode, field: str | None, timeout_s: float) -> None:
        """`field` is the name of the request's list, or None for a single operation."""
        self.budget = WriteBudget(node, field or "", timeout_s)
        self.locks = LockOrder(node, timeout_s)
        self.is_list = field is not None
        self._node = node
        self._timeout_s = timeout_s

    def charge(self, operation: Operation, size_bytes: int) -> None:
        """Do the part of the check that never waits. Raises InvalidTransactionError."""
        if self.is_list:
            self.budget.charge(operation, size_bytes)

    async def complete(self, operation: Operation) -> None:
        """Check an operation against the chain. Raises ChainFormatError, or like `charge`."""
        if (needed := required_format(operation)) > self._node.chain_format:
            await self._node.require_format(needed, timeout_s=self._timeout_s)
        if self.is_list:
            await self.budget.charge_reads(operation, parties_of(operation))

    async def check_all(self, drafts: Sequence[Draft]) -> None:
        """Do the whole check for a caller that has every right. Raises like `complete`."""
        for draft in drafts:
            operation = decode_operation(draft.raw)
            if self.is_list:
                self.charge(operation, len(draft.raw))
            if fault := await self.locks.fault(operation, reopen=draft.source.reopen):
                raise InvalidTransactionError("through", reopen_advice(fault))
            await self.complete(operation)
            if self.budget.step_left_bytes < 0:
                await self.budget.pause()


class Submit:
    """One call to the replica. A task awaits `outcomes`, and an HTTP batch calls `begin`."""

    def __init__(
        self,
        node: WritingNode,
        transactions: Sequence[bytes],
        *,
        wait: Wait = Wait.COMMITTED,
        is_ordered: bool = False,
        author: str = "",
        log: Log | None = None,
    ) -> None:
        """See `Node.submit` for the options."""
        self._node = node
        self._transactions = transactions
        self._options = _Options(wait=wait, is_ordered=is_ordered, author=author)
        self._log = log
        self._call: Submission | None = None

    async def outcomes(self, timeout_s: float) -> list[Outcome]:
        """Submit the transactions and wait for all outcomes. Raises like `Node.submit`."""
        raws = self._transactions
        try:
            outcomes = await self._node.submit(raws, timeout_s=timeout_s, **self._options)
        except BaseException as error:  # also if the client disconnects, or the node stops
            if self._log is not None:
                is_refused = isinstance(error, InvalidTransactionError)
                self._log.abandon(range(len(raws)), is_refused=is_refused)
            raise
        if self._log is not None:
            self._log.settle(0, outcomes)
        return outcomes

    def begin(
        self, timeout_s: float, on_settled: OnSettled, on_failure: Callable[[Exception], None]
    ) -> None:
        """Submit unsigned transactions. An exception of `on_settled` never reaches the replica."""
        log = self._log

        def settle(slot: int, outcomes: Sequence[Outcome]) -> None:
            with Guard(on_failure):
                if log is not None:
                    log.settle(slot, outcomes)
                on_settled(slot, outcomes)

        self._call = self._node.begin_submit(
            self._transactions, timeout_s=timeout_s, on_settled=settle, **self._options
        )

    def abandon(self, slot: int) -> None:
        """Stop resending a transaction of `begin`, because its caller no longer waits."""
        if self._log is not None:
            self._log.abandon([slot])
        if self._call is not None:
            self._node.abandon(self._call, slot)
