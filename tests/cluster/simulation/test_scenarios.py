"""The built-in scenarios and each kind of fault, in virtual time.

A fault must have an effect while it lasts and none afterwards. The built-in scenarios violate no
rule.
"""

import re
from dataclasses import replace

import pytest

from bitnexus.cluster.chaos.checks.accounts import EXPIRY_US
from bitnexus.cluster.chaos.kinds import FaultKind
from bitnexus.cluster.chaos.scenario import (
    RECORD_WORKLOADS,
    FaultSpec,
    Mix,
    Scenario,
    ScenarioError,
    Workload,
    find_scenario,
    library,
    names,
    parse_scenario,
    plan,
)
from bitnexus.cluster.simulation.disk import DiskFullness
from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, PROFILES, SimulatedFault
from bitnexus.cluster.simulation.nemesis import missed_faults
from bitnexus.cluster.simulation.plans import from_file
from bitnexus.cluster.simulation.strikes import ONLY_REAL, STRIKES
from bitnexus.cluster.simulation.world import World, simulate
from bitnexus.consensus.ready import Role
from bitnexus.node.member.channel import Channel
from tests.support.manual import text_of

VICTIM = 0


def one_fault(kind, *, nodes=5, **given):
    """Returns a 10 s scenario with one fault from 2 s to 5 s."""
    if kind not in {FaultKind.TRANSFER, FaultKind.WIPE, FaultKind.MEMBER_CHANGE}:
        given.setdefault("target", "node1")
    fault = FaultSpec(kind=kind, at_s=2.0, for_s=3.0, **given)
    return Scenario(name="one", story="One fault.", nodes=nodes, duration_s=10.0, fault=[fault])


def with_records(scenario, **options):
    """Returns the simulation of a scenario with the cheapest workload."""
    return replace(from_file(scenario, **options), workload="records")


def world_of(scenario, *, seed=3):
    """Returns a cluster whose machines have just started."""
    world = World(with_records(scenario, seed=seed, source="one"), readable=True)
    for machine in world.machines:
        machine.start()
    if world._has_administrator:
        world.administrator.begin()
    world._flush()
    return world


def until(world, seconds):
    world.queue.run_until(int(seconds * MICROS_PER_SECOND))


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.thorough] * (number % 10 > 0))
        for number, name in enumerate(names())
    ],
)
def test_builtin_scenario_violates_no_rule(name):
    """Clients make progress, and every fault that can be simulated has an effect."""
    file = find_scenario(name)
    result = simulate(from_file(file, seed=file.seed, source=name))
    assert result.violation is None
    assert result.operations > 20
    assert {"reads answered", "decided: transfer", "decided: expire"} <= result.coverage.keys()
    skipped = {fault.kind for fault in file.fault} & ONLY_REAL
    assert {f"{kind}: it needs real processes" for kind in skipped} == set(
        missed_faults(result.coverage)
    )


def is_down(machine, _):
    return machine.replica is None


def is_cut_off(machine, world):
    """True if a link from the machine is cut."""
    return any(world.network.is_cut(machine.number, other.number) for other in world.machines)


def is_cut_from(machine, world):
    """True if a link to the machine is cut."""
    return any(world.network.is_cut(other.number, machine.number) for other in world.machines)


IS_ACTIVE = {
    FaultKind.KILL: is_down,
    FaultKind.POWER_CUT: is_down,
    FaultKind.FLIP_BITS: is_down,
    FaultKind.PAUSE: lambda machine, _: machine.is_paused,
    FaultKind.STOP: is_down,
    FaultKind.SLOW_CPU: lambda machine, _: machine.is_paused,
    FaultKind.SLOW_DISK: lambda machine, _: machine.disk.sync_delay_us == 100_000,
    FaultKind.CLOCK_STEP: lambda machine, _: machine.clock.wall_offset_us != 0,
    FaultKind.DISK_FULL: lambda machine, _: machine.disk.room > DiskFullness.PLENTY,
    FaultKind.ISOLATE: lambda machine, world: (
        is_cut_off(machine, world) and is_cut_from(machine, world)
    ),
    FaultKind.ONE_WAY: lambda machine, world: (
        is_cut_off(machine, world) and not is_cut_from(machine, world)
    ),
    FaultKind.BLACK_HOLE: lambda machine, world: (
        is_cut_from(machine, world) and not is_cut_off(machine, world)
    ),
    FaultKind.CUT_LINK: is_cut_off,
    FaultKind.SPLIT: is_cut_off,
    FaultKind.BRIDGE: lambda machine, world: (
        not is_cut_off(machine, world) and any(is_cut_off(one, world) for one in world.machines)
    ),
    FaultKind.RING: lambda machine, world: (
        2 == sum(world.network.is_cut(machine.number, one.number) for one in world.machines)
    ),
    FaultKind.SLOW_LINKS: lambda _, world: bool(world.network._hindrances),
    FaultKind.NARROW_LINKS: lambda _, world: bool(world.network._hindrances),
    FaultKind.CUT_CLIENTS: lambda machine, world: (
        world.clients.unreachable[machine.number] == world.clients.muted[machine.number] == 1
    ),
    FaultKind.LOST_ANSWERS: lambda machine, world: (
        world.clients.muted[machine.number] - world.clients.unreachable[machine.number] == 1
    ),
}


