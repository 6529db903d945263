"""Verifies inclusion and consistency proofs offline, without any I/O.

The only trusted input is the cluster id, the hash of block 0, which lists the initial members. Each
later membership change must be valid and sealed by an eligible member, and every block in the proof
must be a leaf of the head's tree. This shows that the block's sealer and the head's signer are
current or former members. Omitting a change can hide a removal but cannot add a member.

The signer is still trusted. A malicious member can sign a different chain, which is detected only
by comparing two heads that turn out to be inconsistent.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final
from uuid import UUID

import msgspec

from bitnexus.consensus.block import (
    FORMAT_VERSION,
    HASH_BYTES,
    MAX_TIMESTAMP_US,
    InvalidBlockError,
    InvalidTransactionError,
    block_from_parts,
    check_content,
    check_signature,
    check_transaction,
)
from bitnexus.consensus.errors import PicklableError
from bitnexus.consensus.membership.changes import is_membership_change
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.merkle import leaf_hash, verify_consistency, verify_inclusion
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.input.identifiers import HashLike, to_hash
from bitnexus.node.proofs.shapes import Consistency, Proof
from bitnexus.node.proofs.signed_head import Head, HeadError, origin_of, parse_head

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from bitnexus.consensus.block import Block, Transaction
    from bitnexus.consensus.membership.members import Member
    from bitnexus.node.proofs.shapes import SealedHeader
    from bitnexus.node.proofs.signed_head import SignedHead

FORMAT: Final = "bitnexus-proof/1"
MAX_PROOF_BYTES: Final = 16 << 20
"""The size limit for a proof. It allows for a thousand membership changes."""


class ProofError(PicklableError, ValueError):
    """A proof failed verification. `field` is the path of the invalid part."""

    def __init__(self, field: str, detail: str) -> None:
        super().__init__(f"{field}: {detail}")
        self.field = field
        self.detail = detail


@dataclass(frozen=True, slots=True)
class ProvedTransaction:
    """A transaction whose inclusion proof has been verified."""

    document: bytes
    """The proof as JSON, for saving to a file."""
    cluster_id: bytes
    raw: bytes
    transaction: Transaction
    """The decoded transaction. Its `payload` is still msgpack."""
    index: int
    position: int
    block_hash: bytes
    timestamp_us: int
    head: Head
    signer: Member
    """The current or former member that signed the head."""
    note: str
    """The signed text of the head."""
    members: Mapping[bytes, Member]
    """All current and former members as of the head, by public key."""


def verify_proof(raw: bytes | str, *, cluster_id: HashLike | None = None) -> ProvedTransaction:
    """Verify a transaction's inclusion proof. Raises ProofError for the first invalid part.

    Without `cluster_id`, the proof is verified against the cluster id that it contains. This shows
    only that the proof is self-consistent, so the caller must then compare the result's
    `cluster_id` with a trusted id.
    """
    if len(raw) > MAX_PROOF_BYTES:
        raise ProofError("$", f"the proof is larger than {MAX_PROOF_BYTES} bytes")
    try:
        proof = msgspec.json.decode(raw, type=Proof)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise ProofError("$", f"malformed proof: {error}") from None
    named = _from_hex("cluster_id", proof.cluster_id, HASH_BYTES)
    if cluster_id is not None and named != to_hash(cluster_id):
        raise ProofError("cluster_id", f"the proof belongs to another cluster, {named.hex()}")
    signed = _read_head(proof.head)
    if signed.head.origin != origin_of(named):
        raise ProofError("head", "the head belongs to another cluster")
    if signed.head.size != proof.size:
        raise ProofError("size", f"is {proof.size}, but the head covers {signed.head.size} blocks")
    roster = _check_members(proof, named, signed.head)
    block = _check_block(proof.block, named, signed.head, roster)
    transaction, content = _check_transaction(proof, block)
    known = signers_of(roster)
    try:
        signer = known[signed.verify(known)]
    except HeadError as error:
        raise ProofError("head", str(error)) from None
    return ProvedTransaction(
        document=raw.encode() if isinstance(raw, str) else raw,
        cluster_id=named,
        raw=content,
        transaction=transaction,
        index=block.index,
        position=proof.position,
        block_hash=block.hash,
        timestamp_us=block.timestamp_us,
        head=signed.head,
        signer=signer,
        note=signed.note,
        members=known,
    )


def check_consistency(answer: Consistency, *, old: Head | None = None) -> SignedHead:
    """Verify that the new chain extends the old chain, and return the new head.

    The caller must still verify the signature of that head. If `old` is given, the proof must start
    from it. Raises ProofError.
    """
    signed = _read_head(answer.head)
    new = signed.head
    old_root = _from_hex("old_root", answer.old_root, HASH_BYTES)
    new_root = _from_hex("new_root", answer.new_root, HASH_BYTES)
    if (new.size, new.root) != (answer.new_size, new_root):
        raise ProofError("head", "does not match new_size and new_root")
    if old is not None and (old.origin, old.size, old.root) != (
        new.origin,
        answer.old_size,
        old_root,
    ):
        raise ProofError("old_root", "does not match the given old head")
    is_valid = verify_consistency(
        old_size=answer.old_size,
        new_size=answer.new_size,
        old_root=old_root,
        new_root=new_root,
        proof=_read_path("path", answer.path),
    )
    if not is_valid:
        raise ProofError("path", "does not prove that the new chain extends the old chain")
    return signed


def signers_of(roster: Roster) -> dict[bytes, Member]:
    """Return all current and former members by public key. Any of them may sign a head."""
    known = {key: member for key, (member, _) in roster.former(roster.latest_index).items()}
    return known | {member.public_key: member for member in roster.latest.members}


def _read_head(note: str) -> SignedHead:
    try:
        return parse_head(note)
    except HeadError as error:
        raise ProofError("head", str(error)) from None


def _check_members(proof: Proof, cluster_id: bytes, head: Head) -> Roster:
    """Replay the membership changes from block 0, with the checks that a follower applies."""
    roster: Roster | None = None
    for number, each in enumerate(proof.members):
        field = f"members[{number}]"
        raw = _from_hex(f"{field}.transaction", each.transaction)
        block = _block_of(field, each, [raw])
        try:
            check_content(block)
            if roster is None:
                if block.hash != cluster_id:
                    raise ProofError(field, "the block's hash does not match the cluster id")
                roster = Roster(block)
            else:
                if block.index <= roster.latest_index:
                    raise ProofError(f"{field}.index", "the membership changes are out of order")
                _check_seal(field, block, cluster_id, roster)
                if not is_membership_change(block):
                    raise ProofError(f"{field}.transaction", "is not a membership change")
                roster.verify(block)
                roster.append(block)
        except InvalidBlockError as error:
            raise ProofError(field, str(error)) from None
        _check_place(field, each, block, head)
    assert roster is not None, "the schema requires at least one block in `members`"
    return roster


def _check_block(each: SealedHeader, cluster_id: bytes, head: Head, roster: Roster) -> Block:
    block = _block_of("block", each, [])
    _check_place("block", each, block, head)
    if block.index == 0:
        if block.hash != cluster_id:
            raise ProofError("block", "the hash of block 0 does not match the cluster id")
        if any(block.signature):
            raise ProofError("block.signature", "block 0 must not have a signature")
    else:
        _check_seal("block", block, cluster_id, roster)
    return block


def _block_of(field: str, each: SealedHeader, transactions: Sequence[bytes]) -> Block:
    """Build a block from a header and `transactions`, without checking the transactions root."""
    header = _from_hex(f"{field}.header", each.header)
    signature = _from_hex(f"{field}.signature", each.signature)
    try:
        block = block_from_parts(header, signature, ENCODER.encode(transactions))
    except InvalidBlockError as error:
        raise ProofError(f"{field}.header", str(error)) from None
    version = block.header.version
    if version != FORMAT_VERSION:
        detail = f"block format {version} is not supported (expected {FORMAT_VERSION})"
        raise ProofError(f"{field}.header", detail)
    if block.index != each.index:
        raise ProofError(f"{field}.index", f"is {each.index}, but the header has {block.index}")
    if block.timestamp_us > MAX_TIMESTAMP_US:
        detail = f"the timestamp {block.timestamp_us} is out of range"
        raise ProofError(f"{field}.header", detail)
    return block


def _check_seal(field: str, block: Block, cluster_id: bytes, roster: Roster) -> None:
    """Check that the block belongs to the cluster and is signed by an eligible member."""
    header = block.header
    if header.cluster_id != cluster_id:
        raise ProofError(f"{field}.header", "the block belongs to another cluster")
    if header.sealer not in roster.electors(block.index):
        raise ProofError(f"{field}.header", f"the sealer {header.sealer.hex()} was not a member")
    try:
        check_signature(block)
    except InvalidBlockError as error:
        raise ProofError(f"{field}.signature", str(error)) from None


def _check_place(field: str, each: SealedHeader, block: Block, head: Head) -> None:
    """Check that the block's hash is the leaf at its index in the head's Merkle tree."""
    path = _read_path(f"{field}.history_path", each.history_path)
    if block.index >= head.size:
        raise ProofError(f"{field}.index", f"is beyond the head, which covers {head.size} blocks")
    is_included = verify_inclusion(
        leaf=leaf_hash(block.hash),
        position=block.index,
        size=head.size,
        proof=path,
        root=head.root,
    )
    if not is_included:
        raise ProofError(f"{field}.history_path", "the block does not match the head's root")


def _check_transaction(proof: Proof, block: Block) -> tuple[Transaction, bytes]:
    """Check that the transaction is valid, has the stated id and is included in the block."""
    raw = _from_hex("transaction", proof.transaction)
    try:
        transaction = check_transaction(raw)
    except InvalidTransactionError as error:
        raise ProofError("transaction", str(error)) from None
    if proof.id != str(UUID(bytes=transaction.id)):
        raise ProofError("id", "does not match the transaction's id")
    is_included = verify_inclusion(
        leaf=leaf_hash(raw),
        position=proof.position,
        size=block.header.transaction_count,
        proof=_read_path("transaction_path", proof.transaction_path),
        root=block.header.transactions_root,
    )
    if not is_included:
        detail = "the transaction does not match the block's transactions_root"
        raise ProofError("transaction_path", detail)
    return transaction, raw


def _read_path(field: str, path: Sequence[str]) -> list[bytes]:
    return [_from_hex(f"{field}[{number}]", one, HASH_BYTES) for number, one in enumerate(path)]


def _from_hex(field: str, text: str, length: int | None = None) -> bytes:
    """Decode canonical hex: lower case, without whitespace."""
    try:
        raw = bytes.fromhex(text)
    except ValueError:
        raise ProofError(field, "is not hex") from None
    if raw.hex() != text:
        raise ProofError(field, "is not lower-case hex")
    if length is not None and len(raw) != length:
        raise ProofError(field, f"has {len(raw)} bytes, not {length}")
    return raw
