"""The network and the limits that stay the same for a whole run, as a seed draws them.

Faults end, but a distant site, a slow link or a reduced limit does not.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from math import inf
from random import Random
from typing import Final

from bitnexus.cluster.simulation.limits import (
    BOOK_LIMITS,
    CACHE_LIMITS,
    OTHER_LIMITS,
    SIGNATURE_LIMITS,
    SLOWING_LIMITS,
    draw_limits,
)
from bitnexus.consensus.leadership import MAX_APPEND_BYTES
from bitnexus.node.member.mempool import QueueLimits

MAX_ROUND_TRIP_US: Final = 200_000
ROUND_TRIP_SPAN: Final = 16
"""Round trips are log-uniform from 12.5 ms, so the median is the interval of heartbeats."""
DISTANT: Final = 0.4
"""The share of runs whose machines are not in one local network."""
BYTES_PER_S: Final = (inf, inf, inf, 1e6, 2e5, 5e4)
APPEND_BYTES: Final = (MAX_APPEND_BYTES, MAX_APPEND_BYTES, 2_000, 1)
"""An append has at least one block, whatever its limit."""
SMALL_BLOCKS: Final = QueueLimits(transactions=16, block_transactions=2)
SMALL_BLOCKS_FOR_GROUPS: Final = QueueLimits(transactions=16, block_transactions=6)
"""A group must fit into one block."""
SMALL_QUEUE: Final = QueueLimits(transactions=3, size_bytes=2_000)
SHORT_OF_BYTES: Final = QueueLimits(size_bytes=2_400)
"""A queue that often has space for a payment, but not for the deposit that precedes it."""
BUSY: Final = 0.4
"""The share of the runs with accounts that send many operations, which needs large blocks."""
OTHER_SHARES: Final = (0.0, 0.3, 1.0)
"""The choices for the share of `OTHER_LIMITS` that a seed may reduce."""


@dataclass(frozen=True, slots=True)
class Conditions:
    """The defaults describe a local network and the production limits."""

    round_trip_us: int = 0
    """The round trip between distant machines, in addition to that of a local network."""
    bytes_per_s: float = inf
    """The bandwidth of each connection."""
    max_append_bytes: int = MAX_APPEND_BYTES
    queue: QueueLimits = field(default_factory=QueueLimits)
    limits: Mapping[str, int] = field(default_factory=dict)
    """The reduced constants of the production code, by name."""
    is_index_lagging: bool = False
    is_busy: bool = False
    adds_read_replicas: bool = False
    """True if new members start as read replicas, which the administrator must promote."""

    @property
    def operations_per_block(self) -> int:
        """The number of waiting operations that each block is sure to take."""
        is_reduced = self.queue != QueueLimits() or not SLOWING_LIMITS.isdisjoint(self.limits)
        return 1 if is_reduced else self.queue.block_transactions

    def describe(self) -> str:
        """Return the conditions that differ from the defaults."""
        facts = []
        if self.round_trip_us:
            facts.append(f"round trip {self.round_trip_us / 1_000:.1f} ms")
        if self.bytes_per_s < inf:
            facts.append(f"bandwidth {self.bytes_per_s / 1_000:,.0f} kB/s")
        if self.max_append_bytes == 1:
            facts.append("one block per append")
        elif self.max_append_bytes != MAX_APPEND_BYTES:
            facts.append(f"{self.max_append_bytes:,} bytes per append")
        if self.queue.block_transactions != QueueLimits().block_transactions:
            facts.append(f"{self.queue.block_transactions} transactions per block")
        if self.queue != QueueLimits():
            size = f"{self.queue.transactions:,} transactions or {self.queue.size_bytes:,} bytes"
            facts.append(f"{size} per queue")
        facts += [f"{name} = {value:,}" for name, value in self.limits.items()]
        if self.is_index_lagging:
            facts.append("a lagging index")
        if self.is_busy:
            facts.append("bursts of operations")
        if self.adds_read_replicas:
            facts.append("new members start as read replicas")
        return ", ".join(facts) or "default"


def draw_conditions(
    stream: Callable[[str], Random], workload: str, *, varies_all: bool
) -> Conditions:
    """Draw the queue and the limits of the books, and with `varies_all` everything else too."""
    queues = [QueueLimits(), QueueLimits(), SMALL_QUEUE]
    if workload != "records":
        queues.append(SHORT_OF_BYTES)
    queue = stream("world").choice(queues)
    random = stream("books")
    limits = draw_limits(BOOK_LIMITS, random) | draw_limits(SIGNATURE_LIMITS, stream("slices"))
    is_index_lagging = workload != "records" and not random.randrange(3)
    if not varies_all:
        return Conditions(queue=queue, limits=limits, is_index_lagging=is_index_lagging)
    share = random.choice(OTHER_SHARES)
    others = {names: values for names, values in OTHER_LIMITS.items() if random.random() < share}
    limits |= draw_limits(CACHE_LIMITS | others, random)
    random = stream("conditions")
    distant_us = int(MAX_ROUND_TRIP_US / ROUND_TRIP_SPAN ** random.random())
    small_blocks = SMALL_BLOCKS_FOR_GROUPS if workload in {"payments", "mixed"} else SMALL_BLOCKS
    is_busy = workload != "records" and stream("load").random() < BUSY
    if is_busy:
        queue = small_blocks = QueueLimits()
        limits = {name: value for name, value in limits.items() if name not in SLOWING_LIMITS}
    return Conditions(
        is_busy=is_busy,
        round_trip_us=distant_us if random.random() < DISTANT else 0,
        bytes_per_s=inf if is_busy else random.choice(BYTES_PER_S),
        max_append_bytes=random.choice(APPEND_BYTES),
        queue=random.choice((queue, queue, queue, small_blocks)),
        limits=limits,
        is_index_lagging=is_index_lagging and "RECENT_TRANSACTIONS" not in limits,
        adds_read_replicas=not random.randrange(3),
    )
