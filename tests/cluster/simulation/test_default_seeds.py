"""The runs that seeds choose: they pass, reach the key states, and detect a lack of progress."""

import re
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from math import inf

import pytest

from bitnexus.cluster.chaos.clients.teller import postings_between
from bitnexus.cluster.simulation import deadlines
from bitnexus.cluster.simulation.campaign import KEY_STATES
from bitnexus.cluster.simulation.clients import Clients, _is_resolved
from bitnexus.cluster.simulation.conditions import SMALL_QUEUE
from bitnexus.cluster.simulation.events import Timers
from bitnexus.cluster.simulation.faults import PROFILES, Scenario
from bitnexus.cluster.simulation.faults import SimulatedFault as Fault
from bitnexus.cluster.simulation.limits import OTHER_LIMITS
from bitnexus.cluster.simulation.plans import from_seed
from bitnexus.cluster.simulation.strikes import links_of
from bitnexus.cluster.simulation.world import WORKLOADS, simulate
from bitnexus.consensus.accounts import follow_ups, sources
from bitnexus.consensus.accounts.operations import Posting
from bitnexus.consensus.accounts.tail import Tail
from bitnexus.consensus.leadership import Leadership
from bitnexus.consensus.membership.changes import Membership
from bitnexus.consensus.messages import AppendReply
from bitnexus.consensus.raft import Raft
from bitnexus.consensus.reads import ForwardedReads
from bitnexus.node.index.scrubber import Scrubber
from bitnexus.node.member import catchup, mempool
from bitnexus.node.member.apply import BlockApplier
from bitnexus.node.member.block_repair import BlockRepair
from bitnexus.node.member.books import IndexedBooks, MemberBooks
from bitnexus.node.member.build_outcome import queue_full, timed_out
from bitnexus.node.member.deduplication import Deduplicator
from bitnexus.node.member.intake import Intake
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.reads import ReadBarriers
from bitnexus.node.member.recorded_retries import RecordedRetries
from bitnexus.node.member.replica import Replica
from bitnexus.node.member.submissions import Submissions
from bitnexus.node.member.transfer_cache import TransferCache
from bitnexus.storage.errors import DamagedBlockError
from tests.cluster.simulation.account_defects import (
    COLD,
    HOLD,
    PAYMENT,
    SHORT_HOLD,
    damages_the_opening,
)
from tests.cluster.simulation.defects import assert_detected, planted, replaced
from tests.cluster.simulation.payment_defects import LOCK
from tests.cluster.simulation.plants import reads_by_lease, refuses_what_fills
from tests.cluster.simulation.scripts import (
    OPENING,
    await_format,
    await_leader,
    deposes_the_leader,
    pay,
    request,
    scripted,
    sends,
    wait,
)
from tests.cluster.simulation.search import (
    Narrowed,
    assert_reached,
    default_runs,
    find_violation,
    run,
    search,
    seeds_of,
)


def waits_for_all(right):
    return lambda self: min([right(self), *(one.match_index for one in self.followers.values())])


def acknowledges_own_tail(right):
    def send(self, target, message, match_index=0):
        if isinstance(message, AppendReply):
            match_index = self.log.last_index
            message = AppendReply(message.term, match_index, message.has_clients)
        right(self, target, message, match_index)

    return send


def keeps_ids(right):
    def init(self, log, *given):
        right(self, log, *given)
        kept = vars(log).setdefault("kept_ids", set())
        kept |= self.unapplied
        self.unapplied = kept

    return init


def evicts_follow_ups_first(right):
    def add(self, index, block):
        right(self, index, block)
        self._older_changes = {}

    return add


def stays_after_removal(right):
    def step_down(self, leadership):
        if self.removed_at is None:
            right(self, leadership)

    return step_down


def repeats_read_tokens(right):
    return lambda self, base: right(self, 0 * base)


def keeps_lock(right):
    def move_to(self, index):
        lock = self._lock
        has_moved = right(self, index)
        self._lock = self._lock or lock
        return has_moved

    return move_to


def stops_at_64_bits(right):
    def steps(high, low, step):
        count = right(high, low, step)
        return count and min(count, 2**64 - 1)

    return steps


def overlooks_shared_ids(right):
    def queue_whole(self, calls, places):
        return right(self, calls, places[: len({one for call in calls for one in call.ids})])

    return queue_whole


def reports_every_change_as_committed(right):
    return lambda self, block, on_settled: right(self, block, lambda _: on_settled(True))


def takes_damage_for_absence(right):
    def find(self, *given, **named):
        with suppress(DamagedBlockError):
            return right(self, *given, **named)

    return find


