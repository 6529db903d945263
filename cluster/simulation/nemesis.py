"""Breaks the cluster: begins and ends the episodes of faults, each kind by a random stream its own.

A kind that is left out of a scenario leaves the plans of the others as they are, which is what lets
a failure be shrunk. A supervisor starts crashed machines again, once no fault holds them down, and
tells the others that connections broke and came back. Relies on the machines and the network to do
as they are told.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.simulation.disk import SLOW_SAVE_US, Room
from bitnexus.cluster.simulation.faults import BOUNDARIES, MICROS_PER_SECOND, Fault
from bitnexus.consensus.quorum import majority_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from random import Random

    from bitnexus.cluster.simulation.machine import Cluster, Machine
    from bitnexus.cluster.simulation.network import Link

    Strike = Callable[[Random], None]

MINUTE_S: Final = 60
MIN_PAUSE_US: Final = 100_000
MAX_PAUSE_FACTOR: Final = 300
"""Pauses last 0.1 to 30 s, short ones as likely as ten times longer ones."""
MAX_STEP_US: Final = 3600 * MICROS_PER_SECOND
TOGETHER: Final = 0.1
"""How often several machines crash on one boundary."""
MAX_DAMAGED: Final = 12
"""Blocks that go bad at once."""
SHORTEST_US: Final = 20_000
NOTICE_US: Final = 2_000
GREETING_US: Final = 5_000


class Nemesis:
    def __init__(self, world: Cluster, *, on_strike: Callable[[], None]) -> None:
        self.is_over = False
        self.supervisor = Supervisor(world)
        self._scenario, self._queue, self._trace = world.scenario, world.queue, world.trace
        self._network, self._machines = world.network, world.machines
        self._on_strike = on_strike
        strikes: dict[Fault, Strike] = {
            Fault.CRASH_ONE: self._crash_one,
            Fault.CRASH_AT_SAVE: partial(self._crash_at, Fault.CRASH_AT_SAVE),
            Fault.CRASH_AT_COMMIT: partial(self._crash_at, Fault.CRASH_AT_COMMIT),
            Fault.CRASH_AT_INDEX: partial(self._crash_at, Fault.CRASH_AT_INDEX),
            Fault.CRASH_IN_RECOVERY: self._crash_in_recovery,
            Fault.CRASH_MAJORITY: self._crash_majority,
            Fault.CRASH_ALL: self._crash_all,
            Fault.PARTITION: self._partition,
            Fault.ONE_WAY: self._one_way,
            Fault.LINK: self._cut_link,
            Fault.FLAP: self._flap,
            Fault.SWIZZLE: self._swizzle,
            Fault.SLOW_NETWORK: self._slow_network,
            Fault.PAUSE: self._pause,
            Fault.DISK_STALL: self._stall,
            Fault.SLOW_DISK: self._slow_disk,
            Fault.FULL_DISK: self._fill_disk,
            Fault.CORRUPT_READ: self._corrupt_reads,
            Fault.CLOCK_STEP: self._step_clock,
        }
        self.begin(strikes)
        scenario, rates = world.scenario, world.scenario.rates()
        self._fresh = scenario.stream("fresh leaders")
        self._fresh_rate = rates.get(Fault.CRASH_FRESH, 0.0)
        drift, random = rates.get(Fault.CLOCK_DRIFT, 0.0), scenario.stream("drift")
        for machine in world.machines:
            machine.clock.drift = random.uniform(-drift, drift)

    def begin(self, strikes: Mapping[Fault, Strike]) -> None:
        """Have each kind strike as often as the scenario has it, until all faults are over."""
        rates = self._scenario.rates()
        for kind, strike in strikes.items():
            if rates.get(kind, 0.0) > 0.0:
                random = self._scenario.stream(f"nemesis {kind}")
                self._plan(random, rates[kind] / MINUTE_S, strike)

    def stop(self) -> None:
        """All faults are over: repair what is broken, start what is down."""
        self.is_over = True
        self._network.calm()
        for machine in self._machines:
            machine.crash_at = None
            machine.disk.mend()
            machine.wake_up()
            if machine.replica is None:
                machine.start()

    def _plan(self, random: Random, per_second: float, strike: Strike) -> None:
        def act() -> None:
            if not self.is_over:
                strike(random)
                self._on_strike()
                self._plan(random, per_second, strike)

        self._queue.after(int(random.expovariate(per_second) * MICROS_PER_SECOND), act)

    def _fault(self, kind: Fault, text: str) -> None:
        self._trace.fault(self._queue.now_us, kind, text)

    # Crashes

    def _up(self) -> list[Machine]:
        return self.supervisor.up()

    def _victim(self, random: Random) -> Machine | None:
        """Someone who runs; half of the time the leader, who has most to lose."""
        up = self._up()
        leaders = [m for m in up if m.running.raft.leadership is not None]
        if leaders and random.random() < 0.5:  # noqa: PLR2004 - half of the time
            return random.choice(leaders)
        return random.choice(up) if up else None

    def _crash(self, kind: Fault, victims: Sequence[Machine]) -> None:
        self._fault(kind, ", ".join(machine.name for machine in victims))
        for machine in victims:
            machine.crash(kind)

    def _crash_one(self, random: Random) -> None:
        victim = self._victim(random)
        if victim is not None:
            self._crash(Fault.CRASH_ONE, [victim])

    def _victims(self, random: Random) -> list[Machine]:
        """One, as a rule; now and then a majority or all, as when the power fails."""
        up = self._up()
        if up and random.random() < TOGETHER:
            most = min(len(up), majority_of(len(self._machines)))
            return random.sample(up, random.choice((most, len(up))))
        victim = self._victim(random)
        return [] if victim is None else [victim]

    def _crash_at(self, kind: Fault, random: Random) -> None:
        victims, boundary = self._victims(random), random.choice(BOUNDARIES[kind])
        if victims:
            for victim in victims:
                victim.crash_at = boundary
            self._fault(kind, f"{', '.join(victim.name for victim in victims)} {boundary}")

    def _crash_in_recovery(self, random: Random) -> None:
        """Crash somebody, and then again before they have recovered."""
        victims = self._victims(random)
        if victims:
            self._crash(Fault.CRASH_IN_RECOVERY, victims)
            for victim in victims:
                victim.crash_at = random.choice(BOUNDARIES[Fault.CRASH_IN_RECOVERY])

    def elected(self, machine: Machine) -> None:
        """A leader's first moments are the most delicate: some do not survive them."""
        if not self.is_over and self._fresh.random() < self._fresh_rate:
            life = machine.life

            def crash() -> None:
                if machine.life == life and not self.is_over:
                    self._crash(Fault.CRASH_FRESH, [machine])

            delay_us = int(50_000 * self._fresh.random() ** 3)  # as a rule at once
            self._queue.after(delay_us, crash)

    def _crash_majority(self, random: Random) -> None:
        up = self._up()
        count = min(len(up), majority_of(len(self._machines)))
        self._crash(Fault.CRASH_MAJORITY, random.sample(up, count))

    def _crash_all(self, random: Random) -> None:
        up = self._up()
        self._crash(Fault.CRASH_ALL, random.sample(up, len(up)))

    # The network

    def _for_a_while(self, random: Random, links: list[Link], *, longest_s: float) -> None:
        self._network.cut(links)
        duration_us = int(random.uniform(0.05, longest_s) * MICROS_PER_SECOND)
        self._queue.after(duration_us, partial(self._network.mend, links))

    def _side(self, random: Random) -> set[int]:
        """One side of a partition: the leader alone, or any part of the cluster."""
        leader = self._victim(random)
        if leader is not None and random.random() < 0.5:  # noqa: PLR2004 - half of the time
            return {leader.number}
        numbers = range(len(self._machines))
        return set(random.sample(numbers, random.randrange(1, len(numbers))))

    def _partition(self, random: Random) -> None:
        side = self._side(random)
        self._fault(Fault.PARTITION, _names(side))
        self._for_a_while(random, self._links_across(side), longest_s=6.0)

    def _one_way(self, random: Random) -> None:
        side = self._side(random)
        links = [(one, other) for one, other in self._links() if one in side and other not in side]
        if random.random() < 0.5:  # noqa: PLR2004 - into the side instead of out of it
            links = [(other, one) for one, other in links]
        self._fault(Fault.ONE_WAY, _names(side))
        self._for_a_while(random, links, longest_s=4.0)

    def _cut_link(self, random: Random) -> None:
        one, other = random.sample(range(len(self._machines)), 2)
        self._fault(Fault.LINK, _names({one, other}))
        self._for_a_while(random, [(one, other), (other, one)], longest_s=8.0)

    def _flap(self, random: Random) -> None:
        side = self._side(random)
        self._fault(Fault.FLAP, _names(side))
        start_us = 0
        for _ in range(random.randrange(4, 16)):
            start_us += random.randrange(50_000, 500_000)
            cut = partial(self._flap_once, random, self._links_across(side))
            self._queue.after(start_us, cut)

    def _flap_once(self, random: Random, links: list[Link]) -> None:
        if not self.is_over:
            self._for_a_while(random, links, longest_s=0.4)

    def _swizzle(self, random: Random) -> None:
        """Cut some nodes off one by one, and reconnect them one by one in another order.

        FoundationDB's "swizzle-clogging": rare states come up while only some are back.
        """
        numbers = range(len(self._machines))
        victims = random.sample(numbers, random.randrange(1, len(numbers) + 1))
        self._fault(Fault.SWIZZLE, ", ".join(self._machines[one].name for one in victims))
        at_us = 0
        for victim in victims:
            at_us += random.randrange(400_000)
            self._queue.after(at_us, partial(self._cut_off, victim))
        at_us += random.randrange(2 * MICROS_PER_SECOND)
        for victim in random.sample(victims, len(victims)):
            at_us += random.randrange(400_000)
            self._queue.after(at_us, partial(self._network.mend, self._links_across({victim})))

    def _cut_off(self, victim: int) -> None:
        if not self.is_over:
            self._network.cut(self._links_across({victim}))

    def _slow_network(self, random: Random) -> None:
        self._network.jitter_us = random.randrange(2_000, 200_000)
        self._fault(Fault.SLOW_NETWORK, f"up to {self._network.jitter_us} µs a message")
        duration_us = random.randrange(300_000, 8 * MICROS_PER_SECOND)
        self._queue.after(duration_us, self._network.quicken)

    def _links_across(self, side: set[int]) -> list[Link]:
        """The links between these and all others, in both directions."""
        return [(one, other) for one, other in self._links() if (one in side) != (other in side)]

    def _links(self) -> list[Link]:
        numbers = range(len(self._machines))
        return [(one, other) for one in numbers for other in numbers if one != other]

    # Processors, disks, clocks

    def _pause(self, random: Random) -> None:
        victim = self._victim(random)
        if victim is not None:
            duration_us = int(MIN_PAUSE_US * MAX_PAUSE_FACTOR ** (random.random() ** 2))
            self._fault(Fault.PAUSE, f"{victim.name} for {duration_us} µs")
            victim.pause(duration_us)

    def _stall(self, random: Random) -> None:
        victim = random.choice(self._machines)
        duration_us = random.randrange(100_000, 4 * MICROS_PER_SECOND)
        self._fault(Fault.DISK_STALL, f"{victim.name} for {duration_us} µs")
        victim.disk.stalled_until_us = self._queue.now_us + duration_us

    def _slow_disk(self, random: Random) -> None:
        victim = random.choice(self._machines)
        victim.disk.save_us = random.randrange(SLOW_SAVE_US)
        self._fault(Fault.SLOW_DISK, f"{victim.name}: {victim.disk.save_us} µs a save")
        self._queue.after(random.randrange(6 * MICROS_PER_SECOND), victim.disk.quicken)

    def _fill_disk(self, random: Random) -> None:
        """The node goes on without what it cannot save, until there is room."""
        victims = self._victims(random) or [random.choice(self._machines)]
        room = random.choice(list(Room)[1:])
        duration_us = random.randrange(200_000, 6 * MICROS_PER_SECOND)
        names = ", ".join(victim.name for victim in victims)
        self._fault(Fault.FULL_DISK, f"{names}, {room.name}, for {duration_us} µs")
        for victim in victims:
            victim.disk.room = room
            self._queue.after(duration_us, partial(self._make_room, victim))

    def _make_room(self, victim: Machine) -> None:
        victim.disk.room = Room.PLENTY

    def _corrupt_reads(self, random: Random) -> None:
        """Some of what a node knows to be committed is read badly, until its disk is repaired."""
        victim = random.choice(self._machines)
        old = range(1, min(victim.chain.hard_state.commit_index + 1, victim.chain.last_index))
        bad = sorted(random.sample(old, min(len(old), random.randrange(1, MAX_DAMAGED))))
        duration_us = random.randrange(300_000, 8 * MICROS_PER_SECOND)
        self._fault(Fault.CORRUPT_READ, f"{victim.name}, blocks {bad} for {duration_us} µs")
        victim.chain.damaged.update(bad)
        self._queue.after(duration_us, partial(victim.disk.repair, bad))

    def _step_clock(self, random: Random) -> None:
        victim = random.choice(self._machines)
        victim.clock.wall_offset_us += random.randrange(-MAX_STEP_US, MAX_STEP_US)
        self._fault(Fault.CLOCK_STEP, f"{victim.name} is off by {victim.clock.wall_offset_us} µs")


