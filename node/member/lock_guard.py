"""Marks the requests that may move the period lock only forward.

The chain accepts any lock, and the node that authorizes a request can be behind. The leader
therefore omits a marked lock if it would reopen a day at its place in the block.

The mark is a prefix of the author, so every queued, forwarded or resent copy of the request has it.
A marked request must be an ordered batch, which has a forward of its own.
"""

from typing import Final

from bitnexus.consensus.decisions import AUTHOR

GUARD_MARK: Final = ">"


def is_valid_author(author: str) -> bool:
    """Return True for the name of a token, with or without the mark."""
    return AUTHOR.fullmatch(author.removeprefix(GUARD_MARK)) is not None
