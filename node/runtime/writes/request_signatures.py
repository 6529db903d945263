"""Verifies the signatures in clients' requests, before a node queues or forwards anything."""

import time
from collections.abc import Sequence

from bitnexus.consensus.accounts.signatures import signatures_of
from bitnexus.node.member.signature_checks import SIGNATURES_PER_SLICE, SignatureChecks
from bitnexus.node.system.limits.step_limiter import StepLimiter


class RequestSignatures:
    """Verifies one slice of signatures per event-loop iteration, shared by all requests."""

    def __init__(self, checks: SignatureChecks) -> None:
        self._checks = checks
        self._steps = StepLimiter(SIGNATURES_PER_SLICE)

    async def verify(self, operations: Sequence[bytes], deadline_s: float) -> bool:
        """Return False if the monotonic deadline passes first. Raises InvalidTransactionError."""
        for operation in operations:
            for _ in signatures_of(operation):
                await self._steps.take()
            if time.monotonic() >= deadline_s:
                return False
            self._checks.verify(operation)
        return True
