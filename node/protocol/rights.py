"""The rights of HTTP clients, in a separate module so that the command line starts quickly."""

from enum import StrEnum, unique
from typing import Final


@unique
class Right(StrEnum):
    """A permission that an API token can grant."""

    RECORD = "record"
    """Record transactions and look up their receipts."""
    READ = "read"
    """Read all data in the ledger."""
    PAY = "pay"
    """Move money, and open accounts with a floor of zero or more."""
    MANAGE = "manage"
    """Open and change accounts, with any floor. A change of keys also needs `administer`."""
    TRANSFER = "transfer"
    """The older right to move money, and to open and change accounts, including their keys."""
    ADMINISTER = "administer"
    """Change the membership, the leader and the chain format. Extends other rights."""
    LOCK = "lock"
    """Move the period lock forward. Reopening a day needs `manage` with `administer`."""
    FORCE = "force"
    """With a right to move money, override floors, ceilings, freezes and the state of a hold."""


PAYING_RIGHTS: Final = frozenset({Right.PAY, Right.TRANSFER})
"""The rights that can move money."""
ALL_RIGHTS: Final = frozenset(Right) - {Right.LOCK, Right.FORCE}
"""The rights of a new cluster's administrator, which every release can read.

They include what `lock` allows. `force` is granted only by name.
"""
