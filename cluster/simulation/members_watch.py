"""Derives the membership from the blocks alone, and checks its invariants.

It parses membership transactions independently of `consensus.membership.history`, and tracks the
membership in effect after every block in any log (dissertation §4.1). Each node's roster must
match. Changes must be made one at a time, only after a commit in the leader's own term, must each
affect one member, and must not reuse a key. A violation raises AssertionError.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Protocol

import msgspec

from bitnexus.cluster.simulation.disk import SimulatedChain
from bitnexus.cluster.simulation.events import Clock
from bitnexus.cluster.simulation.record import Trace
from bitnexus.consensus.block import Block, decode_transaction
from bitnexus.consensus.decisions import is_decision
from bitnexus.consensus.log import Log
from bitnexus.consensus.membership.members import Member, genesis_of
from bitnexus.consensus.messages import MemberId
from bitnexus.node.member.replica import Replica


class Watched(Protocol):
    """The part of a machine that the invariant checks read."""

    number: int
    name: str
    member: MemberId
    life: int
    paused_until_us: int
    clock: Clock
    chain: SimulatedChain
    replica: Replica | None

    @property
    def running(self) -> Replica: ...


@dataclass(frozen=True)
class MembershipState:
    """The membership in effect starting at block `index`."""

    index: int
    members: tuple[Member, ...]
    learners: frozenset[MemberId]
    electors: frozenset[MemberId]
    """The keys in this or the previous membership, which may seal the next block."""
    ever: frozenset[MemberId]
    """Every key that has been a member so far."""

    @cached_property
    def keys(self) -> frozenset[MemberId]:
        return frozenset(member.public_key for member in self.members)

    @cached_property
    def voters(self) -> frozenset[MemberId]:
        """The members that count toward a majority."""
        return self.keys - self.learners


class MembersWatch:
    """Tracks the membership in effect after every block that any node has held."""

    def __init__(self, *, genesis: Block, committed: Sequence[Block], trace: Trace) -> None:
        """`committed` is the committed chain, which grows during the run."""
        members = genesis_of(genesis).members
        voters = frozenset(member.public_key for member in members)
        first = MembershipState(0, members, frozenset(), voters, voters)
        self.dead: set[MemberId] = set()
        """The keys of wiped or decommissioned machines, which must never send a message again."""
        self._committed = committed
        self._trace = trace
        self._forms = {genesis.hash: first}
        self._open: dict[bytes, MembershipState] = {}
        self._agreed: dict[int, tuple[object, MembershipState]] = {}

    @property
    def present(self) -> MembershipState:
        """The membership according to the committed chain."""
        return self._forms[self._committed[-1].hash]

    @property
    def possible(self) -> list[MembershipState]:
        """The committed membership, and every uncommitted membership that may still commit."""
        return [self.present, *self._open.values()]

    def after(self, log: Log, index: int) -> MembershipState:
        """Return the membership in effect after the block at `index` of `log`."""
        missing = []
        while (form := self._forms.get(log.hash_at(index))) is None:
            missing.append(log.block(index))
            index -= 1
        for block in reversed(missing):
            form = self._next(form, block)
            self._forms[block.hash] = form
        return form

    def look(self, machine: Watched) -> MembershipState:
        """Return the membership in a machine's log, and check that its roster matches."""
        log = machine.running.raft.log
        form = self.after(log, log.last_index)
        if form.index and form.index > len(self._committed) - 1:
            change = log.hash_at(form.index)
            if change not in self._open:
                self._open[change] = form
                self._check_sealed(machine, form)
        latest = log.roster.latest
        if self._agreed.get(machine.number) != (latest, form):
            ours = (form.index, form.members, form.learners)
            assert ours == (log.roster.latest_index, latest.members, latest.learners), (
                f"the roster of {machine.name} does not match its log"
            )
            self._agreed[machine.number] = (latest, form)
        return form

    def committed_through(self, block: Block) -> None:
        """Record a committed block, and drop the pending changes that it commits or supersedes."""
        form = self._forms[block.hash]
        if form.index == block.index:
            self._count(form, self._forms[block.previous_hash], block)
        for change, rival in list(self._open.items()):
            if rival.index <= block.index:
                del self._open[change]
                if form != rival:
                    self._trace.coverage["membership changes reverted"] += 1

    def is_survivable(self, lost: set[MemberId]) -> bool:
        """Return whether every possible membership keeps a majority without the disks of `lost`.

        Learners whose disk is lost count as voters, because a leader may still promote them.
        """
        gone = self.dead | lost
        for form in self.possible:
            voters = form.voters | (form.learners & gone)
            if 2 * len(voters - gone) <= len(voters):
                return False
        return True

    def _next(self, form: MembershipState, block: Block) -> MembershipState:
        if len(block.transactions) != 1 or is_decision(block.transactions[0]):
            return form
        transaction = decode_transaction(block.transactions[0])
        if transaction.kind != "membership":
            return form
        document = msgspec.msgpack.decode(transaction.payload)
        listed = document["members"]
        members = tuple(
            Member(each["name"], bytes.fromhex(each["public_key"]), each["peer"], each["http"])
            for each in listed
        )
        learners = frozenset(
            bytes.fromhex(each["public_key"]) for each in listed if each["role"] == "learner"
        )
        keys = frozenset(member.public_key for member in members)
        if document["change"] == "set-recovery-key":
            assert (members, learners) == (form.members, form.learners), "a key changes a member"
        else:
            _check_single(form, members, learners)
        return MembershipState(
            index=block.index,
            members=members,
            learners=learners,
            electors=form.keys | keys,
            ever=form.ever | keys,
        )

    def _check_sealed(self, machine: Watched, form: MembershipState) -> None:
        """Check that the leader was allowed to make a newly observed membership change."""
        raft = machine.running.raft
        block = raft.log.block(form.index)
        before = self._forms[block.previous_hash]
        if block.header.sealer != machine.member or raft.leadership is None:
            return
        commit_index = raft.log.commit_index
        assert raft.log.term_at(commit_index) == block.term, (
            f"{machine.name} changes the membership before a commit in its own term"
        )
        assert before.index <= commit_index, (
            f"{machine.name} changes the membership in block {form.index} while the change in "
            f"block {before.index} is not committed (dissertation §4.1)"
        )
        for key in sorted(form.keys - before.keys):
            assert key not in self.dead, f"{machine.name} adds the key of a wiped disk"

    def _count(self, form: MembershipState, before: MembershipState, block: Block) -> None:
        for what in _differences(before, form):
            self._trace.coverage[f"members {what}"] += 1
        if block.header.sealer not in form.voters:
            self._trace.coverage["leaders that removed themselves"] += 1


