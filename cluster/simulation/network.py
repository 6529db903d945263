"""The simulated network, which can delay, duplicate, reorder, replay and drop messages.

Without faults, each channel preserves order, as TCP does. Cuts may overlap, and a link reopens when
its last cut ends. The run's `Conditions` set the round trip and the bandwidth. In the profile
`swarm`, each fault spares some types of message, and hits other types heavily.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from bitnexus.cluster.simulation.events import EventQueue
from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, Scenario, SimulatedFault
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
NEAR: Final = 0.25
"""The share of pairs of machines whose round trip is a tenth of the run's round trip."""
EMPHASIS: Final = (0, 1, 1, 25)
"""The choices for the factor of a fault's rate for one type of message."""

type Link = tuple[int, int]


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
        self._scenario = scenario
        self._conditions = scenario.conditions
        self._one_way_us: dict[Link, int] = {}
        self._severed = scenario.stream("severed links")
        self._severed_us: dict[Link, int] = {}
        """The messages that were sent on a link up to this time no longer arrive."""
        self.is_reliable = False
        """While True, no fault affects a single message."""
        self.repeated: set[bytes] = set()
        """The messages that may have arrived more than once."""
        self.delayed: Counter[Link] = Counter()
        """The number of messages that slow links have delayed or dropped."""
        self.loses: Callable[[type], bool] = lambda _message_type: False
        """Returns True for the types of message that are all lost at the moment."""
        self._emphasis: dict[tuple[SimulatedFault, type], int] = {}
        self._message_type: type = bytes
        """The type of the message that `send` is processing."""
        self.rewrites: dict[SimulatedFault, Callable[[int, bytes], bytes | None]] = {}
        """The faults that alter a sender's message. Each returns None if it does not apply."""

    @property
    def queued_us(self) -> int:
        """The time until all messages that are in order on their connections have arrived."""
        return max(0, max(self._last_due.values(), default=0) - self._queue.now_us)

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

    def one_way_us(self, source: int, target: int) -> int:
        """Return the delay that the distance between two machines adds to a message."""
        if (source, target) not in self._one_way_us:
            random = self._scenario.stream(f"distance {sorted((source, target))}")
            divisor = 20 if random.random() < NEAR else 2
            self._one_way_us[source, target] = self._conditions.round_trip_us // divisor
        return self._one_way_us[source, target]

    def crashed(self, source: int, target: int) -> None:
        """Sometimes drop the messages that a crashed machine still has in flight to a distant peer.

        A broadcast just before the crash then reaches only some of the peers.
        """
        if self.one_way_us(source, target) and self._severed.getrandbits(1):
            self._severed_us[source, target] = self._queue.now_us

    def send(self, source: int, target: int, channel: Channel, raw: bytes, of_type: type) -> None:
        """Schedule the delivery of a message, applying the active faults."""
        self._message_type = of_type
        if (source, target) in self._cuts:
            self._trace.coverage["messages cut off"] += 1
            return
        if self.loses(of_type):
            self._trace.count_fault(self._queue.now_us, SimulatedFault.LOST_REQUEST)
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
        due_us = self._due_us((source, target, channel), late_us, len(raw))
        arrive = partial(self._arrive, source, target, raw, self._queue.now_us)
        self._queue.at(due_us, arrive)
        if self._happens(SimulatedFault.DUPLICATE):
            self.repeated.add(raw)
            again_us = due_us + int(LATE_US * self._draws[SimulatedFault.DUPLICATE].random() ** 3)
            self._queue.at(again_us, arrive)
        if SimulatedFault.REPLAY in self._rates:
            self._replay(source, target, raw)

    def _due_us(self, wire: tuple[int, int, Channel], late_us: int, size: int) -> int:
        draw = self._random.random()
        late_us += self.one_way_us(wire[0], wire[1])
        due_us = self._queue.now_us + MIN_DELAY_US + int(draw * draw * JITTER_US) + late_us
        if self._happens(SimulatedFault.DELAY):
            due_us += self._draws[SimulatedFault.DELAY].randrange(LATE_US)
        if self._happens(SimulatedFault.REORDER):
            return due_us + self._draws[SimulatedFault.REORDER].randrange(LATE_US // 10)
        due_us = max(due_us, self._last_due.get(wire, 0))
        due_us += int(size * MICROS_PER_SECOND / self._conditions.bytes_per_s)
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
            random = self._draws[SimulatedFault.REPLAY]
            old = random.choice(self._old)
            self.repeated.add(old[-1])
            delay_us = random.randrange(10 * LATE_US)
            self._queue.after(delay_us, partial(self._arrive, *old, self._queue.now_us))

    def _arrive(self, source: int, target: int, raw: bytes, sent_us: int) -> None:
        link = source, target
        if link in self._cuts:
            self._trace.coverage["messages cut off"] += 1
        elif sent_us <= self._severed_us.get(link, -1):
            self._trace.coverage["messages lost with their sender"] += 1
        else:
            self._deliver(source, target, raw)

    def _happens(self, kind: SimulatedFault) -> bool:
        if not self._rates.get(kind):
            return False
        key = kind, self._message_type
        if key not in self._emphasis:
            is_swarm = self._scenario.profile == "swarm"
            self._emphasis[key] = self._draws[kind].choice(EMPHASIS) if is_swarm else 1
        happens = self._happens_quietly(kind, self._emphasis[key])
        if happens:
            self._trace.count_fault(self._queue.now_us, kind)
        return happens

    def _happens_quietly(self, kind: SimulatedFault, factor: int = 1) -> bool:
        rate = factor * self._rates.get(kind, 0.0)
        return rate > 0.0 and not self.is_reliable and self._draws[kind].random() < rate
