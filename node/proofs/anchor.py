"""Verifies the part that all proofs share: the link from the cluster id to a head and its blocks.

The only trusted input is the cluster id, the hash of block 0, which lists the initial members. Each
later membership change must be valid and sealed by an eligible member, and every block in the proof
must be a leaf of the head's tree. This shows that the block's sealer and the head's signer are
current or former members. Omitting a change can hide a removal but cannot add a member.
The same holds for the recovery key, whose replacement a proof can hide.

Without a policy, the signer is still trusted, and a malicious member can sign a different chain.
With a policy, the head needs the signatures of a quorum (`node.proofs.quorum`).
"""

from codecs import BOM_UTF8
from collections.abc import Collection, Iterator, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Final

import msgspec

from bitnexus.consensus.block import (
    FORMAT_VERSION,
    HASH_BYTES,
    MAX_TIMESTAMP_US,
    Block,
    InvalidBlockError,
    block_from_parts,
    check_content,
    check_signature,
)
from bitnexus.consensus.membership.changes import ChangeKind, is_membership_change
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.merkle import leaf_hash, verify_inclusion
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.proofs.cosignatures import Cosignature, verify_cosignatures
from bitnexus.node.proofs.errors import PolicyError
from bitnexus.node.proofs.errors import ProofError as ProofError  # noqa: PLC0414 - exported here
from bitnexus.node.proofs.policy import Policy
from bitnexus.node.proofs.quorum import Quorum, quorum_of
from bitnexus.node.proofs.shapes import AnyProof, SealedHeader
from bitnexus.node.proofs.signed_head import (
    Head,
    HeadError,
    SignedHead,
    approval_text,
    origin_of,
    parse_head,
)
from bitnexus.node.protocol.input.identifiers import HashLike, to_hash
from bitnexus.node.protocol.json_types import load_unique

MAX_PROOF_BYTES: Final = 16 << 20
"""The size limit for a proof or one page of it. It allows for a thousand membership changes."""

_INCOMPLETE: Final = "it is incomplete, because its JSON is truncated. Copy or fetch it again"


@dataclass(frozen=True, slots=True)
class Recovery:
    """A forced recovery. Transactions that were acknowledged before its block may be missing."""

    index: int
    member: str
    """The name of the member with which the chain continued."""
    with_recovery_key: bool
    block_hash: str
    """The hash in hex by which a policy accepts this recovery."""


@dataclass(frozen=True, slots=True)
class Anchor:
    """A cluster id, a head of that cluster, and the members as of that head."""

    cluster_id: bytes
    signed: SignedHead
    roster: Roster
    quorum: Quorum | None = None
    """The members whose signatures the policy counts, or None without a policy."""
    cosigners: tuple[Member, ...] = ()
    """The members of the quorum that signed the head."""
    witnesses: tuple[Cosignature, ...] = ()
    """The cosignatures of the policy's witnesses."""

    @property
    def recoveries(self) -> tuple[Recovery, ...]:
        """The forced recoveries that the proof shows, oldest first."""
        found = zip(self.roster.recoveries, self.roster.incarnations[1:], strict=True)
        return tuple(
            Recovery(index, member.name, kind is ChangeKind.RECOVER_WITH_KEY, block_hash.hex())
            for (index, kind, member), block_hash in found
        )

    def signer_of(self, field: str, signed: SignedHead) -> Member:
        """Return a member that signed a note, which must satisfy the policy. Raises ProofError."""
        return self.signers(field, signed)[0]

    def signers(self, field: str, signed: SignedHead) -> tuple[Member, ...]:
        """Like `signer_of`, but return every signer. A policy counts only its own members."""
        known = signers_of(self.roster)
        keys = _signed_by(field, signed, known)
        if self.quorum is not None:
            return self.quorum.require(field, keys)
        if not keys:
            raise ProofError(field, "the head is not signed by any known key")
        return tuple(known[key] for key in keys)

    def check_block(self, field: str, each: SealedHeader) -> Block:
        """Check that the head covers a block and that a member sealed it. Raises ProofError."""
        block = _block_of(field, each, [])
        _check_place(field, each, block, self.signed.head)
        if block.index == 0:
            if block.hash != self.cluster_id:
                raise ProofError(field, "the hash of block 0 does not match the cluster id")
            if any(block.signature):
                raise ProofError(f"{field}.signature", "block 0 must not have a signature")
        else:
            _check_seal(field, block, self.cluster_id, self.roster.electors(block.index))
        return block


