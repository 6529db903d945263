"""Converts a receipt with binary fields to the struct that clients receive."""

from __future__ import annotations

from typing import Protocol

from bitnexus.node.protocol import shapes
from bitnexus.node.protocol.input.times import time_text
from bitnexus.node.protocol.input.uuid7 import uuid_text


class _ReceiptFields(Protocol):
    """The fields that the node's receipts and the client port's receipts have in common."""

    @property
    def id(self) -> bytes: ...
    @property
    def index(self) -> int: ...
    @property
    def position(self) -> int: ...
    @property
    def block_hash(self) -> bytes: ...
    @property
    def timestamp_us(self) -> int: ...


def receipt_shape(receipt: _ReceiptFields) -> shapes.Receipt:
    """Convert a receipt to its JSON struct."""
    return shapes.Receipt(
        id=uuid_text(receipt.id),
        index=receipt.index,
        position=receipt.position,
        block_hash=receipt.block_hash.hex(),
        timestamp=time_text(receipt.timestamp_us),
    )
