"""raftos in the simulator, behind our network and nemesis, in seeded virtual time.

The network, nemesis, fault profiles and trace are those of `cluster.simulation`. Faults that do not
apply to raftos are omitted: those of saves, clocks, forged blocks and the start of a leadership. A
crash is a power cut.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass
from functools import partial
from unittest import mock

from bitnexus.cluster.checker.check import WriteOutcome
from bitnexus.cluster.simulation.events import Clock, EventQueue
from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, Scenario, SimulatedFault
from bitnexus.cluster.simulation.nemesis import Nemesis
from bitnexus.cluster.simulation.network import Network
from bitnexus.cluster.simulation.record import Trace
from bitnexus.consensus.ready import Role
from bitnexus.node.member.channel import Channel
from tests.control.raftos_history import History
from tests.control.raftos_node import Disk, RaftosNode, id_of
from tests.control.raftos_watch import Finding, RaftosView, Watch
from tests.control.virtual_time import VirtualLoop

WRITE_BACK_US = 5 * MICROS_PER_SECOND
"""The interval of the kernel's write-back. Linux may wait up to 30 s."""
SETTLE_S = 6
"""Time after the faults for several elections, of 0.75 to 2.25 s each."""
THINK_S = 0.3
FIRST_PORT = 7001
DATAGRAM_US = 2_000
"""The time that a machine needs to process one datagram, including file access."""
INBOX = 64
"""The number of datagrams that a socket buffers before it drops more.

raftos' replies and appends trigger each other, so each heartbeat starts another endless exchange
with a lagging follower.
"""
FOR_RAFTOS = frozenset(
    {
        SimulatedFault.LOSS,
        SimulatedFault.DELAY,
        SimulatedFault.REORDER,
        SimulatedFault.DUPLICATE,
        SimulatedFault.REPLAY,
        SimulatedFault.CRASH_ONE,
        SimulatedFault.CRASH_MAJORITY,
        SimulatedFault.CRASH_ALL,
        SimulatedFault.PARTITION,
        SimulatedFault.ONE_WAY,
        SimulatedFault.LINK,
        SimulatedFault.FLAP,
        SimulatedFault.SWIZZLE,
        SimulatedFault.SLOW_NETWORK,
    }
)
NOT_FOR_RAFTOS = tuple(kind for kind in SimulatedFault if kind not in FOR_RAFTOS)


@dataclass(frozen=True, slots=True)
class Result:
    """A run's findings by rule, and its statistics."""

    trace_hash: str
    findings: dict[str, Finding]
    fates: Counter[WriteOutcome]
    elections: int
    faults: Counter[str]
    errors: Counter[str]
    """The exceptions that raftos raised and did not catch, by type."""


def scenario(seed, profile, *, nodes=3, seconds=20.0):
    """Return a simulator scenario without the faults that do not apply to raftos."""
    return Scenario(
        seed=seed, nodes=nodes, seconds=seconds, profile=profile, clients=1, without=NOT_FOR_RAFTOS
    )


def simulate(raftos, scenario, folder):
    """Run the scenario's faults, heal them, and check the final state."""
    world = _World(raftos, scenario, folder)
    with (
        mock.patch.object(raftos.state, "random", scenario.stream("raftos")),
        asyncio.Runner(loop_factory=world.make_loop) as runner,
    ):
        runner.run(world.run())
    return world.result()


