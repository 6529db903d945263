"""Builds a node's cluster status, alarms and metrics, and reads its applied blocks for copying."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING, Final, Protocol

from bitnexus.node.protocol.outcomes import (
    CheckpointStatus,
    ClusterStatus,
    MemberState,
    MemberStatus,
)
from bitnexus.node.runtime.monitors.clock_alarm import clock_alarm
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.consensus.block import Block
    from bitnexus.consensus.membership.members import Member
    from bitnexus.consensus.raft import Raft
    from bitnexus.node.index.process_handle import Indexer
    from bitnexus.node.index.scrubber import ScrubPass
    from bitnexus.node.member.replica import Replica
    from bitnexus.node.peers.transport import TransportCounters
    from bitnexus.node.protocol.outcomes import BackupStatus, MemberHealth
    from bitnexus.node.runtime.checkpointer import Checkpointer
    from bitnexus.node.runtime.damage import DamageHandler
    from bitnexus.node.runtime.loop import MemberLoop
    from bitnexus.node.runtime.monitors.members_watch import MemberMonitor
    from bitnexus.storage.chain.contract import Chain

CHECKPOINT_POLL_S: Final = 3.0
"""How often an idle checkpointer checks PostgreSQL."""


def cluster_status(
    name: str,
    node: str,
    raft: Raft,
    *,
    cluster_id: bytes,
    incarnation: bytes,
    alarms: tuple[str, ...],
    checkpointer: Checkpointer | None,
    watch: MemberMonitor,
    backup: BackupStatus | None,
) -> ClusterStatus:
    """Return the status of the cluster `name` from the viewpoint of the member `node`."""
    health = watch.health()
    membership = raft.log.roster.latest
    leader = next((m.name for m in membership.members if m.public_key == raft.leader), None)
    commit_index = raft.log.commit_index
    return ClusterStatus(
        cluster_id=cluster_id,
        incarnation=incarnation,
        name=name,
        node=node,
        role=raft.role.value,
        leader=leader,
        term=raft.term,
        last_index=raft.log.last_index,
        commit_index=commit_index,
        applied_index=raft.log.applied_index,
        catching_up_to=raft.fetch_through if raft.fetch_through > commit_index else None,
        members=tuple(
            _member_status(member, raft, health.get(member.public_key))
            for member in membership.members
        ),
        alarms=alarms,
        checkpoint=None if checkpointer is None else _checkpoint_status(checkpointer),
        verdict=watch.verdict(),
        chain_format=raft.log.roster.format_at(raft.log.applied_index),
        recovery_key=raft.log.roster.recovery_key,
        transactions_per_second=watch.transactions_per_second,
        backup=backup,
        write_nodes=watch.write_nodes,
    )


def _checkpoint_status(checkpointer: Checkpointer) -> CheckpointStatus:
    return CheckpointStatus(
        index=checkpointer.checkpointed_index,
        lag_blocks=checkpointer.lag,
        rows_per_second=checkpointer.rows_per_second,
        last_error=checkpointer.last_error,
    )


def _member_status(member: Member, raft: Raft, health: MemberHealth | None) -> MemberStatus:
    match_index = None
    if raft.leadership is not None:
        progress = raft.leadership.followers.get(member.public_key)
        match_index = progress.match_index if progress else raft.log.saved_index
    if member.public_key in raft.log.roster.latest.learners:
        role = "learner"
    else:
        role = "leader" if member.public_key == raft.leader else "follower"
    return MemberStatus(member, role, match_index, health)


def alarms_of(
    replica: Replica, repairs: DamageHandler, indexer: Indexer, checkpointer: Checkpointer | None
) -> tuple[str, ...]:
    """Collect all alarms from the replica, clocks, chain, checkpointer and index."""
    checkpoint = None if checkpointer is None else checkpointer.alarm
    damage = repairs.alarm
    # An index that is waiting for a damaged block would duplicate the damage alarm.
    waits = indexer.wait_reason if damage is None else None
    clocks = clock_alarm(replica.raft)
    found = (replica.halt_reason, replica.no_space_reason, clocks, damage, checkpoint, waits)
    return (*filter(None, found), *_rejection_alarms(replica.raft))


def _rejection_alarms(raft: Raft) -> list[str]:
    """Return the alarms about blocks on whose validity the members disagree.

    If the majority has committed a block of this node, only the member that rejected it is at odds
    with the cluster, so only that member keeps its alarm. If the block was replaced, both sides
    keep their alarms, because a malicious leader would hide its alarm.
    """
    log = raft.log
    names = {member.public_key: member.name for member in raft.log.roster.latest.members}
    alarms = [
        f"REJECTED: {names.get(member, 'a former member')} rejected block {rejection.index} "
        f"of this node: {rejection.detail}"
        for member, rejection in raft.rejections.received.items()
        if rejection.index > log.commit_index or log.term_at(rejection.index) > rejection.term
    ]
    alarms += [
        f"REJECTED: this node rejected block {rejection.index} of "
        f"{names.get(leader, 'a former member')}, which was replaced: {rejection.detail}"
        for leader, rejection in raft.rejections.sent.items()
        if rejection.index <= log.commit_index and log.term_at(rejection.index) > rejection.term
    ]
    if (own := raft.rejections.unresolved) is not None:
        alarms.append(f"REJECTED: this node rejected block {own.block_index}: {own.detail}")
    return alarms


def members_metrics(watch: MemberMonitor) -> dict[str, int]:
    """Return the gauges of member health by metric name."""
    states = Counter(health.state for health in watch.health().values())
    return {
        "members_silent": states[MemberState.SILENT],
        "members_behind": states[MemberState.BEHIND],
        "leaderless_s": watch.leaderless_s,
    }


def node_metrics(
    replica: Replica, loop: MemberLoop, transport: TransportCounters
) -> dict[str, int]:
    """Return the counters and gauges of a running member by metric name.

    Each call resets `loop_stall_worst_us`, so that metric supports only one scraper.
    """
    raft = replica.raft
    return {
        "term": raft.term,
        "is_leader": int(raft.leadership is not None),
        "quorum_losses_total": raft.quorum_losses,
        "chain_format": replica.format_switch.applied_format,
        "blocks_rejected": len(_rejection_alarms(raft)),
        "last_index": raft.log.last_index,
        "commit_index": raft.log.commit_index,
        "applied_index": replica.applied_index,
        "transactions_applied_total": replica.transactions_applied,
        "operations_accepted_total": replica.books.applied_operations["accepted"],
        "operations_declined_total": replica.books.applied_operations["declined"],
        "blocks_sealed_total": replica.blocks_sealed,
        "transactions_queued": replica.load.queued,
        "transactions_waiting": replica.load.waiting,
        "expected_wait_us": loop.wait_us,
        "peer_messages_dropped_total": (raft.dropped + replica.dropped + loop.dropped).total(),
        "disk_free_bytes": loop.free_bytes,
        "disk_full": int(raft.is_disk_full),
        "clocks_wrong": len(raft.wrong_clocks),
        "saves_refused_total": replica.saves_refused,
        "blocks_damaged": len(replica.block_repair.damaged),
        "blocks_damaged_total": replica.block_repair.found,
        "blocks_repaired_total": replica.block_repair.repaired,
        "loop_stall_worst_us": loop.take_worst_stall_us(),
        "peer_messages_sent_total": transport.sent,
        "peer_bytes_sent_total": transport.sent_bytes,
        "peers_unusable_total": transport.unusable,
    }


def scrub_metrics(scrubbed: ScrubPass, rows_repaired: int) -> dict[str, int]:
    """Return the scrubber's counters and gauges by metric name."""
    return {
        "scrub_next_index": scrubbed.next_index,
        "scrub_blocks_total": scrubbed.checked,
        "scrub_passes_total": scrubbed.passes,
        "derived_rows_repaired_total": rows_repaired,
    }


