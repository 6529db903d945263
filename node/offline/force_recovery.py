"""One member goes on alone: how a cluster that lost its majority for good comes back, unsafely.

A block with the change RECOVER is appended to that member's chain, and from there on it is the only
member. It begins a new incarnation, with which the other members of the old one can never talk:
each may hold what the other has given up. What this chain holds becomes committed; what only the
others had recorded is lost. Nothing but a person can know that they are gone for good. Relies on
the chain store and on the core's changes; the caller holds the folder's lock and has audited it.
"""

from __future__ import annotations

import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.consensus.block import TRANSACTION_ID_BYTES, Sealer
from bitnexus.consensus.membership.changes import Change, ChangeKind, change_transaction
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.ready import HardState
from bitnexus.node.api.shapes import Cluster
from bitnexus.node.offline.probe import probe

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from bitnexus.consensus.block import Block
    from bitnexus.consensus.membership.changes import Membership
    from bitnexus.consensus.membership.members import Member
    from bitnexus.consensus.messages import MemberId
    from bitnexus.node.identity import Identity
    from bitnexus.storage.chain.contract import Chain

NANOS_PER_MICRO: Final = 1_000
ASK_TIMEOUT_S: Final = 2.0
MAX_ASKERS: Final = 32


class RecoveryRefusedError(Exception):
    """This member must not, or need not, go on alone; nothing was changed."""


@dataclass(frozen=True, slots=True)
class Recovery:
    """What going on alone means for this chain, before it is done."""

    member: Member
    before: Membership
    last_index: int
    last_term: int
    """The term of the last block. Of several chains of one incarnation the one where it is highest
    has all that is committed, and among those the longest: as with votes."""
    last_hash: bytes
    last_timestamp_us: int
    commit_index: int
    """What is known here to be committed; the others may have known more."""
    incarnations: tuple[tuple[int, bytes], ...]
    """The blocks that began each incarnation, by index and hash; the present one is the last. A
    chain that lacks the last of another's was given up there, whatever its terms are."""
    new_term: int
    """The term that the block which begins the new incarnation is sealed in."""

    @property
    def given_up(self) -> tuple[Member, ...]:
        """The members that can never come back under their keys."""
        return tuple(member for member in self.before.members if member != self.member)


def plan_recovery(
    chain: Chain, identity: Identity, *, is_own: bool = True, newer: Sequence[Block] = ()
) -> Recovery:
    """Say what `recover` would do; changes nothing.

    A chain that is not the member's own, but restored or another one's, is no memory of it: it may
    lack what that member recorded, so even the only voter can go on by a new incarnation alone.

    `newer` describes committed blocks that the caller will append before `recover`. It holds the
    blocks among them that change the membership, and the last block.

    Raises:
        RecoveryRefusedError: this node is no voter, or has its majority by itself.
        StorageError: the chain cannot be read.
    """
    roster = Roster(chain.block(0), map(chain.block, chain.change_indexes()))
    for block in newer:
        roster.append(block)
    membership = roster.latest
    member = next((m for m in membership.members if m.public_key == identity.public_key), None)
    if member is None:
        raise RecoveryRefusedError("this node is not a member of the cluster at the last block")
    if member.public_key in membership.learners:
        raise RecoveryRefusedError(f"{member.name} is a learner: it may lack what was committed")
    if membership.voters == {member.public_key} and is_own and not newer:
        raise RecoveryRefusedError(f"{member.name} is the only voter already: start it")
    last = newer[-1] if newer else chain.block(chain.last_index)
    hard_state = chain.hard_state
    changes = [(index, chain.header(index).hash) for index in (0, *chain.change_indexes())]
    changes += [(block.index, block.hash) for block in newer]
    return Recovery(
        member=member,
        before=membership,
        last_index=last.index,
        last_term=last.term,
        last_hash=last.hash,
        last_timestamp_us=last.header.timestamp_us,
        commit_index=last.index if newer else hard_state.commit_index,
        incarnations=tuple(one for one in changes if one[1] in roster.incarnations),
        new_term=max(hard_state.term, last.term) + 1,
    )


def recover(chain: Chain, identity: Identity, recovery: Recovery) -> Block:
    """Begin the new incarnation, durably in one save; returns the block that begins it.

    Raises:
        StorageError: it could not be saved.
    """
    assert chain.last_index == recovery.last_index, "the chain is the one that was planned for"
    raw = change_transaction(
        Change(ChangeKind.RECOVER, recovery.member),
        recovery.before,
        change_id=secrets.token_bytes(TRANSACTION_ID_BYTES),
    )
    sealer = Sealer(identity.signing_key, chain.cluster_id, secrets.SystemRandom())
    block = sealer.seal(
        chain.tip(recovery.last_index),
        term=recovery.new_term,
        transactions=[raw],
        wall_us=time.time_ns() // NANOS_PER_MICRO,
    )
    # Its own vote makes it the leader of that term, and it is a majority of itself: committed.
    hard_state = HardState(recovery.new_term, identity.public_key, block.index)
    chain.save(hard_state=hard_state, truncate_from=None, blocks=[block])
    return block


def who_answers(
    members: Sequence[Member], places: Mapping[MemberId, Collection[str]], cluster_id: bytes
) -> tuple[Member, ...]:
    """Return those at one of whose `places` a node of that cluster answers HTTP, in their order."""
    addresses = sorted({place for member in members for place in places[member.public_key]})
    with ThreadPoolExecutor(MAX_ASKERS) as askers:
        answers = askers.map(lambda address: _answers(address, cluster_id), addresses)
        alive = {place for place, is_there in zip(addresses, answers, strict=True) if is_there}
    return tuple(one for one in members if not alive.isdisjoint(places[one.public_key]))


def _answers(address: str, cluster_id: bytes) -> bool:
    """Whether a node of the cluster is there, by TLS or without, though it may not let us in."""
    return any(_answers_by(scheme, address, cluster_id.hex()) for scheme in ("http", "https"))


def _answers_by(scheme: str, address: str, cluster_id: str) -> bool:
    try:
        # An impostor can only block a recovery.
        response = probe(scheme, address, "/api/v1/cluster", timeout_s=ASK_TIMEOUT_S)
        if response.status == HTTPStatus.UNAUTHORIZED:
            return cluster_id in response.challenge
        return msgspec.json.decode(response.body, type=Cluster).cluster_id == cluster_id
    except (OSError, msgspec.MsgspecError):
        return False
