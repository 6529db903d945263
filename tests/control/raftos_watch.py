"""Adapts raftos to the project's checkers, and records their findings.

`RaftosView` has the interface of our `Raft`, so `consensus.invariants` checks both with the same
code. Like `cluster.simulation.watch`, `Watch` also checks that no node votes for two candidates in
one term. A violation does not stop the run, and the first violation of each rule is kept. The
clients' history goes through `cluster.checker.check`.
"""

from dataclasses import dataclass
from hashlib import blake2b
from types import SimpleNamespace

from bitnexus.cluster.checker.check import Row, UserRow, check_history
from bitnexus.consensus.invariants import Snapshot, check_cluster, check_state, check_step
from bitnexus.consensus.ready import Role

ROLES = {"Follower": Role.FOLLOWER, "Candidate": Role.CANDIDATE, "Leader": Role.LEADER}
EMPTY = b"nothing yet"
GONE = b"no such entry"


@dataclass(frozen=True, slots=True)
class Finding:
    """A violated rule, with the checker's message and the time of its first violation."""

    rule: str
    detail: str
    at_us: int


class LogView:
    """The raftos log with our interface. Each entry's hash also covers all earlier entries."""

    def __init__(self, log):
        self._log = log
        self._entries = []
        self._hashes = [EMPTY]

    @property
    def commit_index(self):
        return self._log.commit_index

    @property
    def applied_index(self):
        return self._log.last_applied

    @property
    def last_index(self):
        return self._log.last_log_index

    saved_index = last_index
    """raftos treats every written entry as saved."""

    @property
    def last_term(self):
        return self._log.last_log_term

    @property
    def last_tip(self):
        return SimpleNamespace(hash=self.hash_at(self.last_index))

    def term_at(self, index):
        assert 0 < index <= self.last_index, "there is such an entry"
        return self._log[index]["term"]

    def hash_at(self, index):
        """Return an entry's hash, or GONE if raftos no longer has the entry."""
        self._follow()
        return self._hashes[index] if index < len(self._hashes) else GONE

    def _follow(self):
        """Recompute the hashes of the entries that changed."""
        now = self._log.cache
        if now == self._entries:
            return
        same = 0
        for known, entry in zip(self._entries, now, strict=False):
            if known is not entry and known != entry:
                break
            same += 1
        del self._hashes[same + 1 :]
        for entry in now[same:]:
            parent = self._hashes[-1]
            self._hashes.append(blake2b(parent + repr(entry).encode(), digest_size=16).digest())
        self._entries = list(now)


class RaftosView:
    """One raftos process, with the interface that our checkers expect."""

    def __init__(self, state):
        self._state = state
        self.member = state.id
        self.log = LogView(state.log)

    @property
    def term(self):
        return self._state.storage.term

    @property
    def vote(self):
        return self._state.storage.voted_for

    @property
    def role(self):
        return ROLES[type(self._state.state).__name__]

    @property
    def leader(self):
        return self._state.get_leader()

    @property
    def leadership(self):
        """A placeholder while the node leads. Its follower state is not checked."""
        return SimpleNamespace(followers={}) if self.role is Role.LEADER else None

    def entries(self):
        """Return the index, name and value of each log entry."""
        return [
            (index, name, value)
            for index, entry in enumerate(self._state.log.cache, start=1)
            for name, value in entry["command"].items()
        ]


class Watch:
    """All checks of one run. `findings` has the first violation of each rule."""

    def __init__(self, now_us):
        self.findings = {}
        self.elections = 0
        self._now_us = now_us
        self._leaders = {}
        self._votes = {}
        self._before = {}

    def look(self, running):
        """Check each running node, its step since the last check, and all pairs of nodes."""
        views = list(running)
        for view in views:
            after = Snapshot.of(view)
            before = self._before.get(view)
            if before == after:
                continue
            self._before[view] = after
            self._demand(check_state, view)
            if before is not None:
                self._demand(check_step, before, after)
                self.elections += before.role is not after.role is Role.LEADER
            self._demand(check_cluster, (view,), self._leaders)
            for other in views:
                if other is not view:
                    self._demand(check_cluster, (view, other), self._leaders)

    def leaves(self, name, target, message):
        """Record the vote in an outgoing message, if it has one."""
        if message["type"] == "request_vote":
            self._vote(name, name, message["term"])
        elif message.get("vote_granted"):
            self._vote(name, target, message["term"])

    def check_history(self, operations, kept):
        """Check the clients' history against the final log, which is None if none is readable."""
        chain = [] if kept is None else [entry_of(*each) for each in kept.entries()]
        for breach in check_history(operations, chain):
            self.note(breach.rule, breach.detail)

    def note(self, rule, detail):
        """Record a violation if it is the first of its rule."""
        self.findings.setdefault(rule, Finding(rule, detail, self._now_us()))

    def _vote(self, voter, candidate, term):
        first = self._votes.setdefault((term, voter), candidate)
        if first != candidate:
            self.note("a vote is kept", f"{voter} voted for {first} and {candidate} in term {term}")

    def _demand(self, check, *args):
        try:
            check(*args)
        except AssertionError as breach:
            # Use only the first line, because pytest appends the compared values.
            rule, _, detail = str(breach).partition("\n")[0].partition(": ")
            self.note(rule, detail)


def entry_of(index, name, value):
    """Return a log entry in the form of the history checker."""
    return UserRow("everybody", Row((index, 0), name.encode(), value.encode()))