def checkpoint_metrics(checkpointer: Checkpointer | None) -> dict[str, int]:
    """Return the checkpointer's counters and gauges by metric name."""
    if checkpointer is None:
        return {"checkpointed_index": -1}
    return {
        "checkpointed_index": checkpointer.checkpointed_index,
        "checkpoint_lag_blocks": checkpointer.lag,
        "checkpoint_rows_total": checkpointer.rows,
        "checkpoint_rows_per_second": checkpointer.rows_per_second,
        "checkpoint_errors_total": checkpointer.errors,
        "checkpoint_failing": int(checkpointer.last_error is not None),
    }


class Applied(Protocol):
    """A source of a member's applied index."""

    @property
    def applied_index(self) -> int:
        """The index of the last applied block."""
        ...

    async def wait_applied(self, beyond: int) -> int:
        """Wait until the applied index exceeds `beyond`, and return it."""
        ...


class AppliedBlocks:
    """Reads this node's applied blocks on a worker thread, for example for the checkpointer."""

    def __init__(
        self,
        applied: Applied,
        chain: Chain,
        *,
        on_damage: Callable[[DamagedBlockError], None] = lambda _error: None,
        timeout_s: float | None = None,
    ) -> None:
        """`on_damage` is called for each damaged block that a read finds.

        `timeout_s` limits `wait_committed`, so that an idle checkpointer still checks its database.
        """
        self._timeout_s = timeout_s
        self._on_damage = on_damage
        self._applied = applied
        self._chain = chain

    @property
    def commit_index(self) -> int:
        """The last applied index."""
        return self._applied.applied_index

    async def wait_committed(self, beyond: int) -> int:
        """Wait until the applied index exceeds `beyond` or the timeout expires, and return it."""
        if self._timeout_s is None:
            return await self._applied.wait_applied(beyond)
        try:
            async with asyncio.timeout(self._timeout_s):
                return await self._applied.wait_applied(beyond)
        except TimeoutError:
            return self.commit_index

    async def committed_blocks(
        self, first: int, max_bytes: int, *, check_signatures: bool = True
    ) -> list[Block]:
        """Return applied blocks from `first`, up to about `max_bytes` but at least one block.

        The result ends before the first damaged block. Hashes bind the blocks to the head, so a
        caller that does not expose signatures need not check them.

        Raises:
            BlockNotFoundError: block `first` is not applied.
            DamagedBlockError: block `first` is damaged on this disk.
        """
        read = self._chain.blocks if check_signatures else self._chain.blocks_for_members
        beyond = self.commit_index + 1
        if first >= beyond:
            raise BlockNotFoundError(first, self.commit_index)
        while True:
            try:
                blocks = await asyncio.to_thread(
                    read, first, max_blocks=beyond - first, max_bytes=max_bytes
                )
            except DamagedBlockError as error:
                self._on_damage(error)
                if not first < error.index < beyond:
                    raise
                beyond = error.index  # return the intact blocks before the damaged block
            else:
                assert blocks, f"block {first} is applied but missing from the disk"
                return blocks
