"""Real replicas and drivers in virtual time, on a network with delay, loss and one slow link.

Each pair of members has two connections in each direction, which deliver in order. The connections
of the `far` member share its link, and take turns in chunks, as TCP connections do. A member sends
only to the addresses in its own chain, and accepts only the peers that this chain names.

Earlier releases run this file too, so it uses only names that 0.10.0 has.
"""

import heapq
from collections import deque
from dataclasses import dataclass
from functools import partial
from itertools import count
from random import Random

from nacl.signing import SigningKey

from bitnexus.consensus.block import Block, Sealer
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.membership.members import Genesis, Member, genesis_block
from bitnexus.consensus.messages import Heartbeat, HeartbeatReply, encode_message
from bitnexus.consensus.raft import Raft
from bitnexus.node.member.admission import Admission
from bitnexus.node.member.catchup import serve
from bitnexus.node.member.channel import Channel
from bitnexus.node.member.driver import Driver
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.member.replica import Replica
from bitnexus.node.protocol.outcomes import Wait
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.index.recent import Lookup, RecentIndex
from tests.node.replica_network import GENESIS_US, EmptyIndex, transaction

MILLISECOND_US = 1_000
SECOND_US = 1_000_000
CHUNK_BYTES = 32 << 10
QUEUED_MESSAGES = 64
"""Like a real bulk channel, a connection drops the messages beyond this number."""
QUEUE_TRANSACTIONS = 200
LIMIT_US = 600 * SECOND_US
"""Work that takes longer counts as never ending."""


@dataclass(frozen=True)
class Conditions:
    """The size of a cluster and the quality of its network."""

    members: int
    round_trip_ms: int
    bytes_per_s: int
    loss: float


@dataclass
class Event:
    """A scheduled callback."""

    callback: object

    def cancel(self):
        self.callback = None


class Link:
    """One direction of the slow link."""

    def __init__(self, network):
        self._network = network
        self._connections = {}

    def send(self, connection, size_bytes, on_sent):
        is_idle = not self._connections
        queue = self._connections.setdefault(connection, deque())
        if len(queue) < QUEUED_MESSAGES:
            queue.append((size_bytes, on_sent))
        if is_idle:
            self._start_chunk()

    def _start_chunk(self):
        connection, queue = next(iter(self._connections.items()))
        chunk_bytes = min(queue[0][0], CHUNK_BYTES)
        duration_us = chunk_bytes * SECOND_US // self._network.conditions.bytes_per_s
        self._network.after(duration_us, partial(self._end_chunk, connection))

    def _end_chunk(self, connection):
        queue = self._connections.pop(connection)
        size_bytes, on_sent = queue.popleft()
        if size_bytes > CHUNK_BYTES:
            queue.appendleft((size_bytes - CHUNK_BYTES, on_sent))
        else:
            on_sent()
        if queue:
            self._connections[connection] = queue
        if self._connections:
            self._start_chunk()


