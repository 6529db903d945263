"""Verifies clients' signatures in bounded slices, and each signed operation only once.

A member meets an operation up to twice: in a client's request, and when it seals or verifies the
block. A valid block can hold 10,000 signatures, which take longer to verify than an election
timeout. Each pump therefore verifies one slice, and the block waits until all its slices are done.
"""

from collections import deque
from collections.abc import Sequence
from hashlib import sha256
from itertools import compress
from typing import Final

from bitnexus.consensus.accounts.operations import MAX_SIGNATURES
from bitnexus.consensus.accounts.signatures import verify_signatures
from bitnexus.consensus.payload import InvalidTransactionError

SIGNATURES_PER_SLICE: Final = 100
"""Each signature takes 60 to 100 µs."""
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
        self._backlog: deque[tuple[bytes, bytes]] = deque()

    def verify(self, operation: bytes) -> int:
        """Verify an operation now and count its signatures. Raises InvalidTransactionError."""
        count = verify_signatures(self._cluster_id, operation)
        self._remember(sha256(operation).digest(), "")
        return count

    def begin_pump(self) -> None:
        """Renew the budget, and continue with the operations that `faults` has postponed."""
        self.budget = self.per_slice
        if self._backlog:
            self._work()

    def faults(self, operations: Sequence[bytes]) -> dict[bytes, str] | None:
        """Return the invalid operations with the reasons, or None if the caller must ask again."""
        keys = [sha256(raw).digest() for raw in operations]
        while None in (verdicts := list(map(self._newer.get, keys, map(self._older.get, keys)))):
            unknown = (verdict is None for verdict in verdicts)
            self._backlog = deque(compress(zip(keys, operations, strict=True), unknown))
            self._work()
            if self._backlog:
                return None
        return {raw: verdict for raw, verdict in zip(operations, verdicts, strict=True) if verdict}

    def _work(self) -> None:
        while self._backlog and self.budget > 0:
            key, operation = self._backlog.popleft()
            try:
                self.budget -= verify_signatures(self._cluster_id, operation) or 1
                self._remember(key, "")
            except InvalidTransactionError as error:
                self.budget -= MAX_SIGNATURES
                self._remember(key, str(error))

    def _remember(self, key: bytes, verdict: str) -> None:
        if len(self._newer) >= REMEMBERED:
            self._older, self._newer = self._newer, {}
        self._newer[key] = verdict
