"""Converts the events of a filtered stream to webhooks.

Transfers and accounts are passed through as the node encoded them. Only the fields that determine
a webhook's type, id and order are decoded, so new fields need no change here.
"""

from functools import cached_property

import msgspec

from bitnexus.cluster.relay.webhooks import Webhook
from bitnexus.node.protocol.json_types import Hash, Index, Position, Time


class _Operation(msgspec.Struct):
    id: str
    position: Position


class _Transfer(_Operation):
    status: str
    original: str | None = None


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
            if transfer.status == "expired" and transfer.original is not None:
                transfer.id = transfer.original  # each leader gives an expiry another id
            found.append(self._webhook(transfer, f"transfer.{transfer.status}", raw))
        for raw in self.accounts:
            change = msgspec.json.decode(raw, type=_AccountChange)
            event_type = "account.opened" if change.kind == "open" else "account.updated"
            found.append(self._webhook(change, event_type, raw))
        for raw in self.locks:
            lock = msgspec.json.decode(raw, type=_Operation)
            found.append(self._webhook(lock, "period.locked", raw))
        return sorted(found)

    def _webhook(
        self, operation: _Operation, event_type: str, data: msgspec.Raw
    ) -> tuple[int, Webhook]:
        # Receivers discard duplicates by id, and a recovery can repeat an operation in another
        # block. The id therefore names the operation and its outcome, and not its position.
        message_id = f"{event_type.replace('.', '_')}_{operation.id}"
        payload = {"type": event_type, "timestamp": self.timestamp, "data": data}
        return operation.position, Webhook(message_id, msgspec.json.encode(payload))
