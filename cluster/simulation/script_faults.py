"""What each kind of fault of a plan does to a simulated cluster, and how it is taken back.

A strike does its work and gives the way to undo it, which is taken once, whatever happened since.
Kinds that have no row in `STRIKES` need real processes. Relies on the machines and the network to
do as they are told.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from bitnexus.cluster.chaos.fault_context import SkippedError, pairs_of, pick
from bitnexus.cluster.chaos.kinds import FaultKind
from bitnexus.cluster.simulation.disk import Room
from bitnexus.cluster.simulation.faults import BOUNDARIES, MICROS_PER_SECOND, Fault
from bitnexus.cluster.simulation.machine import Cluster
from bitnexus.cluster.simulation.network import Hindrance
from bitnexus.consensus.membership.changes import ChangeError
from bitnexus.consensus.ready import Role

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from random import Random

    from bitnexus.cluster.chaos.scenario import Injection
    from bitnexus.cluster.simulation.administrator import Administrator
    from bitnexus.cluster.simulation.clients import Clients
    from bitnexus.cluster.simulation.machine import Machine
    from bitnexus.cluster.simulation.nemesis import Nemesis
    from bitnexus.cluster.simulation.network import Link

GRACE_US: Final = 100_000
"""What a node takes to stop in order, its leadership handed over."""
RESTART_US: Final = 300_000
LOOK_US: Final = 50_000
RESET_US: Final = 5_000
"""How long nothing passes where a connection was reset."""
SHORTEST_LIFE_US: Final = 50_000


class Stage(Cluster, Protocol):
    """The cluster with those who act on it: all that a fault may reach."""

    clients: Clients
    nemesis: Nemesis
    administrator: Administrator


# Processes


def kill(world: Stage, injection: Injection) -> Callable[[], None]:
    """All in one moment; they are down until the end."""
    victims = _victims(world, injection, injection.random)
    for victim in victims:
        world.nemesis.supervisor.hold(victim)
        _crash(victim, FaultKind.KILL)
    return partial(_release, world, victims)


def crash_loop(world: Stage, injection: Injection) -> Callable[[], None]:
    """Each time again soon after the start, and at times in the midst of recovery."""
    random = injection.random
    victims = _victims(world, injection, random)
    times = round(injection.numbers["times"])
    longest_us = max(SHORTEST_LIFE_US + 1, int(2 * injection.for_s * MICROS_PER_SECOND / times))
    going = [True]

    def strike(left: int) -> None:
        if not going or not left:
            return
        for victim in victims:
            _crash(victim, FaultKind.CRASH_LOOP)
            victim.crash_at = random.choice((None, *BOUNDARIES[Fault.CRASH_IN_RECOVERY]))
        world.queue.after(random.randrange(SHORTEST_LIFE_US, longest_us), partial(strike, left - 1))

    strike(times)
    return going.clear


def pause(world: Stage, injection: Injection) -> Callable[[], None]:
    """Nothing is done meanwhile; then everything comes at once."""
    for victim in _victims(world, injection, injection.random):
        if victim.replica is not None:
            victim.pause(_micros(injection))
    return _nothing


def stop(world: Stage, injection: Injection) -> Callable[[], None]:
    """A leader hands over first; they are down until the end."""
    victims = _victims(world, injection, injection.random)
    for victim in victims:
        _stop(world, victim)
    return partial(_release, world, victims)


def rolling_restart(world: Stage, injection: Injection) -> Callable[[], None]:
    """Each in turn, the next one when the one before has caught up."""
    waiting = _victims(world, injection, injection.random)
    held: list[Machine] = []

    def next_one() -> None:
        if waiting and not world.nemesis.is_over:
            victim = waiting.pop(0)
            held.append(victim)
            _stop(world, victim)
            world.queue.after(RESTART_US, partial(start, victim))

    def start(victim: Machine) -> None:
        if victim in held:
            held.remove(victim)
            world.nemesis.supervisor.release(victim)
            look(victim, world.watch.committed[-1].index)

    def look(victim: Machine, index: int) -> None:
        is_back = victim.replica is not None and victim.replica.applied_index >= index
        if is_back or not victim.in_service:
            next_one()
        elif not world.nemesis.is_over:
            world.queue.after(LOOK_US, partial(look, victim, index))

    def undo() -> None:
        waiting.clear()
        _release(world, held)
        held.clear()

    next_one()
    return undo


def clock_step(world: Stage, injection: Injection) -> Callable[[], None]:
    step_us = int(injection.numbers["step_s"] * MICROS_PER_SECOND)
    victims = _victims(world, injection, injection.random)

    def step(by_us: int) -> None:
        for victim in victims:
            victim.clock.wall_offset_us += by_us

    step(step_us)
    return partial(step, -step_us)


def disk_full(world: Stage, injection: Injection) -> Callable[[], None]:
    """There is no room until the end: for blocks, or for less than that too."""
    random = injection.random
    victims = _victims(world, injection, random)
    room = random.choice(list(Room)[1:])

    def fill(level: Room) -> None:
        for victim in victims:
            victim.disk.room = level

    fill(room)
    return partial(fill, Room.PLENTY)


# The network


def cut(world: Stage, injection: Injection) -> Callable[[], None]:
    links = _links(world, injection)
    world.network.cut(links)
    return partial(world.network.mend, links)


def flap(world: Stage, injection: Injection) -> Callable[[], None]:
    """Off and on, in turns of `every_s`."""
    links = _links(world, injection)
    is_cut = False

    def turn() -> None:
        nonlocal is_cut
        (world.network.mend if is_cut else world.network.cut)(links)
        is_cut = not is_cut

    stop_turning = _again_and_again(world, injection, turn)

    def undo() -> None:
        stop_turning()
        if is_cut:
            turn()

    return undo


def swizzle(world: Stage, injection: Injection) -> Callable[[], None]:
    """Cut off one by one, and back one by one in another order."""
    random = injection.random
    victims = _victims(world, injection, random)
    step_us = _micros(injection) // len(victims)
    numbers = [machine.number for machine in world.machines]
    clogged: list[int] = []

    def links_of(number: int) -> list[tuple[int, int]]:
        others = [other for other in numbers if other != number]
        return [link for other in others for link in ((number, other), (other, number))]

    def clog(number: int) -> None:
        if not world.nemesis.is_over:
            clogged.append(number)
            world.network.cut(links_of(number))

    def unclog(number: int) -> None:
        if number in clogged:
            clogged.remove(number)
            world.network.mend(links_of(number))

    def undo() -> None:
        for number in clogged[:]:
            unclog(number)

    at_us = 0
    for act, order in ((clog, victims), (unclog, random.sample(victims, len(victims)))):
        for victim in order:
            world.queue.after(at_us, partial(act, victim.number))
            at_us += random.randrange(step_us + 1)
    return undo


def hinder(world: Stage, injection: Injection) -> Callable[[], None]:
    """Everything arrives, and late; where a link is narrow, what does not fit is dropped."""
    links = _links(world, injection)
    numbers = injection.numbers
    hindrance = Hindrance(
        frozenset(links),
        delay_us=int(numbers.get("delay_ms", 0.0) * 1_000),
        jitter_us=int(numbers.get("jitter_ms", 0.0) * 1_000),
        bytes_per_s=numbers.get("bytes_per_s"),
    )
    world.network.hinder(hindrance)
    return partial(world.network.ease, hindrance)


def reset_links(world: Stage, injection: Injection) -> Callable[[], None]:
    """What is on its way is lost, and both ends hear that the connection broke; again and again."""
    links = _links(world, injection)

    def reset() -> None:
        world.network.cut(links)
        world.queue.after(RESET_US, partial(world.network.mend, links))
        by_number = {machine.number: machine for machine in world.machines}
        for one, other in links:
            _tell(world, by_number[one], by_number[other])

    return _again_and_again(world, injection, reset)


def cut_clients(world: Stage, injection: Injection) -> Callable[[], None]:
    """No answer comes from the targets, and no call reaches them unless answers alone are lost."""
    victims = _victims(world, injection, injection.random)
    count = partial(_count, world, victims, is_calls=injection.kind is FaultKind.CUT_CLIENTS)
    count(1)
    return partial(count, -1)


def reset_clients(world: Stage, injection: Injection) -> Callable[[], None]:
    """For a moment after each reset no answer arrives: it belongs to a connection that is gone."""
    victims = _victims(world, injection, injection.random)

    def reset() -> None:
        _count(world, victims, 1, is_calls=False)
        again = partial(_count, world, victims, -1, is_calls=False)
        world.queue.after(GRACE_US, again)

    return _again_and_again(world, injection, reset)


# Members


def transfer(world: Stage, injection: Injection) -> Callable[[], None]:
    """The leader is asked to hand over; that it cannot now is an answer, too."""
    leader = _leader(world)
    if leader is None:
        raise SkippedError("nobody leads")
    is_named = isinstance(injection.target, list) or injection.target in _names(world)
    victims = _victims(world, injection, injection.random) if is_named else []
    if not is_named:
        _note(world, injection, f"{leader.name} to anybody")
    _transfer_leadership(world, leader, victims[0].member if victims else None)
    return _nothing


def member_change(world: Stage, injection: Injection) -> Callable[[], None]:
    sites = world.administrator.sites
    spare = [site for site in sites if not site.is_wanted and not site.machine.in_service]
    if not spare:
        raise SkippedError("there is no spare machine")
    _note(world, injection, f"{spare[0].machine.name} joins")
    world.administrator.enlist(spare[0])
    return partial(world.administrator.retire, spare[0])


def wipe(world: Stage, injection: Injection) -> Callable[[], None]:
    """A disk is lost; where that would lose the quorum for good, it is not."""
    (victim, *_) = _victims(world, injection, injection.random)
    if not world.watch.members.is_survivable({victim.member}):
        raise SkippedError("too many disks are gone")
    world.administrator.wipe(
        next(site for site in world.administrator.sites if site.machine is victim)
    )
    return _nothing


STRIKES: Final[Mapping[FaultKind, Callable[[Stage, Injection], Callable[[], None]]]] = {
    FaultKind.KILL: kill,
    FaultKind.CRASH_LOOP: crash_loop,
    FaultKind.PAUSE: pause,
    FaultKind.STOP: stop,
    FaultKind.ROLLING_RESTART: rolling_restart,
    FaultKind.CLOCK_STEP: clock_step,
    FaultKind.DISK_FULL: disk_full,
    FaultKind.ISOLATE: cut,
    FaultKind.ONE_WAY: cut,
    FaultKind.CUT_LINK: cut,
    FaultKind.SPLIT: cut,
    FaultKind.BRIDGE: cut,
    FaultKind.RING: cut,
    FaultKind.BLACK_HOLE: cut,
    FaultKind.FLAP: flap,
    FaultKind.SWIZZLE: swizzle,
    FaultKind.SLOW_LINKS: hinder,
    FaultKind.NARROW_LINKS: hinder,
    FaultKind.RESET_LINKS: reset_links,
    FaultKind.CUT_CLIENTS: cut_clients,
    FaultKind.LOST_ANSWERS: cut_clients,
    FaultKind.RESET_CLIENTS: reset_clients,
    FaultKind.TRANSFER: transfer,
    FaultKind.MEMBER_CHANGE: member_change,
    FaultKind.WIPE: wipe,
}
UNTIMED: Final = frozenset({FaultKind.ROLLING_RESTART})
"""These end by themselves."""
ONLY_REAL: Final = frozenset(FaultKind) - STRIKES.keys()
"""PostgreSQL, which is not simulated, and two processes with one key: here it is one machine's."""