class Machine:
    """A member's disk, and the `Host` of its driver while it runs."""

    has_apply_waiters = False

    def __init__(self, network, key, address, random):
        self.member = bytes(key.verify_key)
        self.address = address
        self.chain = MemoryChain(network.genesis)
        self.replica = None
        self.driver = None
        self.lookup = None
        self.peers = {}
        self.read_us = MILLISECOND_US
        """The time that the disk needs for a peer's request."""
        self.loses_large_replies = False
        self._network = network
        self._key = key
        self._random = random

    def start(self):
        """Start from the disk, and connect to the running members."""
        network = self._network
        raft = Raft(
            config=RaftConfig(),
            member=self.member,
            cluster_id=network.genesis.hash,
            sealer=Sealer(self._key, network.genesis.hash, self._random),
            chain=self.chain,
            hard_state=self.chain.hard_state,
            applied_index=0,
            random=Random(self._random.getrandbits(64)),
        )
        recent = RecentIndex()
        limits = QueueLimits(transactions=QUEUE_TRANSACTIONS)
        self.lookup = Lookup(EmptyIndex(), recent)
        self.replica = Replica(raft=raft, recent=recent, lookup=self.lookup, limits=limits)
        self.driver = Driver(self.replica, self, Admission(wait_us=LIMIT_US))
        self.peers = self.replica.fetching.peers
        self.driver.start()
        for other in network.others(self):
            network.connect(self, other)

    def crash(self):
        """Lose everything except the disk. The other members see their connections break."""
        for other in self._network.others(self):
            self._network.disconnect(self, other)
        self.driver.stop()
        self.replica = None
        self.driver = None

    def call(self, work, *arguments):
        """Run `work` as an input of the replica."""
        return self.driver.call(partial(work, *arguments))

    def submit(self, count, size_bytes=100, *, wait=Wait.COMMITTED, is_ordered=False):
        """Submit new transactions, and return the submission."""
        numbers = [next(self._network.numbers) for _ in range(count)]
        transactions = [transaction(number, "x" * size_bytes) for number in numbers]
        submission = Submission(transactions, wait=wait, is_ordered=is_ordered)
        self.driver.submit(submission)
        return submission

    def pause_sealing(self, *, is_paused):
        self.replica.is_sealing_paused = is_paused
        self.driver.wake()

    def damage(self, index):
        """Make a block unreadable, and start its repair."""
        self.chain.quarantine(index)
        self.call(self.replica.block_repair.note, index, "a flipped bit")

    # The driver's host

    def now_us(self):
        return self._network.now_us

    def wall_us(self):
        return GENESIS_US + self._network.now_us

    def call_soon(self, callback):
        self.call_later(0, callback)

    def call_later(self, delay_us, callback):
        return self._network.after(delay_us, partial(self._run, self.driver, callback))

    def send(self, target, channel, message):
        self._network.send(self, target, channel, message)

    def save(self, save):
        self.call_later(2 * MILLISECOND_US, partial(self._finish_save, save))

    def on_pumped(self, effects, *, has_applied):
        if effects.has_new_members:
            self.peers = self.replica.fetching.peers
        for serving in effects.servings:
            self.call_later(self.read_us, partial(self._serve, serving))
        for repair in effects.repairs:
            if isinstance(repair, Block):
                self.call_later(2 * MILLISECOND_US, partial(self._repair, repair))

    def _run(self, driver, callback):
        if driver is self.driver:
            callback()

    def _finish_save(self, save):
        self.chain.save(
            hard_state=save.hard_state, truncate_from=save.truncate_from, blocks=save.blocks
        )
        self.driver.saved(save)

    def _serve(self, serving):
        reply = serve(self.chain, serving, on_damage=partial(self.driver.quarantine, self.chain))
        self.replica.fetching.served(serving.target)
        if not self.loses_large_replies or sum(map(len, reply.blocks)) < CHUNK_BYTES:
            self.send(serving.target, Channel.BULK, reply)

    def _repair(self, block):
        written = partial(self.replica.block_repair.written, is_repaired=self.chain.repair(block))
        self.call(written, block.index)


