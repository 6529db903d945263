"""An exhaustive model of an old site and a recovered node, which runs the real `decide`.

Either site can fail and restart at any step. A check reads its source in one step, and its result
arrives at any later step or never, which covers slow copies and cut links. The old site has one
rule: it halts when it reads the evidence. Raft, rival recoveries and the operator are not modelled.
"""

from collections import defaultdict
from functools import cache
from itertools import combinations
from typing import NamedTuple

from bitnexus.node.recovery.takeover import OLD_MEMBERS, Facts, Finding, Source

REPOSITORY, POSTGRES = "backup_repository", "postgres_dsn"
COMMON, EXPIRY, PAYMENT, RECOVERED = range(4)
"""The content of the old site's chain or of a copy. A copy keeps the branch that it gets first."""
_FINDINGS = Finding.NOTHING, Finding.EXPIRIES, Finding.TRANSACTIONS, Finding.NOTHING
LINKS = "old>new", "new>old", "old>copy", "new>copy"


class World(NamedTuple):
    copies: tuple
    accepted: tuple = ()
    """The sources whose loss an option of the recovery has accepted."""
    has_quorum: bool = True
    """False if only a minority of the old site returns, which responds but is never ready."""
    sync_can_fail: bool = False

    @property
    def sources(self):
        return *self.copies, OLD_MEMBERS


class State(NamedTuple):
    copies: tuple
    old: str = "down"
    old_chain: int = COMMON
    is_published: bool = False
    is_active: bool = False
    is_halted: bool = False
    has_paid: bool = False
    has_expired: bool = False
    # The recovered node loses the remaining fields when it fails.
    findings: tuple = ()
    in_flight: tuple = ()
    has_timed_out: bool = False
    is_marker_unsynced: bool = False


def _with(values, at, value):
    return *values[:at], value, *values[at + 1 :]


