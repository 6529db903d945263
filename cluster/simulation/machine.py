"""One simulated machine: a disk and a clock that survive crashes, and the production driver.

The machine is the `Host` of the `Driver` that real nodes run. Each input or callback is one
event-loop iteration. The machine collects the driver's output during the iteration and emits it
afterwards, so that a crash can occur at any `Boundary` in between. A paused machine runs nothing
while its disk and its peers continue, and processes the queued events when it resumes. A stall is a
pause of only the event loop, during which a leader still repeats its heartbeats.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Final, Protocol

from nacl.signing import SigningKey

from bitnexus.cluster.checker.bank_decoding import decode_recorded
from bitnexus.cluster.simulation.disk import Disk
from bitnexus.cluster.simulation.disk_reads import DiskReads
from bitnexus.cluster.simulation.events import Clock, EventQueue, Timers
from bitnexus.cluster.simulation.faults import KIND_OF, Boundary, Scenario
from bitnexus.cluster.simulation.network import Network
from bitnexus.cluster.simulation.record import Trace, describe, describe_save
from bitnexus.cluster.simulation.watch import Watch
from bitnexus.consensus.block import Block, Sealer
from bitnexus.consensus.decisions import is_decision
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.log import Log
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.messages import (
    AnyMessage,
    AppendReply,
    HeartbeatReply,
    MemberId,
    decode_message,
)
from bitnexus.consensus.raft import Raft
from bitnexus.consensus.ready import HardState, Save
from bitnexus.node.member.admission import Admission
from bitnexus.node.member.channel import Channel
from bitnexus.node.member.driver import Driver
from bitnexus.node.member.effects import Effects, Envelope
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.replica import Replica
from bitnexus.storage.errors import DamagedBlockError, NoSpaceError, StorageError
from bitnexus.storage.index.recent import Lookup, RecentIndex

BUSY: Final = 0.15
"""The probability that the next event-loop iteration is delayed, by up to `TURN_US`."""
TURN_US: Final = 2_000
SAVE_REPORT_US: Final = 200
"""The longest delay between the end of a save and its report to the event loop."""
DISK_CHECK_US: Final = 1_000_000
INBOX: Final = 1_000
"""The number of messages that a paused machine's sockets buffer. Further messages are lost."""
DROPPED_AT_ONCE: Final = 3
"""Transactions evicted from memory per iteration. It is small so that a flush spans iterations."""
QUEUE_WAIT_US: Final = 1_000_000


@dataclass(slots=True)
class _Output:
    """Everything that one event-loop iteration produced."""

    envelopes: list[Envelope] = field(default_factory=list)
    save: Save | None = None
    effects: Effects | None = None
    responses: list[Callable[[], None]] = field(default_factory=list)


class Cluster(Protocol):
    """The machines and the network, without clients, nemesis and administrator."""

    scenario: Scenario
    queue: EventQueue
    trace: Trace
    genesis: Block
    limits: QueueLimits
    machines: list[Machine]
    numbers: dict[MemberId, int]
    network: Network
    watch: Watch

    def booted(self, machine: Machine) -> None: ...
    def admitted(self, machine: Machine, peer: MemberId) -> None: ...
    def send(
        self, source: Machine, target: MemberId, address: str, channel: Channel, message: AnyMessage
    ) -> None: ...


