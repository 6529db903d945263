"""Converts streams, history pages and proofs that a node returned into history fields."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID

import msgspec
from msgspec.structs import replace

from bitnexus.cluster.chaos.history import Head, Proof, Row, digest
from bitnexus.consensus.accounts import signatures
from bitnexus.consensus.accounts.operations import Condition, decode_operation
from bitnexus.consensus.block import SIGNATURE_BYTES, block_from_parts, encode_transaction
from bitnexus.consensus.decisions import OPERATION_MARK
from bitnexus.consensus.membership.members import Genesis, genesis_block
from bitnexus.consensus.merkle import leaf_hash
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.client.calls.event_stream import StreamEvent
from bitnexus.node.proofs.shapes import Proof as ProofDocument
from bitnexus.node.proofs.verify import ProofError, verify_proof
from bitnexus.node.protocol.shapes import (
    BlockDetail,
    BlockSummary,
    HistoryPage,
    Receipt,
    ReceiptLookup,
    RecordedTransaction,
)


@dataclass(slots=True)
class StreamSegment:
    """The index and hash of each block received from an event stream, and how the stream ended."""

    blocks: list[tuple[int, str]] = field(default_factory=list)
    details: list[BlockDetail] | None = None
    """The whole events, or None if the stream has only headers."""
    is_broken: bool = False
    is_refused: bool = False
    """True if the stream failed to open, for example because the node is at its stream limit."""

    @property
    def last(self) -> int:
        """The index of the last block received, or -1."""
        return self.blocks[-1][0] if self.blocks else -1

    def take(self, events: Sequence[StreamEvent]) -> None:
        """Add received events. Raise ValueError for an event that is not a block."""
        for event in events:
            if event.kind != "message":
                raise ValueError(event.kind)
            if event.data is not None:
                block = msgspec.json.decode(event.data, type=BlockSummary)
                if self.details is not None:
                    self.details.append(msgspec.json.decode(event.data, type=BlockDetail))
                self.blocks.append((int(event.id), block.hash))


def proved(line: Head, raw: bytes, genesis: Genesis) -> Head:
    """Verify a proof and return `line` with the result.

    The line keeps the inclusion paths, so that the checker can verify them independently.
    """
    try:
        found = verify_proof(raw, cluster_id=genesis_block(genesis).hash)
        document = msgspec.json.decode(raw, type=ProofDocument)
    except ProofError as error:
        return replace(line, is_verified=False, problem=str(error))
    header = block_from_parts(
        bytes.fromhex(document.block.header), bytes(SIGNATURE_BYTES), ENCODER.encode(())
    ).header
    return replace(
        line,
        size=found.head.size,
        root=found.head.root.hex(),
        is_verified=True,
        id=document.id,
        place=(found.index, found.position),
        proofs=(
            Proof(
                leaf=leaf_hash(found.raw).hex(),
                position=found.position,
                size=header.transaction_count,
                path=tuple(document.transaction_path),
                root=header.transactions_root.hex(),
            ),
            Proof(
                leaf=leaf_hash(found.block_hash).hex(),
                position=found.index,
                size=found.head.size,
                path=tuple(document.block.history_path),
                root=found.head.root.hex(),
            ),
        ),
    )


def page_fields(page: HistoryPage, limit: int) -> dict[str, Any]:
    """Return the fields of a `Read` line for a page of a user's history.

    If there is a next page, this page may have been truncated at the size limit, so `limit` is set
    to its row count.
    """
    rows = tuple(
        Row(index=item.index, position=item.position, id=item.id, content=digest(raw_of(item)))
        for item in page.transactions
    )
    is_whole = page.next is None
    return {"limit": limit if is_whole else len(rows), "read_index": page.read_index, "rows": rows}


def place_of(found: ReceiptLookup) -> tuple[int, int] | None:
    receipt = found.receipt
    return (receipt.index, receipt.position) if isinstance(receipt, Receipt) else None


def content_of(raw: bytes) -> bytes:
    """Return a request or a decision's request without signatures or, like reads, a condition."""
    content = signatures.content_of(raw)
    if content.startswith(OPERATION_MARK):
        one = decode_operation(content)
        if isinstance(one.terms, Condition):
            return ENCODER.encode((one.id, one.user_id, one.kind, one.payload))
    return content


def raw_of(shown: RecordedTransaction) -> bytes:
    """Return the canonical bytes of a transaction that was received as JSON."""
    return encode_transaction(
        transaction_id=UUID(shown.id).bytes,
        user_id=shown.user_id,
        kind=shown.kind,
        payload=shown.payload,
    )
