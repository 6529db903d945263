"""Converts the events of a filtered stream to webhooks.

Transfers and accounts are passed through as the node encoded them. Only the fields that determine
a webhook's type and order are decoded, so new fields need no change here.
"""

from __future__ import annotations

from functools import cached_property

import msgspec

from bitnexus.cluster.relay.webhooks import Webhook
from bitnexus.node.protocol.json_types import Hash, Index, Position, Time


class _Operation(msgspec.Struct):
    position: Position


class _Transfer(_Operation):
    status: str


class _AccountChange(_Operation):
    kind: str


class RawBlock(msgspec.Struct, dict=True):
    """A `FilteredBlock` whose operations are still JSON. Plain records are ignored."""

    index: Index
    hash: Hash
    timestamp: Time
    transfers: tuple[msgspec.Raw, ...] = ()
    accounts: tuple[msgspec.Raw, ...] = ()
    locks: tuple[msgspec.Raw, ...] = ()

    def __post_init__(self) -> None:
        """Fail during decoding if a field is missing, so that the stream tries another node."""
        _ = self.webhooks

    @cached_property
    def webhooks(self) -> list[tuple[int, Webhook]]:
        """The block's webhooks with their positions, in the order of the block."""
        found = []
        for raw in self.transfers:
            transfer = msgspec.json.decode(raw, type=_Transfer)
            found.append(self._webhook(transfer.position, f"transfer.{transfer.status}", raw))
        for raw in self.accounts:
            change = msgspec.json.decode(raw, type=_AccountChange)
            event_type = "account.opened" if change.kind == "open" else "account.updated"
            found.append(self._webhook(change.position, event_type, raw))
        for raw in self.locks:
            lock = msgspec.json.decode(raw, type=_Operation)
            found.append(self._webhook(lock.position, "period.locked", raw))
        return sorted(found)

    def _webhook(self, position: int, event_type: str, data: msgspec.Raw) -> tuple[int, Webhook]:
        # After a restore, other operations have the same index and position. The hash in the id
        # keeps a receiver from discarding them as duplicates.
        message_id = f"msg_{self.index}_{position}_{self.hash[:16]}"
        payload = {"type": event_type, "timestamp": self.timestamp, "data": data}
        return position, Webhook(message_id, msgspec.json.encode(payload))
