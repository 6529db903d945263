"""Builds a node's cluster status, alarms and metrics, and reads its applied blocks for copying."""

import asyncio
from typing import Final, Protocol

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.consensus.block import Block
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.raft import Raft
from bitnexus.node.index.process_handle import Indexer
from bitnexus.node.member.replica import Replica
from bitnexus.node.protocol.outcomes import (
    CheckpointStatus,
    ClusterStatus,
    MemberHealth,
    MemberStatus,
)
from bitnexus.node.runtime.disk.damage import DamageHandler
from bitnexus.node.runtime.monitors.clock_alarm import clock_alarm
from bitnexus.node.runtime.monitors.member_monitor import MemberMonitor
from bitnexus.storage.chain.contract import Chain
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError
lazy from bitnexus.node.runtime.copies.checkpointer import Checkpointer

CHECKPOINT_POLL_S: Final = 3.0
"""How often an idle checkpointer checks PostgreSQL."""


def cluster_status(name: str, node: str, raft: Raft, monitor: MemberMonitor) -> ClusterStatus:
    """Return the members of the cluster `name` as the member `node` sees them, without alarms."""
    health = monitor.health.by_member()
    membership = raft.log.roster.latest
    leader = next((m.name for m in membership.members if m.public_key == raft.leader), None)
    commit_index = raft.log.commit_index
    return ClusterStatus(
        cluster_id=raft.appends.cluster_id,
        incarnation=raft.log.roster.incarnation,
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
        alarms=(),
        checkpoint=None,
        verdict=monitor.health.verdict(),
        chain_format=raft.log.roster.format_at(raft.log.applied_index),
        recovery_key=raft.log.roster.recovery_key,
        transactions_per_second=tuple(monitor.throughput.rates),
        write_nodes=monitor.routing.write_nodes,
    )


def checkpoint_status(checkpointer: Checkpointer | None) -> CheckpointStatus | None:
    """Return the progress of the PostgreSQL copy, or None if the node has no such copy."""
    if checkpointer is None:
        return None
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
) -> tuple[Alarm, ...]:
    """Collect all alarms from the replica, clocks, chain, checkpointer and index."""
    checkpoint = None if checkpointer is None else checkpointer.alarm or checkpointer.table_alarm
    damage = repairs.alarm
    # An index that is waiting for a damaged block would duplicate the damage alarm.
    waits = indexer.alarm if damage is None else None
    clocks = clock_alarm(replica.raft)
    found = (replica.halt_reason, replica.no_space_alarm, clocks, damage, checkpoint, waits)
    return (*filter(None, found), *rejection_alarms(replica.raft))


def rejection_alarms(raft: Raft) -> list[Alarm]:
    """Return the alarms about blocks on whose validity the members disagree.

    If the majority has committed a block of this node, only the member that rejected it is at odds
    with the cluster, so only that member keeps its alarm. If the block was replaced, both sides
    keep their alarms, because a malicious leader would hide its alarm.
    """
    log = raft.log
    names = {member.public_key: member.name for member in raft.log.roster.latest.members}
    details = [
        f"{names.get(member, 'a former member')} rejected block {rejection.index} "
        f"of this node: {rejection.detail}"
        for member, rejection in raft.rejections.received.items()
        if rejection.index > log.commit_index or log.term_at(rejection.index) > rejection.term
    ]
    details += [
        f"this node rejected block {rejection.index} of "
        f"{names.get(leader, 'a former member')}, which was replaced: {rejection.detail}"
        for leader, rejection in raft.rejections.sent.items()
        if rejection.index <= log.commit_index and log.term_at(rejection.index) > rejection.term
    ]
    if (own := raft.rejections.unresolved) is not None:
        details.append(f"this node rejected block {own.block_index}: {own.detail}")
    return [AlarmCode.REJECTED.alarm(detail) for detail in details]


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
        timeout_s: float | None = None,
    ) -> None:
        """`timeout_s` limits `wait_committed`, so an idle checkpointer still checks its copy."""
        self._timeout_s = timeout_s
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
                if not first < error.index < beyond:
                    raise
                beyond = error.index  # return the intact blocks before the damaged block
            else:
                assert blocks, f"block {first} is applied but missing from the disk"
                return blocks