@pytest.mark.parametrize("kind", IS_ACTIVE)
def test_fault_has_an_effect_only_while_it_lasts(kind):
    world = world_of(one_fault(kind))
    victim, bites = world.machines[VICTIM], IS_ACTIVE[kind]
    seen = []
    for moment in (1.9, 2.3, 4.9, 6.5):
        until(world, moment)
        seen.append(bites(victim, world))
    assert [False, True, True, False] == seen


@pytest.mark.parametrize("kind", IS_ACTIVE)
def test_healing_ends_active_faults(kind):
    """A fault that outlasts the run is healed before progress is checked."""
    world = world_of(one_fault(kind))
    until(world, 3.0)
    world.nemesis.stop()
    assert not IS_ACTIVE[kind](world.machines[VICTIM], world)
    world._heal()
    world._check_history()


def count_in_trace(text, world):
    return sum(text in line for line in world.trace.text())


def test_a_crash_loop_crashes_again_and_again():
    """One of the four crashes may be skipped because the machine is already down."""
    world = world_of(one_fault(FaultKind.CRASH_LOOP, times=4))
    until(world, 9.0)
    assert count_in_trace("node1 crashes", world) >= 3
    assert world.machines[VICTIM].replica is not None


def test_flapping_links_alternate_between_cut_and_open():
    world = world_of(one_fault(FaultKind.FLAP, every_s=0.5))
    seen = []
    for moment in (2.2, 2.7, 3.2, 3.7, 5.5):
        until(world, moment)
        seen.append(is_cut_off(world.machines[VICTIM], world))
    assert [True, False, True, False, False] == seen


def test_a_swizzle_cuts_off_one_by_one():
    """The number of cut links rises, then falls to zero."""
    world = world_of(one_fault(FaultKind.SWIZZLE, target="all"))
    counts = []
    for tenth in range(20, 60):
        until(world, tenth / 10)
        counts.append(len(world.network._cuts))
    assert len(set(counts)) > 3
    assert 0 < max(counts)
    assert 0 == counts[-1]


def test_a_rolling_restart_takes_each_node_once():
    """Every node crashes once, and no two are down at the same time."""
    world = world_of(one_fault(FaultKind.ROLLING_RESTART, nodes=3, target="all"))
    most = 0
    for tenth in range(20, 100):
        until(world, tenth / 10)
        most = max(most, sum(one.replica is None for one in world.machines))
    assert 1 == most
    assert [1, 1, 1] == [
        count_in_trace(f"{one.name} crashes", world) for one in world.machines if one.in_service
    ]


def test_a_rolling_restart_waits_until_a_node_has_caught_up():
    """A node that is isolated after its restart delays the restarts of the other nodes."""
    order = ["node1", "node2", "node3"]
    cut = FaultSpec(kind=FaultKind.ISOLATE, at_s=1.9, for_s=4.0, target="node1")
    restart = FaultSpec(kind=FaultKind.ROLLING_RESTART, at_s=2.0, target=order)
    world = world_of(
        Scenario(name="held-up", story="Held up.", duration_s=12.0, fault=[cut, restart])
    )
    until(world, 5.8)
    assert [1, 0, 0] == [count_in_trace(f"{name} crashes", world) for name in order]
    until(world, 11.0)
    assert [1, 1, 1] == [count_in_trace(f"{name} crashes", world) for name in order]


@pytest.mark.parametrize(
    ("kind", "lost"),
    [
        (FaultKind.CUT_CLIENTS, {"calls cut off"}),
        (FaultKind.LOST_ANSWERS, {"answers cut off"}),
    ],
)
def test_only_calls_that_arrived_lose_their_answers(kind, lost):
    world = world_of(one_fault(kind, target="all"))
    until(world, 6.0)
    assert lost == {key for key in world.trace.coverage if key.endswith("s cut off")} - {
        "messages cut off"
    }


def test_reset_links_lose_only_messages_in_flight():
    """Links reopen shortly after each reset."""
    world = world_of(one_fault(FaultKind.RESET_LINKS, every_s=0.5))
    until(world, 2.001)
    assert is_cut_off(world.machines[VICTIM], world)
    world.network.send(VICTIM, 1, Channel.CONTROL, b"lost", bytes)
    until(world, 2.1)
    assert not is_cut_off(world.machines[VICTIM], world)
    until(world, 5.5)
    assert world.trace.coverage["messages cut off"] > 0


