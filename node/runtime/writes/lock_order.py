"""Finds the locks of a request that would move the period lock back by accident.

The chain accepts any lock, so this is a rule for requests. `node/member/lock_guard.py` applies the
rule again at the leader, for locks that race.
"""

from bitnexus.consensus.accounts.operations import LockPeriod, Operation
from bitnexus.node.runtime.writes.dry_run import BooksNode


class LockOrder:
    """Follows the locks of one request, in their order."""

    def __init__(self, node: BooksNode, timeout_s: float) -> None:
        self._node = node
        self._timeout_s = timeout_s
        self._locked: str | None = None
        """The last locked day so far, "" if no day is locked, or None before the first lock."""
        self._may_reopen = False

    @property
    def is_forward(self) -> bool:
        """True if the request has a lock, and none of its locks may reopen a day."""
        return self._locked is not None and not self._may_reopen

    async def fault(self, operation: Operation, *, reopen: bool) -> str | None:
        """Describe how a lock without `reopen` would move back, or else note it and return None."""
        node, terms = self._node, operation.terms
        if not isinstance(terms, LockPeriod):
            return None
        if self._locked is None:
            index = await node.read_barrier(timeout_s=self._timeout_s)
            self._locked = await node.books.locked_through(index) or ""
        through = terms.through or ""
        may_reopen = reopen or terms.through is None
        self._may_reopen |= may_reopen
        if through < self._locked:
            if (await node.lookup(operation.id)).receipt is not None:
                return None  # a recorded id cannot take effect again, so a retry keeps its outcome
            if not may_reopen:
                return f"moving the lock back from {self._locked} to {through}"
        self._locked = through
        return None


def reopen_advice(fault: str) -> str:
    """Complete a `LockOrder.fault` for a caller that has the right to reopen days."""
    return f"{fault} reopens closed days. To do that, set `reopen` to true, or pass --reopen"
