"""An exhaustive model of an old site and a recovered node, which runs the real guard and Raft.

Either site can fail and restart at any step. A check reads its source in one step, and its result
arrives at any later step or never, which covers slow copies and cut links. The old site has one
rule: it halts when it reads the evidence. Rival recoveries are not modelled.
"""

from collections import defaultdict
from functools import cache
from itertools import combinations
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

from bitnexus.consensus.alarms import AlarmCode
from bitnexus.consensus.block import Sealer
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.raft import Raft
from bitnexus.consensus.ready import HardState
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.replica import Replica
from bitnexus.node.recovery.copies.compare import proof_of
from bitnexus.node.recovery.copies.copy import Contained, Empty, Forked, Point, Unreadable
from bitnexus.node.recovery.copies.guard import OLD_MEMBERS
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.index.recent import Lookup, RecentIndex
from tests.node.replica_network import EmptyIndex
from tests.storage.builders import make_key
from tests.storage.membership_chain import MembershipChain

REPOSITORY, POSTGRES = "backup_repository", "postgres_dsn"
COMMON, EXPIRY, PAYMENT, RECOVERED = range(4)
"""The content of the old site's chain or of a copy. A copy keeps the branch that it gets first."""
CLEAN, HARMLESS, NEWER, FAILED = "no new block", "an expiry", "a payment", "a failure"
"""The results of a check. For the old members, `NEWER` is a member that is ready."""
_RESULTS = CLEAN, HARMLESS, NEWER, CLEAN
LINKS = "old>new", "new>old", "old>copy", "new>copy"


class World(NamedTuple):
    copies: tuple
    accepted: tuple = ()
    """The sources whose loss an option of the recovery has accepted."""
    has_quorum: bool = True
    """False if only a minority of the old site returns, which responds but is never ready."""
    has_operator: bool = False
    """True if the operator may run `bitnexus node confirm --unsafe`."""

    @property
    def sources(self):
        return *self.copies, OLD_MEMBERS


class Process(NamedTuple):
    """Everything that distinguishes two states of the recovered node's process."""

    findings: tuple
    is_silent: bool
    is_confirmed: bool
    is_unsaved: bool
    is_recovered: bool
    is_halted: bool
    pays: bool
    publishes: bool
    alarms: frozenset


class State(NamedTuple):
    copies: tuple
    old: str = "down"
    old_chain: int = COMMON
    is_published: bool = False
    is_active: bool = False
    is_halted: bool = False
    has_paid: bool = False
    # The recovered node loses the remaining fields when it fails.
    process: Process | None = None
    results: tuple = ()
    in_flight: tuple = ()
    joined_on: tuple = ()
    """The results with which the node has joined, unless the operator has confirmed it."""


def _with(values, at, value):
    return *values[:at], value, *values[at + 1 :]


class RecoveredNode:
    """Computes the states of the process. It replays the first events that led to each state."""

    def __init__(self, module, world):
        self._module = module
        self._world = world
        self._events = {}
        recovered = MembershipChain(3, records=1)
        recovered.change(ChangeKind.RECOVER, 1, term=2)
        self._blocks = recovered.blocks
        *_, common, dropped = MembershipChain(3, records=2).blocks
        end = Point(dropped.index, dropped.hash)
        self._comparisons = {
            CLEAN: Contained(Point(common.index, common.hash)),
            HARMLESS: Forked(dropped.index, end, proof_of(dropped), is_harmless=True),
            NEWER: Forked(dropped.index, end, proof_of(dropped)),
        }
        self.started = cache(lambda *start: self._replay((start,)))
        self.after = cache(lambda process, *event: self._replay((*self._events[process], event)))

    def _replay(self, events):
        (is_recovered, is_halted), *later = events
        guard, replica, chain = self._start(is_recovered)
        if is_halted:
            replica.raft.halt(AlarmCode.ROLLEDBACK.alarm("saved"))
        guard.update()
        for name, *arguments in later:
            getattr(self, name)(
                SimpleNamespace(guard=guard, replica=replica, chain=chain), *arguments
            )
            guard.update()
        raft, alarms = replica.raft, (guard.pending_alarm, *guard.split_brain_alarms)
        process = Process(
            findings=tuple(source.finding.name for source in guard._sources.values()),
            is_silent=raft.is_silent,
            is_confirmed=raft.confirmation is None,
            is_unsaved=guard.standing.name == "UNSAVED",
            is_recovered=is_recovered,
            is_halted=raft.alarm is not None,
            pays=not (raft.alarm or raft.confirmation or replica.is_sealing_paused),
            publishes=guard.decision.may_publish,
            alarms=frozenset(alarm.code for alarm in alarms if alarm),
        )
        self._events.setdefault(process, events)
        return process

    def _start(self, is_recovered):
        genesis, *blocks = self._blocks
        chain, recent, key = MemoryChain(genesis), RecentIndex(), make_key(1)
        chain.save(hard_state=HardState(2, None, len(blocks)), truncate_from=None, blocks=blocks)
        raft = Raft(
            config=RaftConfig(),
            member=bytes(key.verify_key),
            cluster_id=genesis.hash,
            sealer=Sealer(key, genesis.hash, Random(0)),
            chain=chain,
            hard_state=chain.hard_state,
            applied_index=len(blocks),
            random=Random(0),
        )
        lookup = Lookup(EmptyIndex(), recent)
        replica = Replica(raft=raft, recent=recent, lookup=lookup, limits=QueueLimits())
        module, world = self._module, self._world
        guard = module.Guard(
            replica,
            [module.Source(name, name not in world.accepted) for name in world.sources],
            standing=module.Standing.UNCONFIRMED if is_recovered else module.Standing.UNSAVED,
            is_recovered=is_recovered,
            has_transactions_from=lambda _: False,
        )
        return guard, replica, chain

    def check(self, node, name, result):
        if name == OLD_MEMBERS:
            node.guard.checked_members("old:80" if result == NEWER else None)
        else:
            failure = Empty() if name == REPOSITORY else Unreadable("down")
            node.guard.compared(name, self._comparisons.get(result, failure))

    def time_out(self, node, name):
        node.guard.timed_out(name)

    def accept(self, node):
        node.guard.accepted()

    def save_marker(self, node):
        node.guard.saved()

    def save_term(self, node):
        if (save := node.replica.pump().save) is not None:
            node.chain.save(hard_state=save.hard_state, truncate_from=None, blocks=save.blocks)
            node.replica.saved(save)


