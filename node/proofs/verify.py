"""Verifies the inclusion proof of a record, and consistency proofs, offline and without any I/O."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from uuid import UUID

import msgspec

from bitnexus.consensus.block import (
    HASH_BYTES,
    InvalidTransactionError,
    Transaction,
    check_transaction,
)
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.merkle import verify_consistency
from bitnexus.node.proofs.anchor import (
    MAX_PROOF_BYTES,
    ProofError,
    Recovery,
    check_anchor,
    check_leaf,
    decode_proof,
    from_hex,
    proof_bytes,
    read_note,
    read_path,
    signers_of,
)
from bitnexus.node.proofs.cosignatures import Cosignature
from bitnexus.node.proofs.decisions import (
    OUTCOMES,
    ProvedDecision,
    require_signers,
    verify_decision,
)
from bitnexus.node.proofs.policy import Policy
from bitnexus.node.proofs.shapes import (
    DECISION_FORMATS,
    STATEMENT_FORMATS,
    Consistency,
    MembersBlock,
    Proof,
    ProofFormat,
)
from bitnexus.node.proofs.signed_head import Head, SignedHead
from bitnexus.node.protocol.input.identifiers import HashLike

__all__ = [
    "MAX_PROOF_BYTES",
    "ProofError",
    "ProvedTransaction",
    "check_consistency",
    "format_for",
    "format_of",
    "record_of",
    "signers_of",
    "verify_proof",
]


class _Labelled(msgspec.Struct):
    format: str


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
    recoveries: tuple[Recovery, ...] = ()
    cosigners: tuple[Member, ...] = ()
    """The members whose signatures satisfy the policy. Empty without a policy."""
    signed_by: tuple[str, ...] = ()
    """The clients' public keys in hex whose signatures on the record were verified."""
    witnesses: tuple[Cosignature, ...] = ()
    """The cosignatures of the policy's witnesses."""


def verify_proof(
    raw: bytes | str,
    *,
    cluster_id: HashLike | None = None,
    policy: Policy | None = None,
    signed_by: Collection[HashLike] = (),
) -> ProvedTransaction:
    """Verify the proof of an accepted record. Raises ProofError for the first invalid part.

    `cluster_id` or `policy` is required, because anyone can make a valid proof in another cluster.
    A `policy` contains the cluster id, and PolicyError is raised unless enough members signed the
    head. Without a policy, one current or former member suffices.
    PolicyError is also raised unless each client's public key in `signed_by` signed the request.
    """
    stated = format_of(raw)
    if stated in DECISION_FORMATS:
        return record_of(
            verify_decision(
                raw, cluster_id=cluster_id, allow=OUTCOMES, policy=policy, signed_by=signed_by
            )
        )
    if stated in STATEMENT_FORMATS:
        raise ProofError("format", "this is a statement proof. Use `verify_statement`")
    proof = decode_proof(raw, Proof)
    anchor = check_anchor(proof, cluster_id, policy)
    expected = format_for((kind for _, kind, _ in anchor.roster.recoveries), proof.members)
    if proof.format != expected:
        raise ProofError("format", f"is {proof.format}, but the members require {expected}")
    block = anchor.check_block("block", proof.block)
    content = from_hex("transaction", proof.transaction)
    transaction = _check_record(content)
    if proof.id != str(UUID(bytes=transaction.id)):
        raise ProofError("id", "does not match the transaction's id")
    check_leaf("transaction_path", content, proof.position, proof.transaction_path, block)
    require_signers(signed_by, ())
    return ProvedTransaction(
        document=raw.encode() if isinstance(raw, str) else raw,
        cluster_id=anchor.cluster_id,
        raw=content,
        transaction=transaction,
        index=block.index,
        position=proof.position,
        block_hash=block.hash,
        timestamp_us=block.timestamp_us,
        head=anchor.signed.head,
        signer=anchor.signer_of("head", anchor.signed),
        note=anchor.signed.note,
        members=signers_of(anchor.roster),
        recoveries=anchor.recoveries,
        cosigners=anchor.cosigners,
        witnesses=anchor.witnesses,
    )


def record_of(proved: ProvedDecision) -> ProvedTransaction:
    """Convert the proof of a conditional or signed record. Raises ProofError for any other."""
    if proved.record is None:
        detail = f"this proves a decision with the outcome {proved.outcome!r}, not a record"
        raise ProofError("format", f"{detail}. Use `verify_decision` or `decision_proof`")
    return ProvedTransaction(
        document=proved.document,
        cluster_id=proved.cluster_id,
        raw=proved.record,
        transaction=_check_record(proved.record),
        index=proved.index,
        position=proved.position,
        block_hash=proved.block_hash,
        timestamp_us=proved.timestamp_us,
        head=proved.head,
        signer=proved.signer,
        note=proved.note,
        members=proved.members,
        recoveries=proved.recoveries,
        cosigners=proved.cosigners,
        signed_by=proved.signed_by,
        witnesses=proved.witnesses,
    )


def format_for(
    changes: Iterable[ChangeKind | None], members: Iterable[MembersBlock] = ()
) -> ProofFormat:
    """Return the format of a record's proof that contains these membership changes."""
    if any(each.approval is not msgspec.UNSET for each in members):
        return "bitnexus-proof/3"
    return "bitnexus-proof/2" if ChangeKind.RECOVER_WITH_KEY in changes else "bitnexus-proof/1"


def format_of(raw: bytes | str) -> str | None:
    """Return the format that a proof or its first line states, or None if it states none."""
    start = proof_bytes(raw)[:MAX_PROOF_BYTES]
    for text in (start, *start.splitlines()[:1]):
        try:
            return msgspec.json.decode(text, type=_Labelled).format
        except ValueError, RecursionError:
            continue
    return None


def check_consistency(answer: Consistency, *, old: Head | None = None) -> SignedHead:
    """Verify that the new chain extends the old chain, and return the new head.

    The caller must still verify the signature of that head. If `old` is given, the proof must start
    from it. Raises ProofError.
    """
    signed = read_note("head", answer.head)
    new = signed.head
    old_root = from_hex("old_root", answer.old_root, HASH_BYTES)
    new_root = from_hex("new_root", answer.new_root, HASH_BYTES)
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
        proof=read_path("path", answer.path),
    )
    if not is_valid:
        raise ProofError("path", "does not prove that the new chain extends the old chain")
    return signed


def _check_record(raw: bytes) -> Transaction:
    try:
        return check_transaction(raw)
    except InvalidTransactionError as error:
        raise ProofError("transaction", str(error)) from None
