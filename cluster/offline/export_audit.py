"""Verifies an export offline by rebuilding its blocks, trusting only the cluster id.

A block export contains whole blocks. A transaction export is combined with the header fields in its
proof file (`cluster.offline.export_proof`). Each block must link to the previous block, and a
member must have signed the last block. Every decision is replayed (`cluster.offline.replay`).
Only one block is in memory at a time.
"""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from bitnexus.cluster.offline.audit import rebuild_block
from bitnexus.cluster.offline.export_lines import block_line, decisions_on, transaction_line
from bitnexus.cluster.offline.export_proof import (
    CHECKSUM_DIGITS,
    FORMATS,
    MAX_LINE_BYTES,
    ExportProofError,
    HeaderFields,
    Mark,
    ProofHeader,
    checksum_of,
    proof_path,
    read_lines,
    read_opening,
)
from bitnexus.cluster.offline.linked_chain import LinkedChain
from bitnexus.cluster.offline.replay import DuplicateIdError, Replay
from bitnexus.consensus.block import (
    SIGNATURE_BYTES,
    ZERO_HASH,
    Block,
    Header,
    InvalidBlockError,
    block_from_parts,
    check_content,
    is_format_switch,
)
from bitnexus.consensus.leaves import leaves_of
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.merkle import EMPTY_ROOT, transactions_root
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.api.messages.serializers import time_text
from bitnexus.node.proofs.signed_head import HeadError
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.outcomes import HistoryRow
from bitnexus.node.protocol.shapes import BlockDetail, HistoryItem
from bitnexus.storage.index.recent import Place

_JSON: Final = msgspec.json.Encoder()
_MODIFIED: Final = (
    "the export or its proof was modified at or before this line, so the block fails verification"
)
_MALFORMED: Final = (ValueError, OverflowError, RecursionError, TypeError)
"""The errors for a line that cannot be decoded, or whose content cannot be encoded."""
_BLOCK_DECODER: Final = msgspec.json.Decoder(BlockDetail)
_ITEM_DECODER: Final = msgspec.json.Decoder(HistoryItem)


class ExportFaultError(Exception):
    """A line of an export is invalid or is not covered by the proof.

    `line` counts from 1, and `index` is the block expected at that line.
    """

    def __init__(self, line: int, index: int, what: str) -> None:
        super().__init__(f"line {line}: block {index}: {what}")
        self.line = line
        self.index = index
        self.what = what


@dataclass(frozen=True, slots=True)
class ProvedExport:
    """A summary of the verified part of an export."""

    what: str
    chain: LinkedChain
    lines: int
    transactions: int
    sealer: Member | None
    """The member that signed the last block, or None if that is block 0, which is unsigned."""
    signer: Member | None
    """The member that signed `head`, if the proof contains a signed head."""
    head: str | None


def audit_export(
    export: Path,
    *,
    cluster_id: bytes | None = None,
    proof_bytes: int | None = None,
    on_bytes: Callable[[int], None] = lambda _: None,
    allows_duplicates: bool = False,
) -> ProvedExport:
    """Verify an export against its proof file, line by line.

    Without `cluster_id`, the id stated in the proof is used. With `proof_bytes`, the offset at
    which a mark ends, verification stops at that mark. `on_bytes` is called with the number of
    bytes verified so far. With `allows_duplicates`, a reused id is not a fault.

    Raises:
        ExportFaultError: a line or its entry in the proof is invalid.
        ExportProofError: the proof is malformed or belongs to another cluster.
        OSError: either file cannot be read.
    """
    path = proof_path(export)
    with export.open("rb") as lines, path.open("rb") as proof:
        opening = read_opening(proof, path)
        if cluster_id is not None and opening.cluster_id != cluster_id.hex():
            raise ExportProofError(f"{path} belongs to another cluster, {opening.cluster_id}")
        verifier = _ExportVerifier(lines, opening, Replay(allows_duplicates=allows_duplicates))
        is_marked = False
        read_bytes = proof.tell()
        try:
            for raw, part in read_lines(proof, path):
                is_marked = isinstance(part, Mark)
                if isinstance(part, HeaderFields):
                    verifier.take_transactions(part)
                else:
                    while opening.what == "blocks" and verifier.size_bytes < part.bytes:
                        verifier.take_block()
                    verifier.check_mark(part)
                on_bytes(verifier.size_bytes)
                read_bytes += len(raw)
                if read_bytes == proof_bytes:
                    break
        except ExportProofError as error:
            raise verifier.fault(str(error), after=1) from error
        if not is_marked or verifier.chain is None:
            detail = f"{path} is incomplete; run `bitnexus export --resume` to finish the export"
            raise verifier.fault(detail, after=1)
        if proof_bytes is None and lines.read(1):
            detail = "not covered by the proof: the line was added, or the export was interrupted"
            raise verifier.fault(detail, after=1)
    return ProvedExport(
        opening.what,
        verifier.chain,
        verifier.lines,
        verifier.transactions,
        verifier.sealer,
        verifier.signer,
        verifier.head,
    )


