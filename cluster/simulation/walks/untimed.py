"""A walk through the cluster's possible next events, without realistic timing.

At any moment, the walk may deliver, duplicate or lose any message, finish or refuse any save, crash
any member or fire any timeout. Elections follow each other so closely that logs conflict
repeatedly, as in figure 8 of the Raft paper, while the membership changes too.
"""

from collections.abc import Callable
from typing import ClassVar, Final

from bitnexus.cluster.simulation.faults import SimulatedFault
from bitnexus.cluster.simulation.walks.chains import member_id
from bitnexus.cluster.simulation.walks.walk import Walk

_MAX_IN_FLIGHT: Final = 40
_MAX_ROUNDS: Final = 8
_SAVES_PER_ROUND: Final = 0.8
"""The probability that a member's save finishes in one round."""


class UntimedWalk(Walk):
    STEPS = 400
    SIZES: ClassVar[tuple[int, ...]] = (3, 3, 4, 5)

    def weights(self) -> dict[Callable[[], None], int]:
        random = self.random
        full_disks = random.choice((0, 0, 1, 2))
        return {
            self.deliver: 30,
            self.finish_save: random.choice((4, 12)),
            self.tick: random.choice((2, 5, 10)),
            self.campaign: random.choice((1, 2, 4)),
            self.elect: random.choice((0, 3, 8)),
            self.exchange: random.choice((2, 6)),
            self.seal_some: 4,
            self.read: 3,
            self.change: random.choice((0, 2, 6)),
            self.transfer: 1,
            self.fetch: 3,
            self.poll_peers: random.randrange(2),
            self.duplicate: random.randrange(4),
            self.lose: random.randrange(8),
            self.shorten: random.randrange(4),
            self.crash: random.randrange(2),
            self.restart: 3,
            self.fill_disk: full_disks,
            self.check_disk: 3 * full_disks,
            self.break_connection: random.randrange(2),
        }

    def step(self) -> None:
        super().step()
        while len(self.cluster.bag) > _MAX_IN_FLIGHT:
            self.lose()

    def deliver(self) -> None:
        if self.cluster.bag:
            self.cluster.deliver_one(self.random.choice(self.cluster.bag))

    def duplicate(self) -> None:
        """Deliver a random message and keep a copy."""
        if self.cluster.bag:
            self.inject(SimulatedFault.DUPLICATE, "the next message stays in flight")
            self.cluster.deliver_one(self.random.choice(self.cluster.bag), keep=True)

    def lose(self) -> None:
        if self.cluster.bag:
            self.inject(SimulatedFault.LOSS, "the next message")
            envelope = self.cluster.bag.pop(self.random.randrange(len(self.cluster.bag)))
            self.cluster.note_message(envelope, "✗")

    def finish_save(self) -> None:
        saving = [name for name, host in self.cluster.hosts.items() if host.save is not None]
        if saving:
            self.cluster.finish_save(self.random.choice(saving))

    def tick(self) -> None:
        """Advance a random member's clock, possibly past its timeouts."""
        if self.cluster.up:
            self.cluster.now_us += self.random.randrange(4) * self.cluster.config.idle_heartbeat_us
            self.cluster.tick(self.random.choice(self.cluster.up))

    def campaign(self) -> None:
        """Fire a random member's election timeout, and let it exchange messages."""
        if self.cluster.up:
            name = self.random.choice(self.cluster.up)
            self.cluster.now_us += self.cluster.config.election_max_us
            self.cluster.tick(name)
            self.exchange(name)

    def elect(self) -> None:
        self.elect_among(self.cluster.up)

    def elect_among(self, members: list[str]) -> None:
        """Let one of these members campaign among a bare majority, and stop as soon as it leads.

        The new leader's blocks then reach only some members, so the logs diverge.
        """
        cluster = self.cluster
        if not members:
            return
        name = self.random.choice(members)
        voters = cluster[name].voters
        others = [other for other in members if other != name and member_id(other) in voters]
        names = [name, *self.random.sample(others, min(len(others), len(voters) // 2))]
        cluster.now_us += cluster.config.election_max_us
        for other in names:
            cluster.advance(other)
        cluster.tick(name)
        for _ in range(_MAX_ROUNDS):
            if cluster[name].may_propose:
                for _ in range(self.random.randrange(4)):
                    self.write_at(name)
                return
            self._run_round(names)

    def exchange(self, *included: str) -> None:
        """Let a random subset of the members exchange messages for a few rounds."""
        up = self.cluster.up
        names = {*included, *self.random.sample(up, self.random.randint(0, len(up)))}
        self.run_rounds(sorted(names))

    def run_rounds(self, names: list[str]) -> None:
        """Let these members exchange messages for a random number of rounds."""
        for name in names:
            self.cluster.advance(name)  # so that no member sticks to a silent leader
        for _ in range(self.random.randrange(_MAX_ROUNDS)):
            self._run_round(names)

    def _run_round(self, names: list[str]) -> None:
        """Finish most saves of these members, and deliver the messages between them."""
        cluster = self.cluster
        for name in names:
            if cluster.hosts[name].save and self.random.random() < _SAVES_PER_ROUND:
                cluster.finish_save(name)
        for envelope in list(cluster.bag):
            if envelope.source in names and envelope.target in names:
                cluster.deliver_one(envelope)

    def seal_some(self) -> None:
        for _ in range(self.random.randint(1, 3)):
            self.seal()