def proof_bytes(raw: object) -> bytes:
    """Return a proof's JSON without a byte order mark. Raises TypeError if it is not text."""
    if isinstance(raw, str):
        raw = raw.encode(errors="surrogatepass")
    if isinstance(raw, bytes | bytearray | memoryview):
        return bytes(raw).removeprefix(BOM_UTF8)
    raise TypeError(f"the proof must be JSON text as bytes or str, not {type(raw).__name__}")


def decode_proof[Shape](raw: bytes | str, shape: type[Shape]) -> Shape:
    """Decode a proof's JSON. Raises ProofError."""
    raw = proof_bytes(raw)
    if len(raw) > MAX_PROOF_BYTES:
        raise ProofError("$", f"the proof is larger than {MAX_PROOF_BYTES} bytes")
    try:
        proof = msgspec.json.decode(raw, type=shape)
        if msgspec.json.encode(proof) != raw.strip():  # Encoding writes each key once.
            load_unique(raw)
    except (ValueError, RecursionError) as error:
        cause = _INCOMPLETE if is_truncated(raw) else error
        raise ProofError("$", f"malformed proof: {cause}") from None
    return proof


def is_truncated(raw: bytes) -> bool:
    """Return True if `raw` is only the start of a JSON value."""
    try:
        msgspec.json.decode(raw, type=msgspec.Raw)
    except (ValueError, RecursionError) as error:
        return "truncated" in str(error)  # msgspec has no separate exception for this
    return False


def check_anchor(
    proof: AnyProof,
    cluster_id: HashLike | None,
    policy: Policy | None = None,
    *,
    needs_witnesses: bool = True,
) -> Anchor:
    """Check a proof's cluster id, head, members and policy. Call `signer_of` for the head too."""
    if not isinstance(policy, Policy | None):
        raise TypeError(f"`policy` must be a Policy, not {policy!r:.80}")
    named = from_hex("cluster_id", proof.cluster_id, HASH_BYTES)
    if cluster_id is None and policy is None:
        detail = "because anyone can make a valid proof in another cluster"
        raise ValueError(f"a verifier needs `cluster_id` or `policy`, {detail}")
    try:
        trusted = {
            to_hash(one) for one in (cluster_id, policy and policy.cluster_id) if one is not None
        }
    except ValueError as error:
        raise ValueError(f"cluster_id: {error}") from None
    if trusted - {named}:
        raise ProofError("cluster_id", f"the proof belongs to another cluster, {named.hex()}")
    signed = read_note("head", proof.head)
    if signed.head.origin != origin_of(named):
        raise ProofError("head", "the head belongs to another cluster")
    if signed.head.size != proof.size:
        raise ProofError("size", f"is {proof.size}, but the head covers {signed.head.size} blocks")
    roster = _check_members(proof, named, signed.head)
    if policy is None:
        return Anchor(named, signed, roster)
    known = signers_of(roster)
    keys = _signed_by("head", signed, known)
    signers = ((index, keys | found) for index, found in _approvals(proof, named, known))
    quorum = quorum_of(policy, roster, known, signers)
    cosigners = quorum.require("head", keys)
    witnesses = _require_witnesses(signed, policy) if needs_witnesses else ()
    return Anchor(named, signed, roster, quorum, cosigners, witnesses)


def check_leaf(field: str, leaf: bytes, position: int, path: Sequence[str], block: Block) -> None:
    """Check that an unhashed leaf is at `position` in a block. Raises ProofError."""
    is_included = verify_inclusion(
        leaf=leaf_hash(leaf),
        position=position,
        size=block.header.transaction_count,
        proof=read_path(field, path),
        root=block.header.transactions_root,
    )
    if not is_included:
        raise ProofError(field, "the transaction does not match the block's transactions_root")


