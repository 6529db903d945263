"""Verifies that the current chain extends a saved signed head, without trusting any node.

The current head comes with a proof of the genesis transaction, which links the cluster id to the
signer through every membership change. A current or former member must have signed the saved head,
and a consistency proof must link the two heads.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from bitnexus.consensus.membership.members import Member
from bitnexus.node.client.calls.proofs import genesis_id
from bitnexus.node.client.errors import ProtocolError
from bitnexus.node.proofs.anchor import Recovery
from bitnexus.node.proofs.cosignatures import Cosignature
from bitnexus.node.proofs.policy import Policy
from bitnexus.node.proofs.signed_head import Head, HeadError, origin_of, parse_head
from bitnexus.node.proofs.verify import ProofError
lazy from bitnexus.node.client.ledger import LedgerClient


class KeptHeadError(Exception):
    """The saved head is invalid, or the current chain does not extend it."""


@dataclass(frozen=True, slots=True)
class ProvedHead:
    """A verified signed head, and the member that signed it."""

    note: str
    """The signed text."""
    head: Head
    signer: Member
    cluster_id: bytes
    members: Mapping[bytes, Member]
    """All current and former members, by public key."""
    cosigners: tuple[Member, ...] = ()
    witnesses: tuple[Cosignature, ...] = ()
    """The cosignatures of the policy's witnesses."""
    recoveries: tuple[Recovery, ...] = ()

    @property
    def facts(self) -> dict[str, object]:
        """The head as a JSON document."""
        return {
            "cluster_id": self.cluster_id.hex(),
            "size": self.head.size,
            "root": self.head.root.hex(),
            "signer": self.signer.name,
            "signer_key": self.signer.public_key.hex(),
            "head": self.note,
        }


async def latest_head(
    ledger: LedgerClient, *, cluster_id: bytes | None = None, policy: Policy | None = None
) -> ProvedHead:
    """Return the current head, verified as signed by a member. Raises LedgerClientError.

    Without `cluster_id`, the caller must check the cluster id of the result.
    """
    genesis = genesis_id(await ledger.block(0))
    proved = await ledger.proof(genesis, cluster_id=cluster_id, policy=policy)
    return ProvedHead(
        note=proved.note,
        head=proved.head,
        signer=proved.signer,
        cluster_id=proved.cluster_id,
        members=proved.members,
        cosigners=proved.cosigners,
        witnesses=proved.witnesses,
        recoveries=proved.recoveries,
    )


async def check_kept_head(
    ledger: LedgerClient,
    note: str,
    *,
    cluster_id: bytes | None = None,
    policy: Policy | None = None,
) -> tuple[ProvedHead, ProvedHead]:
    """Verify that the current chain extends the saved head `note`, and return both heads.

    The current head must satisfy `policy`, and it then vouches for the saved head.

    Raises:
        KeptHeadError: the chain was rewritten or truncated, belongs to another cluster, or the
            signer is unknown.
        LedgerClientError: the proofs could not be fetched.
    """
    try:
        kept = parse_head(note)
    except HeadError as error:
        raise KeptHeadError(f"is not a signed head: {error}") from error
    if cluster_id is not None and kept.head.origin != origin_of(cluster_id):
        raise KeptHeadError(f"is a head of {kept.head.origin}, not of {origin_of(cluster_id)}")
    latest = await latest_head(ledger, policy=policy)
    if kept.head.origin != latest.head.origin:
        detail = f"is a head of {kept.head.origin}, but the nodes serve {latest.head.origin}"
        raise KeptHeadError(detail)
    try:
        signer = latest.members[kept.verify(latest.members)]
    except HeadError as error:
        raise KeptHeadError(f"was not signed by a member of this cluster: {error}") from error
    if kept.head.size > latest.head.size:
        detail = f"covers {kept.head.size:,} blocks, but the chain has only {latest.head.size:,}"
        raise KeptHeadError(f"{detail}: the chain was truncated")
    await _check_growth(ledger, kept.head, latest)
    proved = ProvedHead(note, kept.head, signer, latest.cluster_id, latest.members)
    return proved, latest


async def _check_growth(ledger: LedgerClient, kept: Head, latest: ProvedHead) -> None:
    """Check that the saved head is a prefix of the current chain. Raises KeptHeadError."""
    try:
        signed = await ledger.consistency(kept, latest.head.size, keys=latest.members)
    except ProtocolError as error:
        if not isinstance(error.__cause__, ProofError):
            raise
        detail = f"covers {kept.size:,} blocks that are not a prefix of the current chain"
        raise KeptHeadError(f"{detail}: the chain was rewritten ({error})") from error
    if signed.head != latest.head:
        raise KeptHeadError("cannot be compared: two members currently sign different chains")
