"""Limits the size of a node's files, and fills them."""

import msgspec

from bitnexus.consensus.block import encode_transaction
from bitnexus.node.protocol.input.uuid7 import new_transaction_id

MIB = 1 << 20
RESERVE_BYTES = MIB
PAYLOAD = "x" * 60_000
DEADLINE_S = 20.0


def transactions(count, *, payload=PAYLOAD):
    """Return large transactions with distinct ids."""
    return [
        encode_transaction(
            transaction_id=new_transaction_id(), user_id="ada", kind="note", payload=payload
        )
        for _ in range(count)
    ]


async def submit(node, count):
    """Submit large transactions in one call."""
    return await node.submit(transactions(count), timeout_s=DEADLINE_S)


def limited(config, *, max_map_bytes):
    """Return a node's configuration with a size limit."""
    return msgspec.structs.replace(
        config, reserve_bytes=RESERVE_BYTES, map_bytes=MIB, max_map_bytes=max_map_bytes
    )
