"""The runs that seeds choose: they pass, reach the key states, and detect a lack of progress."""

import re
from contextlib import suppress
from dataclasses import replace
from itertools import count

import pytest

from bitnexus.cluster.simulation.campaign import KEY_STATES
from bitnexus.cluster.simulation.clients import Clients, _is_resolved
from bitnexus.cluster.simulation.faults import PROFILES, Scenario, SimulatedFault
from bitnexus.cluster.simulation.limits import OTHER_LIMITS
from bitnexus.cluster.simulation.plans import from_seed
from bitnexus.cluster.simulation.world import WORKLOADS, World, simulate
from bitnexus.consensus.accounts import follow_ups, sources
from bitnexus.consensus.accounts.operations import Posting
from bitnexus.consensus.accounts.tail import Tail
from bitnexus.consensus.leadership import Leadership
from bitnexus.consensus.membership.changes import Membership
from bitnexus.consensus.messages import AppendReply
from bitnexus.consensus.raft import Raft
from bitnexus.consensus.reads import ForwardedReads
from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.index.scrubber import Scrubber
from bitnexus.node.member.apply import BlockApplier
from bitnexus.node.member.block_repair import BlockRepair
from bitnexus.node.member.books import IndexedBooks, MemberBooks
from bitnexus.node.member.build_outcome import queue_full, timed_out
from bitnexus.node.member.deduplication import Deduplicator
from bitnexus.node.member.expiries import ExpirySchedule
from bitnexus.node.member.intake import Intake
from bitnexus.node.member.reads import ReadBarriers
from bitnexus.node.member.recorded_retries import RecordedRetries
from bitnexus.node.member.replica import Replica
from bitnexus.node.member.submissions import Submissions
from bitnexus.node.member.transfer_cache import TransferCache
from bitnexus.storage.errors import DamagedBlockError
from tests.cluster.simulation.defects import Defect, replaced
from tests.cluster.simulation.plants import reads_by_lease, refuses_what_fills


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


DOES_NOTHING = replaced(lambda *_: None)
PLANTS = {
    "in 15 s without node": (9, Leadership, "next_commit_index", waits_for_all),
    "no majority confirmed it": (0, Leadership, "_confirm_reads", reads_by_lease),
    "no leadership transfer": (2, Leadership, "_send_timeout_now", replaced(lambda *_, **__: [])),
    "a retry has no outcome": (2, RecordedRetries, "settle", DOES_NOTHING),
    "that its leader lacks": (32, Raft, "_send", acknowledges_own_tail),
    "ids in flight without a block": (9, Deduplicator, "__init__", keeps_ids),
    "is due, but still open": (48, MemberBooks, "reset_expiries", DOES_NOTHING),
    "lacks the last follow-up": (14, TransferCache, "add", evicts_follow_ups_first),
    "still leads after": (18, Raft, "_transfer_leadership_at_once", stays_after_removal),
    "a stale read at .*: index": (3, ForwardedReads, "__init__", repeats_read_tokens),
    "wrong period lock": (47, Tail, "move_to", keeps_lock),
    "but the model gives": (79, sources, "_steps", stops_at_64_bits),
    "has no response": (4, Submissions, "_accept_in_bulk", overlooks_shared_ids),
    "as committed, which contradicts the chain": (
        22,
        BlockApplier,
        "watch_change",
        reports_every_change_as_committed,
    ),
    "rejects block|the model gives": (4, IndexedBooks, "_find", takes_damage_for_absence),
    "currency_mismatch": (37, follow_ups, "_listed", overlooks_currencies),
    "accepts the invalid": (2, Membership, "_moved", replaced(lambda membership, _: membership)),
    # Two backoffs that outlast their cause: after a leader's refusals, and after a reconnection.
    "waiting 5 s: .* 3 pending writes": (163, Replica, "_on_heartbeat", replaced(Replica._step)),
    "still damaged .* cannot read the blocks": (8, BlockRepair, "reachable", DOES_NOTHING),
}
"""For each violation, the first seed to try and the plant that causes the violation."""


@pytest.mark.parametrize("violation", PLANTS)
def test_default_seeds_detect_a_planted_defect(violation):
    first, *plant = PLANTS[violation]
    with Defect(violation, (plant,), violation).planted():
        results = (simulate(from_seed(seed)) for seed in range(first, first + 100))
        assert any(re.search(violation, result.violation or "") for result in results)