def overlooks_currencies(right):
    def listed(postings, original, *given, **named):
        in_euros = [Posting(one.account, one.amount, "EUR") for one in postings]
        return right(in_euros, original, *given, **named)

    return listed


def runs_with(*kinds, workload="records", where=lambda _conditions: True, **changes):
    """Yield the default runs that have these faults and conditions, with changed settings."""

    def is_suitable(scenario):
        rates = scenario.rates()
        has_faults = all(rates.get(kind, 0) >= SWARM[kind] for kind in kinds)
        return scenario.workload == workload and has_faults and where(scenario.conditions)

    return (replace(scenario, **changes) for scenario in filter(is_suitable, default_runs()))


def is_local(conditions):
    return conditions.round_trip_us == 0 and conditions.bytes_per_s == inf


def has_small_queue(conditions):
    return conditions.queue.transactions < QueueLimits().transactions


SWARM = PROFILES["swarm"]
DOES_NOTHING = replaced(lambda *_: None)
DEPOSALS = partial(runs_with, Fault.DEPOSED_LEADER)
CHANGES = partial(runs_with, Fault.MEMBER_CHANGE)
PAYMENTS = partial(runs_with, workload="payments", where=is_local, switches_first=True)
OUTAGES = partial(runs_with, Fault.OUTAGE, where=has_small_queue, seconds=0.001, clients=0)
PLANTS = {
    r"in \d+ s without node": (
        partial(runs_with, Fault.BARE_MAJORITY, where=is_local),
        (Leadership, "next_commit_index", waits_for_all),
    ),
    "no majority confirmed it": (runs_with, (Leadership, "_confirm_reads", reads_by_lease)),
    "no leadership transfer": (
        DEPOSALS,
        (Leadership, "_send_timeout_now", replaced(lambda *_, **__: [])),
    ),
    "a retry has no outcome": (runs_with, (RecordedRetries, "settle", DOES_NOTHING)),
    "that its leader lacks": (DEPOSALS, (Raft, "_send", acknowledges_own_tail)),
    "ids in flight without a block": (DEPOSALS, (Deduplicator, "__init__", keeps_ids)),
    "is due, but still open": (
        partial(PAYMENTS, Fault.DEPOSED_LEADER, workload="accounts"),
        (MemberBooks, "reset_expiries", DOES_NOTHING),
    ),
    "lacks the last follow-up": (PAYMENTS, (TransferCache, "add", evicts_follow_ups_first)),
    "still leads after": (CHANGES, (Raft, "_transfer_leadership_at_once", stays_after_removal)),
    "a stale read at .*: index": (
        partial(runs_with, Fault.CRASH_ONE, Fault.OLD_MESSAGES),
        (ForwardedReads, "__init__", repeats_read_tokens),
    ),
    "wrong period lock": (partial(PAYMENTS, Fault.DEPOSED_LEADER), (Tail, "move_to", keeps_lock)),
    "but the model gives": (PAYMENTS, (sources, "_steps", stops_at_64_bits)),
    "starves|has no response": (PAYMENTS, (Submissions, "_accept_in_bulk", overlooks_shared_ids)),
    "as committed, which contradicts the chain": (
        partial(CHANGES, Fault.DEPOSED_LEADER),
        (BlockApplier, "watch_change", reports_every_change_as_committed),
    ),
    "rejects block|the model gives": (
        partial(PAYMENTS, Fault.CORRUPT_READ),
        (IndexedBooks, "_find", takes_damage_for_absence),
    ),
    "currency_mismatch": (PAYMENTS, (follow_ups, "_listed", overlooks_currencies)),
    "accepts the invalid": (
        CHANGES,
        (Membership, "_moved", replaced(lambda membership, _: membership)),
    ),
    # Two backoffs that outlast their cause: after a leader's refusals, and after a reconnection.
    r"waiting \d s: .* 3 pending writes": (
        OUTAGES,
        (Replica, "_on_heartbeat", replaced(Replica._step)),
    ),
    "still damaged .* cannot read the blocks": (
        partial(runs_with, Fault.OUTAGE, seconds=1.0),
        (BlockRepair, "reachable", DOES_NOTHING),
    ),
}
"""For each violation, the runs to search and the plant that causes the violation."""


def with_faults(faults, clients=2, **conditions):
    fixed = {"queue": QueueLimits()} | conditions
    return Narrowed(0, 3, 5.0, "swarm", clients, faults=faults, fixed=fixed)


def outage(**conditions):
    return replace(with_faults({Fault.OUTAGE: 1.0}, 6, **conditions), seconds=1.5)


