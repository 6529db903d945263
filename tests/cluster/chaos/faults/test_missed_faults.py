"""A scheduled fault waits for its target and its effect, and a missed fault is never a pass."""

import asyncio
import subprocess
import sys
import threading
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from bitnexus.cluster.chaos import fault_context
from bitnexus.cluster.chaos.clients import observer
from bitnexus.cluster.chaos.fault_context import Effect, FaultContext, NoEffectError, choose
from bitnexus.cluster.chaos.faults import nemesis
from bitnexus.cluster.chaos.faults.nemesis import Nemesis
from bitnexus.cluster.chaos.history import FaultRecord, SkippedFault
from bitnexus.cluster.chaos.journal import Journal
from bitnexus.cluster.chaos.kinds import FaultKind
from bitnexus.cluster.chaos.scenario import FaultSpec, injection
from bitnexus.cluster.chaos.sites.site import Site, SiteOptions
from bitnexus.cluster.chaos.targets import SkippedError
from bitnexus.cluster.chaos.testbed import LedgerCluster, SessionOptions
from tests.node.virtual_loop import VirtualLoop


class SlowCluster:
    """The site and the observer of a cluster that has no leader and no `node2` until `ready_s`."""

    names = ("node1", "node2")
    is_stopping = False

    def __init__(self, ready_s, *, is_lost=False):
        self._ready_s, self._now = ready_s, asyncio.get_running_loop().time
        self._began_s = self._now()
        self.is_lost = lambda _: is_lost
        self.can_elect = lambda: not is_lost
        self.is_held = lambda _: False

    @property
    def effective_s(self):
        return self._now() - self._began_s

    @property
    def latest(self):
        return {"node1": "up", "node2": "up" if self.leader() else None}

    def leader(self):
        return "node1" if self.effective_s >= self._ready_s else None


@pytest.fixture
def carry_out(monkeypatch):
    """Runs pauses, given as (target, at_s), and returns their times in seconds and the history."""

    def run(*faults, ready_s=0, effect_s=0, is_scheduled=True, is_lost=False):
        times, lines = [], []

        @asynccontextmanager
        async def pause(context, planned):
            targets, start_s = choose(context, planned, planned.random), context.site.effective_s
            yield Effect(
                targets,
                down=targets,
                measure=lambda: {"things": int(context.site.effective_s >= effect_s)},
            )
            times.append((round(start_s), round(context.site.effective_s)))

        async def main():
            cluster = SlowCluster(ready_s, is_lost=is_lost)
            one = Nemesis(
                FaultContext(cluster, cluster, Journal(SimpleNamespace(append=lines.append)))
            )
            specs = [
                FaultSpec(kind=FaultKind.PAUSE, at_s=at_s, for_s=2, target=target)
                for target, at_s in faults
            ]
            plan = [
                injection(spec, number=number, seed=0, last_s=5, is_scheduled=is_scheduled)
                for number, spec in enumerate(specs)
            ]
            await one.carry_out(plan, 5)
            await one.heal()

        monkeypatch.setitem(nemesis.KINDS, FaultKind.PAUSE, pause)
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(main())
        return times, lines

    return run


@pytest.mark.parametrize("target", ["leader", "follower", "node2"])
def test_schedule_shifts_while_a_fault_waits_for_its_target(carry_out, target):
    times, _ = carry_out((target, 1), ("node1", 2), ready_s=10)
    assert [(10, 12), (11, 13)] == times


def test_fault_is_skipped_if_its_target_never_serves(carry_out):
    _, (line,) = carry_out(("node2", 1), ready_s=100)
    assert ("node2 does not respond after 15 s", True) == (line.reason, line.is_scheduled)


def test_fault_does_not_wait_for_a_node_that_has_exited_permanently(carry_out):
    times, lines = carry_out(("leader", 1), ("node2", 2), ready_s=100, is_lost=True)
    assert ([(2, 4)], [SkippedFault, FaultRecord]) == (times, list(map(type, lines)))


def test_random_fault_of_a_missing_leader_hits_no_other_node(carry_out):
    times, (line,) = carry_out(("leader", 1), ready_s=10, is_scheduled=False)
    assert ([], "the cluster has no leader", False) == (times, line.reason, line.is_scheduled)


@pytest.mark.parametrize(
    ("effect_s", "is_scheduled", "end_s", "count"),
    [(6, True, 6, 1), (20, True, 8, 0), (6, False, 3, 0)],
)
def test_scheduled_fault_lasts_up_to_five_seconds_longer_for_its_effect(
    carry_out, effect_s, is_scheduled, end_s, count
):
    times, (line,) = carry_out(("node1", 1), effect_s=effect_s, is_scheduled=is_scheduled)
    assert ([(1, end_s)], {"things": count}) == (times, line.effect)


def test_cpu_wait_is_read_for_the_thread_that_runs_the_proxies(tmp_path, monkeypatch):
    asked = []
    monkeypatch.setattr(observer, "waited_of", asked.append)
    site = Site(SiteOptions(data_dir=tmp_path), report=print)
    watcher = observer.Observer(site, Journal(SimpleNamespace(append=print)))
    thread = threading.Thread(target=asyncio.run, args=[watcher.look()])
    thread.start()
    thread.join()
    assert [thread.native_id] == asked


def test_fixture_reports_each_missed_fault_once(tmp_path, monkeypatch):
    monkeypatch.setattr(fault_context, "_PROLONG_S", 0)
    cluster = LedgerCluster(SessionOptions(out=tmp_path, title="missed", nodes=1))
    faults = cluster.nemesis
    try:
        cluster.start()
        forgotten = faults.kill("follower")
        for skipped in (faults.cut(), faults.transfer(), faults.fault("ring")):
            with pytest.raises(SkippedError, match="node"):
                skipped.now()
        assert "kill was never started" in cluster.missed_faults()[0]
        with pytest.raises(SkippedError, match="no follower"):
            forgotten.now()
        with pytest.raises(NoEffectError, match="responses dropped: 0"), faults.lose_answers():
            pass
        with pytest.raises(KeyError), faults.lose_answers():
            raise KeyError
        faults.step_clock(step_s=0).now()
        with pytest.raises(NoEffectError, match="clock reads shifted: 0"):
            faults.heal_now()
        faults.cut_clients().now()
    finally:
        cluster.finish()
    (unreported,) = cluster.missed_faults()
    assert unreported.startswith("cut-clients of node1")


@pytest.mark.thorough
def test_run_with_a_skipped_fault_exits_with_22(tmp_path):
    file = tmp_path / "ring.toml"
    file.write_text(
        'name = "ring"\nstory = "A ring."\nnodes = 1\nduration_s = 1\nquiet_s = 1\n'
        'postgres = false\n[[fault]]\nkind = "ring"\nat_s = 0.2\n'
    )
    command = [sys.executable, "-m", "bitnexus.cluster.cli.app", "chaos", "run", file]
    done = subprocess.run(
        [*command, "--out", tmp_path / "out"], capture_output=True, text=True, check=False
    )
    assert 22 == done.returncode, done.stdout + done.stderr
    for text in (done.stdout, (tmp_path / "out" / "report.html").read_text()):
        assert "was skipped: a ring needs at least 4 nodes" in text
