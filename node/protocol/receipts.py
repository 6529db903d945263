"""Converts a receipt with binary fields to the struct that clients receive."""

from bitnexus.node.protocol import shapes
from bitnexus.node.protocol.input.times import time_text
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.outcomes import NodeReceipt


def receipt_shape(receipt: NodeReceipt) -> shapes.Receipt:
    """Convert a receipt to its JSON struct."""
    return shapes.Receipt(
        id=uuid_text(receipt.id),
        index=receipt.index,
        position=receipt.position,
        block_hash=receipt.block_hash.hex(),
        timestamp=time_text(receipt.timestamp_us),
    )
