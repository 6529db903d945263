"""The rights of HTTP clients, in a separate module so that the command line starts quickly."""

from __future__ import annotations

from enum import StrEnum, unique
from typing import Final


@unique
class Right(StrEnum):
    """A permission that an API token can grant."""

    RECORD = "record"
    """Record transactions and look up their receipts."""
    READ = "read"
    """Read all data in the ledger."""
    TRANSFER = "transfer"
    """Open and change accounts, and move money."""
    ADMINISTER = "administer"
    """Change the membership, the leader and the chain format, and allow negative balances."""


ALL_RIGHTS: Final = frozenset(Right)