class _ExportVerifier:
    """Reads an export and tracks how much of it has been verified."""

    def __init__(self, stream: BinaryIO, opening: ProofHeader, replay: Replay) -> None:
        self.chain: LinkedChain | None = None
        self.lines = 0
        self.size_bytes = 0
        self.transactions = 0
        self.sealer: Member | None = None
        self.signer: Member | None = None
        self.head: str | None = None
        self._stream = stream
        self._cluster_id = bytes.fromhex(opening.cluster_id)
        self._format = opening.format
        self._digest = hashlib.sha256()
        self._replay = replay
        self._term, self._sealer = 0, ZERO_HASH  # as of block 0

    @property
    def next_index(self) -> int:
        return 0 if self.chain is None else self.chain.next_index

    def fault(self, what: str, *, after: int = 0, index: int | None = None) -> ExportFaultError:
        """Return an error for the last line read, or for the line `after` lines later."""
        return ExportFaultError(
            self.lines + after, self.next_index if index is None else index, what
        )

    def take_block(self) -> None:
        index = self.next_index
        line = self._read_line()
        try:
            block = rebuild_block(_BLOCK_DECODER.decode(line), decisions_on(line))
            check_content(block)
            if block_line(block) != line:
                raise self.fault("the line does not match the block rebuilt from it", index=index)
            chain = self._follow(block)
            self.sealer = chain.check_last()
        except _MALFORMED as error:
            raise self.fault(str(error), index=index) from error
        self._check_rules(block)

    def take_transactions(self, rest: HeaderFields) -> None:
        """Read the transaction lines of one block and rebuild the block."""
        index = self.next_index
        transactions = [
            self._read_transaction(rest, index, position)
            for position in range(len(rest.sums) // CHECKSUM_DIGITS)
        ]
        try:
            block = self._block_of(rest, index, transactions)
            self._follow(block)
        except ValueError as error:
            raise self.fault(f"{_MODIFIED}: {error}", index=index) from error
        self._check_rules(block)

    def check_mark(self, mark: Mark) -> None:
        """Compare a mark with the lines read so far, and verify the last block's signature."""
        if self.chain is None:
            raise self.fault("the proof has a mark before its first block")
        last = self.chain.last
        try:
            self.chain.last = replace(last, signature=bytes.fromhex(mark.signature))
            self.sealer = self.chain.check_last()
            self.signer, self.head = None, mark.head
            if mark.head is not None:
                self.signer = self.chain.check_head(mark.head)
        except (ValueError, HeadError) as error:
            raise self.fault(f"{_MODIFIED}: {error}", index=last.index) from error
        found = Mark.of(
            self.chain,
            lines=self.lines,
            size_bytes=self.size_bytes,
            sha256=self._digest.hexdigest(),
        )
        if found != msgspec.structs.replace(mark, head=None, mac=None):
            wrong = next(
                name
                for name in Mark.__struct_fields__
                if getattr(found, name) != getattr(mark, name)
            )
            raise self.fault(f"{wrong!r} in the proof does not match the export", index=last.index)

    def _read_line(self) -> bytes:
        line = self._stream.readline(MAX_LINE_BYTES)
        self.lines += 1
        if not line.endswith(b"\n"):
            raise self.fault("the line is truncated" if line else "the line is missing")
        if line.endswith(b"\r\n"):
            raise self.fault("the line ends with CRLF. Convert the line endings back to LF")
        self.size_bytes += len(line)
        self._digest.update(line)
        return line

    def _read_transaction(self, rest: HeaderFields, index: int, position: int) -> bytes:
        """Read a line and return the transaction's canonical bytes.

        The transaction is not validated, because it must hash to the signed root anyway.
        """
        line = self._read_line()
        expected = rest.sums[position * CHECKSUM_DIGITS : (position + 1) * CHECKSUM_DIGITS]
        if checksum_of(line) != expected:
            raise self.fault(f"transaction {position} does not match its checksum", index=index)
        try:
            if decisions := decisions_on(line):
                raw = decisions[0]
                row = HistoryRow(Place(index, position), raw, rest.timestamp_us)
                is_exact = transaction_line(row) == line
            else:
                item = _ITEM_DECODER.decode(line)
                raw_id = bytes.fromhex(item.id.replace("-", ""))
                is_exact = (item.index, item.position, item.timestamp, item.id) == (
                    index,
                    position,
                    time_text(rest.timestamp_us),
                    uuid_text(raw_id),
                ) and _JSON.encode(item) + b"\n" == line
                raw = ENCODER.encode((raw_id, item.user_id, item.kind, item.payload))
        except _MALFORMED as error:
            raise self.fault(str(error), index=index) from error
        if not is_exact:
            detail = f"transaction {position} has wrong metadata or is not in canonical form"
            raise self.fault(detail, index=index)
        return raw

    def _block_of(self, rest: HeaderFields, index: int, transactions: list[bytes]) -> Block:
        """Build a block from its transactions and other header fields. Raises ValueError."""
        if rest.term is not None and rest.sealer is not None:
            self._term, self._sealer = rest.term, bytes.fromhex(rest.sealer)
        chain = self.chain
        header = Header(
            version=rest.version,
            cluster_id=ZERO_HASH if chain is None else chain.cluster_id,
            index=index,
            term=self._term,
            previous_hash=ZERO_HASH if chain is None else chain.last.hash,
            transactions_root=transactions_root(leaves_of(transactions)),
            transaction_count=len(transactions),
            history_root=EMPTY_ROOT if chain is None else chain.history.root(),
            timestamp_us=rest.timestamp_us,
            sealer=self._sealer,
            nonce=rest.nonce,
        )
        signature = bytes.fromhex(rest.signature or "00" * SIGNATURE_BYTES)
        return block_from_parts(ENCODER.encode(header), signature, ENCODER.encode(transactions))

    def _follow(self, block: Block) -> LinkedChain:
        """Link the next block. Raises InvalidBlockError."""
        if self.chain is None:
            self.chain = LinkedChain(block, cluster_id=self._cluster_id)
        else:
            self.chain.follow(block)
        self.transactions += len(block.transactions)
        return self.chain

    def _check_rules(self, block: Block) -> None:
        """Replay the block that was linked last. Raises ExportFaultError or StorageError."""
        if is_format_switch(block) and self._format not in FORMATS[block.header.version - 1 :]:
            detail = f"{self._format} cannot hold a format switch to {block.header.version}"
            raise self.fault(detail, index=block.index)
        try:
            self._replay.check(block)
        except DuplicateIdError as error:
            detail = f"duplicate transaction id {uuid_text(error.transaction_id)}"
            raise self.fault(detail, index=block.index) from error
        except InvalidBlockError as error:
            raise self.fault(str(error), index=block.index) from error
