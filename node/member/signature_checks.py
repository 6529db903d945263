"""Verifies clients' signatures in bounded slices, and each signed operation only once.

A member meets an operation up to twice: in a client's request, and when it seals or verifies the
block. A block can hold 10,000 signatures, which take longer to verify than an election timeout.
Each pump therefore verifies one slice, and the block waits until all of its slices are done.
"""

from __future__ import annotations

from collections import deque
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from bitnexus.consensus.accounts.operations import MAX_SIGNATURES
from bitnexus.consensus.accounts.signatures import verify_signatures
from bitnexus.consensus.payload import InvalidTransactionError

if TYPE_CHECKING:
    from collections.abc import Sequence

SIGNATURES_PER_SLICE: Final = 100
"""Each signature takes about 60 µs."""
REMEMBERED: Final = 20_000
"""The minimum number of verdicts that are kept. The maximum is twice as many."""


class SignatureChecks:
    """The verdicts on recently seen operations, and the operations that await a verdict."""

    def __init__(self, cluster_id: bytes) -> None:
        self.budget = self.per_slice = SIGNATURES_PER_SLICE
        self._cluster_id = cluster_id
        self._newer: dict[bytes, str] = {}
        """Why each operation is invalid, by its hash. Empty for a valid operation."""
        self._older: dict[bytes, str] = {}
        self._backlog: deque[bytes] = deque()

    def verify(self, operation: bytes) -> int:
        """Verify an operation now and count its signatures. Raises InvalidTransactionError."""
        count = verify_signatures(self._cluster_id, operation)
        self._remember(operation, "")
        return count

    def begin_pump(self) -> None:
        """Renew the budget, and continue with the operations that `faults` has postponed."""
        self.budget = self.per_slice
        self._work()

    def faults(self, operations: Sequence[bytes]) -> dict[bytes, str] | None:
        """Return the invalid operations with the reasons, or None if the caller must ask again."""
        verdicts = list(map(self._verdict, operations))
        if None in verdicts:
            pairs = zip(operations, verdicts, strict=True)
            self._backlog = deque(raw for raw, verdict in pairs if verdict is None)
            self._work()
            return None if self._backlog else self.faults(operations)
        return {raw: verdict for raw, verdict in zip(operations, verdicts, strict=True) if verdict}

    def _work(self) -> None:
        while self._backlog and self.budget > 0:
            operation = self._backlog.popleft()
            try:
                self.budget -= self.verify(operation) or 1
            except InvalidTransactionError as error:
                self._remember(operation, str(error))
                self.budget -= MAX_SIGNATURES

    def _verdict(self, operation: bytes) -> str | None:
        key = sha256(operation).digest()
        return self._newer.get(key, self._older.get(key))

    def _remember(self, operation: bytes, verdict: str) -> None:
        if len(self._newer) >= REMEMBERED:
            self._older, self._newer = self._newer, {}
        self._newer[sha256(operation).digest()] = verdict
