"""A simulated operator that adds, removes, moves and replaces the members of a cluster.

It runs a reconciliation loop: it compares the leader's membership with the desired membership and
requests one missing change. A later pass retries a rejected or lost change. A wiped machine rejoins
with a new key and an empty chain. The operator never discards so many disks that the quorum is lost
permanently. This loop reaches more states than a fixed script of changes would.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Final

from nacl.signing import SigningKey

from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, SimulatedFault
from bitnexus.cluster.simulation.machine import Cluster, Machine
from bitnexus.cluster.simulation.rejoins import Rejoins
from bitnexus.consensus.membership.changes import (
    Change,
    ChangeError,
    ChangeKind,
    ChangeRefusal,
    Membership,
    RecoveryKeyChange,
)
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.ready import Role

LOOK_S: Final = 0.6
"""The mean interval between two reconciliation passes while faults are being injected."""
TIDY_LOOK_US: Final = 60_000
LEADERLESS_US: Final = 2 * MICROS_PER_SECOND
"""After this long without a leader, the operator ignores the committed member addresses."""
LINGER_S: Final = 3.0
"""The mean time that a removed node keeps running."""
SET_UP_S: Final = 1.5
"""The mean time until a wiped machine gets a new data directory."""
ODD_REQUESTS: Final = 0.2
"""The share of the passes that first request invalid changes and a new recovery key."""


@dataclass(slots=True)
class MemberSlot:
    machine: Machine
    member: Member
    """The desired member entry for this machine."""
    is_wanted: bool
    generation: int = 0
    switch_off_us: int | None = None


class Administrator:
    def __init__(self, world: Cluster, sites: Sequence[MemberSlot]) -> None:
        self.sites = sites
        self.rejoins = Rejoins(world)
        self._adds_read_replicas = world.scenario.conditions.adds_read_replicas
        self.on_change: Callable[[Machine, bytes], None] = lambda _leader, _other: None
        self._queue, self._trace, self._watch = world.queue, world.trace, world.watch
        self._random = world.scenario.stream("administrator")
        self._oddities = world.scenario.stream("odd changes")
        self._odd_share = ODD_REQUESTS if world.scenario.varies_requests else 0.0
        self._is_over = False
        self._led_us = 0

    def begin(self) -> None:
        self._queue.after(0, self._look)
        self.rejoins.poll()

    def finish(self) -> None:
        """Switch to fast reconciliation passes, because all faults have ended."""
        self._is_over = True
        self.rejoins.is_healed = True
        for site in self.sites:
            self._set_up(site)
        self._look()

    @property
    def is_settled(self) -> bool:
        """True if exactly the desired members are voters, and removed nodes were notified."""
        present = self._watch.members.present
        members = (site.member for site in self.sites if site.is_wanted)
        wanted = tuple(sorted(members, key=attrgetter("name")))
        if present.learners or present.members != wanted:
            return False
        machines = {site.machine.member: site.machine for site in self.sites}
        if any(machines[member.public_key].listens_at != member.peer for member in wanted):
            return False
        if any(self.rejoins.source_for(machines[member.public_key]) for member in wanted):
            return False
        return all(
            site.machine.running.raft.removed_at is not None
            for site in self.sites
            if site.machine.replica is not None
            and site.machine.member in present.ever - present.keys
            and site.machine.listens_at == site.member.peer
            and self.rejoins.reaches_member(site.machine)
        )

    def describe(self) -> str:
        """Return the desired members and the committed members, with their addresses."""
        present = self._watch.members.present
        wanted = [f"{one.member.name} at {one.member.peer}" for one in self.sites if one.is_wanted]
        roles = dict.fromkeys(present.learners, " as a learner")
        members = [
            f"{one.name} at {one.peer}{roles.get(one.public_key, '')}" for one in present.members
        ]
        return f"desired: {', '.join(wanted)}; committed: {', '.join(members)}"

    # The desired membership

    @property
    def spare_sites(self) -> list[MemberSlot]:
        return [site for site in self.sites if not site.is_wanted and not site.machine.in_service]

    def wipe(self, site: MemberSlot) -> None:
        """Erase a machine's disk, and schedule a new data directory for it."""
        self._give_up(site, "disk wiped")
        delay_us = self._delay_us(SET_UP_S)
        self._queue.after(delay_us, partial(self._set_up, site))

    def enlist(self, site: MemberSlot) -> None:
        site.is_wanted = True
        self._set_up(site)

    def retire(self, site: MemberSlot) -> None:
        site.is_wanted = False

    def move(self, site: MemberSlot, *, restarts: bool) -> None:
        """Give a member a new HTTP address and, if `restarts` is set, a new peer address."""
        site.generation += 1
        peer = _address(site, 7000) if restarts else site.member.peer
        old = site.member
        site.member = Member(old.name, old.public_key, peer, _address(site, 8000))

    def elected(self, machine: Machine) -> None:
        """Sometimes request a change right after an election, before the leader has committed."""
        if self._random.random() < 0.5:  # noqa: PLR2004 - half of the time
            delay_us = self._random.randrange(3_000)
            self._queue.after(delay_us, partial(machine.call, self._ask))

    def is_at_rest(self, site: MemberSlot) -> bool:
        """Return whether a machine is a desired member and listens on its advertised address."""
        machine = site.machine
        return (
            site.is_wanted
            and site.member in self._watch.members.present.members
            and machine.listens_at == machine.bind == site.member.peer
        )

    # Reconciliation

    def _look(self) -> None:
        self._switch_off_removed()
        self._follow_moves()
        up = [site.machine for site in self.sites if site.machine.replica is not None]
        leaders = [machine for machine in up if machine.running.raft.role is Role.LEADER]
        if up and self._random.random() < 0.1:  # noqa: PLR2004 - sometimes ask a follower
            leaders = up
        is_settled = self._is_over and self.is_settled
        if leaders and not is_settled:
            self._random.choice(leaders).call(self._ask)
        delay_us = TIDY_LOOK_US if self._is_over and not is_settled else self._delay_us(LOOK_S)
        self._queue.after(delay_us, self._look)

    def _ask(self, machine: Machine) -> None:
        """Request one of the changes that are still missing from this node's membership."""
        if not self._is_over and self._oddities.random() < self._odd_share:
            self._ask_oddities(machine)
        due = self._due(machine.running.raft.log.roster.latest)
        if not due:
            return
        change = self._random.choice(due)
        if change.kind is ChangeKind.MOVE and change.member.public_key == machine.member:
            self._transfer_leadership(machine)
            return

        def settled(is_committed: bool) -> None:  # noqa: FBT001 - as `BlockApplier` calls it
            self._watch.change_settled(machine, block, is_committed=is_committed)

        try:
            block = machine.running.change_membership(change, settled)
        except ChangeError as refusal:
            self._trace.coverage[f"changes refused: {refusal.reason}"] += 1
            return
        now_us, text = self._queue.now_us, f"{machine.name}: {change.kind} {change.member.name}"
        self._trace.fault(now_us, SimulatedFault.MEMBER_CHANGE, text)
        self.on_change(machine, change.member.public_key)

    def _ask_oddities(self, machine: Machine) -> None:
        """Request each kind of change for a member that it does not fit, then a recovery key."""
        membership = machine.running.raft.log.roster.latest
        member = self._oddities.choice(membership.members)
        key = bytes(SigningKey(self._oddities.randbytes(32)).verify_key)
        stranger = Member("stranger", key, "127.0.0.1:1", "127.0.0.1:2")
        valid = [Change(ChangeKind.ADD, stranger)]
        if membership.voters != {member.public_key}:
            valid.append(Change(ChangeKind.REMOVE, member))
        if member.public_key in membership.learners:
            valid.append(Change(ChangeKind.PROMOTE, member))
        changes: list[Change | RecoveryKeyChange] = [
            Change(kind, subject) for kind in ChangeKind for subject in (member, stranger)
        ]
        changes += map(RecoveryKeyChange, (member.public_key, b""))
        for change in changes:
            if change not in valid:
                with suppress(ChangeError):
                    machine.running.raft.change_membership(change)
                    raise AssertionError(f"{machine.name} accepts the invalid {change}")
        with suppress(ChangeError):
            machine.running.raft.change_membership(RecoveryKeyChange(key))

    def _transfer_leadership(self, leader: Machine) -> None:
        """Transfer leadership away from a leader that must move, or cancel the move if impossible.

        If a leader moved itself, followers without the new block would reply to its old address.
        """
        try:
            leader.running.raft.transfer_leadership(None)
        except ChangeError as refusal:
            self._trace.coverage[f"transfers refused: {refusal.reason}"] += 1
            if refusal.reason is ChangeRefusal.NO_QUORUM:
                for site in self.sites:
                    if site.machine is leader:
                        site.member = leader.running.raft.log.roster.latest.named(site.member.name)

    def _due(self, membership: Membership) -> list[Change]:
        """Return the safe changes that bring `membership` closer to the desired membership."""
        due = []
        wanted = {site.member.public_key: site.member for site in self.sites if site.is_wanted}
        dead = self._watch.members.dead
        replicas = {site.machine.member for site in self.sites if site.machine.is_read_replica}
        for member in membership.members:
            ours = wanted.get(member.public_key)
            if member.public_key in dead or ours is None:
                due.append(Change(ChangeKind.REMOVE, member))
            elif ours != member:
                due.append(Change(ChangeKind.MOVE, ours))
            elif member.public_key in membership.learners & replicas:
                due.append(Change(ChangeKind.PROMOTE, member))
        due += [
            Change(ChangeKind.ADD, site.member)
            for site in self.sites
            if site.is_wanted
            and site.machine.in_service
            and site.member.public_key not in membership.keys
        ]
        return [change for change in due if self._leaves_majority(membership, change)]

    def _leaves_majority(self, membership: Membership, change: Change) -> bool:
        """Return whether a majority of the voters would still have their disks after the change."""
        if change.kind is not ChangeKind.REMOVE:
            return True
        gone = self._watch.members.dead
        rest = membership.keys - {change.member.public_key}
        voters = rest - (membership.learners - gone)
        return 2 * len(voters - gone) > len(voters)

    # Machines

    def _give_up(self, site: MemberSlot, why: str) -> None:
        machine = site.machine
        machine.in_service = False
        machine.crash(why)
        self._watch.wiped(machine)
        site.switch_off_us = None

    def _set_up(self, site: MemberSlot) -> None:
        """Give a machine a new data directory and key, because the state of its old key is lost."""
        machine = site.machine
        if machine.in_service or not site.is_wanted:
            return
        site.generation += 1
        key = SigningKey(self._random.randbytes(32))
        has_new_address = self._random.random() < 0.5  # noqa: PLR2004 - half of the time
        peer = _address(site, 7000) if has_new_address else site.member.peer
        http = _address(site, 8000) if has_new_address else site.member.http
        name = f"{machine.name}-{site.generation}" if has_new_address else site.member.name
        site.member = Member(name, bytes(key.verify_key), peer, http)
        index = self._watch.committed[-1].index
        seeds = {member.public_key: member for member in self._watch.members.present.members}
        machine.set_up(key, seeds=seeds, seeds_index=index, bind=peer)
        machine.is_read_replica = self._adds_read_replicas
        self._trace.line(self._queue.now_us, f"{machine.name} is reinitialized as {name}")
        delay_us = 0 if self._is_over else self._random.randrange(MICROS_PER_SECOND)
        self._queue.after(delay_us, machine.start)

    def _switch_off_removed(self) -> None:
        """Shut down each removed node a while after its removal has committed."""
        present = self._watch.members.present
        for site in self.sites:
            machine, now_us = site.machine, self._queue.now_us
            if site.is_wanted or not machine.in_service or machine.member in present.keys:
                continue
            if site.switch_off_us is None:
                site.switch_off_us = now_us + self._delay_us(LINGER_S)
            elif now_us >= site.switch_off_us and not self._is_over:
                self._give_up(site, "decommissioned")

    def _follow_moves(self) -> None:
        """Restart each moved node on the address that its peers use for it.

        That address comes from the committed chain or, if later, from the peer with the most recent
        log. The node's own log is ignored, because its peers may not have received the address
        change and may need its vote to elect a leader.
        """
        present, tip = self._watch.members.present, self._watch.committed[-1]
        up = [site.machine for site in self.sites if site.machine.replica is not None]
        if any(map(_has_committed_as_leader, up)):
            self._led_us = self._queue.now_us
        voters = [machine for machine in up if machine.member in present.voters]
        is_led = self._queue.now_us - self._led_us < LEADERLESS_US or len(voters) == 1
        for machine in up:
            listed = _listed(machine, [other for other in voters if other is not machine])
            listed += [
                (tip.term, tip.index, member.peer)
                for member in present.members
                if member.public_key == machine.member and is_led
            ]
            peer = max(listed)[-1] if listed else machine.bind
            if peer != machine.bind and machine.replica is not None:
                machine.bind = peer
                machine.crash("restarted by the operator")
                machine.start()

    def _delay_us(self, mean_s: float) -> int:
        return int(self._random.expovariate(1 / mean_s) * MICROS_PER_SECOND)


def _address(site: MemberSlot, base: int) -> str:
    """Return an address that no member has used before."""
    return f"127.0.0.1:{base + site.machine.number + 1 + 2_000 * site.generation}"


def _has_committed_as_leader(machine: Machine) -> bool:
    """Return whether a machine leads, and a majority therefore has every committed address."""
    raft = machine.running.raft
    return raft.role is Role.LEADER and raft.log.term_at(raft.log.commit_index) == raft.term


def _listed(machine: Machine, others: list[Machine]) -> list[tuple[int, int, str]]:
    """Return (last term, last index, address of `machine`) for each peer that knows it."""
    found = []
    for other in others:
        address = other.peers.get(machine.member)
        if other.replica is not None and address is not None:
            log = other.running.raft.log
            found.append((log.last_term, log.last_index, address))
    return found
