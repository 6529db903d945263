"""Verifies an export offline by rebuilding its blocks, trusting only the cluster id.

A block export contains whole blocks. A transaction export is combined with the header fields in its
proof file (`cluster.offline.export_proof`). A `ChainAuditor` checks each block, as in every other
audit. Every signature in the export is verified, and the last block must have a signature. Every
line must equal the line that its block determines. Only one block is in memory at a time.
"""

import hashlib
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, BinaryIO, Final

import msgspec

from bitnexus.cluster.offline.audit import json_difference, rebuild_block
from bitnexus.cluster.offline.chain_auditor import AuditFailure, ChainAuditor, Tally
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
from bitnexus.cluster.offline.linked_chain import head_signer
from bitnexus.cluster.offline.replay import Replay
from bitnexus.consensus.block import (
    SIGNATURE_BYTES,
    ZERO_HASH,
    Block,
    Header,
    block_from_parts,
    check_signature,
    is_format_switch,
)
from bitnexus.consensus.leaves import leaves_of
from bitnexus.consensus.membership.changes import is_roster_change
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.merkle import EMPTY_ROOT, transactions_root
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.api.messages.serializers import time_text
from bitnexus.node.proofs.signed_head import Head, HeadError, origin_of
from bitnexus.node.proofs.verify import signers_of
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


class _Record(msgspec.Struct):
    """The fields of a record's line that its block contains."""

    id: str
    user_id: str
    kind: str
    payload: Any


_RECORD_DECODER: Final = msgspec.json.Decoder(_Record)


class ExportFaultError(Exception):
    """A line of an export is invalid or is not covered by the proof.

    `line` counts from 1, and `index` is the block expected at that line. `tally` has the finding,
    and covers the blocks up to the last valid signature.
    """

    def __init__(self, line: int, index: int, what: str, signed: Tally) -> None:
        super().__init__(f"line {line}: block {index}: {what}")
        self.tally = replace(signed, finding=AuditFailure(index, f"line {line}: {what}"))


