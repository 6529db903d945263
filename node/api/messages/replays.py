"""Marks the response to a write whose outcome this node had applied before the request."""

from typing import Final

from msgspec.structs import replace

from bitnexus.node.api.messages.reply import Reply
from bitnexus.node.protocol.outcomes import Decided, NodeReceipt, Outcome

REPLAYED: Final = (b"idempotent-replayed", b"true")


def is_replay(outcome: Outcome, applied_index: int) -> bool:
    """Return True if an outcome is in a block up to `applied_index`."""
    receipt = outcome.receipt if type(outcome) is Decided else outcome
    return type(receipt) is NodeReceipt and receipt.index <= applied_index


def mark_replayed(reply: Reply) -> Reply:
    """Add the header, so that the body stays equal to the body of the first response."""
    return replace(reply, headers=(*reply.headers, REPLAYED))
