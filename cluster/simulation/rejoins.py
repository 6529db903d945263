"""A simulated operator that runs `bitnexus node rejoin` only in the documented cases.

A node accepts only the keys that its own chain names. If it refuses a member for `ALARM_S`, that
member's alarm names the command (see `node.peers.refusals`). The manual also prescribes the command
for a node that reaches no member because all of them have moved. The operator does nothing else for
a node that has missed a change, so any other stall is a violation.
"""

from typing import Final

from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND
from bitnexus.cluster.simulation.machine import Cluster, Machine
from bitnexus.node.runtime.monitors.cluster_health import ALARM_S

POLL_US: Final = 250_000
REJOIN_S: Final = int(ALARM_S) + 1
"""The longest time from the start of an alarm's cause to the operator's action."""


class Rejoins:
    def __init__(self, world: Cluster) -> None:
        self.count = 0
        self.is_healed = False
        self._world = world
        self._since_us: dict[int, int] = {}
        """When each machine began to need a new member list."""

    def poll(self) -> None:
        """Act on the alarms that are due, and schedule the next poll."""
        now_us = self._world.queue.now_us
        for machine in self._world.machines:
            source = self.source_for(machine)
            if source is None:
                self._since_us.pop(machine.number, None)
                continue
            since_us = self._since_us.setdefault(machine.number, now_us)
            if now_us - since_us >= ALARM_S * MICROS_PER_SECOND:
                del self._since_us[machine.number]
                self._rejoin(machine, source)
        self._world.queue.after(POLL_US, self.poll)

    def source_for(self, machine: Machine) -> Machine | None:
        """Return the member whose member list `machine` needs, or None.

        After healing, a node that reaches any member must fetch the change without an operator.
        """
        if machine.replica is None or machine.replica.raft.removed_at is not None:
            return None
        is_lost = not self.reaches_member(machine)
        if self.is_healed and not is_lost:
            return None
        sources = [
            other
            for other in self._world.machines
            if (
                other.member not in machine.peers
                or (is_lost and machine.peers[other.member] != other.listens_at)
            )
            and self._dials(other, machine)
        ]
        return max(sources, key=lambda other: other.running.raft.log.commit_index, default=None)

    def reaches_member(self, machine: Machine) -> bool:
        """Return whether a machine has the current address of a member that still has its disk."""
        members = self._world.watch.members
        return any(
            machine.peers.get(member.public_key) == member.peer
            for member in members.present.members
            if member.public_key not in members.dead
        )

    def _dials(self, other: Machine, machine: Machine) -> bool:
        """Return whether `other` is a running member whose connections arrive at `machine`."""
        world = self._world
        return (
            other.replica is not None
            and other.member in world.watch.members.present.keys
            and machine.member in other.replica.raft.log.roster.latest.keys
            and other.peers.get(machine.member) == machine.listens_at
            and not world.network.is_cut(other.number, machine.number)
        )

    def _rejoin(self, machine: Machine, source: Machine) -> None:
        log = source.running.raft.log
        self.count += 1
        self._world.trace.coverage["nodes that needed `node rejoin`"] += 1
        seeds = {member.public_key: member for member in log.roster.latest.members}
        machine.invite(seeds, log.commit_index)
        machine.crash(f"the operator runs `node rejoin` with the URL of {source.name}")
        machine.start()
