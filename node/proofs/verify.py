"""Verifies proofs offline: that a transaction is in a cluster's chain, and that a chain only grew.

Trust begins with the cluster id, which is the hash of block 0: that block names the first members,
each later block that changes the members is lawful by the rules of `consensus.membership.history`
and sealed by who might, and so whoever sealed the transaction's block and signed the head is known
to be, or to have been, a member. All of these blocks are leaves of the head's tree; one that is
left out can hide that a member has left, and lets nobody in. What remains to be believed is that
one member, the signer: a member that lies can sign another chain, and is then convicted by two
heads that are not consistent. Pure. Relies on `consensus` and on the shapes of proofs.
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
from bitnexus.consensus.membership.changes import holds_change
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.merkle import leaf_hash, verify_consistency, verify_inclusion
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.api.proof_shapes import Consistency, Proof
from bitnexus.node.input.identifiers import HashLike, to_hash
from bitnexus.node.proofs.signed_head import Head, HeadError, origin_of, parse_head

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from bitnexus.consensus.block import Block, Transaction
    from bitnexus.consensus.membership.members import Member
    from bitnexus.node.api.proof_shapes import SealedHeader
    from bitnexus.node.proofs.signed_head import SignedHead

FORMAT: Final = "bitnexus-proof/1"
MAX_PROOF_BYTES: Final = 16 << 20
"""Enough for a thousand changes of the members; more is no proof that a node makes."""

_OTHER_CLUSTER: Final = "is of another cluster than the one to be proved against"


class ProofError(PicklableError, ValueError):
    """A proof that does not hold. `field` is the part that is wrong; `detail` says how."""

    def __init__(self, field: str, detail: str) -> None:
        super().__init__(f"{field}: {detail}")
        self.field = field
        self.detail = detail


@dataclass(frozen=True, slots=True)
class ProvedTransaction:
    """What a proof that holds has shown."""

    document: bytes
    """The proof, to be kept."""
    cluster_id: bytes
    raw: bytes
    transaction: Transaction
    """Decoded; `payload` is msgpack."""
    index: int
    position: int
    block_hash: bytes
    timestamp_us: int
    head: Head
    signer: Member
    """Who vouches for the head: a member of the cluster, or one that was."""
    note: str
    """The signed text of the head."""
    members: Mapping[bytes, Member]
    """Each that is or was a member by then, by key."""


def verify_proof(raw: bytes | str, *, cluster_id: HashLike | None = None) -> ProvedTransaction:
    """Verify a proof as a node gives it; raises ProofError for the first part that does not hold.

    Without a `cluster_id` the proof is held against the one it names itself, which tells that it is
    whole but not of which ledger it is: compare that id, which the result has.
    """
    if len(raw) > MAX_PROOF_BYTES:
        raise ProofError("$", f"has more than {MAX_PROOF_BYTES} bytes")
    try:
        proof = msgspec.json.decode(raw, type=Proof)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise ProofError("$", f"is no proof: {error}") from None
    named = _from_hex("cluster_id", proof.cluster_id, HASH_BYTES)
    if cluster_id is not None and named != to_hash(cluster_id):
        raise ProofError("cluster_id", _OTHER_CLUSTER)
    signed = _read_head(proof.head)
    if signed.head.origin != origin_of(named):
        raise ProofError("head", "is of another cluster")
    if signed.head.size != proof.size:
        raise ProofError("size", f"is {proof.size}, and the head is of {signed.head.size} blocks")
    roster = _check_members(proof, named, signed.head)
    block = _check_block(proof.block, named, signed.head, roster)
    transaction, content = _check_transaction(proof, block)
    known = signers_of(roster)
    try:
        signer = known[signed.verify(known)]
    except HeadError as error:  # it is nobody who was ever a member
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
    """Verify that the new chain begins with the old one; returns the new head, not yet verified.

    `old` is the head that the caller knows, which the old root must be of. Raises ProofError.
    """
    signed = _read_head(answer.head)
    new = signed.head
    old_root = _from_hex("old_root", answer.old_root, HASH_BYTES)
    new_root = _from_hex("new_root", answer.new_root, HASH_BYTES)
    if (new.size, new.root) != (answer.new_size, new_root):
        raise ProofError("head", "is not of the new size and root")
    if old is not None and (old.origin, old.size, old.root) != (
        new.origin,
        answer.old_size,
        old_root,
    ):
        raise ProofError("old_root", "is not of the head that is known")
    holds = verify_consistency(
        old_size=answer.old_size,
        new_size=answer.new_size,
        old_root=old_root,
        new_root=new_root,
        proof=_read_path("path", answer.path),
    )
    if not holds:
        raise ProofError("path", "does not lead from the old root to the new one")
    return signed


def signers_of(roster: Roster) -> dict[bytes, Member]:
    """Who may sign the heads of a chain with these members, by key: each that is or was one."""
    known = {key: member for key, (member, _) in roster.former(roster.latest_index).items()}
    return known | {member.public_key: member for member in roster.latest.members}


def _read_head(note: str) -> SignedHead:
    try:
        return parse_head(note)
    except HeadError as error:
        raise ProofError("head", str(error)) from None


def _check_members(proof: Proof, cluster_id: bytes, head: Head) -> Roster:
    """Follow the members from block 0 on, as every follower does when it takes a block."""
    roster: Roster | None = None
    for number, each in enumerate(proof.members):
        field = f"members[{number}]"
        raw = _from_hex(f"{field}.transaction", each.transaction)
        block = _block_of(field, each, [raw])
        try:
            check_content(block)
            if roster is None:
                if block.hash != cluster_id:
                    raise ProofError(field, "is not the block whose hash is the cluster id")
                roster = Roster(block)
            else:
                if block.index <= roster.latest_index:
                    raise ProofError(f"{field}.index", "is not above that of the one before")
                _check_seal(field, block, cluster_id, roster)
                if not holds_change(block):
                    raise ProofError(f"{field}.transaction", "is no change of the members")
                roster.verify(block)
                roster.append(block)
        except InvalidBlockError as error:
            raise ProofError(field, str(error)) from None
        _check_place(field, each, block, head)
    assert roster is not None, "the shape asks for one at least"
    return roster


def _check_block(each: SealedHeader, cluster_id: bytes, head: Head, roster: Roster) -> Block:
    block = _block_of("block", each, [])
    _check_place("block", each, block, head)
    if block.index == 0:
        if block.hash != cluster_id:
            raise ProofError("block", "is not the block whose hash is the cluster id")
        if any(block.signature):
            raise ProofError("block.signature", "is not that of block 0, which nobody signs")
    else:
        _check_seal("block", block, cluster_id, roster)
    return block


def _block_of(field: str, each: SealedHeader, transactions: Sequence[bytes]) -> Block:
    """The block with these transactions in it; whether they are all, its root tells."""
    header = _from_hex(f"{field}.header", each.header)
    signature = _from_hex(f"{field}.signature", each.signature)
    try:
        block = block_from_parts(header, signature, ENCODER.encode(transactions))
    except InvalidBlockError as error:
        raise ProofError(f"{field}.header", str(error)) from None
    version = block.header.version
    if version != FORMAT_VERSION:
        raise ProofError(f"{field}.header", f"is of version {version}, not {FORMAT_VERSION}")
    if block.index != each.index:
        raise ProofError(f"{field}.index", f"is {each.index}, and the header's is {block.index}")
    if block.timestamp_us > MAX_TIMESTAMP_US:
        detail = f"its time, {block.timestamp_us}, is after the last that a block has"
        raise ProofError(f"{field}.header", detail)
    return block


def _check_seal(field: str, block: Block, cluster_id: bytes, roster: Roster) -> None:
    """Check that the block is of the cluster, and sealed by one who might lead it there."""
    header = block.header
    if header.cluster_id != cluster_id:
        raise ProofError(f"{field}.header", "is of another cluster")
    if header.sealer not in roster.electors(block.index):
        raise ProofError(f"{field}.header", f"{header.sealer.hex()} is no member that may seal")
    try:
        check_signature(block)
    except InvalidBlockError as error:
        raise ProofError(f"{field}.signature", str(error)) from None


def _check_place(field: str, each: SealedHeader, block: Block, head: Head) -> None:
    """Check that the block's hash is the leaf at its index of the head's tree."""
    path = _read_path(f"{field}.history_path", each.history_path)
    if block.index >= head.size:
        raise ProofError(f"{field}.index", f"is not below the head's size {head.size}")
    leads = verify_inclusion(
        leaf=leaf_hash(block.hash),
        position=block.index,
        size=head.size,
        proof=path,
        root=head.root,
    )
    if not leads:
        raise ProofError(f"{field}.history_path", "does not lead to the head's root")


def _check_transaction(proof: Proof, block: Block) -> tuple[Transaction, bytes]:
    """Check that the bytes are a transaction, the one named, and a leaf of the block's tree."""
    raw = _from_hex("transaction", proof.transaction)
    try:
        transaction = check_transaction(raw)
    except InvalidTransactionError as error:
        raise ProofError("transaction", str(error)) from None
    if proof.id != str(UUID(bytes=transaction.id)):
        raise ProofError("id", "is not that of the transaction")
    leads = verify_inclusion(
        leaf=leaf_hash(raw),
        position=proof.position,
        size=block.header.transaction_count,
        proof=_read_path("transaction_path", proof.transaction_path),
        root=block.header.transactions_root,
    )
    if not leads:
        raise ProofError("transaction_path", "does not lead to the block's transactions_root")
    return transaction, raw


def _read_path(field: str, path: Sequence[str]) -> list[bytes]:
    return [_from_hex(f"{field}[{number}]", one, HASH_BYTES) for number, one in enumerate(path)]


def _from_hex(field: str, text: str, length: int | None = None) -> bytes:
    """Decode the one spelling of these bytes: lower case, and nothing in between."""
    try:
        raw = bytes.fromhex(text)
    except ValueError:
        raise ProofError(field, "is not hex") from None
    if raw.hex() != text:
        raise ProofError(field, "is not lower-case hex")
    if length is not None and len(raw) != length:
        raise ProofError(field, f"has {len(raw)} bytes, not {length}")
    return raw
