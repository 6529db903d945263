"""An in-memory ledger for unit tests, and `explore`, which tests payment code under faults."""

from bitnexus.node.testing.explore import Run, explore
from bitnexus.node.testing.ledger import AsyncMemoryLedger, MemoryLedger
from bitnexus.node.testing.transport import NotInMemoryError

__all__ = ["AsyncMemoryLedger", "MemoryLedger", "NotInMemoryError", "Run", "explore"]