class RaftosMachine:
    """A machine that runs raftos or is down, with the interface that the nemesis expects."""

    def __init__(self, number, world, folder):
        self.number = number
        self.name = f"node{number + 1}"
        self.member = self.name.encode()
        self.address = (self.name, FIRST_PORT + number)
        self.life = 0
        self.in_service = True
        self.clock = Clock(world.queue)
        self.crash_at = None
        self.on_crash = lambda _machine: None
        self.replica = None
        self.view = None
        self._world = world
        self._busy_until_us = 0
        self.disk = Disk(folder / self.name)

    @property
    def running(self):
        """The nemesis finds the leader through `machine.running.raft`."""
        return self

    @property
    def raft(self):
        """The checkers' view of the node. The machine must be up."""
        assert self.view is not None, f"{self.name} is down"
        return self.view

    def start(self):
        """Boot from the disk, or stay down if raftos cannot read its own log."""
        if self.replica is not None:
            return
        self.life += 1
        world = self._world
        others = tuple(other.address for other in world.machines if other is not self)
        try:
            node = RaftosNode(
                world.raftos,
                address=self.address,
                others=others,
                folder=self.disk.folder,
                carry=self._carry,
            )
        except ValueError as error:
            world.watch.note("a log reads back", f"{self.name}: {error}")
            return
        node.start()
        self.replica, self.view = node, RaftosView(node.state)

    def crash(self, why):
        """Cut the power."""
        if self.replica is None:
            return
        self._world.trace.event(self._world.queue.now_us, self.name, why.encode())
        self.replica.stop()
        self.replica = self.view = None
        self.life += 1
        self.disk.cut_power()
        self.on_crash(self)

    def later(self, delay_us, action):
        """Run `action` after a delay, unless the machine crashes first."""
        life = self.life
        self._world.queue.after(delay_us, lambda: action() if life == self.life else None)

    def write_back(self):
        """Make the files durable, and schedule the next write-back."""
        self.disk.write_back()
        self._world.queue.after(WRITE_BACK_US, self.write_back)

    def receive(self, source, raw):
        """Queue a datagram for the running process, or drop it if the buffer is full."""
        queue = self._world.queue
        start_us = max(queue.now_us, self._busy_until_us)
        if self.replica is None or start_us > queue.now_us + INBOX * DATAGRAM_US:
            return
        self._busy_until_us = start_us + DATAGRAM_US
        queue.at(self._busy_until_us, partial(self._take_in, self.replica, source, raw))

    def wake_up(self):
        """Do nothing, because this machine is never paused."""

    def hint_reachable(self, peer):
        """Do nothing, because UDP reports no connection state."""

    def hint_unreachable(self, peer):
        """Do nothing, because UDP reports no connection state."""

    def _take_in(self, process, source, raw):
        self._world.trace.event(self._world.queue.now_us, self.name, raw)
        asyncio.get_running_loop().call_soon(process.receive, source.address, raw)

    def _carry(self, destination, raw):
        world = self._world
        target = destination[1] - FIRST_PORT
        message = world.raftos.config.serializer.unpack(raw)
        world.watch.leaves(id_of(self.address), id_of(destination), message)
        world.network.send(self.number, target, Channel.CONTROL, raw, bytes)


class _World:
    """The machines, network, nemesis and checks of one scenario."""

    def __init__(self, raftos, scenario, folder):
        self.raftos = raftos
        self.scenario = scenario
        self.queue = EventQueue()
        self.trace = Trace()
        self.watch = Watch(lambda: self.queue.now_us)
        self.network = Network(scenario, self.queue, self.trace, deliver=self._deliver)
        self.machines = [RaftosMachine(number, self, folder) for number in range(scenario.nodes)]
        self.nemesis = Nemesis(self, on_strike=lambda: None)  # it needs only these attributes
        self.history = History(lambda: self.queue.now_us)
        self._errors = Counter()

    def make_loop(self):
        loop = VirtualLoop(self.queue, self._look)
        loop.set_exception_handler(self._on_error)
        return loop

    async def run(self):
        for machine in self.machines:
            machine.start()
            self.queue.after(WRITE_BACK_US, machine.write_back)
        clients = [
            asyncio.create_task(self._client(number)) for number in range(self.scenario.clients)
        ]
        await asyncio.sleep(self.scenario.seconds)
        self.nemesis.stop()
        for client in clients:
            client.cancel()
        await asyncio.sleep(SETTLE_S)
        self.watch.check_history(self.history.writes, self._kept())

    def result(self):
        return Result(
            trace_hash=self.trace.digest,
            findings=self.watch.findings,
            fates=Counter(write.outcome for write in self.history.writes),
            elections=self.watch.elections,
            faults=self.trace.faults,
            errors=self._errors,
        )

    def _views(self):
        return [machine.view for machine in self.machines if machine.view is not None]

    def _look(self):
        self.watch.look(self._views())

    def _deliver(self, source, target, raw):
        self.machines[target].receive(self.machines[source], raw)

    def _on_error(self, _loop, context):
        """Count a callback's exception and continue, as an asyncio program does."""
        self._errors[type(context.get("exception")).__name__] += 1

    def _kept(self):
        """Return the node with the final log: the leader, or else the most up-to-date node.

        The whole log counts, because raftos often cannot commit an entry a second time, which is
        not treated as a loss here.
        """
        views = self._views()
        leaders = [view for view in views if view.role is Role.LEADER]
        if leaders:
            return max(leaders, key=lambda view: view.term)
        return max(views, key=lambda view: (view.log.last_term, view.log.last_index), default=None)

    async def _client(self, number):
        """Write sequentially to any node that claims to be the leader."""
        random = self.scenario.stream(f"client {number}")
        while True:
            await asyncio.sleep(random.uniform(0.0, THINK_S))
            leaders = [
                m for m in self.machines if m.view is not None and m.raft.role is Role.LEADER
            ]
            if leaders:
                machine = random.choice(leaders)
                assert machine.replica is not None, "leaders run"
                await self.history.write(machine.replica, machine.raft, client=number)