def _names(world: Stage) -> tuple[str, ...]:
    return tuple(machine.name for machine in world.machines if machine.in_service)


def _leader(world: Stage) -> Machine | None:
    leaders = [
        (machine.running.raft.term, machine.number, machine)
        for machine in world.nemesis.supervisor.up()
        if machine.running.raft.role is Role.LEADER
    ]
    return max(leaders)[-1] if leaders else None


def _targets(world: Stage, injection: Injection, random: Random) -> tuple[str, ...]:
    leader = _leader(world)
    return pick(injection.target, _names(world), None if leader is None else leader.name, random)


def _victims(world: Stage, injection: Injection, random: Random) -> list[Machine]:
    """Whom a fault strikes now; raises SkippedError."""
    names = _targets(world, injection, random)
    _note(world, injection, ", ".join(names))
    by_name = {machine.name: machine for machine in world.machines}
    return [by_name[name] for name in names]


def _links(world: Stage, injection: Injection) -> list[Link]:
    """The links between nodes that a fault closes now; raises SkippedError."""
    random = injection.random
    names = _targets(world, injection, random)
    pairs = pairs_of(injection, _names(world), names, random)
    _note(world, injection, ", ".join(names))
    numbers = {machine.name: machine.number for machine in world.machines}
    return [(numbers[one], numbers[other]) for one, other in pairs]


