"""Decides whether a node that may have lost blocks takes part. This module does no I/O.

A node starts *unconfirmed* if its chain file is a copy, or if it was recovered and has not taken
over yet. Raft then keeps it out of every majority (`consensus.confirmation`), and the guard keeps
it from sealing and publishing. The node becomes confirmed in one of three ways:

1. A leader that has a majority without the node brings it up to date. Raft does this alone.
2. All voters are present, and each copy that the directory has used is readable and not ahead.
3. The operator accepts the risk.

A confirmed node compares its copies too, because a volume snapshot is undetectable. A block that it
lacks is no proof yet, because the node may be behind or a deposed leader. The node therefore seals
nothing until a linearizable read has completed, and halts only if it still lacks that block.

A recovered node halts for the old site only while it is unconfirmed, and it releases the evidence
that halts the old site only afterwards. The two sites therefore never halt each other.
"""

from collections.abc import Callable, Iterable
from enum import Enum, auto
from typing import Final, NamedTuple

from bitnexus.consensus.alarms import Alarm
from bitnexus.node.member.replica import Replica
from bitnexus.node.recovery.copies import guard_alarms
from bitnexus.node.recovery.copies.copy import Branch, Comparison, Empty, Unreadable

OLD_MEMBERS: Final = "old_members"
"""The name of the source that is not a copy: the members that a recovery has removed."""


class Standing(Enum):
    """Whether the node is known to have every block that the ledger has acknowledged."""

    UNCONFIRMED = auto()
    UNSAVED = auto()
    """The node is confirmed, but a restart may find it unconfirmed."""
    CONFIRMED = auto()


class Finding(Enum):
    """The result of the latest check of a source."""

    AWAITED = auto()
    """A check is in progress, and sealing waits for it for a bounded time."""
    UNKNOWN = auto()
    """The source is slow, unreadable, unexpectedly empty, or of another history."""
    NOTHING = auto()
    """The source has no transaction that the chain lacks."""
    AHEAD = auto()
    """The copy has a member's block that the chain lacks."""
    OLD_SITE = auto()
    """The copy has transactions that a recovery has dropped, or an old member is ready."""


class Source(NamedTuple):
    """A copy, named by its setting, or `OLD_MEMBERS`."""

    name: str
    is_required: bool
    """False if the directory has never used the source, or a recovery has accepted its loss."""
    may_be_empty: bool = False
    finding: Finding = Finding.AWAITED


class Facts(NamedTuple):
    """The inputs of the decision."""

    standing: Standing
    is_recovered: bool
    """True if the node has started as a recovered node that had not taken over."""
    is_halted: bool
    sources: tuple[Source, ...]


class Decision(NamedTuple):
    """The permits and the next step of a node."""

    may_seal: bool = False
    may_publish: bool = False
    """True if the node may release its evidence, and write to its copies and witnesses."""
    may_join: bool = False
    """True if the sources permit the node to join once all voters are present."""
    waits_for: tuple[str, ...] = ()
    """The sources that keep the node from joining."""
    halts_for: str | None = None
    """The source because of which the node must halt for the old site."""
    warns_of: tuple[str, ...] = ()
    """The copies because of which the node must raise SPLITBRAIN."""


def decide(facts: Facts) -> Decision:
    """Return the decision. The caller must carry it out before the node seals another block."""
    old_site = [source for source in facts.sources if source.finding is Finding.OLD_SITE]
    warns_of = tuple(source.name for source in old_site if source.name != OLD_MEMBERS)
    if facts.standing is not Standing.UNCONFIRMED:
        findings = {source.finding for source in facts.sources if source.name != OLD_MEMBERS}
        may_seal = findings.isdisjoint({Finding.AWAITED, Finding.AHEAD})
        may_publish = facts.standing is Standing.CONFIRMED
        return Decision(may_seal=may_seal, may_publish=may_publish, warns_of=warns_of)
    if facts.is_halted:
        return Decision()
    for source in old_site:
        if facts.is_recovered and source.is_required:
            return Decision(halts_for=source.name)
    waits_for = tuple(source.name for source in facts.sources if _prevents_joining(source))
    return Decision(may_join=not waits_for, waits_for=waits_for, warns_of=warns_of)


def _prevents_joining(source: Source) -> bool:
    if source.name == OLD_MEMBERS:  # the members of a dead site never respond
        return source.is_required and source.finding is Finding.AWAITED
    if source.is_required:
        return source.finding is not Finding.NOTHING
    return source.finding in {Finding.AWAITED, Finding.AHEAD}