class Network:
    """A running cluster. The slow link and the loss apply only after `degrade`."""

    def __init__(self, conditions, seed):
        self.conditions = conditions
        self.now_us = 0
        self.sent_bytes = 0
        """The size of all messages except heartbeats and their replies."""
        self.numbers = count(1)
        self._seed = seed
        self._events = []
        self._order = count()
        self._far = None
        self._uplink = Link(self)
        self._downlink = Link(self)
        self._cut = set()
        self._arrivals_us = {}
        self._randoms = {}
        random = Random(seed)
        keys = [SigningKey(random.randbytes(32)) for _ in range(conditions.members)]
        members = tuple(
            Member(f"node{number}", bytes(key.verify_key), f"node{number}:1", f"node{number}:2")
            for number, key in enumerate(keys, start=1)
        )
        self.genesis = genesis_block(Genesis(name="test", created_us=GENESIS_US, members=members))
        self.machines = [
            Machine(self, key, member.peer, Random(f"{seed} {member.name}"))
            for key, member in zip(keys, members, strict=True)
        ]
        self._by_member = {machine.member: machine for machine in self.machines}
        for machine in self.machines:
            machine.start()

    @property
    def running(self):
        return [machine for machine in self.machines if machine.replica is not None]

    def others(self, machine):
        """Return the other running machines."""
        return [other for other in self.running if other is not machine]

    def degrade(self, far):
        """Put `far` behind the slow link, and start to lose messages."""
        self._far = far

    # Time

    def after(self, delay_us, callback):
        event = Event(callback)
        heapq.heappush(self._events, (self.now_us + delay_us, next(self._order), event))
        return event

    def run_for(self, duration_us):
        end_us = self.now_us + duration_us
        while self._events and self._events[0][0] <= end_us:
            self.now_us, _, event = heapq.heappop(self._events)
            if event.callback is not None:
                event.callback()
        self.now_us = end_us

    def run_until(self, is_done):
        """Run until `is_done()`, and return False if that takes longer than `LIMIT_US`."""
        end_us = self.now_us + LIMIT_US
        while not is_done():
            if self.now_us >= end_us:
                return False
            self.run_for(10 * MILLISECOND_US)
        return True

    # Connections

    def cut(self, machine, others, *, breaks_connections):
        """Lose all messages between `machine` and `others`."""
        for other in others:
            self._cut.add(frozenset((machine, other)))
            if breaks_connections:
                self.disconnect(machine, other)

    def heal(self, machine, others, *, breaks_connections):
        """End a `cut` with the same arguments."""
        for other in others:
            self._cut.discard(frozenset((machine, other)))
            if breaks_connections:
                self.connect(machine, other)

    def connect(self, machine, other):
        handshake_us = 2 * self.conditions.round_trip_ms * MILLISECOND_US
        for source, target in ((machine, other), (other, machine)):
            source.call_later(handshake_us, partial(self._connected, source, target))

    def disconnect(self, machine, other):
        for source, target in ((machine, other), (other, machine)):
            broken = partial(source.call, source.replica.unreachable, target.member)
            source.call_later(self.conditions.round_trip_ms * MILLISECOND_US // 2, broken)

    def _connected(self, source, target):
        if self._reaches(source, target):
            source.call(source.replica.reachable, target.member)

    def _reaches(self, source, target):
        if target.replica is None or frozenset((source, target)) in self._cut:
            return False
        known = source.peers.get(target.member)
        return known is not None and known.peer == target.address and source.member in target.peers

    # Messages

    def send(self, source, member, channel, message):
        target = self._by_member[member]
        if not self._reaches(source, target):
            return
        size_bytes = len(encode_message(message))
        if not isinstance(message, Heartbeat | HeartbeatReply):
            self.sent_bytes += size_bytes
        connection = (source.address, target.address, channel)
        receive = partial(target.driver.receive, source.member, message)
        on_sent = partial(self._propagate, connection, receive)
        if source is self._far:
            self._uplink.send(connection, size_bytes, on_sent)
        elif target is self._far:
            self._downlink.send(connection, size_bytes, on_sent)
        else:
            on_sent()

    def _propagate(self, connection, receive):
        # With one generator per connection, a change in one place affects few later draws.
        if connection not in self._randoms:
            self._randoms[connection] = Random(f"{self._seed} {connection}")
        random = self._randoms[connection]
        if self._far is not None and random.random() < self.conditions.loss:
            return
        one_way_us = self.conditions.round_trip_ms * MILLISECOND_US // 2
        arrival_us = self.now_us + one_way_us + random.randrange(MILLISECOND_US)
        arrival_us = max(arrival_us, self._arrivals_us.get(connection, 0))
        self._arrivals_us[connection] = arrival_us
        self.after(arrival_us - self.now_us, receive)