@pytest.mark.parametrize(
    ("violation", "seed"),
    [("waiting 5 s: .* 3 pending writes", 277), ("still damaged .* cannot read the blocks", 979)],
)
def test_a_slow_link_does_not_hide_a_backoff_after_an_outage(violation, seed):
    scenario = from_seed(seed)
    assert scenario.conditions.slack_s > 20
    assert simulate(scenario).violation is None
    _, *plant = PLANTS[violation]
    with Defect(violation, (plant,), violation).planted():
        assert re.search(violation, simulate(scenario).violation or "")


def test_a_stuck_read_appears_in_the_trace_and_in_the_state_of_its_node():
    scenario = Scenario(0, nodes=3, seconds=0.001, profile="calm", clients=1)
    assert " serves the read of " in "".join(simulate(scenario, readable=True).trace)
    plant = ReadBarriers, "release", DOES_NOTHING
    with Defect("no read completes", (plant,), "no read").planted():
        result = simulate(scenario, readable=True)
        assert simulate(scenario).trace_hash == result.trace_hash
    assert re.search(r"node1 is [^;]* has \d pending reads", result.violation)
    assert "node1 receives a read" in "".join(result.trace)
    assert " serves the read of " not in "".join(result.trace)


def test_a_refused_write_must_not_commit_even_after_a_duplicated_message():
    plant = Intake, "_admit", refuses_what_fills
    with Defect("a queued write is refused", (plant,), "was rejected").planted():
        scenarios = map(from_seed, range(10, 110))
        results = (simulate(run) for run in scenarios if run.rates().get(SimulatedFault.DUPLICATE))
        assert any(
            "was rejected" in (result.violation or "") and SimulatedFault.DUPLICATE in result.faults
            for result in results
        )


def test_default_seeds_pass_and_reach_every_key_state():
    missing = set(KEY_STATES)
    for seed in range(30):
        result = simulate(from_seed(seed))
        assert result.violation is None, f"seed {seed}"
        missing -= result.coverage.keys()
        if not missing:
            break
    assert set() == missing


def test_a_healthy_leader_is_deposed_after_healing():
    traces = ("\n".join(simulate(from_seed(seed), readable=True).trace) for seed in range(10))
    assert any("FAULT deposed leader" in trace.partition("HEAL")[2] for trace in traces)


@pytest.mark.parametrize("seed", range(5))
def test_a_seed_detects_a_scrubber_that_keeps_its_tip_for_the_next_pass(seed):
    def keeps_tip(right):
        def step(self, *limits):
            tip = self._tip
            size_bytes = right(self, *limits)
            self._tip = self._tip if size_bytes else tip
            return size_bytes

        return step

    with Defect("a stale tip", ((Scrubber, "step", keeps_tip),), "block").planted():
        assert simulate(from_seed(seed)).violation is not None


def test_short_runs_reach_the_follow_ups_of_a_hold():
    verdicts = ("increase", "capture", "reverse", "exceeds_transfer", "already_reversed")
    missing = {f"decided: {verdict}" for verdict in verdicts}
    scenarios = [run for run in map(from_seed, range(1000, 1100)) if run.workload == "payments"]
    for scenario in scenarios:
        missing -= simulate(scenario).coverage.keys()
        if not missing:
            break
    assert set() == missing


def test_default_seeds_choose_every_workload_and_fault():
    scenarios = [from_seed(seed) for seed in range(100)]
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


MIXED = Scenario(0, nodes=3, seconds=9.0, clients=2, workload="mixed")
"""The settings of the regression seed, which must not change with the draws of `from_seed`."""


@pytest.mark.thorough
def test_a_leader_with_a_reduced_budget_may_expire_one_hold_per_block(monkeypatch):
    """The backlog gets its own time. The leader postpones all expiries to create a backlog."""
    backlogs = []
    due_us, settle_accounts = ExpirySchedule.due_us, World._settle_accounts

    def settle_backlog(world):
        backlogs.append(len(world.watch.replay.overdue(world.watch.committed[-1].timestamp_us)))
        monkeypatch.setattr(ExpirySchedule, "due_us", due_us)
        settle_accounts(world)

    monkeypatch.setattr(ExpirySchedule, "due_us", lambda _schedule: NEVER_US)
    monkeypatch.setattr(World, "_settle_accounts", settle_backlog)
    monkeypatch.setattr("bitnexus.cluster.simulation.world.EXPIRY_S", 0)
    run = replace(
        MIXED, seed=239_780_260, profile="stalls", switches_first=True, abandons_writes=True
    )
    assert simulate(run).violation is None
    assert backlogs[0] > 250


