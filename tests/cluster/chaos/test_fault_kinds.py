"""Every kind of fault has its documented effect, in a scenario and through the fixture.

The effect outlasts the end of an overlapping fault of the same kind, and ends with the last fault.
"""

import asyncio
import os
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import msgspec
import pytest

from bitnexus.cluster.chaos import testbed
from bitnexus.cluster.chaos.faults import netns
from bitnexus.cluster.chaos.faults.nemesis import Nemesis
from bitnexus.cluster.chaos.kinds import POSTGRES_FAULTS, FaultKind
from bitnexus.cluster.chaos.run import Network, RunOptions
from bitnexus.cluster.chaos.scenario import Scenario, plan
from tests.cluster.chaos import fault_probes as probes
from tests.cluster.chaos.fault_probes import NAMES, TARGET, TIMEOUT_S, status
from tests.house_rules import ROOT
from tests.support.waiting import block_until

IN_NAMESPACES = "BITNEXUS_TEST_IN_NAMESPACES" in os.environ
LONG_S = 300
LASTING = [
    ("kill", {}, probes.killed),
    ("crash-loop", {"times": 1000}, probes.crashing),
    ("pause", {}, probes.paused),
    ("stop", {}, probes.stopped),
    ("clock-step", {"step_s": -3600}, probes.clock_stepped),
    ("disk-full", {"target": "all"}, probes.disk_full),
    ("slow-disk", {"target": "all", "delay_ms": 200}, probes.writes_take(0.4)),
    ("slow-cpu", {"delay_ms": 50}, probes.throttled),
    ("isolate", {}, probes.isolated),
    # Without acknowledgements, TCP soon stalls in the other direction too.
    ("one-way", {"direction": "out"}, probes.mute if IN_NAMESPACES else probes.only_mute),
    ("one-way", {"direction": "in"}, probes.deaf),
    ("cut-link", {"target": [*NAMES[:2]]}, probes.link_cut),
    ("split", {"target": [*NAMES[:2]]}, probes.halved),
    ("bridge", {}, probes.bridged),
    ("ring", {"target": "all"}, probes.ringed),
    ("flap", {"every_s": 8}, probes.flapping),
    ("swizzle", {"target": "all"}, probes.swizzled),
    ("slow-links", {"target": "all", "delay_ms": 100, "jitter_ms": 0}, probes.writes_take(0.2)),
    ("narrow-links", {"target": "all", "bytes_per_s": 50_000}, probes.writes_take(0.5, 25_000)),
    ("reset-links", {"every_s": 0.5}, probes.links_reset),
    ("black-hole", {}, probes.deaf),
    ("cut-clients", {}, probes.clients_cut),
    ("lost-answers", {}, probes.responses_lost),
    ("reset-clients", {"every_s": 0.2}, probes.clients_reset),
    ("postgres-stop", {"target": None}, probes.postgres_stopped),
    ("postgres-pause", {"target": None}, probes.postgres_paused),
    ("postgres-lock", {"target": None}, probes.postgres_locked),
    ("wrong-cluster", {}, probes.impersonated(is_same_cluster=False)),
    ("duplicate-identity", {}, probes.impersonated(is_same_cluster=True)),
]
QUICK = {"pause", "clock-step", "disk-full", "lost-answers"}
"""The kinds that the default run injects through the fixture."""
NEED_CLIENTS = {"cut-clients", "lost-answers", "reset-clients"}
"""The kinds that have no effect on an idle cluster."""


def test_every_kind_is_covered():
    brief = {"rolling-restart", "transfer", "member-change", "wipe"}
    storage = {"power-cut", "failed-sync", "flip-bits", "old-copy"}  # they have their own tests
    assert set(FaultKind) <= {kind for kind, *_ in LASTING} | brief | storage


@pytest.fixture(scope="module")
def cluster(request, tmp_path_factory):
    """Four nodes, because a ring needs them. Its history must be complete and have no violation."""
    out = tmp_path_factory.mktemp("kinds") / "ledger"
    has_postgres = any(
        item.get_closest_marker("postgres")
        for item in request.session.items
        if item.path == request.path
    )
    made = testbed.LedgerCluster(
        testbed.SessionOptions(out=out, title="kinds", nodes=len(NAMES), postgres=has_postgres)
    )
    with pytest.MonkeyPatch.context() as patch:
        if IN_NAMESPACES:
            netns.enter()
            patch.setattr(testbed, "RunOptions", partial(RunOptions, network=Network.NETNS))
        try:
            assert made.start().urls  # reading them declares the probes as unrecorded clients
            yield made
            verdict = made.judge()
        finally:
            made.finish()
    assert (True, ()) == (verdict.is_sound, verdict.notes), verdict.broken


@pytest.fixture
def site(cluster):
    probes.healthy(cluster.context.site)
    yield cluster.context.site
    cluster.nemesis.heal_now()
    probes.healthy(cluster.context.site)


@contextmanager
def scenario_of(cluster, *faults):
    """Runs the faults of a scenario on the shared cluster, yields its nemesis, and heals them."""
    document = {"name": "kinds", "story": "A probe.", "nodes": len(NAMES), "fault": faults}
    scenario = msgspec.convert(document | {"duration_s": LONG_S}, Scenario)
    nemesis = Nemesis(replace(cluster.context, healing=asyncio.Event()))
    first = 1_000 + 10 * cluster.context.journal.faults.total()  # numbers must stay unique
    planned = [msgspec.structs.replace(one, number=first + one.number) for one in plan(scenario)]
    running = cluster.call(nemesis.carry_out(planned, scenario.duration_s))
    try:
        yield nemesis
    finally:
        cluster.call(nemesis.heal()).result(TIMEOUT_S)
        running.result(TIMEOUT_S)