class Guard:
    """Turns the checks of one node into `Facts`, and applies each decision to its replica.

    The host calls `update` after each event, and periodically while the node is unconfirmed. It
    saves the standing while that is `UNSAVED`, and starts a linearizable read if `needs_read`.
    """

    def __init__(
        self,
        replica: Replica,
        sources: Iterable[Source],
        *,
        standing: Standing,
        is_recovered: bool,
        has_transactions_from: Callable[[int], bool],
    ) -> None:
        """Close the replica, which must not have run yet. It stays closed until `update`."""
        self.standing = standing
        self._replica = replica
        self._raft = replica.raft
        self._sources = {source.name: source for source in sources}
        self._is_recovered = is_recovered
        self._has_transactions_from = has_transactions_from
        self._branches: dict[str, Branch] = {}
        self._details: dict[str, str] = {}
        """Why each source is `UNKNOWN`, or the address of the old member that is ready."""
        if standing is Standing.UNCONFIRMED:
            self._raft.require_confirmation()
        replica.is_sealing_paused = True
        if is_recovered:
            replica.books.expiries.defer(is_deferred=True)
        self.decision = Decision()

    # Events

    def compared(self, name: str, comparison: Comparison) -> None:
        """Record the result of comparing a copy with the chain."""
        match comparison:
            case Unreadable():  # the node's status has the error, which could overfill an alarm
                self._note(name, Finding.UNKNOWN, "is unreadable")
            case Empty() if not self._sources[name].may_be_empty:
                self._note(name, Finding.UNKNOWN, "is empty")
            case Branch(is_harmless=False):
                self._note_branch(name, comparison)
            case _:
                self._note(name, Finding.NOTHING)

    def timed_out(self, name: str) -> None:
        """Stop waiting for a check. Its result still counts if it arrives."""
        if self.is_awaited(name):
            self._note(name, Finding.UNKNOWN, "has not responded")

    def checked_members(self, ready_address: str | None) -> None:
        """Record the address of an old member that is ready, or that no old member is ready."""
        finding = Finding.NOTHING if ready_address is None else Finding.OLD_SITE
        self._note(OLD_MEMBERS, finding, ready_address or "")

    def read_applied(self, name: str) -> None:
        """Record the end of a linearizable read that began after `needs_read` was True."""
        self._judge_branch(name, through=self._replica.applied_index)

    def accepted(self) -> None:
        """Record that the operator has accepted the risk."""
        self._raft.waive_confirmation()

    def saved(self) -> None:
        """Record that a restart would find the node confirmed."""
        assert self.standing is Standing.UNSAVED, "only a confirmed node saves its standing"
        self.standing = Standing.CONFIRMED

    def update(self) -> None:
        """Decide, and let the replica join, halt, seal or wait."""
        raft, decision = self._raft, decide(self._facts())
        if decision.halts_for is not None:
            self._halt_for_old_site(decision.halts_for)
        elif decision.may_join and raft.may_join_voters:
            raft.join_voters()
        if self.standing is Standing.UNCONFIRMED and raft.confirmation is None:
            self.standing = Standing.UNSAVED
            self._replica.books.expiries.defer(is_deferred=False)
        self.decision = decide(self._facts())
        self._replica.is_sealing_paused = not self.decision.may_seal

    # Queries

    def is_awaited(self, name: str) -> bool:
        """Return True if the node waits for a check of this source."""
        return self._sources[name].finding is Finding.AWAITED

    def needs_read(self, name: str) -> bool:
        """Return True if a linearizable read must show whether the cluster has lost a block."""
        return self._sources[name].finding is Finding.AHEAD and self._raft.confirmation is None

    @property
    def is_checking(self) -> bool:
        """True while the node waits for a check or a read that may confirm or halt it."""
        if self._raft.alarm is not None:
            return False
        if self.standing is Standing.UNCONFIRMED:
            return any(map(self.is_awaited, self.decision.waits_for))
        return not self.decision.may_seal

    @property
    def pending_alarm(self) -> Alarm | None:
        """The PENDING alarm of an unconfirmed node, which names what the node waits for."""
        raft = self._raft
        if raft.confirmation is None or self._replica.halt_reason is not None:
            return None
        copies = {
            name: self._details.get(name, "has not responded")
            for name in self.decision.waits_for
            if name != OLD_MEMBERS
        }
        if self._is_recovered:
            return guard_alarms.pending_recovery(copies)
        names = {member.public_key: member.name for member in raft.log.roster.latest.members}
        absent = sorted(names.get(key, key.hex()[:8]) for key in raft.confirmation.absent)
        ahead = [name for name in copies if self._sources[name].finding is Finding.AHEAD]
        if ahead and not absent and raft.leader is None:
            return guard_alarms.pending_rollback(ahead[0], self._branches[ahead[0]])
        return guard_alarms.pending_copy(copies, absent, has_leader=raft.leader is not None)

    @property
    def split_brain_alarms(self) -> tuple[Alarm, ...]:
        """The alarm of each copy with transactions of the old site."""
        forked = self.decision.warns_of
        return tuple(guard_alarms.split_brain(name, self._branches[name]) for name in forked)

    def _facts(self) -> Facts:
        sources = tuple(map(self._excuse_lag, self._sources.values()))
        return Facts(self.standing, self._is_recovered, self._raft.alarm is not None, sources)

    def _excuse_lag(self, source: Source) -> Source:
        """Ignore the newer blocks of a copy if another voter's log is new enough to have them.

        The node then votes only for such a log, and checks the copy again once it is confirmed.
        """
        confirmation = self._raft.confirmation
        if source.finding is not Finding.AHEAD or confirmation is None:
            return source
        best, branch = confirmation.best, self._branches[source.name]
        end = branch.end
        # The uncommitted blocks of a deposed leader can be as many, but have an earlier term.
        reaches_end = best.last_index >= end.index and best.last_term >= branch.last_term
        is_lagging = best > confirmation.own and reaches_end
        has_fetched = self._raft.log.expected_hash(end.index) == end.hash
        return source._replace(finding=Finding.NOTHING) if is_lagging or has_fetched else source

    def _note(self, name: str, finding: Finding, detail: str = "") -> None:
        """Record a finding. Transactions of the old site are never forgotten."""
        if (source := self._sources[name]).finding is not Finding.OLD_SITE:
            self._sources[name] = source._replace(finding=finding)
            self._details[name] = detail

    def _note_branch(self, name: str, branch: Branch) -> None:
        roster = self._raft.log.roster
        if self._is_of_old_site(branch):
            self._branches[name] = branch
            if any(branch.first <= index for index, _, _ in roster.recoveries[:-1]):
                # The cluster may have paid between the earlier recovery and this recovery.
                self._sources[name] = self._sources[name]._replace(is_required=False)
            self._note(name, Finding.OLD_SITE, "has transactions of the old site")
        elif not self._is_of_members(branch):
            self._note(name, Finding.UNKNOWN, f"differs from the chain at block {branch.first}")
        elif self._sources[name].finding is not Finding.OLD_SITE:
            self._branches[name] = branch
            self._note(name, Finding.AHEAD, f"has block {branch.first}, which this node lacks")
            if self._raft.is_silent and self._raft.voters == {self._raft.member}:
                # The only voter needs no read, because its own log has every committed block.
                self._judge_branch(name, through=self._raft.log.last_index)

    def _judge_branch(self, name: str, *, through: int) -> None:
        """Halt unless the blocks up to `through`, which include every commit, have the branch."""
        log, branch = self._raft.log, self._branches[name]
        assert branch.proof is not None, "only a proven branch is ahead"

        def hash_at(index: int) -> bytes | None:  # None if the block is damaged
            return log.expected_hash(index) if index <= through else b""

        has_first = hash_at(branch.first) == branch.proof.hash
        is_lost = (
            self._is_of_members(branch)
            and hash_at(branch.first - 1) == branch.proof.previous_hash
            and hash_at(branch.first) not in {None, branch.proof.hash}
        )
        if is_lost and self._has_transactions_from(branch.first):
            self._halt(guard_alarms.forked(name, branch))
        elif is_lost:
            self._halt(guard_alarms.rolled_back(name, branch))
        elif has_first and hash_at(branch.end.index) == branch.end.hash:
            self._note(name, Finding.NOTHING)
        elif has_first:  # the node was behind, so a later block may still be lost
            self._note(name, Finding.AWAITED, "has not responded")
        else:
            self._note(name, Finding.UNKNOWN, f"differs from the chain at block {branch.first}")

    def _is_of_old_site(self, branch: Branch) -> bool:
        """Return True if a member of its time sealed the block, and a recovery has dropped it."""
        log, first, proof = self._raft.log, branch.first, branch.proof
        return (
            proof is not None
            and first <= log.roster.recovery_index
            and proof.sealer in log.roster.electors(first).union(log.roster.at(first - 1).keys)
            and log.expected_hash(first - 1) == proof.previous_hash
            and log.expected_hash(first) not in {None, proof.hash}
        )

    def _is_of_members(self, branch: Branch) -> bool:
        """Return True if a current member sealed the block after the last recovery."""
        roster = self._raft.log.roster
        return (
            branch.proof is not None
            and branch.first > roster.recovery_index
            and branch.proof.sealer in roster.latest.keys
        )

    def _halt_for_old_site(self, name: str) -> None:
        if name == OLD_MEMBERS:
            self._halt(guard_alarms.old_site(self._details[name]))
        else:
            incarnation = self._raft.log.roster.incarnation
            self._halt(guard_alarms.outdated_recovery(name, self._branches[name], incarnation))

    def _halt(self, alarm: Alarm) -> None:
        if self._raft.alarm is None:
            self._raft.halt(alarm)
