"""Generates ordinary lives of a cluster, in which no node ever loses a block.

Each node runs the real `HistoryGuard`, Raft and comparison in virtual time, with real marker files.
The network, the chains and the copies are in memory. After each event, `Life.check` derives from
the rule alone which nodes must take part, and compares that with the cluster.
"""

import asyncio
import shutil
from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace

from bitnexus.cluster.cli.start.confirm import confirm_command
from bitnexus.consensus.alarms import AlarmCode
from bitnexus.consensus.quorum import majority_of
from bitnexus.node.recovery.copies.compare import compare
from bitnexus.node.recovery.copies.copy import Point
from bitnexus.node.recovery.repository.check import progress_file
from bitnexus.node.runtime import history_guard
from bitnexus.node.system.files.chain_origin import mark_run
from bitnexus.node.system.files.used_copies import USED_FILE
from tests.node.replica_network import ReplicaNetwork, transaction
from tests.node.virtual_loop import VirtualLoop

REPOSITORY, POSTGRES = SETTINGS = "backup_repository", "postgres_dsn"
COMMAND = "bitnexus node confirm --unsafe"
STEP_S = 0.05
RECHECK_S = 2.0
ELECTION_S = 4.0
"""The time for a few rounds of elections, and for a confirmation."""
HUNG_S = max(history_guard.READ_S.values())
"""The further time for which a starting node may wait for a copy that does not respond."""


@dataclass
class Store:
    """One location of a copy, as a `Copy`. An outage is "refuses", "hangs" or "is unmounted"."""

    stored: list = field(default_factory=list)
    outage: str | None = None
    errors = (ConnectionError,)

    async def end(self):
        while self.outage == "hangs":  # noqa: ASYNC110 - the time is virtual
            await asyncio.sleep(RECHECK_S)
        if self.outage == "refuses":
            raise ConnectionError("refused")
        return None if self.outage else await self.point_near(len(self.stored))

    async def point_near(self, index):
        return next((Point(one.index, one.hash) for one in self.stored[: index + 1][::-1]), None)

    async def blocks(self, first, last):
        for block in self.stored[first : last + 1]:
            yield block


class Watched:
    """A store as one node compares it."""

    may_diverge = False

    def __init__(self, setting, store, node):
        self.setting = setting
        self._store = store
        self._node = node
        self._due_s = 0.0

    @property
    def may_have_changed(self):
        return asyncio.get_running_loop().time() >= self._due_s

    async def compare(self):
        found = await compare(self._store, self._node.host.chain)
        self._due_s = asyncio.get_running_loop().time() + RECHECK_S
        return found


@dataclass(eq=False)
class Machine:
    name: str
    host: object
    data_dir: object
    guard: object = None
    tasks: list = field(default_factory=list)
    locations: dict = field(default_factory=dict)
    used: dict = field(default_factory=dict)
    """The locations with which the node last took part."""
    is_moved: bool = False
    """True from a move to another disk until the node takes part."""
    is_fresh: bool = False
    """True if the node has started since the last check, so it knows nothing of earlier states."""

    @property
    def is_up(self):
        return self.host.replica is not None

    @property
    def takes_part(self):
        return self.is_up and self.host.replica.raft.confirmation is None


