"""The messages that a backup process sends to its node."""

import msgspec

from bitnexus.node.recovery.copies.copy import Comparison
from bitnexus.storage.errors import ChainDamage


class Unreachable(msgspec.Struct, tag=True):
    """S3 accepts no connection during the node's first run. The run retries."""


class Compared(msgspec.Struct, tag=True):
    """The comparison of the repository with the chain, which precedes every write of a run."""

    result: Comparison


class Reached(msgspec.Struct, tag=True):
    """The repository's last block after a step. The index is -1 if the repository is empty."""

    index: int
    timestamp_us: int


class Checked(msgspec.Struct, tag=True):
    """The result of the check, which ends the run."""

    rewritten_blocks: int
    unchecked_blocks: int
    has_due_work: bool


class Damaged(msgspec.Struct, tag=True):
    """The node's own chain is damaged, so the run may fail."""

    damage: ChainDamage


Report = Unreachable | Compared | Reached | Checked | Damaged