def _names(numbers: set[int]) -> str:
    return ", ".join(f"node{number + 1}" for number in sorted(numbers))


class Supervisor:
    def __init__(self, world: Cluster) -> None:
        """Machines tell it of each crash by `on_crash`."""
        self.mean_s = 1.0
        """How long it takes until a process runs again, on average, beyond the least."""
        self._random = world.scenario.stream("restarts")
        self._queue, self._network = world.queue, world.network
        self._machines = world.machines
        self._held: Counter[int] = Counter()
        for machine in self._machines:
            machine.on_crash = self.crashed

    def crashed(self, machine: Machine) -> None:
        """A process is gone: whoever was connected to it hears that, and it is started again."""
        delay_us = int(self._random.expovariate(1.0) * self.mean_s * MICROS_PER_SECOND)
        self._queue.after(delay_us + SHORTEST_US, partial(self.start, machine))
        for other in self.up():
            if not self._network.is_cut(machine.number, other.number):
                notice_us = self._random.randrange(NOTICE_US)
                hint = partial(other.hint_unreachable, machine.member)
                self._queue.after(notice_us, hint)

    def start(self, machine: Machine) -> None:
        """Start a machine that is down and that nobody holds."""
        if machine.replica is not None or self._held[machine.number]:
            return
        machine.start()
        for other in self.up():
            if other is not machine:
                hint = partial(other.hint_reachable, machine.member)
                self._queue.after(GREETING_US, hint)

    def hold(self, machine: Machine) -> None:
        self._held[machine.number] += 1

    def release(self, machine: Machine) -> None:
        """One who held it lets go; it starts if that was the last."""
        self._held[machine.number] -= 1
        assert self._held[machine.number] >= 0, "let go of once for each hold"
        self.start(machine)

    def is_held(self, machine: Machine) -> bool:
        """Whether somebody holds it down."""
        return self._held[machine.number] > 0

    def up(self) -> list[Machine]:
        return [machine for machine in self._machines if machine.replica is not None]