class Life(ReplicaNetwork):
    def __init__(self, directory, seed, tasks, module):
        """`module` has `HistoryGuard`, possibly with a planted fault."""
        self.choices = Random(seed)
        self.tasks = tasks
        self.story = []
        self.machines = []
        self.stores = {}
        self.locations = {}
        self.waits_s = []
        """The time until each payment that the rule permits was committed."""
        self._directory = directory
        self._module = module
        self._payments = 0
        for setting in SETTINGS:
            if self.choices.random() < 0.6:
                self._use_new_location(setting)
        super().__init__(self.choices.choice([1, 1, 3, 3, 3, 5]), seed=seed)

    async def live(self, events):
        self.story.append(f"{len(self.machines)} nodes with {list(self.locations)}")
        try:
            await self.check()
            for _ in range(events):
                event = self.choices.choice(EVENTS)
                self.story.append(event.__name__)
                event(self)
                await self.check()
        finally:
            for machine in self.machines:
                self._stop(machine)

    # The events

    def restart(self):
        self._maintain(self._some())

    def crash_and_restart(self):
        for machine in self._some():
            self._stop(machine, is_clean=False)
            self.start(machine.host.member)

    def stop_one(self):
        self._stop(self._pick())

    def start_all(self):
        self._maintain([machine for machine in self.machines if not machine.is_up])

    def rename(self):
        def rename(machine):
            machine.data_dir = machine.data_dir.rename(self._new_directory())

        self._maintain(self._some(), rename)

    def move(self):
        self._maintain(self._some(), self._move)

    def upgrade(self):
        """Start from the files of 0.13.0, possibly on another disk."""
        self._maintain(self._some(), self._as_of_0130, *self._possibly_move())

    def configure(self):
        """Turn a copy on or off, or change its location, possibly during a move."""
        setting = self.choices.choice(SETTINGS)
        if setting in self.locations and self.choices.random() < 0.5:
            del self.locations[setting]
        else:
            self._use_new_location(setting)
        self.story.append(str(self.locations))
        self._maintain(self.machines, *self._possibly_move())

    def rotate(self):
        if (store := self.stores.get(self.locations.get(REPOSITORY))) and not store.outage:
            store.stored = []

    def begin_outage(self):
        setting = self.choices.choice(SETTINGS)
        kinds = ["refuses", "hangs", *(["is unmounted"] if setting == REPOSITORY else [])]
        if store := self.stores.get(self.locations.get(setting)):
            store.outage = self.choices.choice(kinds)
            self.story.append(f"{setting} {store.outage}")

    def end_outages(self):
        for store in self.stores.values():
            store.outage = None

    # The rule

    async def check(self):
        """Assert that the cluster waits only if the rule requires it, and then names the cause."""
        must, may = self._confirmable(self._must_confirm), self._confirmable(self._may_confirm)
        is_hung = any(store.outage == "hangs" for store in self.stores.values())
        limit_s = ELECTION_S + RECHECK_S + (HUNG_S if is_hung else 0)
        is_paid = await self._pay(must, limit_s)
        for machine in self.machines:
            if machine in must:
                assert machine.takes_part, f"{machine.name} waits needlessly: {self._text(machine)}"
            elif machine.is_fresh and machine not in may:
                assert not machine.takes_part, f"{machine.name} takes part unconfirmed"
        if len(must) >= self._majority:
            assert is_paid, "a payment waits needlessly"
        for machine in self.machines:
            machine.is_fresh = False
            if machine.takes_part:
                assert machine.host.replica.raft.alarm is None, f"{machine.name} has halted"
                assert () == machine.guard.alarms, f"{machine.name} has a needless alarm"
                machine.is_moved, machine.used = False, machine.locations
        waiting = [machine for machine in self.machines if machine.is_up and machine.is_moved]
        for machine in waiting:
            self._check_alarm(machine)
        if waiting and self.choices.random() < 0.3:
            self.story.append(COMMAND)
            for machine in waiting:
                confirm_command(data_dir=machine.data_dir, unsafe=True)
                machine.is_moved = False
            await self.check()

    def _confirmable(self, permits):
        """Return the running nodes that are confirmed, or that one of the two ways confirms."""
        running = {machine for machine in self.machines if machine.is_up}
        found = {machine for machine in running if not machine.is_moved}
        if len(running) == len(self.machines):
            found |= {machine for machine in running if permits(machine)}
        return running if len(found) >= self._majority else found

    def _must_confirm(self, machine):
        """Return True if the node has no used copy, or only used copies that it can compare."""
        return not self._obstacles(machine, machine.used.keys() & machine.locations.keys())

    def _may_confirm(self, machine):
        """Return False if a location that the node has used is empty or unreadable."""
        kept = dict(machine.used.items() & machine.locations.items())
        return not self._obstacles(machine, kept)

    def _obstacles(self, machine, settings):
        def is_obstacle(location):
            store = self.stores[location]
            return store.outage or (location in machine.used.values() and not store.stored)

        return [setting for setting in settings if is_obstacle(machine.locations[setting])]

    def _check_alarm(self, machine):
        text = self._text(machine)
        assert text.startswith(AlarmCode.PENDING), f"{machine.name} waits without an alarm"
        assert COMMAND in text, f"the alarm lacks the command: {text}"
        absent = [other.name for other in self.machines if not other.is_up]
        causes = absent + self._obstacles(machine, machine.used.keys() & machine.locations.keys())
        assert any(cause in text for cause in causes), f"the alarm names none of {causes}: {text}"
        for name in {*SETTINGS, *(other.name for other in self.machines)}.difference(causes):
            assert name not in text, f"the alarm blames {name}: {text}"

    def _text(self, machine):
        return " ".join(map(str, machine.guard.alarms))

    async def _pay(self, must, limit_s):
        """Run until a payment is committed and the nodes of `must` take part, or time out."""
        self._payments += 1
        running = [machine for machine in self.machines if machine.is_up]
        if not running:
            return False
        entry = self.choices.choice([machine for machine in running if machine in must] or running)
        outcomes, paid_s = [], None
        for step in range(round(limit_s / STEP_S)):
            if step % 10 == 0 and not self._is_committed(entry):  # a client retries a refusal
                outcomes = self.submit(entry.host.replica, transaction(self._payments))
            await asyncio.sleep(STEP_S)
            self.run_for(round(STEP_S * 1e6))
            self._publish()
            if paid_s is None and outcomes and self._is_committed(entry):
                self.waits_s.append(paid_s := step * STEP_S)
            if paid_s is not None and all(self._is_settled(machine) for machine in running):
                break
        return paid_s is not None

    def _is_committed(self, machine):
        return self._payments.to_bytes(16) in self.committed_ids(machine.host.replica)

    def _is_settled(self, machine):
        return machine.takes_part and machine.guard.may_publish

    def _publish(self):
        """Let each confirmed leader append to its copies, and each node check its repository."""
        for machine in self.machines:
            for setting, location in machine.locations.items() if machine.is_up else ():
                store, replica = self.stores[location], machine.host.replica
                if not store.outage and replica.raft.leadership and machine.guard.may_publish:
                    store.stored += self.chain_of(replica)[len(store.stored) :]
                if setting == REPOSITORY and store.stored and not store.outage:
                    progress_file(machine.data_dir, location).touch()

    # The machines

    @property
    def _majority(self):
        return majority_of(len(self.machines))

    def before_first_tick(self, host):
        machine = next((one for one in self.machines if one.host is host), None)
        if machine is None:
            machine = Machine(f"node{len(self.machines) + 1}", host, self._new_directory())
            self.machines.append(machine)
            (machine.data_dir / "chain").mkdir(parents=True)
            (machine.data_dir / "chain/data.mdb").touch()
            (machine.data_dir / "node.toml").write_text(f'name = "{machine.name}"\nhttp_port = 0\n')
        machine.locations, machine.is_fresh = dict(self.locations), True
        settings = dict.fromkeys(SETTINGS) | self.locations
        chain_dir = machine.data_dir / "chain"
        config = SimpleNamespace(data_dir=machine.data_dir, chain_dir=chain_dir, **settings)
        mark_run(chain_dir)
        loop = SimpleNamespace(read=host.replica.read, wake=lambda: None)
        machine.guard = guard = self._module.HistoryGuard(config, host.chain, host.replica, loop)
        copies = [Watched(name, self.stores[at], machine) for name, at in self.locations.items()]
        work = [guard.run(lambda _: None), *map(guard.watch_copy, copies)]
        machine.tasks = list(map(self.tasks.create_task, work))

    def _stop(self, machine, *, is_clean=True):
        if machine.is_up and is_clean:
            mark_run(machine.data_dir / "chain")
        for task in machine.tasks:
            task.cancel()
        self.crash(machine.host.member)

    def _maintain(self, machines, *changes):
        """Stop the nodes, change their directories, and start them."""
        for machine in machines:
            self._stop(machine)
            for change in changes:
                change(machine)
        for machine in machines:
            self.start(machine.host.member)

    def _move(self, machine):
        machine.data_dir = shutil.copytree(machine.data_dir, self._new_directory())
        machine.is_moved = True

    def _possibly_move(self):
        moves = self.choices.random() < 0.5
        self.story.append(f"with a move: {moves}")
        return [self._move] if moves else []

    def _as_of_0130(self, machine):
        """Delete the newer files. That release has left a trace only of a repository's blocks."""
        for file in (machine.data_dir / USED_FILE, *machine.data_dir.glob("chain/run-*")):
            file.unlink(missing_ok=True)
        machine.used = {
            setting: location
            for setting, location in self.locations.items()
            if setting == POSTGRES or progress_file(machine.data_dir, location).exists()
        }

    def _use_new_location(self, setting):
        self.locations[setting] = location = f"/{setting}/{len(self.stores)}"
        self.stores[location] = Store()

    def _new_directory(self):
        return self._directory / self.choices.randbytes(8).hex()

    def _pick(self):
        self.story.append((machine := self.choices.choice(self.machines)).name)
        return machine

    def _some(self):
        return self.machines if self.choices.random() < 0.4 else [self._pick()]


EVENTS = (
    *(Life.restart, Life.crash_and_restart, Life.stop_one, Life.start_all, Life.rename),
    *(Life.stop_one, Life.move, Life.move, Life.upgrade, Life.configure, Life.rotate),
    *(Life.begin_outage, Life.end_outages),
)


def live(directory, seed, *, events=12, module=history_guard):
    """Run one life, and return it. A violation is an AssertionError with the life's story."""

    async def run():
        async with asyncio.TaskGroup() as tasks:
            life = Life(directory / str(seed), seed, tasks, module)
            try:
                await life.live(events)
            except AssertionError as error:
                return AssertionError(f"{error}\nseed {seed}: {', '.join(life.story)}")
        return life

    if isinstance(result := asyncio.run(run(), loop_factory=VirtualLoop), AssertionError):
        raise result
    return result