def _note(world: Stage, injection: Injection, text: str) -> None:
    world.trace.fault(world.queue.now_us, injection.kind, text)


def _micros(injection: Injection) -> int:
    return int(injection.for_s * MICROS_PER_SECOND)


def _nothing() -> None:
    """What ends by itself is not taken back."""


def _crash(victim: Machine, why: str) -> None:
    if victim.replica is not None:
        victim.crash(why)


def _release(world: Stage, victims: list[Machine]) -> None:
    for victim in victims:
        world.nemesis.supervisor.release(victim)


def _stop(world: Stage, victim: Machine) -> None:
    world.nemesis.supervisor.hold(victim)
    if victim is _leader(world):
        _transfer_leadership(world, victim, None)
    life = victim.life

    def end() -> None:
        if victim.life == life and world.nemesis.supervisor.is_held(victim):
            _crash(victim, FaultKind.STOP)

    world.queue.after(GRACE_US, end)


def _transfer_leadership(world: Stage, leader: Machine, target: bytes | None) -> None:
    def ask(machine: Machine) -> None:
        machine.advance()
        try:
            machine.running.raft.transfer_leadership(target)
        except ChangeError as refusal:
            world.trace.coverage[f"transfers refused: {refusal.reason}"] += 1

    leader.call(ask)


def _tell(world: Stage, one: Machine, other: Machine) -> None:
    """One end of a connection hears that it broke, and soon that there is a new one."""
    if one.replica is None or other.member not in one.peers:
        return
    one.hint_unreachable(other.member)
    back = partial(_tell_back, one, other, one.life)
    world.queue.after(RESET_US, back)


def _tell_back(one: Machine, other: Machine, life: int) -> None:
    if one.life == life:
        one.hint_reachable(other.member)


def _count(world: Stage, victims: list[Machine], by: int, *, is_calls: bool) -> None:
    """More or fewer faults close the way of calls and answers, or that of answers alone."""
    clients = world.clients
    for victim in victims:
        clients.unheard[victim.number] += by
        if is_calls:
            clients.unreachable[victim.number] += by


def _again_and_again(
    world: Stage, injection: Injection, act: Callable[[], None]
) -> Callable[[], None]:
    """Do that now and every `every_s`, until the end."""
    every_us = int(injection.numbers["every_s"] * MICROS_PER_SECOND)
    going = [True]

    def turn() -> None:
        if going:
            act()
            world.queue.after(every_us, turn)

    turn()
    return going.clear