@pytest.mark.thorough
def test_a_leader_with_a_reduced_budget_may_decide_one_retry_per_block():
    """The 457 retries take 40 s with this seed's budget, and 9 s with the production budget."""
    assert simulate(mixed_chaos(211_697_866)).violation is None


def mixed_chaos(seed):
    run = replace(from_seed(seed), nodes=3, seconds=9.0, clients=2)
    return replace(run, profile="chaos", workload="mixed")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("seed", "seconds", "violation"),
    [
        (122_655_409, 9.0, "no commit at some node"),
        (122_655_409, 9.0, "heads still differ"),
        (122_655_482, 12.0, "a retry has no outcome"),
    ],
)
def test_a_check_waits_for_a_backlog_that_shrinks(monkeypatch, seed, seconds, violation):
    if violation == "heads still differ":  # the probes would wait for the backlog first
        monkeypatch.setattr(Clients, "probe_writes", lambda *_: None)
    run = replace(mixed_chaos(seed), seconds=seconds)
    assert simulate(run).violation is None
    monkeypatch.setattr(World, "_backlog", lambda _world: 0)
    assert violation in simulate(run).violation


@pytest.mark.thorough
def test_a_bare_majority_may_commit_a_backlog_before_the_probe(monkeypatch):
    assert simulate(mixed_chaos(122_655_824)).violation is None
    monkeypatch.setattr(Scenario, "has_reduced_budget", False)
    assert "no commit in 15 s without node2" in simulate(mixed_chaos(122_655_824)).violation


def test_a_backlog_that_has_drained_does_not_excuse_a_late_probe(monkeypatch):
    probe_read = Clients._probe_read

    def probe_late(clients, *given):
        clients.queue.after(8_000_000, lambda: probe_read(clients, *given))

    monkeypatch.setattr(Clients, "_probe_read", probe_late)
    run = replace(from_seed(54), seconds=1.0)
    assert run.has_reduced_budget
    assert "no read at some node 5 s after healing" in simulate(run).violation


def test_a_reduced_budget_does_not_hide_a_stuck_retry():
    runs = map(from_seed, range(100))
    violation = "a retry has no outcome"
    with Defect(violation, (PLANTS[violation][1:],), violation).planted():
        results = (simulate(run) for run in runs if run.has_reduced_budget)
        assert any(violation in (result.violation or "") for result in results)


def test_the_retries_of_plain_records_share_one_deadline(monkeypatch):
    """This seed reduces the work budget, which only accounts use. Its retries end 3 s apart."""
    retry_unresolved = World._retry_unresolved

    def retry_slowly(world):
        send, delays_us = world.clients.send_patiently, count(0, 3_000_000)
        world.clients.send_patiently = lambda *given: world.queue.after(
            next(delays_us), lambda: send(*given)
        )
        retry_unresolved(world)

    monkeypatch.setattr(World, "_retry_unresolved", retry_slowly)
    assert "a retry has no outcome" in (simulate(from_seed(2)).violation or "")


def test_a_flood_at_the_leader_does_not_starve_a_followers_accepted_write(monkeypatch):
    assert simulate(from_seed(178)).violation is None
    monkeypatch.setattr("bitnexus.node.member.mempool.OVERFLOW_FACTOR", 0)
    assert "a request starves" in (simulate(from_seed(178)).violation or "")


def test_a_bare_majority_may_be_slow_while_its_appends_are_damaged():
    assert simulate(from_seed(127053105)).violation is None


def test_a_member_on_a_slow_link_catches_up_only_with_late_replies(monkeypatch):
    assert simulate(from_seed(97992859)).violation is None
    monkeypatch.setitem(OTHER_LIMITS, "MAX_LATE", (0, 0))
    assert "must fetch through" in (simulate(from_seed(97992859)).violation or "")


def test_the_operator_lets_a_moved_leader_commit_before_it_restarts_that_leader():
    """The only other voter has not received the move, and a round trip takes 127 ms."""
    assert simulate(from_seed(74345418)).violation is None


def test_the_reads_of_an_expiry_that_seals_nothing_are_no_leak():
    """A lagging index lists holds that have ended, and no later block frees the leader's reads."""
    assert simulate(from_seed(940453)).violation is None


@pytest.mark.thorough
def test_a_new_member_may_wait_for_many_repairs_of_its_leader():
    """With one request at a time, a silent member costs a timeout for each block."""
    assert simulate(from_seed(943685)).violation is None
