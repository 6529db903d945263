"""Limits the bytes that one list of operations makes a node read, store and return.

The size of a request does not bound them. Each follow-up reads its original, and can store and
return all of the original's accounts. Each opening and update returns the account's metadata. The
bytes are estimated before the operations are submitted, so the limit is not a rule of the chain.
"""

import asyncio
from typing import Final, NamedTuple, Protocol

from bitnexus.consensus.accounts.operations import FollowUp, Operation
from bitnexus.consensus.accounts.parties import Parties, accounts_named
from bitnexus.consensus.accounts.results import Decision, decode_decision
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.books.account_reads import AccountReader
from bitnexus.node.protocol.outcomes import ReceiptStatus

MAX_BYTES: Final = 16 << 20
ACCOUNT_BYTES: Final = 320
"""An account's new state and its lines in a response, without its name and its keys."""
_JSON_FACTOR: Final = 6
"""One byte of metadata can become six bytes of JSON, such as `false,`."""
_STEP_BYTES: Final = 256 << 10
"""The estimated bytes to check per event-loop iteration: about 350 transfers, or 2 ms."""
_LOOKUP_BYTES: Final = 4 << 10
"""The share of a step that one lookup takes."""


class _Node(Protocol):
    """The members of `Node` that this module uses."""

    @property
    def books(self) -> AccountReader: ...

    @property
    def applied_index(self) -> int: ...

    def hold_at_hand(self, hold_id: bytes) -> bytes | None: ...

    async def lookup(self, transaction_id: bytes) -> ReceiptStatus: ...

    async def read_barrier(self, *, timeout_s: float) -> int: ...


class Stored(NamedTuple):
    """A committed decision and its encoded size."""

    decision: Decision
    size_bytes: int
    status: ReceiptStatus | None
    """The result of the lookup, or None for a hold that was in memory."""


class WriteBudget:
    """Adds up the estimates for one request. Raises InvalidTransactionError past `MAX_BYTES`."""

    def __init__(self, node: _Node, field: str, timeout_s: float) -> None:
        """`field` is the name of the list in an error."""
        self.step_left_bytes = _STEP_BYTES
        """The caller must `pause` when this is negative."""
        self.looked_up: dict[bytes, ReceiptStatus] = {}
        """The charged originals, so that the response needs no second lookup."""
        self._node = node
        self._field = field
        self._timeout_s = timeout_s
        self._count = self._spent_bytes = 0
        self._has_barrier = False
        self._last_read: Stored | None = None
        self._listed: dict[bytes, int] = {}
        """The estimate of each operation so far, which a follow-up in the same list repeats."""
        self._originals: dict[bytes, int] = {}
        self._metadata: dict[str, tuple[int, int]] = {}
        """For each account, the number of its results and the size of its largest metadata."""

    def charge(self, operation: Operation, size_bytes: int) -> None:
        """Add an operation of this size and the accounts that it names."""
        self._count += 1
        self._spend(operation.id, size_bytes + ACCOUNT_BYTES * accounts_named(operation))

    async def charge_reads(self, operation: Operation, parties: Parties) -> None:
        """Add the original of a follow-up, or the metadata of an opened or updated account."""
        terms = operation.terms
        if isinstance(terms, FollowUp):
            self._spend(operation.id, await self._original_bytes(terms.original))
        for name in parties.managed:
            count, before = self._metadata.get(name) or (0, await self._metadata_bytes(name))
            after = max(before, len(operation.payload))
            self._metadata[name] = count + 1, after
            # Every result shows the newest metadata, so a larger value counts for earlier results.
            added_bytes = _JSON_FACTOR * (after + count * (after - before))
            self._spend(operation.id, ACCOUNT_BYTES + added_bytes)

    async def pause(self) -> None:
        """Yield to the event loop, and begin the next step."""
        await asyncio.sleep(0)
        self.step_left_bytes = _STEP_BYTES

    async def catch_up(self) -> bool:
        """Wait for a read barrier, unless this request has had one. Return True if it waited."""
        if self._has_barrier:
            return False
        await self._node.read_barrier(timeout_s=self._timeout_s)
        self._has_barrier = True
        return True

    async def read(self, operation_id: bytes) -> Stored | None:
        """Return an applied decision. This takes a share of the step, but is not charged."""
        if self._last_read is None or self._last_read.decision.operation.id != operation_id:
            status = None
            if (raw := self._node.hold_at_hand(operation_id)) is None:
                status = await self._node.lookup(operation_id)
                raw = status.decision
            self.step_left_bytes -= _LOOKUP_BYTES + len(raw or b"")
            self._last_read = (
                None if raw is None else Stored(decode_decision(raw), len(raw), status)
            )
        return self._last_read

    async def _original_bytes(self, original: bytes) -> int:
        if original in self._originals:
            return self._originals[original]
        stored = await self.read(original)
        if stored is None and original not in self._listed and await self.catch_up():
            stored = await self.read(original)
        if stored is None:
            return self._listed.get(original, 0)
        decision, size_bytes, status = stored
        if status is not None:
            self.looked_up[original] = status
        size_bytes += ACCOUNT_BYTES * accounts_named(decision.operation)
        if decision.reason is None and isinstance(terms := decision.operation.terms, FollowUp):
            size_bytes += await self._original_bytes(terms.original)  # the hold of a capture
        self._originals[original] = size_bytes
        return size_bytes

    async def _metadata_bytes(self, name: str) -> int:
        self.step_left_bytes -= _LOOKUP_BYTES
        state = await self._node.books.decisions.state(name, self._node.applied_index)
        if state is None or state.controls.metadata_id is None:
            return 0
        source = await self.read(state.controls.metadata_id)
        return 0 if source is None else len(source.decision.operation.payload)

    def _spend(self, operation_id: bytes, size_bytes: int) -> None:
        self._listed[operation_id] = self._listed.get(operation_id, 0) + size_bytes
        self._spent_bytes += size_bytes
        self.step_left_bytes -= size_bytes
        if self._spent_bytes > MAX_BYTES:
            detail = (
                f"would read, store or return more than {MAX_BYTES} bytes, including all accounts "
                "and the originals of follow-ups. Split the list: the limit was reached after "
                f"{self._count - 1} operations"
            )
            raise InvalidTransactionError(self._field, detail)