def signers_of(roster: Roster) -> dict[bytes, Member]:
    """Return all current and former members by public key. Any of them may sign a head."""
    known = {key: member for key, (member, _) in roster.former(roster.latest_index).items()}
    return known | {member.public_key: member for member in roster.latest.members}


def read_note(field: str, note: str) -> SignedHead:
    """Parse a signed note without verifying its signatures. Raises ProofError."""
    try:
        return parse_head(note)
    except HeadError as error:
        raise ProofError(field, str(error)) from None


def read_path(field: str, path: Sequence[str]) -> list[bytes]:
    """Decode a Merkle path. Raises ProofError."""
    return [from_hex(f"{field}[{number}]", one, HASH_BYTES) for number, one in enumerate(path)]


def from_hex(field: str, text: str, length: int | None = None) -> bytes:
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


def _signed_by(field: str, signed: SignedHead, keys: Collection[bytes]) -> AbstractSet[bytes]:
    try:
        return signed.signed_by(keys).keys()
    except HeadError as error:
        raise ProofError(field, str(error)) from None


def _require_witnesses(signed: SignedHead, policy: Policy) -> tuple[Cosignature, ...]:
    """Return the cosignatures of the policy's witnesses. Raises PolicyError if too few signed."""
    try:
        found = verify_cosignatures(signed, policy.witnesses)
    except HeadError as error:
        raise ProofError("head", str(error)) from None
    if len(found) < (required := policy.witness_threshold or 0):
        present = {one.witness for one in found}
        missing = ", ".join(one.name for one in policy.witnesses if one not in present)
        count = f"{len(found)} of the {required} required witness cosignatures"
        raise PolicyError("head", f"has {count} (missing: {missing})")
    return found


def _approvals(
    proof: AnyProof, cluster_id: bytes, known: Collection[bytes]
) -> Iterator[tuple[int, AbstractSet[bytes]]]:
    """Yield the index of each verified change, and the members that signed its approval."""
    for number, each in enumerate(proof.members[1:], 1):
        field = f"members[{number}].approval"
        if each.approval is msgspec.UNSET:
            yield each.index, set()
            continue
        signed = read_note(field, each.approval)
        if signed.text != approval_text(cluster_id, each.index, _block_of(field, each, []).hash):
            raise ProofError(field, f"is not the approval of block {each.index}")
        yield each.index, _signed_by(field, signed, known)


def _check_members(proof: AnyProof, cluster_id: bytes, head: Head) -> Roster:
    """Replay the membership changes from block 0, with the checks that a follower applies."""
    roster: Roster | None = None
    for number, each in enumerate(proof.members):
        field = f"members[{number}]"
        raw = from_hex(f"{field}.transaction", each.transaction)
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
                _check_seal(field, block, cluster_id, roster.sealers(block))
                if not is_membership_change(block):
                    raise ProofError(f"{field}.transaction", "is not a membership change")
                roster.verify(block, has_switches=False)
                roster.append(block)
        except InvalidBlockError as error:
            raise ProofError(field, str(error)) from None
        _check_place(field, each, block, head)
    assert roster is not None, "the schema requires at least one block in `members`"
    return roster


def _block_of(field: str, each: SealedHeader, transactions: Sequence[bytes]) -> Block:
    """Build a block from a header and `transactions`, without checking the transactions root."""
    header = from_hex(f"{field}.header", each.header)
    signature = from_hex(f"{field}.signature", each.signature)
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


def _check_seal(field: str, block: Block, cluster_id: bytes, sealers: Collection[bytes]) -> None:
    """Check that the block belongs to the cluster and is signed by an eligible member."""
    header = block.header
    if header.cluster_id != cluster_id:
        raise ProofError(f"{field}.header", "the block belongs to another cluster")
    if header.sealer not in sealers:
        raise ProofError(f"{field}.header", f"the sealer {header.sealer.hex()} was not a member")
    try:
        check_signature(block)
    except InvalidBlockError as error:
        raise ProofError(f"{field}.signature", str(error)) from None


def _check_place(field: str, each: SealedHeader, block: Block, head: Head) -> None:
    """Check that the block's hash is the leaf at its index in the head's Merkle tree."""
    path = read_path(f"{field}.history_path", each.history_path)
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