def test_reset_clients_go_unanswered_for_a_moment():
    world = world_of(one_fault(FaultKind.RESET_CLIENTS, every_s=0.5))
    seen = []
    for moment in (2.05, 2.3, 2.55, 5.5):
        until(world, moment)
        seen.append(world.clients.muted[VICTIM])
    assert [1, 0, 1, 0] == seen


@pytest.mark.parametrize("target", ["node1", "node2", "node3"])
def test_a_transfer_names_the_next_leader(target):
    world = world_of(one_fault(FaultKind.TRANSFER, nodes=3, target=target))
    until(world, 3.0)
    leaders = [one.name for one in world.machines if one.running.raft.role is Role.LEADER]
    assert [target] == leaders


def test_a_new_member_votes_and_leaves():
    scenario = one_fault(FaultKind.MEMBER_CHANGE, nodes=3)
    long = Scenario(
        name="long",
        story="It takes its time.",
        duration_s=20.0,
        fault=[FaultSpec(kind=FaultKind.MEMBER_CHANGE, at_s=2.0, for_s=8.0)],
    )
    assert scenario.nodes == long.nodes
    world = world_of(long)
    until(world, 9.9)
    assert 4 == len(world.watch.members.present.voters)
    until(world, 19.0)
    assert 3 == len(world.watch.members.present.voters)


def test_wiped_machine_returns_with_a_new_key():
    world = world_of(one_fault(FaultKind.WIPE, target="node1", nodes=3))
    before = world.machines[VICTIM].member
    until(world, 10.0)
    assert before != world.machines[VICTIM].member
    assert before not in world.watch.members.present.keys


def test_narrow_links_drop_messages_when_the_queue_is_full():
    """A sender buffers one second of traffic, like a socket."""
    world = world_of(one_fault(FaultKind.NARROW_LINKS, bytes_per_s=200.0))
    until(world, 5.0)
    assert world.trace.coverage["messages dropped by a full link queue"] > 0


def test_links_between_listed_nodes_are_cut_and_no_others():
    """The OmniPaxos scenarios are built from this fault."""
    world = world_of(one_fault(FaultKind.CUT_LINK, target=["node2", "node3", "node4"]))
    until(world, 3.0)
    cut = {
        (one.name, other.name)
        for one in world.machines
        for other in world.machines
        if world.network.is_cut(one.number, other.number)
    }
    listed = ("node2", "node3", "node4")
    assert {(one, other) for one in listed for other in listed if one != other} == cut


def test_inapplicable_fault_is_reported_as_skipped():
    for kind, word in (
        (FaultKind.RING, "a ring needs at least 4 nodes"),
        (FaultKind.DUPLICATE, "needs real processes"),
    ):
        result = simulate(with_records(one_fault(kind, nodes=3), seed=1, source=""))
        assert kind not in result.faults
        (missed,) = missed_faults(result.coverage)
        assert kind in missed
        assert word in missed


def missed_in(*faults, mix=None):
    file = Scenario(name="x", story="x", duration_s=4.0, fault=list(faults), mix=mix)
    result = simulate(replace(with_records(file, seed=1, source=""), clients=2))
    assert result.violation is None
    return missed_faults(result.coverage), result.coverage


@pytest.mark.parametrize(
    ("kind", "given"),
    [
        (FaultKind.CLOCK_STEP, {"step_s": 0}),
        (FaultKind.SLOW_DISK, {"delay_ms": 0}),
        (FaultKind.SLOW_LINKS, {"delay_ms": 0, "jitter_ms": 0}),
        (FaultKind.ISOLATE, {"for_s": 0}),
        (FaultKind.LOST_ANSWERS, {"for_s": 0}),
        (FaultKind.FAILED_SYNC, {"for_s": 0}),
        (FaultKind.MEMBER_CHANGE, {"for_s": 0}),
    ],
)
def test_scheduled_fault_without_an_effect_makes_the_run_incomplete(kind, given):
    (missed,), _ = missed_in(FaultSpec(kind=kind, at_s=2.0, **given))
    assert missed.startswith(f"{kind}: 0 ")


def test_fault_of_a_mix_is_only_counted_if_it_is_skipped():
    missed, coverage = missed_in(mix=Mix(gap_s=0.5, weights={FaultKind.RING: 1}))
    assert [] == missed
    assert any(key.startswith("left out, ring") for key in coverage)


def test_scheduled_fault_waits_for_its_target_until_the_run_ends():
    kill = FaultSpec(kind=FaultKind.KILL, at_s=0.0, for_s=1.0, target="all")
    sync = FaultSpec(kind=FaultKind.FAILED_SYNC, at_s=0.1, for_s=1.0, target="leader")
    missed, coverage = missed_in(kill, sync)
    assert ([], 1) == (missed, coverage["effect, failed-sync: exits"])

    missed, _ = missed_in(FaultSpec(kind=FaultKind.KILL, at_s=0.0, for_s=4.0, target="all"), sync)
    assert ["failed-sync: the run ended before it could begin"] == missed