def leads_again_after_a_lost_expiry(world):
    leader, followers = await_leader(world)
    schedules = [follower.running.books.expiries for follower in followers]
    for schedule in schedules:
        schedule.defer(is_deferred=True)
    wait(world, 0.9)
    deposes_the_leader()(world)
    world._lead_again(leader)
    for schedule in schedules:
        schedule.defer(is_deferred=False)


def repeats_a_request_in_one_pump(world):
    leader, _ = await_leader(world)
    leader.pause(1_000)
    for offers in 2 * [world.clients.probe_request()]:
        world.clients.send_patiently(leader, offers)
    wait(world, 0.1)


HUGE = str(2**64)
REFUSALS = r"waiting \d s: .* 3 pending writes"
RECONNECTION = "still damaged .* cannot read the blocks"
SHORTCUTS = {
    "that its leader lacks": with_faults(
        {Fault.DEPOSED_LEADER: 60, Fault.SHORT_APPEND: 0.5}, 6, max_append_bytes=1
    ),
    "is due, but still open": scripted(
        sends(SHORT_HOLD, leads_again_after_a_lost_expiry), "accounts"
    ),
    "lacks the last follow-up": scripted(
        sends(
            pay("bank", "eve", "1", hold_s=600),
            [HOLD, request("void", HOLD)],
            pay("bank", "eve", "1", hold_s=600),
        ),
        "accounts",
        limits={"GENERATION_BYTES": 0},
    ),
    "still leads after": with_faults({Fault.MEMBER_CHANGE: 240}, 0),
    "a stale read at .*: index": with_faults({Fault.CRASH_ONE: 60, Fault.OLD_MESSAGES: 1.0}, 6),
    "wrong period lock": scripted(sends(deposes_the_leader(LOCK)), "payments"),
    "but the model gives": scripted(
        sends(
            pay("bank", "ada", HUGE),
            request("transfer", sources=["ada"], to="eve", currency="EUR", up_to="all"),
        ),
        "payments",
    ),
    "as committed, which contradicts the chain": with_faults(
        {Fault.MEMBER_CHANGE: 240, Fault.DEPOSED_LEADER: 60}, 0
    ),
    "rejects block|the model gives": scripted(
        sends(damages_the_opening, PAYMENT), "accounts", **COLD
    ),
    "currency_mismatch": scripted(
        sends(HOLD, request("capture", HOLD, postings=postings_between("ada", "eve", "1", "JPY"))),
        "payments",
    ),
    "starves|has no response": scripted(repeats_a_request_in_one_pump),
    REFUSALS: outage(queue=SMALL_QUEUE),
    RECONNECTION: outage(limits={"WINDOW_BLOCKS": 4}),
}
"""Scenarios that expose a plant sooner than the default seeds, which need several seconds."""


@pytest.mark.parametrize("violation", SHORTCUTS)
def test_a_planted_defect_is_detected_in_a_narrowed_scenario(violation):
    with planted(PLANTS[violation][1]):
        find_violation(violation, map(run, seeds_of(SHORTCUTS[violation])))


@pytest.mark.parametrize(
    "violation",
    [pytest.param(key, marks=pytest.mark.thorough) if key in SHORTCUTS else key for key in PLANTS],
)
def test_default_seeds_detect_a_planted_defect(violation):
    scenarios, plant = PLANTS[violation]
    with planted(plant):
        find_violation(violation, map(simulate, scenarios()))


@pytest.mark.parametrize("violation", [REFUSALS, RECONNECTION])
def test_a_slow_link_does_not_hide_a_backoff_after_an_outage(violation):
    scenario = outage(**SHORTCUTS[violation].fixed, bytes_per_s=5e4)
    assert_detected(violation, scenario, PLANTS[violation][1])


def test_a_stuck_read_appears_in_the_trace_and_in_the_state_of_its_node():
    scenario = Scenario(0, nodes=3, seconds=0.001, profile="calm", clients=1)
    assert " serves the read of " in "".join(simulate(scenario, readable=True).trace)
    plant = ReadBarriers, "release", DOES_NOTHING
    with planted(plant):
        result = simulate(scenario, readable=True)
        assert simulate(scenario).trace_hash == result.trace_hash
    assert re.search(r"node1 is [^;]* has \d pending reads", result.violation)
    assert "node1 receives a read" in "".join(result.trace)
    assert " serves the read of " not in "".join(result.trace)


