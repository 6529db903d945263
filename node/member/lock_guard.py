"""Marks the requests of a client that may move the period lock only forward.

The chain accepts any lock, and the node that authorizes a request can be behind. The leader
therefore omits a marked lock if it would reopen a day at its place in the block.

The mark is a prefix of the author, so every queued, forwarded or resent copy of the request has it.
An older leader drops a forward with such an author, whereas it would ignore a new field and seal
the lock unchecked. A marked request must be an ordered batch, which has a forward of its own.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from bitnexus.consensus.accounts.operations import decode_operation
from bitnexus.consensus.accounts.rules import reopens
from bitnexus.consensus.decisions import AUTHOR

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bitnexus.node.member.pending_submissions import PendingSubmissions, Submission

GUARD_MARK: Final = ">"


def is_valid_author(author: str) -> bool:
    """Return True for the name of a token, with or without the mark."""
    return AUTHOR.fullmatch(author.removeprefix(GUARD_MARK)) is not None


def end_overtaken(
    pending: PendingSubmissions, batches: Iterable[Submission], locked_through: str | None
) -> None:
    """Stop waiting for the marked locks that a newly applied lock has overtaken.

    The outcome is unknown, because a copy in flight is still sealed if the lock moves back first.
    """
    for batch in batches:
        if batch.author.startswith(GUARD_MARK):
            operations = map(decode_operation, pending.unsettled_part(batch).values())
            if reopens(operations, locked_through):
                pending.expire(batch, cause="another request has locked a later day")