@pytest.mark.parametrize("kind", [FaultKind.DISK_FULL, FaultKind.SLOW_DISK])
def test_disk_fault_outlasts_a_shorter_one_that_overlaps_it(kind):
    faults = [FaultSpec(kind=kind, at_s=1.0, for_s=for_s, target="node1") for for_s in (0.5, 1.0)]
    world = world_of(Scenario(name="x", story="x", duration_s=4.0, fault=faults))
    seen = []
    for moment in (1.8, 2.1):
        until(world, moment)
        seen.append(IS_ACTIVE[kind](world.machines[VICTIM], world))
    assert [True, False] == seen


def test_every_kind_is_simulated_or_documented_as_skipped():
    """The table in docs/reference/spec/scenarios.md must agree with the code."""
    two_of_one_key = {FaultKind.DUPLICATE, FaultKind.WRONG_CLUSTER}
    assert {kind for kind in FaultKind if kind.startswith("postgres-")} | two_of_one_key | {
        FaultKind.OLD_COPY
    } == ONLY_REAL
    text = text_of("reference/spec/scenarios.md")
    skipped = re.findall(r"(?m)^\| (`.+`) \| Skipped", text.split("## In virtual time")[1])
    assert {str(kind) for kind in ONLY_REAL} == set(re.findall(r"`(.+?)`", "".join(skipped)))
    assert STRIKES.keys() | ONLY_REAL == set(FaultKind)


def test_the_manual_lists_each_random_fault_with_its_profiles():
    section = text_of("reference/spec/scenarios.md").split("### Random faults")[1].split("\n#")[0]
    listed = [
        (kind, set(re.findall(r"`(.+?)`", profiles)))
        for kinds, profiles in re.findall(r"(?m)^\| (`.+) \| (.+) \|$", section)
        for kind in re.findall(r"`(.+?)`", kinds)
    ]
    expected = {
        str(kind): {name for name, rates in PROFILES.items() if kind in rates}
        for kind in SimulatedFault
    }
    assert sorted(expected.items()) == sorted(listed)


def test_builtin_scenarios_are_described_bounded_and_cover_every_kind():
    files = library()
    assert len(files) >= 22
    assert list(names()) == [file.name for file in files]
    assert all(file.source for file in files)
    assert len({file.story for file in files}) == len(files)
    assert all(12.0 <= file.duration_s + file.quiet_s <= 40.0 for file in files)
    assert sum(file.duration_s + file.quiet_s for file in files) <= 600.0
    assert set(FaultKind) == {fault.kind for file in files for fault in file.fault}


def test_builtin_scenarios_mix_records_accounts_and_holds():
    """Each scenario also ends with enough time without faults for the check of expiries."""
    for file in library():
        kinds = {one.kind for one in file.workloads}
        assert {"accounts", "holds"} < kinds or {"payments", "holds"} < kinds, file.name
        healed_s = min(file.duration_s, max(one.at_s + one.for_s for one in plan(file)))
        calm_s = file.duration_s + file.quiet_s - healed_s
        assert calm_s > EXPIRY_US / MICROS_PER_SECOND, file.name


@pytest.mark.parametrize(
    ("kinds", "workload", "clients"),
    [
        ((), "mixed", sum(one.clients for one in RECORD_WORKLOADS)),
        (("hot", "accounts", "holds"), "mixed", 2),
        (("holds",), "mixed", 1),
        (("hot", "accounts"), "accounts", 4),
        (("accounts", "payments"), "payments", 4),
        (("hot", "bank"), "records", 4),
    ],
)
def test_workloads_of_a_file_select_the_simulated_clients(kinds, workload, clients):
    file = Scenario(name="x", story="x", workload=[Workload(kind=kind) for kind in kinds])
    simulation = from_file(file, seed=0, source="")
    assert (workload, clients) == (simulation.workload, simulation.clients)


def test_unknown_scenario_gets_suggestions_unless_it_is_a_path():
    with pytest.raises(ScenarioError, match="did you mean cloudflare-2020"):
        find_scenario("cloudflare-2002")
    with pytest.raises(ScenarioError, match="No such file"):
        find_scenario("./cloudflare-2020")


def test_a_mix_is_drawn_from_the_seed_of_the_run():
    text = 'name = "mixed"\nstory = "Anything."\nduration_s = 10\n[mix]\ngap_s = 1\n'
    plans = [
        from_file(parse_scenario(text, source="t"), seed=seed, source="").plan for seed in (1, 2)
    ]
    assert plans[0]
    assert plans[0] != plans[1]
