"""Checks that an old signed head belongs to this chain, by proofs from untrusted nodes.

Today's head comes with a proof of the genesis transaction, which leads from the cluster id over
every change of the members to whoever signed it. The kept head must be signed by one who was a
member, and a consistency proof must lead from it to today's. Relies on `node.client.ledger` and
`node.proofs.verify`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from bitnexus.node.client.errors import ProtocolError
from bitnexus.node.proofs.signed_head import HeadError, origin_of, parse_head
from bitnexus.node.proofs.verify import ProofError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from bitnexus.consensus.membership.members import Member
    from bitnexus.node.client.ledger import LedgerClient
    from bitnexus.node.proofs.signed_head import Head


class KeptHeadError(Exception):
    """The chain is not one that has only grown since; the message says what does not hold."""


@dataclass(frozen=True, slots=True)
class ProvedHead:
    """A head, and the member that signed it."""

    note: str
    """The signed text."""
    head: Head
    signer: Member
    cluster_id: bytes
    members: Mapping[bytes, Member]
    """Each that is or was a member, by key."""

    @property
    def facts(self) -> dict[str, object]:
        """What there is to say of it, for machines."""
        return {
            "cluster_id": self.cluster_id.hex(),
            "size": self.head.size,
            "root": self.head.root.hex(),
            "signer": self.signer.name,
            "signer_key": self.signer.public_key.hex(),
            "head": self.note,
        }


async def latest_head(ledger: LedgerClient, *, cluster_id: bytes | None = None) -> ProvedHead:
    """Return today's head, signed by a proven member; raises LedgerClientError.

    Without a `cluster_id` the result tells of which ledger it is: compare that.
    """
    genesis = await ledger.block(0)
    if len(genesis.transactions) != 1:
        raise ProtocolError("block 0 as a node tells it is no genesis")
    proved = await ledger.proof(genesis.transactions[0].id, cluster_id=cluster_id)
    return ProvedHead(
        note=proved.note,
        head=proved.head,
        signer=proved.signer,
        cluster_id=proved.cluster_id,
        members=proved.members,
    )


async def check_kept_head(
    ledger: LedgerClient, note: str, *, cluster_id: bytes | None = None
) -> tuple[ProvedHead, ProvedHead]:
    """Return the kept head and today's, where the chain has only grown in between.

    Raises:
        KeptHeadError: it was changed or cut, is another ledger's, or nobody known signed the head.
        LedgerClientError: no node could say.
    """
    try:
        kept = parse_head(note)
    except HeadError as error:
        raise KeptHeadError(f"is no signed head: {error}") from error
    if cluster_id is not None and kept.head.origin != origin_of(cluster_id):
        raise KeptHeadError(f"is a head of {kept.head.origin}, not of {origin_of(cluster_id)}")
    latest = await latest_head(ledger)
    if kept.head.origin != latest.head.origin:
        detail = f"is a head of {kept.head.origin}, and the nodes have {latest.head.origin}"
        raise KeptHeadError(detail)
    try:
        signer = latest.members[kept.verify(latest.members)]
    except HeadError as error:
        raise KeptHeadError(f"was not signed by a member of this ledger: {error}") from error
    if kept.head.size > latest.head.size:
        detail = f"covers {kept.head.size:,} blocks, and the chain has {latest.head.size:,} today"
        raise KeptHeadError(f"{detail}: it was cut")
    await _check_growth(ledger, kept.head, latest)
    proved = ProvedHead(note, kept.head, signer, latest.cluster_id, latest.members)
    return proved, latest


async def _check_growth(ledger: LedgerClient, kept: Head, latest: ProvedHead) -> None:
    """Check that the blocks of one head begin those of the other; raises KeptHeadError."""
    try:
        signed = await ledger.consistency(kept, latest.head.size, keys=latest.members)
    except ProtocolError as error:
        if not isinstance(error.__cause__, ProofError):
            raise
        detail = f"covers {kept.size:,} blocks that are not the first ones of today's chain"
        raise KeptHeadError(f"{detail}: it was changed since ({error})") from error
    if signed.head != latest.head:
        raise KeptHeadError("cannot be compared: two members sign different chains today")