class Model:
    def __init__(self, decide, world):
        self.world, self._decide = world, cache(decide)
        self.decision = cache(self._decision)
        self.states = [State((COMMON,) * len(world.copies))]
        self._traces, numbers = [()], {self.states[0]: 0}
        self._before = defaultdict(list)
        for number, state in enumerate(self.states):
            for name, need, reached in (*self._old_steps(state), *self._new_steps(state)):
                must_halt = reached.findings and self.decision(reached).halts_for
                after = reached._replace(is_halted=True) if must_halt else reached
                if after not in numbers:
                    numbers[after] = len(self.states)
                    self.states.append(after)
                    self._traces.append((*self._traces[number], name))
                self._before[numbers[after]].append((need, number))

    def _decision(self, state):
        sources = tuple(
            Source(name, finding, name not in self.world.accepted)
            for name, finding in zip(self.world.sources, state.findings, strict=True)
        )
        has_transaction = state.has_paid or state.has_expired
        flags = state.is_active, state.is_marker_unsynced, state.is_halted, has_transaction
        return self._decide(Facts(*flags, state.has_timed_out, sources))

    def old_pays(self, state):
        return state.old == "up" and self.world.has_quorum

    def new_pays(self, state):
        return bool(state.findings) and not state.is_halted and not self.decision(state).must_wait

    def publishes(self, state):
        return bool(state.findings) and self.decision(state).may_publish

    def required_findings(self, state):
        found = zip(self.world.sources, state.findings, strict=False)
        return {name: finding for name, finding in found if name not in self.world.accepted}

    def _old_steps(self, state):
        """Yield each step's name, the link or event that it needs, and its result."""
        to = state._replace
        if state.old == "down":
            yield "old starts", "fault", to(old="up")
            return
        if state.old == "up":
            yield "old fails", "fault", to(old="down")
            if self.publishes(state):
                yield "old polls the evidence", "old>new", to(old="halted")
            if state.is_published:
                yield "old reads the evidence", "old>copy", to(old="halted")
        if self.old_pays(state):
            yield "old expires a hold", "fault", to(old_chain=max(state.old_chain, EXPIRY))
            yield "old pays", "client", to(old_chain=PAYMENT)
        for at, name in enumerate(self.world.copies):  # a write can outlast the halt
            if state.copies[at] != RECOVERED:
                copies = _with(state.copies, at, state.old_chain)
                yield f"old writes {name}", "old>copy", to(copies=copies)

    def _new_steps(self, state):
        to, count = state._replace, len(self.world.sources)
        if not state.findings:
            started = to(findings=(Finding.AWAITED,) * count, in_flight=(None,) * count)
            yield "new starts", "time", started
            return
        failed = to(findings=(), in_flight=(), has_timed_out=False, is_marker_unsynced=False)
        yield "new fails", "fault", failed
        if state.is_marker_unsynced:
            yield "new fails, and keeps its marker", "fault", failed._replace(is_active=True)
        yield "its start times out", "time", to(has_timed_out=True)
        if self.decision(state).must_activate:
            yield "new saves its marker", "time", to(is_active=True, is_marker_unsynced=False)
            if self.world.sync_can_fail:
                yield "the sync of its marker fails", "fault", to(is_marker_unsynced=True)
        if self.new_pays(state):
            yield "new pays", "client", to(has_paid=True, has_expired=False)
            # The expiries of a node that has paid or is active change no decision.
            if self.decision(state).may_expire and not (state.has_paid or state.is_active):
                yield "new expires a hold", "fault", to(has_expired=True)
        if not state.is_halted:
            yield from self._checks(state)
        for at, name in enumerate(self.world.copies) if self.publishes(state) else ():
            content = state.copies[at]
            if content == COMMON:
                copies = _with(state.copies, at, RECOVERED)
                yield f"new writes {name}", "new>copy", to(copies=copies)
            overrides = content == EXPIRY and name not in self.world.accepted
            if name == REPOSITORY and (content == RECOVERED or overrides):
                yield "new publishes the evidence", "new>copy", to(is_published=True)

    def _checks(self, state):
        to = state._replace
        for at, name in enumerate(self.world.sources):
            known, result = state.findings[at], state.in_flight[at]
            if result is not None:
                findings, rest = _with(state.findings, at, result), _with(state.in_flight, at, None)
                yield f"{name} returns {result.name}", "time", to(findings=findings, in_flight=rest)
                continue
            if name == OLD_MEMBERS:
                link, failure, is_due = "new>old", Finding.NOTHING, not state.is_active
                result = Finding.READY if self.old_pays(state) else Finding.NOTHING
            else:
                link, failure, is_due = "new>copy", Finding.UNKNOWN, known != Finding.TRANSACTIONS
                result = _FINDINGS[state.copies[at]]
            if is_due and result is not known:
                yield f"new reads {name}", link, to(in_flight=_with(state.in_flight, at, result))
            if is_due:
                yield f"{name} fails", "fault", to(findings=_with(state.findings, at, failure))

    def find(self, is_bad):
        """Return a shortest trace to a bad state, or None."""
        return self._trace(at for at, state in enumerate(self.states) if is_bad(state))

    def find_stuck(self, needs, is_good, among=lambda _: True):
        """Return a trace after which the steps with `needs` cannot settle in good states."""
        everything = set(range(len(self.states)))
        bad = {at for at, state in enumerate(self.states) if not is_good(state)}
        stuck = everything - self._reaching(everything - self._reaching(bad, needs), needs)
        return self._trace(at for at in stuck if among(self.states[at]))

    def _reaching(self, targets, needs):
        found, queue = set(targets), list(targets)
        for target in queue:
            for need, source in self._before[target]:
                if source not in found and need in needs:
                    found.add(source)
                    queue.append(source)
        return found

    def _trace(self, numbers):
        first = min(numbers, default=None)
        return None if first is None else ", ".join(("the recovery ends", *self._traces[first]))


def link_sets():
    """Return every set of links that can stay up for ever."""
    return [set(up) for size in range(len(LINKS) + 1) for up in combinations(LINKS, size)]
