"""The simulated network, which can delay, duplicate, reorder, replay and drop messages.

Without faults, each channel preserves order, as TCP does. Cuts may overlap, and a link reopens when
its last cut ends.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.simulation.faults import SimulatedFault

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from bitnexus.cluster.simulation.events import EventQueue
    from bitnexus.cluster.simulation.faults import Scenario
    from bitnexus.cluster.simulation.record import Trace
    from bitnexus.node.member.channel import Channel

MIN_DELAY_US: Final = 100
JITTER_US: Final = 400
LATE_US: Final = 300_000
"""The maximum extra delay of a delayed message, about one election timeout."""
REMEMBERED: Final = 400
"""The number of old messages kept for replay."""

LONGEST_QUEUE_US: Final = 1_000_000
"""The longest wait on a bandwidth-limited link. Messages that would wait longer are dropped."""

Link = tuple[int, int]


@dataclass(slots=True)
class LinkSlowdown:
    links: frozenset[Link]
    delay_us: int = 0
    jitter_us: int = 0
    bytes_per_s: float | None = None
    free_us: dict[Link, int] = field(default_factory=dict)
    """When each bandwidth-limited link will have sent its queued messages."""


class Network:
    """Carries messages between numbered machines, and calls `deliver(source, target, raw)`."""

    def __init__(
        self,
        scenario: Scenario,
        queue: EventQueue,
        trace: Trace,
        *,
        deliver: Callable[[int, int, bytes], None],
    ) -> None:
        self._queue, self._trace = queue, trace
        self._deliver = deliver
        self._random = scenario.stream("network")
        self._rates = scenario.rates()
        # Each kind has its own random stream, so removing one does not affect the others.
        self._draws = {kind: scenario.stream(f"network {kind}") for kind in self._rates}
        self._cuts: Counter[Link] = Counter()
        self._hindrances: list[LinkSlowdown] = []
        self._hindered = scenario.stream("hindered links")
        self._last_due: dict[tuple[int, int, Channel], int] = {}
        self._old: deque[tuple[int, int, bytes]] = deque(maxlen=REMEMBERED)
        self.repeated = False
        self.delayed: Counter[Link] = Counter()
        """The number of messages that slow links have delayed or dropped."""
        self.rewrites: dict[SimulatedFault, Callable[[int, bytes], bytes | None]] = {}
        """The faults that alter a sender's message. Each returns None if it does not apply."""

    def calm(self) -> None:
        """End all network faults. Messages in flight still arrive."""
        self._rates = {}
        self._cuts.clear()
        self._hindrances.clear()

    def cut(self, links: Iterable[Link]) -> None:
        self._cuts.update(links)

    def heal(self, links: Iterable[Link]) -> None:
        """Undo one `cut` of each link. It is safe to call after `calm`."""
        for link in links:
            if self._cuts[link] <= 1:
                del self._cuts[link]
            else:
                self._cuts[link] -= 1

    def hinder(self, hindrance: LinkSlowdown) -> None:
        """Add delay or a bandwidth limit to the specified links."""
        self._hindrances.append(hindrance)

    def ease(self, hindrance: LinkSlowdown) -> None:
        """Undo one `hinder`. Messages in flight keep their delay."""
        if hindrance in self._hindrances:
            self._hindrances.remove(hindrance)

    def is_cut(self, source: int, target: int) -> bool:
        return (source, target) in self._cuts

    def send(self, source: int, target: int, channel: Channel, raw: bytes) -> None:
        """Schedule the delivery of a message, applying the active faults."""
        if (source, target) in self._cuts:
            self._trace.coverage["messages cut off"] += 1
            return
        if self._happens(SimulatedFault.LOSS):
            return
        for kind, rewrite in self.rewrites.items():
            if self._happens_quietly(kind) and (altered := rewrite(source, raw)) is not None:
                self._trace.count_fault(self._queue.now_us, kind)
                raw = altered
        late_us = self._late_us((source, target), len(raw)) if self._hindrances else 0
        if late_us != 0:
            self.delayed[source, target] += 1
        if late_us is None:
            self._trace.coverage["messages dropped by a full link queue"] += 1
            return
        due_us = self._due_us(source, target, channel, late_us)
        self._queue.at(due_us, partial(self._arrive, source, target, raw))
        if self._happens(SimulatedFault.DUPLICATE):
            self.repeated = True
            again_us = due_us + int(LATE_US * self._draws[SimulatedFault.DUPLICATE].random() ** 3)
            self._queue.at(again_us, partial(self._arrive, source, target, raw))
        if SimulatedFault.REPLAY in self._rates:
            self._replay(source, target, raw)

    def _due_us(self, source: int, target: int, channel: Channel, late_us: int) -> int:
        draw = self._random.random()
        due_us = self._queue.now_us + MIN_DELAY_US + int(draw * draw * JITTER_US) + late_us
        if self._happens(SimulatedFault.DELAY):
            due_us += self._draws[SimulatedFault.DELAY].randrange(LATE_US)
        wire = (source, target, channel)
        if self._happens(SimulatedFault.REORDER):
            return due_us + self._draws[SimulatedFault.REORDER].randrange(LATE_US // 10)
        due_us = max(due_us, self._last_due.get(wire, 0))
        self._last_due[wire] = due_us
        return due_us

    def _late_us(self, link: Link, size: int) -> int | None:
        """Return the delay that slow links add to a message, or None if their queue is full."""
        late_us = 0
        for each in self._hindrances:
            if link not in each.links:
                continue
            late_us += each.delay_us + int(self._hindered.random() * each.jitter_us)
            if each.bytes_per_s is not None:
                now_us = self._queue.now_us
                free_us = max(now_us, each.free_us.get(link, 0))
                if free_us - now_us > LONGEST_QUEUE_US:
                    return None
                each.free_us[link] = free_us + int(size / each.bytes_per_s * 1_000_000)
                late_us += each.free_us[link] - now_us
        return late_us

    def _replay(self, source: int, target: int, raw: bytes) -> None:
        """Remember this message, and sometimes deliver an old message again."""
        self._old.append((source, target, raw))
        if self._happens(SimulatedFault.REPLAY):
            self.repeated = True
            random = self._draws[SimulatedFault.REPLAY]
            old = random.choice(self._old)
            delay_us = random.randrange(10 * LATE_US)
            self._queue.after(delay_us, partial(self._arrive, *old))

    def _arrive(self, source: int, target: int, raw: bytes) -> None:
        if (source, target) in self._cuts:
            self._trace.coverage["messages cut off"] += 1
        else:
            self._deliver(source, target, raw)

    def _happens(self, kind: SimulatedFault) -> bool:
        happens = self._happens_quietly(kind)
        if happens:
            self._trace.count_fault(self._queue.now_us, kind)
        return happens

    def _happens_quietly(self, kind: SimulatedFault) -> bool:
        rate = self._rates.get(kind, 0.0)
        return rate > 0.0 and self._draws[kind].random() < rate