def _differences(before: MembershipState, after: MembershipState) -> Iterator[str]:
    """Yield the kind of change for each member that differs between two memberships."""
    for key in before.keys | after.keys:
        if key not in before.keys:
            yield "added"
        elif key not in after.keys:
            yield "removed"
        elif key in before.learners - after.learners:
            yield "promoted"
        elif key in after.learners - before.learners:
            yield "demoted"
        elif _member(before, key) != _member(after, key):
            yield "moved"


def _member(form: MembershipState, key: MemberId) -> Member:
    return next(member for member in form.members if member.public_key == key)


def _check_single(
    before: MembershipState, members: tuple[Member, ...], learners: frozenset[MemberId]
) -> None:
    """Check that exactly one member is added, promoted, removed or moved, with no key reuse."""
    keys = frozenset(member.public_key for member in members)
    after = MembershipState(0, members, learners, frozenset(), frozenset())
    done = list(_differences(before, after))
    assert len(done) == 1, f"a membership change affects {len(done)} members, not 1: {done}"
    assert done != ["demoted"], "a voter becomes a learner"
    new = keys - before.keys
    assert new <= learners, "a new member was added as a voter instead of a learner"
    assert not new & before.ever, "a key that was removed is a member again"
    assert keys - learners, "a membership change leaves no voter"