class Machine:
    has_apply_waiters = False
    driver: Driver
    """The driver of the current or most recent process."""

    def __init__(self, number: int, key: SigningKey, world: Cluster, random: Random) -> None:
        """Create a stopped machine. Call `set_up` before starting it."""
        self.number = number
        self.name = f"node{number + 1}"
        self.key = key
        self.member: MemberId = bytes(key.verify_key)
        self.in_service = False
        """True if the machine has a data directory. Without one, it does not start."""
        self.bind = self.listens_at = ""
        self.seeds: Mapping[MemberId, Member] = {}
        self.seeds_index = 0
        self.is_read_replica = False
        self.peers: dict[MemberId, str] = {}
        self.replica: Replica | None = None
        self.lookup: Lookup | None = None
        self.life = 0
        self.clock = Clock(world.queue)
        self.paused_until_us = 0
        self._frozen_until_us = 0
        """The end of a pause of the whole process, which includes the heartbeat thread."""
        self.crash_at: Boundary | None = None
        self.on_crash: Callable[[Machine], None] = lambda _machine: None
        self.on_read: Callable[[Machine, int], None] = lambda _machine, _index: None
        self._world = world
        self._queue = world.queue
        self._random = random
        self._inbox: list[Callable[[], object]] = []
        """Inputs that arrived during a pause."""
        self._overdue: list[Callable[[], object]] = []
        """The driver's callbacks that became due during a pause."""
        self._output: _Output | None = None
        self._has_other_input = True
        """True if anything but responses and saves has arrived since the last pump."""
        self.reads = DiskReads(self, world.watch, world.trace, random)
        self._create_disk()

    def __str__(self) -> str:
        return self.name

    # Lifecycle

    @property
    def running(self) -> Replica:
        """The running replica. The machine must be up."""
        assert self.replica is not None, f"{self.name} is down"
        return self.replica

    @property
    def is_paused(self) -> bool:
        return self._queue.now_us < self.paused_until_us

    def _create_disk(self) -> None:
        """Create a disk that contains only the genesis block."""
        self.disk = Disk(
            self._world.genesis,
            name=self.name,
            queue=self._queue,
            random=self._random,
            on_durable=self._durable,
            on_refused=self._refused,
        )
        self.chain = self.disk.chain
        self.chain.on_read = lambda index: None if self._output is None else self.will_read(index)
        self.index = self.disk.index

    def set_up(
        self, key: SigningKey, *, seeds: Mapping[MemberId, Member], seeds_index: int, bind: str
    ) -> None:
        """Create a new data directory with a key, an empty chain, seeds and a bind address."""
        assert self.replica is None, f"{self.name} must be stopped first"
        self.key = key
        self.member = bytes(key.verify_key)
        self._world.numbers[self.member] = self.number
        self.invite(seeds, seeds_index)
        self.bind = bind
        self._create_disk()
        self.in_service = True

    def restore(self, hard_state: HardState, blocks: Sequence[Block]) -> None:
        """Replace the disk with a disk that has these blocks after the genesis block."""
        assert self.replica is None, f"{self.name} must be stopped first"
        self._create_disk()
        self.chain.save(hard_state=hard_state, truncate_from=None, blocks=blocks)

    def invite(self, seeds: Mapping[MemberId, Member], seeds_index: int) -> None:
        """Set the seed nodes for the next start to the members as of block `seeds_index`."""
        self.seeds = seeds
        self.seeds_index = seeds_index

    def start(self) -> None:
        """Boot from the durable state, unless the machine runs or has no data directory."""
        if self.replica is not None or not self.in_service:
            return
        self.listens_at, self.peers = self.bind, {}
        self.life += 1
        if not self._catch_up():
            return
        random = Random(self._random.getrandbits(64))
        self.clock.boot(random)
        recent = RecentIndex(dropped_at_once=DROPPED_AT_ONCE)
        self.lookup = Lookup(self.index, recent)
        try:
            raft = self._make_raft(random)
        except DamagedBlockError as error:
            self._fail_boot(type(error).__name__)
            return
        self.replica = Replica(
            raft=raft,
            recent=recent,
            lookup=self.lookup,
            limits=self._world.limits,
            seeds=self.seeds,
            seeds_index=self.seeds_index,
            decoding=lambda: self.number,  # an estimate, so any value must be safe
        )
        self._world.booted(self)
        block_transactions = self._world.limits.block_transactions
        admission = Admission(wait_us=QUEUE_WAIT_US, block_transactions=block_transactions)
        self.driver = Driver(self.replica, self, admission)
        self.driver.start()
        self._connect_peers()
        self._note(b"start", "starts")
        self._world.watch.started(self)
        self.reads.start()
        self._check_disk_space()

    def _make_raft(self, random: Random) -> Raft:
        """Create the Raft core, which reads the membership blocks and the uncommitted tail."""
        return Raft(
            config=RaftConfig(
                is_read_replica=self.is_read_replica,
                max_append_bytes=self._world.scenario.conditions.max_append_bytes,
            ),
            member=self.member,
            cluster_id=self._world.genesis.hash,
            sealer=Sealer(self.key, self._world.genesis.hash, random),
            chain=self.chain,
            hard_state=self.chain.hard_state,
            applied_index=self.index.applied_index,
            random=random,
        )

    def _catch_up(self) -> bool:
        """Index the committed blocks, as a node does at startup. Return False if booting fails."""
        is_cut_short = self.crash_at is Boundary.INDEXING
        why = self.reads.catch_up(is_cut_short=is_cut_short)
        if is_cut_short:
            why = Boundary.INDEXING
            self._world.trace.faults[f"{KIND_OF[why]}, {why}"] += 1
        return self._fail_boot(why) if why else True

    def _fail_boot(self, why: str) -> bool:
        """Record a failed boot, and notify the supervisor so that it restarts the machine."""
        if why == DamagedBlockError.__name__:
            self.chain.check_cause(f"{self.name} fails to boot")
        self._note(b"boot", f"fails to boot: {why}")
        self._world.trace.coverage[f"boots failed: {why}"] += 1
        self.crash_at = None
        self.on_crash(self)
        return False

    def _stop(self, error: StorageError) -> None:
        """Stop the process after a storage error. Only the save in progress completes."""
        self.chain.check_cause(error)
        self._world.trace.coverage[f"nodes stopped: {type(error).__name__}"] += 1
        self.crash_at = None
        self.disk.finish()
        self.crash(f"stopped: {error}")

    def crash(self, why: str) -> None:
        """Kill the process, if it runs."""
        if (replica := self.replica) is None:
            return
        self._note(b"crash", f"crashes: {why}")
        self._world.watch.crashed(self)
        for what, times in (replica.raft.dropped + replica.dropped).items():
            self._world.trace.coverage[f"dropped: {what}"] += times
        self.disk.crash()
        self.replica = self.lookup = self.crash_at = None
        self.life += 1
        self.paused_until_us = self._frozen_until_us = 0
        self.driver.stop()
        self._inbox.clear()
        self._overdue.clear()
        self._has_other_input = True
        self.on_crash(self)

    def pause(self, duration_us: int) -> None:
        """Suspend the whole process, if it runs."""
        if self.replica is None:
            return
        self._frozen_until_us = max(self._frozen_until_us, self._queue.now_us + duration_us)
        self._suspend_loop(duration_us)

    def stall(self, duration_us: int) -> None:
        """Block the event loop, but not the heartbeat thread."""
        if self.replica is not None:
            self._suspend_loop(duration_us)
            self._repeat_heartbeats()

    def _repeat_heartbeats(self) -> None:
        if not self.is_paused or self._queue.now_us < self._frozen_until_us:
            return
        heartbeats, wait_us = self.driver.repeater.take_due()
        for target, channel, message in heartbeats:
            self._world.watch.leaves(self, target, message)
            self.transmit(target, channel, message)
        self.later(self.clock.wait_us(self.now_us() + wait_us), self._repeat_heartbeats)

    def _suspend_loop(self, duration_us: int) -> None:
        self.paused_until_us = max(self.paused_until_us, self._queue.now_us + duration_us)
        self.later(self.paused_until_us - self._queue.now_us, self._resume)

    def wake_up(self) -> None:
        """End a pause early."""
        if self.is_paused:
            self.paused_until_us = self._frozen_until_us = self._queue.now_us
            self._resume()

    def _resume(self) -> None:
        if self.is_paused:
            return
        life = self.life
        self._note(b"resume", "resumes after a pause")
        # As on a real event loop, expired timers fire before the sockets are read.
        overdue = len(self._overdue)
        queued, self._overdue, self._inbox = [*self._overdue, *self._inbox], [], []
        for position, action in enumerate(queued):
            if life == self.life:
                self._iterate(action, is_callback=position < overdue)

    # Inputs

    def receive(self, source: MemberId, raw: bytes) -> None:
        if len(self._inbox) < INBOX:
            self.when_awake(partial(self._receive, source, raw))

    def hint_unreachable(self, peer: MemberId) -> None:
        self.call(lambda _machine: self._disconnected(peer))

    def hint_reachable(self, peer: MemberId) -> None:
        self.call(lambda machine: machine.running.reachable(peer))

    def call(self, action: Callable[[Machine], object]) -> None:
        """Run `action` on this machine's event loop, as an input that schedules a pump."""
        self.when_awake(partial(self._call, action))

    def answer(self, send: Callable[[], None]) -> None:
        """Send a response to a client at the end of the current iteration."""
        if self._output is None:
            send()
        else:
            self._output.responses.append(send)

    def when_awake(self, action: Callable[[], object]) -> None:
        """Run `action` now, or after the pause. A machine that is down drops it."""
        if self.replica is None:
            return
        if self.is_paused:
            self._inbox.append(action)
        else:
            self._iterate(action)

    def _call(self, action: Callable[[Machine], object]) -> None:
        self._has_other_input = True
        self.driver.call(partial(action, self))

    def _receive(self, source: MemberId, raw: bytes) -> None:
        if source not in self.peers:  # the real transport rejects unknown keys too
            self._world.trace.coverage["messages from unknown peers"] += 1
            self._world.watch.on_event("a refused key", self)
            return
        self._world.trace.event(self._queue.now_us, self.name, raw)
        message = decode_message(raw)
        term = self.running.raft.term
        self._has_other_input |= not isinstance(message, AppendReply | HeartbeatReply)
        self._world.watch.arrives(self, source, message)
        self.driver.receive(source, message)
        if self._world.trace.is_readable:
            name = f"node{self._world.numbers[source] + 1}"
            text = f"{name} → {self.name} {describe(message)}"
            self._world.trace.line(self._queue.now_us, text)
        self._world.watch.contacts.on_message(self, source, message, term)

    def _disconnected(self, peer: MemberId) -> None:
        self._world.watch.contacts.lost(self, peer)
        self.running.unreachable(peer)

    def indexed(self, applied_index: int) -> None:
        """Report to the driver that the index covers the blocks up to `applied_index`."""
        self.when_awake(partial(self._drop_indexed, applied_index))

    def _drop_indexed(self, applied_index: int) -> None:
        self._has_other_input = True
        if not self.driver.flushed(applied_index):
            delay_us = self._random.randrange(1, 10 * TURN_US)  # long, so that reads interleave
            self.later(delay_us, partial(self.indexed, applied_index))

    # The driver's host

    def now_us(self) -> int:
        return self.clock.mono_us()

    def wall_us(self) -> int:
        return self.clock.wall_us()

    def call_soon(self, callback: Callable[[], None]) -> None:
        delay_us = self._random.randrange(TURN_US) if self._random.random() < BUSY else 0
        self._queue.after(delay_us, partial(self._fire, self.life, callback))

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> Timers:
        timer = Timers(self._queue)
        wait_us = self.clock.wait_us(self.clock.mono_us() + delay_us)
        timer.after(wait_us, partial(self._fire, self.life, callback))
        return timer

    def send(self, target: MemberId, channel: Channel, message: AnyMessage) -> None:
        assert self._output is not None, "the driver runs only within an iteration"
        self._output.envelopes.append(Envelope(target, channel, message))

    def save(self, save: Save) -> None:
        assert self._output is not None, "the driver runs only within an iteration"
        self._output.save = save

    def on_pumped(self, effects: Effects, *, has_applied: bool) -> None:
        del has_applied
        assert self._output is not None, "the driver runs only within an iteration"
        self._output.effects = effects

    def _fire(self, life: int, callback: Callable[[], None]) -> None:
        if life != self.life:
            return
        if self.is_paused:
            self._overdue.append(callback)
        else:
            self._iterate(callback, is_callback=True)

    # One event-loop iteration

    def _iterate(self, action: Callable[[], object], *, is_callback: bool = False) -> None:
        """Run `action`, emit its output, and check the invariants.

        A callback of the driver changes the replica only if it pumps.
        """
        if self._output is not None:  # a step of the iteration in progress
            action()
            return
        replica, life = self.running, self.life
        log = replica.raft.log
        applied_index, last_index = log.applied_index, log.last_index
        if log.commit_index > applied_index and self.crashes_at(Boundary.COMMITTED):
            return
        may_skip_pump = (
            is_callback
            and not self._has_other_input
            and replica.awaits_others
            and replica.wake_us() > self.clock.mono_us()
        )
        self._output = output = _Output()
        try:
            action()
        except DamagedBlockError as error:  # this error also stops a real node
            self._stop(error)
            return
        finally:
            self._output = None
        if is_callback and output.effects is None:
            return
        if output.effects is not None:
            has_queued = bool(self.driver.submissions._waiting)  # noqa: SLF001 - see `hand_over`
            self._has_other_input = output.effects.more or has_queued
            if may_skip_pump and not _has_sealed_expiry(log, last_index):
                self._world.watch.does_nothing(self, output.effects, applied_index)
        if log.applied_index > applied_index and self.crashes_at(Boundary.APPLIED):
            return
        self._emit(output)
        if life == self.life:
            self._world.watch.look(self)

    def _emit(self, output: _Output) -> None:
        """Send, save, read and respond, in the order of a real node, until a crash occurs."""
        life = self.life
        if output.save is not None and (
            self.crashes_at(Boundary.BEFORE_SENDING) or self.crashes_at(Boundary.FIRST_SAVE)
        ):
            return
        for target, channel, message in output.envelopes:
            self._world.watch.leaves(self, target, message)
            self.transmit(target, channel, message)
        if output.save is not None:
            self._begin_save(output.save)
        if life != self.life:
            return
        if output.effects is not None:
            self.reads.begin(output.effects)
            if output.effects.has_new_members:
                self._connect_peers()
        for send in output.responses:
            if life == self.life:
                send()
        if output.responses:
            self.crashes_at(Boundary.ACKNOWLEDGED)

    def transmit(self, target: MemberId, channel: Channel, message: AnyMessage) -> None:
        """Send a message. Like the real transport, drop it if `target` is not a peer."""
        address = self.peers.get(target)
        if address is not None:
            self._world.send(self, target, address, channel, message)

    def _connect_peers(self) -> None:
        known = self.peers.keys()
        peers = self.running.fetching.peers.items()
        self.peers = {key: member.peer for key, member in peers}
        for peer in sorted(self.peers.keys() - known):
            self._world.admitted(self, peer)

    def later(self, delay_us: int, action: Callable[[], object]) -> None:
        """Run `action` after a delay, unless the machine crashes first."""
        life = self.life
        self._queue.after(delay_us, lambda: action() if life == self.life else None)

    # The disk

    def will_read(self, index: int) -> None:
        """Let a fault damage an indexed block that the event loop or a retry is about to read."""
        if 0 < index < self.index.applied_index:
            self.on_read(self, index)

    def _begin_save(self, save: Save) -> None:
        if self.crashes_at(Boundary.BEFORE_SAVE):
            return
        self._world.watch.saving(self, save)
        durable_us = self.disk.begin(save)
        if self.crash_at is Boundary.TORN or (
            self.crash_at is Boundary.CATCHING_UP and save.blocks
        ):
            delay_us = self._random.randrange(max(1, durable_us - self._queue.now_us))
            self.later(delay_us, partial(self.crashes_at, self.crash_at))

    def _durable(self, save: Save) -> None:
        """Report a finished save to the event loop. The disk finishes it even during a pause."""
        self._world.watch.saved(self, save)
        if not self.crashes_at(Boundary.SAVE_UNREPORTED):
            report = partial(self.when_awake, partial(self._saved, save))
            self.later(self._random.randrange(SAVE_REPORT_US), report)

    def _saved(self, save: Save) -> None:
        self._world.trace.event(self._queue.now_us, self.name, b"saved")
        self.driver.saved(save)
        if self._world.trace.is_readable:
            self._world.trace.line(self._queue.now_us, f"{self.name} {describe_save(save)}")

    def _refused(self, save: Save, error: NoSpaceError) -> None:
        self._world.trace.coverage["saves refused: NoSpaceError"] += 1
        report = partial(self.call, lambda machine: machine.running.refused(save, error))
        self.later(self._random.randrange(SAVE_REPORT_US), report)

    def _check_disk_space(self) -> None:
        self.later(DISK_CHECK_US, self._check_disk_space)
        self.call(lambda machine: machine.running.set_disk_status(machine.disk.probe_space()))

    def crashes_at(self, boundary: Boundary) -> bool:
        """Crash and return True if a crash is planned at this boundary."""
        if self.crash_at is not boundary:
            return False
        self._world.trace.faults[f"{KIND_OF[boundary]}, {boundary}"] += 1
        self.crash(boundary)
        return True

    def _note(self, detail: bytes, text: str) -> None:
        self._world.trace.event(self._queue.now_us, self.name, detail)
        self._world.trace.line(self._queue.now_us, f"{self.name} {text}")


def _has_sealed_expiry(log: Log, last_index: int) -> bool:
    """Return whether an expiry follows block `last_index`. An expiry can wait for a heartbeat."""
    first = log.block(log.last_index).transactions[:1] if log.last_index > last_index else ()
    return any(
        is_decision(raw) and decode_recorded(raw).request.action == "expire" for raw in first
    )
