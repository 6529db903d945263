"""Injects membership faults: wiped disks, changes of the members, and leadership transfers.

As in `nemesis.py`, each kind has a random stream its own. Relies on `administrator` to do what a
person would do about it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from bitnexus.cluster.simulation.faults import Fault
from bitnexus.consensus.membership.changes import ChangeError
from bitnexus.consensus.ready import Role

if TYPE_CHECKING:
    from collections.abc import Sequence
    from random import Random

    from bitnexus.cluster.simulation.administrator import Site
    from bitnexus.cluster.simulation.machine import Machine
    from bitnexus.cluster.simulation.script_faults import Stage
    from bitnexus.consensus.messages import MemberId

MAX_MEMBERS: Final = 7
SPARES: Final = 2
"""Machines that are there beside the first members."""
AMID_US: Final = 50_000


class MembershipNemesis:
    """The source of all episodes of faults that have to do with members in one run."""

    def __init__(self, world: Stage) -> None:
        scenario = world.scenario
        self._queue, self._trace, self._watch = world.queue, world.trace, world.watch
        self._administrator, self._nemesis = world.administrator, world.nemesis
        sizes = scenario.stream("sizes")
        self._least = min(scenario.nodes, sizes.choice((1, 2, 3, 3, 3)))
        self._most = max(scenario.nodes, min(MAX_MEMBERS, scenario.nodes + sizes.randrange(3)))
        world.nemesis.begin(
            {
                Fault.MEMBER_CHANGE: self._want_others,
                Fault.TRANSFER: self._transfer,
                Fault.WIPED_DISK: self._wipe,
            }
        )
        self._amid = scenario.stream("amid changes")
        self._amid_rate = scenario.rates().get(Fault.CRASH_AMID, 0.0)
        self._administrator.on_change = self._crash_amid

    def _wipe(self, random: Random) -> None:
        """A disk is lost; where that would lose the quorum for good, it is not."""
        sites = [site for site in self._administrator.sites if site.machine.in_service]
        victim = self._leading(sites) if random.random() < 0.3 else None  # noqa: PLR2004 - a share
        victim = victim or random.choice(sites)
        if self._watch.members.is_survivable({victim.machine.member}):
            self._trace.fault(self._queue.now_us, Fault.WIPED_DISK, victim.machine.name)
            self._administrator.wipe(victim)

    def _want_others(self, random: Random) -> None:
        """Grow, shrink or move; who is to go is the leader as often as not."""
        sites = self._administrator.sites
        wanted = [site for site in sites if site.is_wanted]
        spare = [site for site in sites if not site.is_wanted and not site.machine.in_service]
        quiet = [site for site in wanted if self._administrator.is_at_rest(site)]
        draw = random.random()
        if draw < 0.15:  # noqa: PLR2004 - the share of moves
            if quiet:
                self._administrator.move(random.choice(quiet), restarts=draw < 0.1)  # noqa: PLR2004 - a share
        elif draw < 0.6 and spare and len(wanted) < self._most:  # noqa: PLR2004 - share of joins
            self._administrator.enlist(random.choice(spare))
        elif quiet and len(wanted) > self._least:
            leader = self._leading(quiet) if draw < 0.8 else None  # noqa: PLR2004 - share of leaders
            self._administrator.retire(leader or random.choice(quiet))

    def _transfer(self, random: Random) -> None:
        """Whoever leads is to hand over, to any member or to whom it likes."""
        leader = self._leading(self._administrator.sites)
        if leader is None:
            return
        members = leader.machine.running.raft.log.roster.latest.members
        target = random.choice([None, *members])

        def transfer_leadership(machine: Machine) -> None:
            machine.advance()
            try:
                key = target.public_key if target is not None else None
                successor = machine.running.raft.transfer_leadership(key)
            except ChangeError as refusal:
                self._trace.coverage[f"transfers refused: {refusal.reason}"] += 1
                return
            name = target.name if target is not None else "anybody"
            self._trace.fault(self._queue.now_us, Fault.TRANSFER, f"{machine.name} to {name}")
            self._crash_amid(machine, successor)

        leader.machine.call(transfer_leadership)

    def _crash_amid(self, leader: Machine, other: MemberId) -> None:
        """What has just begun does not always end: the leader, or whom it concerns, crashes."""
        if self._nemesis.is_over or self._amid.random() >= self._amid_rate:
            return
        machines = [site.machine for site in self._administrator.sites]
        concerned = [machine for machine in machines if machine.member == other]
        victim = self._amid.choice([leader, *concerned])
        life = victim.life

        def crash() -> None:
            if victim.life == life and victim.replica is not None and not self._nemesis.is_over:
                self._trace.fault(self._queue.now_us, Fault.CRASH_AMID, victim.name)
                victim.crash(Fault.CRASH_AMID)

        self._queue.after(int(AMID_US * self._amid.random() ** 3), crash)

    def _leading(self, sites: Sequence[Site]) -> Site | None:
        leaders = [
            (site.machine.running.raft.term, site.machine.number, site)
            for site in sites
            if site.machine.replica is not None and site.machine.running.raft.role is Role.LEADER
        ]
        return max(leaders)[-1] if leaders else None
