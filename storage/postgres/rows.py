"""Encodes blocks as rows for PostgreSQL's binary COPY format, without any I/O.

Transaction rows are packed here at half the cost of psycopg's row writer. They are produced in
slices, because encoding a whole block at once would block the event loop.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from bitnexus.consensus.accounts.results import count_plain, decode_decision
from bitnexus.consensus.block import Block, decode_transaction
from bitnexus.consensus.payload import ENCODER
from bitnexus.storage.errors import StorageError

BLOCK_COLUMNS = (
    "index",
    "version",
    "cluster_id",
    "term",
    "previous_hash",
    "transactions_root",
    "transaction_count",
    "history_root",
    "timestamp_us",
    "sealer",
    "nonce",
    "hash",
    "signature",
)
BLOCK_TYPES = (
    *("int8", "int4", "bytea", "int8", "bytea", "bytea", "int4"),
    *("bytea", "int8", "bytea", "numeric", "bytea", "bytea"),
)
TRANSACTION_COLUMNS = ("id", "block_index", "position", "user_id", "kind", "payload", "raw")

COPY_HEADER = b"PGCOPY\n\xff\r\n\x00" + bytes(8)
"""The binary COPY signature, with no flags and no header extension."""
COPY_TRAILER = b"\xff\xff"

_SLICE_ROWS = 256
_SLICE_BYTES = 128 * 1024
"""A slice ends when it reaches either limit, which keeps its encoding well below 1 ms."""

# The number of columns; id, block_index and position with their lengths; the length of user_id.
_ROW = struct.Struct(">hi16siqiii")
_LENGTH = struct.Struct(">i")
# The length of a jsonb value and the version byte that precedes its text.
_JSONB = struct.Struct(">ib")
_JSONB_VERSION = 1

_CONDITION, _RECORD = ENCODER.encode("condition"), ENCODER.encode("record")
"""Every decided record contains one of these tags, so most other decisions need no decoding."""

_PAYLOAD_DECODER = msgspec.msgpack.Decoder()
_JSON_ENCODER = msgspec.json.Encoder(order="sorted")


class UnstorableBlockError(StorageError):
    """A block does not fit the tables, for example because its index exceeds 63 bits."""


def block_row(block: Block) -> tuple[Any, ...]:
    """Return the values of a block's row, in the order of BLOCK_COLUMNS."""
    header = msgspec.structs.asdict(block.header)
    header |= {"hash": block.hash, "signature": block.signature}
    return tuple(header[column] for column in BLOCK_COLUMNS)


def payload_json(payload: bytes | msgspec.Raw) -> bytes:
    """Convert a payload's canonical msgpack to JSON text in UTF-8, with sorted keys."""
    return _JSON_ENCODER.encode(_PAYLOAD_DECODER.decode(payload))


def jsonb(value: msgspec.Raw | None) -> bytes | None:
    """Convert msgpack to the binary form of jsonb."""
    return None if value is None else bytes((_JSONB_VERSION,)) + payload_json(value)


def transaction_slices(blocks: Sequence[Block]) -> Iterator[bytes]:
    """Yield the COPY rows of the accepted records in `blocks`, in slices of bounded size.

    A slice can span blocks, because each slice costs an event-loop iteration and blocks can be
    small. The caller adds COPY_HEADER and COPY_TRAILER. Raises UnstorableBlockError.
    """
    parts: list[bytes] = []
    rows = size_bytes = 0
    for block in blocks:
        plain = count_plain(block.transactions)
        for position, raw in enumerate(block.transactions):
            try:
                if position < plain:
                    parts += _pack_row(block.index, position, raw)
                elif (_CONDITION in raw or _RECORD in raw) and (
                    record := decode_decision(raw).record
                ):
                    parts += _pack_row(block.index, position, record)
            except (struct.error, ValueError) as error:
                raise UnstorableBlockError(f"block {block.index}: {error}") from error
            rows += 1
            size_bytes += len(raw)
            if rows == _SLICE_ROWS or size_bytes >= _SLICE_BYTES:
                yield b"".join(parts)
                parts.clear()
                rows = size_bytes = 0
    if parts:
        yield b"".join(parts)


def _pack_row(block_index: int, position: int, raw: bytes) -> tuple[bytes, ...]:
    transaction = decode_transaction(raw)
    user_id = transaction.user_id.encode()
    kind = transaction.kind.encode()
    text = payload_json(transaction.payload)
    head = (len(TRANSACTION_COLUMNS), 16, transaction.id, 8, block_index, 4, position)
    return (
        _ROW.pack(*head, len(user_id)),
        user_id,
        _LENGTH.pack(len(kind)),
        kind,
        _JSONB.pack(len(text) + 1, _JSONB_VERSION),
        text,
        _LENGTH.pack(len(raw)),
        raw,
    )