def test_a_refused_write_must_not_commit_even_after_a_duplicated_message():
    def is_wanted(result):
        return "was rejected" in (result.violation or "") and Fault.DUPLICATE in result.faults

    with planted((Intake, "_admit", refuses_what_fills)):
        search(map(simulate, runs_with(Fault.DUPLICATE, where=has_small_queue)), is_wanted)


def test_default_seeds_pass_and_reach_every_key_state():
    assert_reached(KEY_STATES, default_runs())


def test_a_healthy_leader_is_deposed_after_healing():
    traces = ("\n".join(simulate(one, readable=True).trace) for one in DEPOSALS(seconds=0.001))
    search(traces, lambda trace: "FAULT deposed leader" in trace.partition("HEAL")[2])


def test_every_seed_detects_a_scrubber_that_keeps_its_tip_for_the_next_pass():
    def keeps_tip(right):
        def step(self, *limits):
            tip = self._tip
            size_bytes = right(self, *limits)
            self._tip = self._tip if size_bytes else tip
            return size_bytes

        return step

    with planted((Scrubber, "step", keeps_tip)):
        for seed in range(5):
            assert simulate(from_seed(seed)).violation is not None, f"seed {seed}"


def test_short_runs_reach_the_follow_ups_of_a_hold():
    verdicts = ("increase", "capture", "reverse", "exceeds_transfer", "already_reversed")
    assert_reached({f"decided: {verdict}" for verdict in verdicts}, PAYMENTS())


def test_default_seeds_choose_every_workload_and_fault():
    scenarios = [from_seed(seed) for seed in range(500)]
    assert WORKLOADS.keys() == {one.workload for one in scenarios}
    chosen = {kind for one in scenarios for kind, rate in one.rates().items() if rate}
    assert {kind for profile in PROFILES.values() for kind in profile} == chosen


@pytest.mark.parametrize("seed", range(3))
def test_the_format_switch_precedes_the_faults(seed):
    scenario = replace(from_seed(seed), workload="payments", profile="chaos", switches_first=True)
    result = simulate(replace(scenario, nodes=3, seconds=0.001))
    assert "payment rules in effect before healing" in result.coverage


def test_a_full_queue_may_refuse_a_final_retry_that_shares_an_id():
    """The outcome of the shared id is unknown, because another request has forwarded it too."""
    unknown = timed_out(bytes(16), cause="")
    assert _is_resolved([queue_full(b"\1" * 16), unknown])
    assert not _is_resolved([unknown])


NO_WORK_AHEAD = deadlines, "work_ahead_us", replaced(lambda _world: 0)


@pytest.mark.thorough
def test_a_leader_with_a_reduced_budget_may_expire_one_hold_per_block(monkeypatch):
    """The backlog gets its own time."""
    script = sends([pay("bank", "ada", "1", hold_s=1) for _ in range(150)])
    scenario = scripted(script, "accounts", limits={"EXPIRIES_PER_BLOCK": 1}, round_trip_us=100_000)
    monkeypatch.setattr(deadlines, "ROUND_TRIPS", 0)
    assert_detected("after healing and waiting", scenario, NO_WORK_AHEAD)


@pytest.mark.thorough
def test_a_leader_with_a_reduced_budget_may_decide_one_retry_per_block():
    """Hundreds of retries take several times as long as with the production budget."""
    scenario = replace(from_seed(211_697_866), nodes=3, seconds=9.0, clients=2)
    assert simulate(replace(scenario, profile="chaos", workload="mixed")).violation is None


@pytest.mark.thorough
def test_a_late_leader_may_lack_an_older_block_that_a_later_term_has_committed():
    """A stalled candidate of term 6 reads its vote after term 7 has committed a block of term 5."""
    scenario = replace(from_seed(5003), nodes=3, seconds=9.0, clients=2)
    assert simulate(replace(scenario, profile="stalls", workload="mixed")).violation is None


@pytest.fixture
def slow_blocks(monkeypatch):
    """Return a function that makes a scenario with a reduced budget, and five writes per second."""
    monkeypatch.setattr(deadlines, "ROUND_TRIPS", 0)
    limits = {"WORK_PER_PUMP_US": 150, "PIPELINE_BLOCKS": 1, "MAX_INFLIGHT_BLOCKS": 1}
    queue = QueueLimits(block_transactions=1)
    return partial(scripted, workload="accounts", limits=limits, queue=queue, round_trip_us=200_000)


def queue_backlog(world, machine, writes):
    """Send writes that no client retries."""
    for _ in range(writes):
        world.clients.write_without_waiting(machine)
    wait(world, 0.001)
    world.clients.unresolved.clear()


