"""Unsafe recovery of a cluster that has permanently lost its majority.

Appends a RECOVER block that makes one node the only member. The block starts a new incarnation of
the cluster. Members of the old incarnation cannot connect to it, because their chains may have
diverged. Every block on this node becomes committed, and blocks that exist only on other members
are lost. Only the operator can confirm that those members are gone for good. The caller must hold
the data directory's lock and must have audited the chain.

With the registered recovery key, the node does not need to be a member. The recovery key then seals
a RECOVER_WITH_KEY block that makes the node the only member.
"""

import secrets
import time
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

import msgspec

from bitnexus.consensus.block import TRANSACTION_ID_BYTES, Block, Sealer
from bitnexus.consensus.membership.changes import (
    Change,
    ChangeError,
    ChangeKind,
    Membership,
    change_transaction,
)
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.messages import MemberId
from bitnexus.consensus.ready import HardState
from bitnexus.node.keys.identity import Identity
from bitnexus.node.peers.probe import probe
from bitnexus.node.protocol.shapes import Cluster
from bitnexus.storage.chain.contract import Chain

NANOS_PER_MICRO: Final = 1_000
PROBE_TIMEOUT_S: Final = 2.0
MAX_PROBES: Final = 32
NO_RECOVERY_KEY: Final = (
    "no recovery key is registered, so continuing the ledger from a backup needs a member's "
    "identity.key. Run `bitnexus cluster recovery-key FILE`"
)


class RecoveryRefusedError(Exception):
    """Forced recovery is unsafe or unnecessary on this node. Nothing was changed."""


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """The state of a chain before a forced recovery, and the term that the recovery will use."""

    member: Member
    kind: ChangeKind
    before: Membership
    last_index: int
    last_term: int
    """The term of the last block.

    Within one incarnation, the chain with the highest last term and then the highest last index is
    the most up to date, as in a Raft election.
    """
    last_hash: bytes
    last_timestamp_us: int
    commit_index: int
    """The commit index on this node. Other members may have a higher one."""
    incarnations: tuple[tuple[int, bytes], ...]
    """The index and hash of the first block of each incarnation, oldest first.

    A chain that lacks another chain's newest incarnation is obsolete, regardless of its terms.
    """
    new_term: int
    """The term of the RECOVER block."""

    @property
    def given_up(self) -> tuple[Member, ...]:
        """The members that the recovery removes. Their keys can never rejoin."""
        return tuple(member for member in self.before.members if member != self.member)


def plan_recovery(
    chain: Chain,
    identity: Identity,
    *,
    is_own: bool = True,
    newer: Sequence[Block] = (),
    newcomer: Member | None = None,
    is_read_replica: bool = False,
) -> RecoveryPlan:
    """Check that a forced recovery is allowed and return its plan, without changing anything.

    `is_own` is False if the chain was restored or copied from another member. Such a chain may lack
    blocks that this member acknowledged, so even a sole voter needs a new incarnation.

    `newer` describes committed blocks that the caller will append before `recover`. It contains the
    membership changes among them and the last block.

    `identity` seals the block. It is the recovery key if `newcomer` is set, and `newcomer` then
    becomes the only member. A learner may recover only if it is a read replica.

    Raises:
        RecoveryRefusedError: the key may not recover this chain, or its node is the only voter.
        StorageError: the chain cannot be read.
    """
    roster = Roster(chain.block(0), map(chain.block, chain.change_indexes()))
    for block in newer:
        roster.append(block)
    membership = roster.latest
    if newcomer is None:
        member = _survivor(membership, identity, is_read_replica=is_read_replica)
    else:
        member = newcomer
        _check_recovery_key(roster, identity, newcomer)
    if membership.voters == {member.public_key} and is_own and not newer:
        raise RecoveryRefusedError(f"{member.name} is already the only voter; start it normally")
    last = newer[-1] if newer else chain.block(chain.last_index)
    hard_state = chain.hard_state
    changes = [(index, chain.header(index).hash) for index in (0, *chain.change_indexes())]
    changes += [(block.index, block.hash) for block in newer]
    return RecoveryPlan(
        member=member,
        kind=ChangeKind.RECOVER if newcomer is None else ChangeKind.RECOVER_WITH_KEY,
        before=membership,
        last_index=last.index,
        last_term=last.term,
        last_hash=last.hash,
        last_timestamp_us=last.header.timestamp_us,
        commit_index=last.index if newer else hard_state.commit_index,
        incarnations=tuple(one for one in changes if one[1] in roster.incarnations),
        new_term=max(hard_state.term, last.term) + 1,
    )