@dataclass(frozen=True, slots=True)
class ProvedExport:
    """A summary of the verified part of an export."""

    tally: Tally
    lines: int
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
        ExportProofError: the proof's first line is malformed.
        OSError: either file cannot be read.
    """
    path = proof_path(export)
    with export.open("rb") as lines, path.open("rb") as proof:
        opening = read_opening(proof, path)
        auditor = ChainAuditor(cluster_id, replay=Replay(allows_duplicates=allows_duplicates))
        verifier = _ExportVerifier(lines, opening, auditor)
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
        if not is_marked:
            detail = f"{path} is incomplete; run `bitnexus export --resume` to finish the export"
            raise verifier.fault(detail, after=1)
        if proof_bytes is None and lines.read(1):
            detail = "not covered by the proof: the line was added, or the export was interrupted"
            raise verifier.fault(detail, after=1)
    return ProvedExport(
        verifier.tally, verifier.lines, verifier.sealer, verifier.signer, verifier.head
    )


class _ExportVerifier:
    """Reads an export and tracks how much of it has been verified."""

    def __init__(self, stream: BinaryIO, opening: ProofHeader, auditor: ChainAuditor) -> None:
        self.tally = Tally()
        self.lines = 0
        self.size_bytes = 0
        self.sealer: Member | None = None
        self.signer: Member | None = None
        self.head: str | None = None
        self._stream = stream
        self._opening = opening
        self._auditor = auditor
        self._signed: Tally | None = None
        """The tally at the last signature, if blocks follow it. They may have been modified."""
        self._last: Block | None = None
        self._change_hashes: list[tuple[int, bytes]] = []
        self._digest = hashlib.sha256()
        self._term, self._sealer = 0, ZERO_HASH  # as of block 0

    def fault(self, what: str, *, after: int = 0, index: int | None = None) -> ExportFaultError:
        """Return an error for the last line read, or for the line `after` lines later."""
        index = self.tally.through + 1 if index is None else index
        return ExportFaultError(self.lines + after, index, what, self._signed or self.tally)

    def take_block(self) -> None:
        """Read the line of one block and verify the block."""
        line = self._read_line()
        try:
            block = rebuild_block(_BLOCK_DECODER.decode(line), decisions_on(line))
            if (finding := self._auditor.check(block)) is not None:
                raise self.fault(finding.what)
            if (derived := block_line(block)) != line:
                raise self._mismatch(line, derived)
        except _MALFORMED as error:
            raise self.fault(str(error)) from error
        self._add(block, is_signed=True)

    def take_transactions(self, rest: HeaderFields) -> None:
        """Read the transaction lines of one block, and rebuild and verify the block."""
        index = self._auditor.next_index
        transactions = [
            self._read_transaction(rest, index, position)
            for position in range(len(rest.sums) // CHECKSUM_DIGITS)
        ]
        try:
            block = self._block_of(rest, index, transactions)
            if is_signed := rest.signature is not None or is_roster_change(block):
                check_signature(block)
        except _MALFORMED as error:
            raise self.fault(f"{_MODIFIED}: {error}") from error
        if (finding := self._auditor.check_rules(block)) is not None:
            raise self.fault(finding.what)
        self._add(block, is_signed=is_signed)

    def check_mark(self, mark: Mark) -> None:
        """Compare a mark with the lines read so far, and verify the last block's signature."""
        last, tip = self._last, self._auditor.tip
        if last is None or tip is None:
            raise self.fault("the proof has a mark before its first block")
        roster = self._auditor.roster
        try:
            if last.index > 0:
                last = replace(last, signature=bytes.fromhex(mark.signature))
                check_signature(last)
                # A block that the recovery key sealed is attributed to the member that it appoints.
                self.sealer = signers_of(roster).get(last.header.sealer, roster.latest.members[0])
            self.signer, self.head = None, mark.head
            if mark.head is not None:
                head = Head(origin_of(self.tally.cluster_id), tip.history.size, tip.history.root())
                self.signer = head_signer(mark.head, head, roster)
        except (ValueError, HeadError) as error:
            raise self.fault(f"{_MODIFIED}: {error}", index=last.index) from error
        found = Mark.of(
            last,
            tip.history,
            self._change_hashes,
            token_records=self.tally.token_records,
            lines=self.lines,
            size_bytes=self.size_bytes,
            sha256=self._digest.hexdigest(),
        )
        for name in Mark.__struct_fields__:
            if name not in {"head", "mac"} and getattr(found, name) != getattr(mark, name):
                detail = f"{name!r} in the proof does not match the export"
                raise self.fault(detail, index=last.index)
        self._signed = None

    def _add(self, block: Block, *, is_signed: bool) -> None:
        """Compare a valid block with the proof's first line, and count the block."""
        opening = self._opening
        if block.index == 0 and opening.cluster_id != block.hash.hex():
            raise self.fault(f"the proof belongs to another cluster, {opening.cluster_id}")
        if is_format_switch(block) and opening.format not in FORMATS[block.header.version - 1 :]:
            detail = f"{opening.format} cannot hold a format switch to {block.header.version}"
            raise self.fault(detail)
        if is_signed and is_roster_change(block):
            self._change_hashes.append((block.index, block.hash))
        self._last = block
        self._signed = None if is_signed else self._signed or copy(self.tally)
        self.tally.add(self._auditor.step_of(block))

    def _mismatch(self, line: bytes, derived: bytes) -> ExportFaultError:
        return self.fault(json_difference(line, derived) or "the line is not in canonical form")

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
        """Read a line and return the transaction's bytes, which the auditor then validates."""
        line = self._read_line()
        expected = rest.sums[position * CHECKSUM_DIGITS : (position + 1) * CHECKSUM_DIGITS]
        if checksum_of(line) != expected:
            raise self.fault(f"transaction {position} does not match its checksum")
        try:
            if decisions := decisions_on(line):
                raw = decisions[0]
                row = HistoryRow(Place(index, position), raw, rest.timestamp_us)
                derived = transaction_line(row)
            else:  # `transaction_line` would decode the record a second time
                record = _RECORD_DECODER.decode(line)
                raw_id = bytes.fromhex(record.id.replace("-", ""))
                raw = ENCODER.encode((raw_id, record.user_id, record.kind, record.payload))
                item = HistoryItem(
                    id=uuid_text(raw_id),
                    user_id=record.user_id,
                    kind=record.kind,
                    payload=record.payload,
                    index=index,
                    position=position,
                    timestamp=time_text(rest.timestamp_us),
                )
                derived = _JSON.encode(item) + b"\n"
        except _MALFORMED as error:
            raise self.fault(str(error)) from error
        if derived != line:
            raise self._mismatch(line, derived)
        return raw

    def _block_of(self, rest: HeaderFields, index: int, transactions: list[bytes]) -> Block:
        """Build a block from its transactions and other header fields. Raises ValueError."""
        if rest.term is not None and rest.sealer is not None:
            self._term, self._sealer = rest.term, bytes.fromhex(rest.sealer)
        tip = self._auditor.tip
        header = Header(
            version=rest.version,
            cluster_id=self.tally.cluster_id or ZERO_HASH,
            index=index,
            term=self._term,
            previous_hash=ZERO_HASH if tip is None else tip.hash,
            transactions_root=transactions_root(leaves_of(transactions)),
            transaction_count=len(transactions),
            history_root=EMPTY_ROOT if tip is None else tip.history.root(),
            timestamp_us=rest.timestamp_us,
            sealer=self._sealer,
            nonce=rest.nonce,
        )
        signature = bytes.fromhex(rest.signature or "00" * SIGNATURE_BYTES)
        return block_from_parts(ENCODER.encode(header), signature, ENCODER.encode(transactions))