def test_a_deadline_allows_for_the_writes_ahead(slow_blocks):
    def script(world):
        await_format(world)
        queue_backlog(world, await_leader(world)[0], 60)
        world._probe_members()

    assert_detected("no commit at some node", slow_blocks(script), NO_WORK_AHEAD)


@pytest.mark.thorough
def test_a_bare_majority_may_commit_a_backlog_before_the_probe(slow_blocks):
    def script(world):
        await_format(world)
        leader, _ = await_leader(world)
        queue_backlog(world, leader, 110)
        world.nemesis._majority._begin("a backlog", leader)

    assert_detected("no commit at .* in 15 s without", slow_blocks(script), NO_WORK_AHEAD)


def test_other_commits_do_not_excuse_a_bare_majority_whose_follower_cannot_write():
    def script(world):
        leader, _ = await_leader(world)
        Timers(world.queue).every(500_000, partial(world.clients.write_patiently, leader))
        world.nemesis._majority._begin("an election", leader)

    scenario = scripted(script, limits={"WORK_PER_PUMP_US": 50})
    with planted((Replica, "_on_forward", DOES_NOTHING)):
        find_violation("no commit at .* in 15 s without", map(run, seeds_of(scenario)))


def test_a_backlog_that_has_drained_does_not_excuse_a_late_probe(monkeypatch):
    probe_read = Clients._probe_read

    def probe_late(clients, *given):
        clients.queue.after(8_000_000, lambda: probe_read(clients, *given))

    def script(world):
        await_format(world)
        queue_backlog(world, await_leader(world)[0], 20)

    monkeypatch.setattr(Clients, "_probe_read", probe_late)
    scenario = scripted(script, "accounts", limits={"WORK_PER_PUMP_US": 50})
    assert re.search("no read at some node .* waiting [56] s", run(scenario).violation)


def test_a_reduced_budget_does_not_hide_a_stuck_retry():
    def repeat_opening(world):
        wait(world, 1)
        world.clients.unresolved[tuple(world.clients._offers(OPENING[:1]))] = None
        world._retry_unresolved()

    scenario = scripted(sends(repeat_opening), "accounts", limits={"WORK_PER_PUMP_US": 50})
    assert_detected("a retry has no outcome", scenario, PLANTS["a retry has no outcome"][1])


def test_the_outcome_of_a_retry_does_not_extend_the_deadline_of_the_others():
    """The retries end 3 s apart."""

    def retry_slowly(world):
        await_leader(world)
        clients = world.clients
        send, delays_us = clients.send_patiently, count(0, 3_000_000)
        clients.unresolved.update({tuple(clients.probe_request()): None for _ in range(3)})
        clients.send_patiently = lambda *given: world.queue.after(
            next(delays_us), lambda: send(*given)
        )
        world._retry_unresolved()

    scenario = scripted(retry_slowly, limits={"WORK_PER_PUMP_US": 50})
    assert "a retry has no outcome" in run(scenario).violation


def test_a_flood_at_the_leader_does_not_starve_a_followers_accepted_write(monkeypatch):
    def flood(world):
        leader, (follower, _) = await_leader(world)
        timers = Timers(world.queue).every(25_000, partial(world.clients.write_patiently, leader))
        wait(world, 0.5)
        world.clients.write_without_waiting(follower)
        wait(world, 0.001)
        world._finish_requests("starves")
        timers.cancel()

    monkeypatch.setattr(deadlines, "ROUND_TRIPS", 0)
    limits = {"PIPELINE_BLOCKS": 1}
    scenario = scripted(flood, queue=SMALL_QUEUE, limits=limits, round_trip_us=200_000)
    assert_detected("a request starves", scenario, (mempool, "OVERFLOW_FACTOR", replaced(0)))


def test_a_member_on_a_slow_link_catches_up_only_with_late_replies(monkeypatch):
    """Each reply to a fetch arrives after its timeout."""

    def miss_blocks(world):
        leader, (follower, _) = await_leader(world)
        world.network.cut(links_of(world, follower))
        for _ in range(10):
            world.clients.write_patiently(leader)
            wait(world, 0.1)
        world.network.heal(links_of(world, follower))

    monkeypatch.setattr(catchup, "MAX_LATE", min(OTHER_LIMITS["MAX_LATE"]))
    limits = {"WINDOW_BLOCKS": 4, "FIRST_TIMEOUT_US": 1_000, "ANSWER_TIMEOUT_US": 1_000}
    scenario = scripted(miss_blocks, limits=limits, round_trip_us=50_000)
    assert_detected("must fetch through", scenario, (catchup, "MAX_LATE", replaced(0)))
