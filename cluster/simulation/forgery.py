"""Alters a member's messages: forges invalid blocks and requests, and shortens appends.

Raft does not tolerate Byzantine nodes, but a block corrupted by faulty memory must not spread. Each
kind of forgery violates one rule of `consensus.block.verify_block`.
"""

from collections.abc import Mapping
from dataclasses import replace
from random import Random

import msgspec
from nacl.signing import SigningKey

from bitnexus.consensus.accounts.groups import slot_of
from bitnexus.consensus.accounts.operations import decode_operation
from bitnexus.consensus.block import (
    TRANSACTION_ID_BYTES,
    Block,
    assemble_block,
    decode_block,
    transaction_id,
)
from bitnexus.consensus.decisions import OPERATION_MARK
from bitnexus.consensus.messages import Append, BlocksReply, Forward, decode_message, encode_message

WAYS = (
    "history_root",
    "transactions_root",
    "previous_hash",
    "cluster_id",
    "transaction_count",
    "timestamp_us",
    "term",
    "sealer",
    "signature",
    "body",
    "index",
    "version",
    "frame",
)
WAYS_FETCHED = tuple(way for way in WAYS if way != "term")
"""A fetched block that its sealer signed with a higher term would still be valid."""


def forge_blocks(raw: bytes, key: SigningKey, random: Random) -> bytes | None:
    """Return the message with its last block forged, or None if it carries no blocks."""
    message = decode_message(raw)
    if not isinstance(message, Append | BlocksReply) or not message.blocks:
        return None
    way = random.choice(WAYS if isinstance(message, Append) else WAYS_FETCHED)
    last = message.blocks[-1]
    if way == "frame":
        forged = last[: random.randrange(len(last))]
    else:
        forged = _forge(decode_block(last), way, message.term, key, random).encode()
    blocks = (*message.blocks[:-1], forged)
    return encode_message(msgspec.structs.replace(message, blocks=blocks))


def spoil_forward(raw: bytes, _key: SigningKey, random: Random) -> bytes | None:
    """Return a forward with invalid authors or an additional invalid request, or None.

    That request has a new id. With a client's id, it would displace the valid request for a while,
    and the rest of an ordered batch could overtake that request.
    """
    message = decode_message(raw)
    if not isinstance(message, Forward) or not message.transactions:
        return None
    last = message.transactions[-1]
    other = last.replace(transaction_id(last), random.randbytes(TRANSACTION_ID_BYTES), 1)
    spoiled = [other[:8]]
    if slot_of(last) is None:
        spoiled.append(other[:-1])
        if last.startswith(OPERATION_MARK) and decode_operation(last).signatures:
            spoiled.append(other)
    extended = ({"transactions": (*message.transactions, request)} for request in spoiled)
    changes: list[Mapping[str, object]] = [{"authors": ("?",)}, *extended]
    return encode_message(msgspec.structs.replace(message, **random.choice(changes)))


def shorten_append(raw: bytes, _key: SigningKey, random: Random) -> bytes | None:
    """Return an append without its last blocks, or None for a message that has none to remove.

    A leader sends such appends and empty probes at size limits that simulated blocks never reach.
    """
    message = decode_message(raw)
    if not isinstance(message, Append) or not message.blocks:
        return None
    kept = random.choice((0, random.randrange(len(message.blocks))))
    return encode_message(msgspec.structs.replace(message, blocks=message.blocks[:kept]))


def _forge(block: Block, way: str, term: int, key: SigningKey, random: Random) -> Block:
    header = block.header
    if way == "signature":
        return replace(block, signature=bytes(64))
    if way == "body":
        return replace(block, body=msgspec.msgpack.encode([random.randbytes(30)]))
    changed: object = random.randbytes(32)
    if way == "sealer":
        key = SigningKey(random.randbytes(32))
        changed = bytes(key.verify_key)
    elif way in {"transaction_count", "index"}:
        changed = getattr(header, way) + 1
    elif way == "term":
        changed = term + 1  # a block with the leader's current term could be valid
    elif way in {"timestamp_us", "version"}:
        changed = 0
    header = msgspec.structs.replace(header, **{way: changed})
    unsigned = assemble_block(header, bytes(64), block.transactions)
    return replace(unsigned, signature=key.sign(unsigned.hash).signature)