def cases(quick=()):
    for kind, fields, probe in LASTING:
        marks = [] if kind in quick else [pytest.mark.thorough]
        marks += [pytest.mark.postgres] if kind in POSTGRES_FAULTS else []
        if not (IN_NAMESPACES and kind in netns.IMPOSSIBLE):
            fault = {"kind": kind, "target": TARGET} | fields
            yield pytest.param(fault, probe, marks=marks, id=kind)


@pytest.mark.parametrize(("fault", "probe"), list(cases(QUICK)))
def test_fixture_fault_has_its_effect_until_the_last_overlapping_fault_ends(
    cluster, site, fault, probe
):
    first = cluster.nemesis.fault(**fault)
    first.now()
    probe(site)
    with cluster.nemesis.fault(**fault):
        first.end()
        probe(site)


@pytest.mark.parametrize(("fault", "probe"), list(cases()))
def test_scenario_fault_has_its_effect_until_the_last_overlapping_fault_ends(
    cluster, site, fault, probe
):
    first = fault | {"at_s": 0, "for_s": 0.5} | ({"times": 2} if "times" in fault else {})
    second = fault | {"at_s": 0.1, "for_s": 30 if fault["kind"] == "swizzle" else LONG_S}
    before = cluster.context.journal.faults.total()
    with scenario_of(cluster, first, second) as nemesis:
        block_until(lambda: cluster.context.journal.faults.total() == before + 2)
        while len(nemesis.active) > 1 and fault["kind"] in NEED_CLIENTS:
            probe(site)
        block_until(lambda: len(nemesis.active) == 1)
        probe(site)


@contextmanager
def through_fixture(cluster, *faults):
    for fault in faults:
        cluster.nemesis.fault(**fault).now()
    yield
    cluster.nemesis.heal_now()


@contextmanager
def through_scenario(cluster, *faults):
    journal = cluster.context.journal
    wanted = journal.faults.total() + len(faults)
    with scenario_of(cluster, *(fault | {"at_s": 0} for fault in faults)):
        block_until(lambda: journal.faults.total() == wanted)
        yield


both_ways = pytest.mark.parametrize("inject", [through_fixture, through_scenario])


@both_ways
@pytest.mark.thorough
def test_rolling_restarts_replace_every_process(cluster, site, inject):
    processes = [node.process for node in site.nodes.values()]
    before = [process.starts for process in processes]
    with inject(cluster, *[{"kind": "rolling-restart"}] * 2):
        pass
    assert all(one.starts > old for one, old in zip(processes, before, strict=True))


@pytest.mark.thorough
def test_rolling_restart_stops_a_node_only_if_the_previous_node_serves(cluster, site):
    pid = site.pid("node2")
    cluster.nemesis.rolling_restart([TARGET, "node2"]).now()
    block_until(lambda: site.is_held("node2") or site.pid("node2") != pid, every_s=0.005)
    assert probes.get(site.nodes[TARGET].url) is not None


@both_ways
@pytest.mark.thorough
def test_transfers_make_the_last_target_the_leader(cluster, site, inject):
    first, last, *_ = (name for name in NAMES if name != block_until(cluster.leader))
    with inject(cluster, *({"kind": "transfer", "target": name} for name in (first, last))):
        assert "leader" == status(site, last)["role"]


@both_ways
@pytest.mark.thorough
def test_member_change_waits_for_another_and_adds_a_voter_until_it_ends(cluster, site, inject):
    def roles():
        return [member["role"] for member in status(site, block_until(cluster.leader))["members"]]

    with inject(cluster, *({"kind": "member-change", "for_s": s} for s in (0.1, LONG_S))):
        assert ["follower"] * len(NAMES) + ["leader"] == sorted(roles())
    assert len(NAMES) == len(roles())


@both_ways
@pytest.mark.thorough
def test_wiped_nodes_rejoin_with_new_keys(cluster, site, inject):
    def keys():
        members = status(site, "node2")["members"]
        return {member["name"]: member["public_key"] for member in members}

    before = keys()
    with inject(cluster, *({"kind": "wipe", "target": name} for name in NAMES[2:])):
        block_until(lambda: [*NAMES[2:]] == sorted(dict(keys().items() - before.items())))


@pytest.mark.thorough
def test_paused_node_stays_paused_after_another_fault_restarts_it(cluster, site):
    with cluster.nemesis.pause(TARGET):
        with cluster.nemesis.kill(TARGET):
            pass
        block_until(lambda: probes.state_of(site.pid(TARGET)) == "T")


@pytest.mark.thorough
@pytest.mark.skipif(netns.missing() is not None, reason=str(netns.missing()))
@pytest.mark.timeout(1_800)
def test_every_kind_has_its_effect_in_namespaces(tmp_path):
    """Runs this file's scenarios in another process, because it cannot leave the namespace."""
    arguments = ("--thorough", "-k", "scenario", "--basetemp", str(tmp_path / "temp"), __file__)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *arguments],
        cwd=ROOT,
        env=os.environ | {"BITNEXUS_TEST_IN_NAMESPACES": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert 0 == done.returncode, done.stdout + done.stderr