def _survivor(membership: Membership, identity: Identity, *, is_read_replica: bool) -> Member:
    member = next((m for m in membership.members if m.public_key == identity.public_key), None)
    if member is None:
        raise RecoveryRefusedError(
            "this node is not a member of the cluster at the last block of its chain and its "
            "copies. Recover a current member instead, or restore a backup with the recovery key "
            "(docs/operate/restoring.md#from-a-backup)"
        )
    if member.public_key in membership.learners and not is_read_replica:
        raise RecoveryRefusedError(
            f"{member.name} is a learner and may lack committed blocks. A new member stays a "
            "learner until it has caught up, and an adopted node can stay a learner until its "
            "deferred verification ends. If a voter has survived, recover that voter. Otherwise "
            "add `read_replica = true` to this node's node.toml, repeat the command without --yes, "
            "and check the last block in the plan"
        )
    return member


def _check_recovery_key(roster: Roster, key: Identity, newcomer: Member) -> None:
    registered = roster.recovery_key
    if registered is None:
        raise RecoveryRefusedError("the chain has no recovery key as of its last block")
    if registered != key.public_key:
        raise RecoveryRefusedError(
            f"the chain's recovery key is {registered.hex()}, but the given key is "
            f"{key.public_key.hex()}. Use the key that was registered as of the last restored block"
        )
    try:
        roster.plan(Change(ChangeKind.RECOVER_WITH_KEY, newcomer))
    except ChangeError as error:
        raise RecoveryRefusedError(error.detail) from error


def recover(chain: Chain, identity: Identity, recovery: RecoveryPlan) -> Block:
    """Append and commit the RECOVER block in one durable save, and return the block.

    Raises:
        StorageError: the block cannot be saved.
    """
    assert chain.last_index == recovery.last_index, "the chain must not change after planning"
    raw = change_transaction(
        Change(recovery.kind, recovery.member),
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
    # The sole voter elects itself in the new term and forms a majority, so the block is committed.
    hard_state = HardState(recovery.new_term, recovery.member.public_key, block.index)
    chain.save(hard_state=hard_state, truncate_from=None, blocks=[block])
    return block


def responding_members(
    members: Sequence[Member], places: Mapping[MemberId, Collection[str]], cluster_id: bytes
) -> tuple[Member, ...]:
    """Return the members that still respond at any of their addresses in `places`."""
    addresses = sorted({place for member in members for place in places[member.public_key]})
    with ThreadPoolExecutor(MAX_PROBES) as pool:
        answers = pool.map(lambda address: _responds(address, cluster_id), addresses)
        alive = {place for place, is_there in zip(addresses, answers, strict=True) if is_there}
    return tuple(one for one in members if not alive.isdisjoint(places[one.public_key]))


def _responds(address: str, cluster_id: bytes) -> bool:
    """Return True if a node of this cluster responds over HTTP or HTTPS, even with a 401."""
    return any(_responds_over(scheme, address, cluster_id.hex()) for scheme in ("http", "https"))


def _responds_over(scheme: str, address: str, cluster_id: str) -> bool:
    try:
        # No certificate check is needed, because an impostor could only prevent a recovery.
        response = probe(scheme, address, "/api/v1/cluster", timeout_s=PROBE_TIMEOUT_S)
        if response.status == HTTPStatus.UNAUTHORIZED:
            return cluster_id in response.challenge
        return msgspec.json.decode(response.body, type=Cluster).cluster_id == cluster_id
    except OSError, msgspec.MsgspecError:
        return False
