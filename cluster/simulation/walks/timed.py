"""A walk in virtual time, with plausible delays, losses, partitions and slow saves."""

from collections.abc import Callable
from typing import Final

from bitnexus.cluster.simulation.faults import SimulatedFault
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, SECOND_US, Delays
from bitnexus.cluster.simulation.walks.walk import Walk

_MAX_BURST: Final = 40
"""More blocks than a leader may have in flight to one follower."""


class RandomDelays(Delays):
    """Random delays, losses, duplicates and slow saves."""

    def __init__(self, walk: Walk) -> None:
        super().__init__(delay_us=walk.latency_us)
        self._random = walk.random
        self._inject = walk.inject
        self._rates = {
            SimulatedFault.LOSS: self._random.choice((0.0, 0.02, 0.2)),
            SimulatedFault.DUPLICATE: self._random.choice((0.0, 0.1)),
            SimulatedFault.DELAY: self._random.choice((0.0, 0.05, 0.2)),
            SimulatedFault.DISK_STALL: self._random.choice((0.0, 0.05, 0.2)),
        }
        self.busy = self._random.choice((0.0, 0.3))

    def delays_us(self, source: str, target: str, /) -> list[int]:
        """Return zero, one or two copies, some delayed beyond the end of a term."""
        link = f"{source} to {target}"
        if self._happens(SimulatedFault.LOSS, link):
            return []
        copies = 2 if self._happens(SimulatedFault.DUPLICATE, link) else 1
        return [self._draw_delay_us(link) for _ in range(copies)]

    def save_us(self, name: str, /) -> int:
        """Return a short time, or occasionally a stall longer than an election timeout."""
        if self._happens(SimulatedFault.DISK_STALL, name):
            return self._random.randrange(900 * MILLISECOND_US)
        return self._random.randrange(100, 8 * MILLISECOND_US)

    def is_busy(self, _name: str, /) -> bool:
        return self._random.random() < self.busy

    def _draw_delay_us(self, link: str) -> int:
        if self._happens(SimulatedFault.DELAY, link):
            return self._random.randrange(1_500 * MILLISECOND_US)
        return self._random.randrange(self._delay_us // 10, self._delay_us + 5 * MILLISECOND_US)

    def _happens(self, kind: SimulatedFault, name: str) -> bool:
        happens = self._random.random() < self._rates[kind]
        if happens:
            self._inject(kind, name)
        return happens


class TimedWalk(Walk):
    """Each step lets some time pass, and then makes a request or injects a fault."""

    STEPS = 60
    SIZES = (1, 2, 3, 3, 3, 4, 5, 5)

    def __init__(self, seed: int | str, *, is_traced: bool = True) -> None:
        super().__init__(seed, is_traced=is_traced)
        self.delays = RandomDelays(self)
        self.cluster.delays = self.delays

    def weights(self) -> dict[Callable[[], None], int]:
        full_disks = self.random.choice((0, 1, 3))
        return {
            self.seal: 6,
            self.seal_many: 2,
            self.read: 6,
            self.change: self.random.choice((0, 2, 6)),
            self.transfer: self.random.choice((1, 4)),
            self.fetch: 1,
            self.poll_peers: 1,
            self.crash: 2,
            self.restart: self.random.choice((3, 8)),
            self.fill_disk: full_disks,
            self.check_disk: 2 * full_disks,
            self.break_connection: 1,
            self.cut: 2,
            self.reconnect: self.random.choice((2, 6)),
            self.rivalry: 2,
            self.step_clock: self.random.randrange(2),
        }

    def step(self) -> None:
        pause_us = self.random.choice((5, 20, 100, 600)) * MILLISECOND_US
        self.cluster.run(self.random.randrange(pause_us))
        super().step()

    def seal_many(self) -> None:
        for _ in range(self.random.randrange(_MAX_BURST)):
            self.seal()

    def cut(self) -> None:
        """Cut the network in two, or cut single links in one direction."""
        names = list(self.cluster.hosts)
        victim = self.victim() or names[0]
        if self.random.getrandbits(1):
            others = self.random.sample(names, self.random.randrange(3) % len(names))
            self.partition({victim, *others})
            return
        for _ in range(self.random.randrange(1, 4)):
            source, target = self.random.sample((victim, self.random.choice(names)), 2)
            self.inject(SimulatedFault.LINK, f"{source} to {target}")
            self.cluster.cut.add((source, target))

    def rivalry(self) -> None:
        """Isolate a leader that keeps sealing and reading while the others elect a new leader."""
        leader = self.cluster.leader
        if leader is None:
            return
        names = list(self.cluster.hosts)
        others = self.random.sample(names, self.random.randrange((len(names) + 1) // 2))
        self.partition({leader, *others})
        for _ in range(self.random.randrange(30)):
            self.cluster.run(self.random.randrange(50 * MILLISECOND_US))
            for name in self.leaders():
                self.seal()
                self.random.choice((self.seal, self.seal, self.change))()
                self.read_at(name)
        self.random.choice((self.reconnect, self.crash, self.cut))()

    def step_clock(self) -> None:
        """Set a member's wall clock up to a minute ahead or behind."""
        if name := self.victim():
            error_s = self.random.randint(-60, 60)
            self.inject(SimulatedFault.CLOCK_STEP, f"{name} is off by {error_s} s")
            self.cluster.clock_errors_us[name] = error_s * SECOND_US
