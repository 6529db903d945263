"""An in-memory ledger for unit tests, and `explore`, which tests payment code under faults."""

from bitnexus.node.testing.explore import Run, explore
from bitnexus.node.testing.ledger import AsyncMemoryLedger, MemoryLedger, NotInMemoryError

__all__ = ["AsyncMemoryLedger", "MemoryLedger", "NotInMemoryError", "Run", "explore"]
