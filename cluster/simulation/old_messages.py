"""Delivers the messages of a node's previous process again after a restart.

A restarted node numbers its requests from the start, unless it takes care not to. An old reply is
most likely to be mistaken for a new reply at the same position. The nth old message of a kind from
a peer therefore arrives just before the nth new message of that kind.
"""

from typing import Final

from bitnexus.cluster.simulation.faults import SimulatedFault
from bitnexus.cluster.simulation.machine import Cluster, Machine
from bitnexus.consensus.messages import BlocksRequest, MemberId, RepairRequest, decode_message

type Received = dict[tuple[MemberId, type], list[bytes]]

REMEMBERED: Final = 8
"""The number of a process's first messages that are kept, for each peer and kind."""
_DISPLACING: Final = BlocksRequest, RepairRequest
"""An old request of these kinds can make a member drop the new request, even after the healing."""


class OldMessages:
    def __init__(self, world: Cluster) -> None:
        self._world = world
        self._rate = world.scenario.rates().get(SimulatedFault.OLD_MESSAGES, 0.0)
        self._random = world.scenario.stream(f"network {SimulatedFault.OLD_MESSAGES}")
        self._new: dict[MemberId, Received] = {}
        self._old: dict[MemberId, Received] = {}

    def booted(self, machine: Machine) -> None:
        """Decide whether a new process receives the messages of earlier processes."""
        received = self._new.pop(machine.member, {})
        old = self._old.pop(machine.member, {})
        if self._random.random() < self._rate:
            self._old[machine.member] = old | received

    def deliver_before(self, machine: Machine, source: MemberId, raw: bytes) -> None:
        """Remember a message that is about to arrive, and deliver its old counterpart."""
        if not self._rate or machine.replica is None:
            return
        kind = type(decode_message(raw))
        new = self._new.setdefault(machine.member, {}).setdefault((source, kind), [])
        if len(new) < REMEMBERED and kind not in _DISPLACING:
            new.append(raw)
        if old := self._old.get(machine.member, {}).get((source, kind)):
            self._world.trace.count_fault(self._world.queue.now_us, SimulatedFault.OLD_MESSAGES)
            self._world.network.repeated.add(source + machine.member + old[0])
            machine.receive(source, old.pop(0))
