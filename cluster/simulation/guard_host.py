"""Runs the production guard on a simulated machine, with simulated copies of the chain.

A simulated copy is a prefix of the committed chain. Unlike a real comparison, a simulated one calls
no branch harmless, because the watch counts the loss of an empty block as a violation too.
"""

from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Final

from bitnexus.cluster.simulation.machine import Cluster, Machine
from bitnexus.node.recovery.copies.compare import proof_of
from bitnexus.node.recovery.copies.copy import (
    Ahead,
    Comparison,
    Contained,
    Empty,
    Forked,
    Point,
    Unreadable,
)
from bitnexus.node.recovery.copies.guard import Guard, Source, Standing

STEP_US: Final = 200_000
"""The longest delay between two steps of a guard, and before its first step."""
TIMEOUTS: Final = 0.5
"""The share of the comparisons with an unreadable copy that hang instead of failing."""


@dataclass(slots=True)
class SimulatedCopy:
    """A backup repository or a database, which has the committed blocks up to `end`."""

    end: int | None = None
    is_readable: bool = True


@dataclass(slots=True)
class Markers:
    """The files of a data directory that the guard reads at a start."""

    is_unconfirmed: bool = False
    is_recovered: bool = False
    used: frozenset[str] = frozenset()
    """The settings of the copies that the directory has used."""


class GuardHost:
    """The guard of one process. Create it before the machine's driver starts."""

    def __init__(
        self,
        world: Cluster,
        machine: Machine,
        markers: Markers,
        copies: dict[str, SimulatedCopy],
        random: Random,
    ) -> None:
        self._world, self._machine, self._random = world, machine, random
        self._markers, self._copies = markers, dict(copies)
        self._uncompared = set(copies)
        self._reading: set[str] = set()
        used = markers.used
        self.guard = Guard(
            machine.running,
            [Source(name, name in used, may_be_empty=name not in used) for name in copies],
            standing=Standing.UNCONFIRMED if markers.is_unconfirmed else Standing.UNSAVED,
            is_recovered=markers.is_recovered,
            has_transactions_from=lambda _first: False,  # it only selects an alarm's text
        )
        self._schedule()

    def _schedule(self) -> None:
        self._machine.later(self._random.randrange(STEP_US), self._step)

    def _step(self) -> None:
        machine, guard, raft = self._machine, self.guard, self._machine.running.raft
        assert not (self._uncompared and machine.running.blocks_sealed), (
            f"{machine.name} sealed transactions before it had compared its copies"
        )
        if self._copies:
            self._check(self._random.choice(sorted(self._copies)))
        guard.update()
        if guard.standing is Standing.UNSAVED and self._random.getrandbits(1):
            self._save_standing()
        if raft.alarm is not None and self._lacks_copied_block():
            self._world.trace.coverage["rolled-back nodes halted"] += 1
            machine.crash(raft.alarm.text)
            return
        self._world.trace.coverage["steps of a pending node"] += guard.pending_alarm is not None
        if not (guard.decision.may_seal and guard.decision.may_publish):
            self._schedule()
        machine.call(lambda _: None)  # pumps the replica, and lets the watch check it

    def _check(self, name: str) -> None:
        guard = self.guard
        if guard.needs_read(name):
            if name not in self._reading:
                self._reading.add(name)
                self._machine.running.read(partial(self._on_read, name))
            return
        if guard.is_awaited(name) or guard.standing is Standing.UNCONFIRMED:
            self._uncompared.discard(name)
            if self._copies[name].is_readable or self._random.random() >= TIMEOUTS:
                guard.compared(name, self._compare(self._copies[name]))
            else:
                guard.timed_out(name)

    def _on_read(self, name: str, _read_index: int) -> None:
        self._world.trace.coverage["reads of a node that a copy is ahead of"] += 1
        self._reading.remove(name)
        self.guard.read_applied(name)

    def _save_standing(self) -> None:
        self._world.trace.coverage["nodes confirmed"] += self._markers.is_unconfirmed
        self._markers.is_unconfirmed = self._markers.is_recovered = False
        self._world.watch.forgetful.discard(self._machine.member)
        self.guard.saved()
        self.guard.update()

    def _lacks_copied_block(self) -> bool:
        """Return True if the only voter lacks a block of a copy, which justifies its halt."""
        ends = (copy.end or 0 for copy in self._copies.values())
        is_alone = len(self._machine.running.raft.voters) == 1
        return is_alone and max(ends, default=0) > self._machine.chain.hard_state.commit_index

    def _compare(self, copy: SimulatedCopy) -> Comparison:
        chain, committed = self._machine.chain, self._world.watch.committed
        if not copy.is_readable:
            return Unreadable("an outage")
        if copy.end is None:
            return Empty()
        end, first = Point(copy.end, committed[copy.end].hash), copy.end + 1
        while chain.expected_hash(first - 1) != committed[first - 1].hash:
            first -= 1
        if first > copy.end:
            return Contained(end)
        branch = Ahead if first > chain.last_index else Forked
        return branch(first, end, proof_of(committed[first]), last_term=committed[copy.end].term)