class Model:
    def __init__(self, module, world):
        """`module` has the guard, possibly with a planted fault."""
        self.world = world
        self._node = RecoveredNode(module, world)
        self.states = [State((COMMON,) * len(world.copies))]
        self._traces, numbers = [()], {self.states[0]: 0}
        self._before = defaultdict(list)
        for number, state in enumerate(self.states):
            for name, need, after in (*self._old_steps(state), *self._new_steps(state)):
                if after not in numbers:
                    numbers[after] = len(self.states)
                    self.states.append(after)
                    self._traces.append((*self._traces[number], name))
                self._before[numbers[after]].append((need, number))

    def old_pays(self, state):
        return state.old == "up" and self.world.has_quorum

    def new_pays(self, state):
        return state.process is not None and state.process.pays

    def publishes(self, state):
        return state.process is not None and state.process.publishes

    def raises(self, state, code):
        return state.process is not None and code in state.process.alarms

    def required(self, results):
        found = zip(self.world.sources, results, strict=False)
        return {name: result for name, result in found if name not in self.world.accepted}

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
        to, process, nothing = state._replace, state.process, (None,) * len(self.world.sources)
        if self.world.has_operator and not state.is_active:
            yield "the operator confirms", "operator", to(is_active=True)
        if process is None:
            process = self._node.started(not (state.is_active or state.has_paid), state.is_halted)
            started = to(results=nothing, in_flight=nothing)
            yield "new starts", "time", self._becomes(started, process)
            return
        yield "new fails", "fault", to(process=None, results=(), in_flight=(), joined_on=())
        if process.is_halted:
            return
        if not process.is_confirmed:
            yield "new saves its term", "time", self._after(state, "save_term")
            if state.is_active:
                accepted = self._node.after(process, "accept")
                yield "new reads its marker", "time", to(process=accepted)
        if process.is_unsaved:
            yield "new saves its marker", "time", self._after(to(is_active=True), "save_marker")
            yield "the sync of its marker fails", "fault", to(is_active=True)
        if process.pays and not state.is_active:
            yield "new pays", "client", to(has_paid=True)
        yield from self._checks(state)
        for at, name in enumerate(self.world.copies) if process.publishes else ():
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
            known, result = state.results[at], state.in_flight[at]
            if known is None:
                late = to(results=_with(state.results, at, FAILED))
                yield f"{name} times out", "time", self._after(late, "time_out", name)
            if result is not None:
                yield f"{name} returns {result}", "time", self._returns(state, at, result)
                continue
            if name != OLD_MEMBERS:
                link, result = "new>copy", _RESULTS[state.copies[at]]
            elif state.process.is_silent:
                link, result = "new>old", NEWER if self.old_pays(state) else CLEAN
            else:
                continue
            if known not in {result, NEWER}:
                yield f"new reads {name}", link, to(in_flight=_with(state.in_flight, at, result))
            yield f"{name} fails", "fault", self._returns(state, at, FAILED)

    def _returns(self, state, at, result):
        results = state.results if state.results[at] == NEWER else _with(state.results, at, result)
        arrived = state._replace(results=results, in_flight=_with(state.in_flight, at, None))
        return self._after(arrived, "check", self.world.sources[at], result)

    def _after(self, state, *event):
        return self._becomes(state, self._node.after(state.process, *event))

    def _becomes(self, state, process):
        was_silent = process.is_recovered if state.process is None else state.process.is_silent
        joined_on = state.results if was_silent and not process.is_silent else state.joined_on
        if process.is_confirmed and not process.is_unsaved:
            joined_on = ()  # an earlier state has shown them
        return state._replace(process=process, is_halted=process.is_halted, joined_on=joined_on)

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
