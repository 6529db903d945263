"""The cluster of a walk, and the requests and faults that all walks choose from."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from random import Random
from typing import ClassVar, Final

import msgspec

from bitnexus.cluster.simulation.faults import SimulatedFault
from bitnexus.cluster.simulation.walks.chains import NAMES, name_of, transaction
from bitnexus.cluster.simulation.walks.cluster import RaftCluster
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, Delays
from bitnexus.cluster.simulation.walks.host import Space
from bitnexus.cluster.simulation.walks.watch import Watch
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.log import WINDOW_BLOCKS
from bitnexus.consensus.membership.changes import ChangeError, ChangeKind
from bitnexus.consensus.messages import Append, BlocksReply, encode_message
from bitnexus.consensus.ready import Role

_SPARES: Final = 3
_CHANGES: Final = (ChangeKind.ADD, ChangeKind.PROMOTE, ChangeKind.REMOVE)
_JOINS: Final = 0.9
"""The probability that a new member's machine starts at once."""
_READ_REPLICAS: Final = 0.3
_LATENCIES_MS: Final = (1, 1, 7, 17, 47)
"""The one-way delays. No round trip equals a heartbeat interval, or replies would preempt ticks."""


class Walk:
    """One seeded cluster. A subclass defines `actions` and `step`, which runs some of them."""

    STEPS: ClassVar[int]
    SIZES: ClassVar[tuple[int, ...]]
    BARE_MAJORITIES: ClassVar[float] = 0.5
    """The share of the walks after which a bare majority must serve first."""

    def __init__(self, seed: int | str, *, is_traced: bool = True) -> None:
        self.random = Random(seed)
        self.faults: set[SimulatedFault] = set()
        """The kinds of fault that the walk has injected."""
        self.latency_us = self.random.choice(_LATENCIES_MS) * MILLISECOND_US
        size = self.random.choice(self.SIZES)
        delays = Delays(delay_us=self.latency_us)
        self.cluster = RaftCluster(size, seed=seed, config=RaftConfig(), delays=delays)
        self.cluster.is_traced = is_traced
        self.cluster.window_blocks = self.random.choice((WINDOW_BLOCKS, 8, 2))
        self.cluster.on_step = Watch(self.cluster).check
        self._transactions = 0
        self._changes = [*_CHANGES, *[self.random.choice(_CHANGES)] * len(_CHANGES)]
        self._actions = [action for action, weight in self.weights().items() for _ in range(weight)]

    def weights(self) -> dict[Callable[[], None], int]:
        """Draw the relative frequency of each action in this walk."""
        raise NotImplementedError

    def begin(self) -> None:
        """Start the initial members."""
        for name in NAMES[: self.cluster.size]:
            self.cluster.add(name)

    def step(self) -> None:
        self.random.choice(self._actions)()

    def run(self, steps: Iterable[int]) -> None:
        """Start the members and run these steps.

        Each step has its own random stream, so a minimized walk can omit any step.
        """
        first_stream = self.random.getrandbits(62)
        self.begin()
        for number in steps:
            self.random.seed(first_stream + number)
            self.step()
        self.random.seed(first_stream + self.STEPS)

    def freeze(self) -> None:
        """Lose the messages in flight and restart some members, so that the logs stay as they are.

        A late message, or a leader that survives, would otherwise repair a rare state.
        """
        self.inject(SimulatedFault.LOSS, "all messages in flight")
        self.cluster.bag.clear()
        for _ in range(self.random.randrange(len(self.cluster.hosts) + 1)):
            self.crash()

    def inject(self, kind: SimulatedFault, text: str) -> None:
        """Record a fault, and add it to the trace."""
        self.faults.add(kind)
        self.cluster.note(f"FAULT {kind}: {text}")

    def victim(self) -> str | None:
        """Return a random running member, with a bias towards the leader."""
        leader = self.cluster.leader
        if leader is not None and self.random.getrandbits(1):
            return leader
        return self._choose(self.cluster.up)

    def leaders(self) -> list[str]:
        """Return the members that act as leaders, even if they are already deposed."""
        return [name for name in self.cluster.up if self.cluster.role(name) is Role.LEADER]

    def _choose(self, names: list[str]) -> str | None:
        return self.random.choice(names) if names else None

    # Requests

    def seal(self) -> None:
        """Let a random leader seal a block."""
        name = self._choose(self.leaders())
        if name is not None and self.cluster[name].may_propose:
            self.write_at(name)

    def write_at(self, name: str) -> int:
        """Let a leader seal a new transaction, and return the index of its block."""
        self._transactions += 1
        size_bytes = self.random.choice((10, 10, 10, 5_000))
        written = transaction(self._transactions, size_bytes=size_bytes)
        return self.cluster.propose(name, written).index

    def read(self) -> None:
        if name := self.victim():
            self.read_at(name)

    def read_at(self, name: str) -> int:
        """Request a read, and return its token. Tokens start over when a member restarts."""
        token = len(self.cluster.hosts[name].read_floors) + 1
        self.cluster.note(f"{name} requests read {token}")
        self.cluster.read(name, token)
        return token

    def change(self) -> None:
        """Let a random leader attempt a random change, and usually start the new machine."""
        cluster = self.cluster
        leader = self._choose(self.leaders())
        if leader is None:
            return
        membership = cluster[leader].log.roster.latest
        members = sorted(map(name_of, membership.keys))
        spares = [name for name in NAMES[cluster.size :][:_SPARES] if name not in members]
        subjects = {
            ChangeKind.ADD: spares,
            ChangeKind.PROMOTE: sorted(map(name_of, membership.learners)),
            ChangeKind.REMOVE: self.random.choice((members, [leader])),
        }
        kind = self.random.choice(self._changes)
        # Without a fitting subject, the leader must refuse the change.
        subject = self.random.choice(subjects[kind] or members)
        try:
            cluster.change(leader, kind, subject)
        except ChangeError:
            return
        self.inject(SimulatedFault.MEMBER_CHANGE, f"{kind} {subject}")
        if (
            kind is ChangeKind.ADD
            and subject not in cluster.hosts
            and self.random.random() < _JOINS
        ):
            cluster.join(subject, is_read_replica=self.random.random() < _READ_REPLICAS)

    def transfer(self) -> None:
        """Let a random leader transfer to a random member, or to the most up-to-date member."""
        if leader := self._choose(self.leaders()):
            target = self.random.choice((None, self._choose(list(self.cluster.hosts))))
            with suppress(ChangeError):
                self.cluster.transfer(leader, target)
                self.inject(SimulatedFault.TRANSFER, leader)

    def fetch(self) -> None:
        """Let a member request committed blocks. The reply travels like any other message."""
        name = self._choose(self.cluster.up)
        source = self._choose(self.cluster.up)
        if name and source and (reply := self.cluster.serve(name, source)):
            self.cluster.send(source, name, reply)

    def poll_peers(self) -> None:
        """Let the members without a leader fetch committed blocks at once."""
        for name in self.cluster.up:
            if self.cluster[name].leader is None:
                self.cluster.poll_peers(name)

    # Faults

    def crash(self) -> None:
        """Crash a member, before or after its save in flight becomes durable."""
        if name := self.victim():
            self.inject(SimulatedFault.CRASH_ONE, name)
            self.random.choice((self.cluster.crash, self.cluster.crash_after_save))(name)

    def restart(self) -> None:
        if name := self._choose(sorted(self.cluster.hosts.keys() - self.cluster.up)):
            self.start(name)

    def start(self, name: str) -> None:
        """Start a member with any applied index that it may have made durable."""
        host = self.cluster.hosts[name]
        applied_index = self.random.randint(host.start_applied, host.applied_index)
        self.cluster.start(name, applied_index=applied_index)

    def fill_disk(self) -> None:
        """Fill a member's disk. The member finds out from a refused save or a disk check."""
        if name := self.victim():
            self.inject(SimulatedFault.FULL_DISK, name)
            self.set_space(name, self.random.choice((Space.RESERVE, Space.RESERVE, Space.NONE)))

    def check_disk(self) -> None:
        """Run the disk check of a member that lacks space, usually after freeing the space."""
        cluster = self.cluster
        full = [name for name in cluster.up if cluster.hosts[name].space is not Space.AMPLE]
        if name := self._choose(full):
            self.set_space(name, self.random.choice((Space.AMPLE, Space.AMPLE, Space.RESERVE)))
            cluster.note(f"{name} checks its disk")
            cluster.check_disk(name)

    def set_space(self, name: str, space: Space) -> None:
        self.cluster.hosts[name].space = space
        self.cluster.note(f"{name}'s disk has {space}")

    def shorten(self) -> None:
        """Drop the last blocks of a message in flight, as a smaller size limit would."""
        for envelope in self.random.sample(self.cluster.bag, len(self.cluster.bag)):
            message = envelope.message
            if isinstance(message, Append | BlocksReply) and len(message.blocks) > 1:
                self.inject(SimulatedFault.SHORT_APPEND, f"{envelope.source} to {envelope.target}")
                blocks = message.blocks[: self.random.randrange(1, len(message.blocks))]
                envelope.raw = encode_message(msgspec.structs.replace(message, blocks=blocks))
                return

    def break_connection(self) -> None:
        """Report a broken connection to a member, whether or not the connection is broken."""
        name = self._choose(self.cluster.up)
        peer = self.victim()
        if name and peer:
            self.cluster.note(f"{name} loses its connection to {peer}")
            self.cluster.unreachable(name, peer)

    def partition(self, side: set[str]) -> None:
        """Cut all links between `side` and the other members, and restore all other links."""
        names = self.cluster.hosts
        self.inject(SimulatedFault.PARTITION, f"{' '.join(sorted(side))} from the others")
        self.cluster.cut = {
            (source, target)
            for source in names
            for target in names
            if (source in side) != (target in side)
        }

    def reconnect(self) -> None:
        if self.cluster.cut:
            self.cluster.note("the network is restored")
            self.cluster.cut.clear()
