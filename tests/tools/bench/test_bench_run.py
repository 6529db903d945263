"""A benchmark run skips a missing store, reports a failing store, and measures the others."""

import os
import sys
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from bitnexus.cluster.bench.figures import (
    BenchError,
    Figure,
    Measure,
    Skipped,
    Subject,
    Workload,
)
from bitnexus.cluster.bench.payments import Application
from bitnexus.cluster.bench.plan import LEDGER, QUICK, merge
from bitnexus.cluster.bench.timings import Timings
from bitnexus.consensus.transaction import MAX_CHAIN_FORMAT
from tools.bench import run
from tools.bench.run import run_all
from tools.bench.store import Store, measure

PLAN = replace(
    QUICK,
    rounds=3,
    workloads=frozenset({Workload.SINGLE_64, Workload.BATCHED}),
)


def stub(name, *, is_installed=True, fault=""):
    """Return a fake peer that responds at once and logs its calls.

    `fault` selects the step that fails: "start" or "load".
    """

    class Stub(Store):
        install = f"install Debian's package {name}-server"
        acknowledgement = "on disk"
        workloads = (Workload.SINGLE_64, Workload.BATCHED)
        notes = {Workload.BATCHED: "COPY"}  # noqa: RUF012 - never changed
        throughput_only = frozenset(workloads)
        leader = "one"
        servers = {"one": SimpleNamespace(pid=None)}  # noqa: RUF012 - never changed
        log = []  # noqa: RUF012 - shared by all rounds

        @staticmethod
        def version():
            return "1" if is_installed else None

        async def start(self):
            assert [] == os.listdir(self.directory)  # noqa: PTH208 - a list to compare with
            self.log.append("start")
            if fault == "start":
                raise BenchError("m1 ended with exit code 1:\n no port")

        async def load(self, workload, clients, seconds):
            self.log.append((clients, seconds))
            if fault == "load" and workload is Workload.SINGLE_64:
                raise TimeoutError
            return Timings(1, float(self.log.count("start")), 1.0, 1.0)

        async def end(self):
            self.log.append("end")

    Stub.name = name
    return Stub


def rate(workload, value, note=""):
    return Figure("etcd", workload, Measure.PER_S, value, note)


@pytest.mark.asyncio
async def test_rounds_take_turns_and_their_median_counts():
    peer = stub("etcd")
    result = await run_all(PLAN, [peer], with_ledger=False, report=lambda _: None)

    figures = [one for one in result.figures if one.measure is not Measure.CPU_MS_PER_1000]
    assert [
        rate(Workload.SINGLE_64, 2.0),
        rate(Workload.BATCHED, 2_000.0, "COPY"),
    ] == figures
    assert (Subject("etcd", "1", "on disk"),) == result.subjects
    loads = [(64, 1), (8, 1), "end"]
    assert ["start", *loads] * 3 == peer.log


@pytest.mark.asyncio
async def test_the_ledger_takes_its_turn_in_every_round(monkeypatch):
    """Workloads shared with peers run in every round, and the others once beforehand."""
    measured = []

    async def measure_ledger(plan, _recorder):
        measured.append(plan.workloads)

    monkeypatch.setattr(run, "measure_ledger", measure_ledger)
    monkeypatch.setattr(run, "measure_copy_reads", copy_reads := AsyncMock())
    await run_all(
        replace(PLAN, workloads=frozenset(Workload)), [], with_ledger=True, report=lambda _: None
    )

    once, *rounds = measured
    compared = {Workload.SINGLE_64, Workload.BATCHED, Workload.READ_64}
    assert [True] * 3 == [compared <= workloads for workloads in rounds]
    assert frozenset(Workload) - rounds[0] - {Workload.COPY_PAGES_8} == once
    assert 3 == copy_reads.await_count


@pytest.mark.asyncio
@pytest.mark.thorough
async def test_a_baseline_alternates_with_the_ledger_in_short_turns(monkeypatch):
    start, turns, lines = Application.started, [], []

    @asynccontextmanager
    async def started(application, python, script, urls, *settings):
        async with start(application, python, script, urls, *settings) as take_turn:
            yield lambda seconds: turns.append((urls, seconds)) or take_turn(seconds)

    monkeypatch.setattr(Application, "started", started)
    workloads = frozenset({Workload.PAYMENTS_SEQUENTIAL, Workload.PAYMENTS_BATCHED})
    plan = replace(QUICK, workloads=workloads)
    result = await run_all(
        plan, [], with_ledger=True, report=lines.append, baseline=Path(sys.executable)
    )

    assert () == result.skipped
    clusters = {urls: None for urls, _ in turns}
    assert 2 == len(clusters)
    assert [(urls, seconds) for seconds in [0.2] * 5 + [1] for urls in clusters] == turns
    assert f"round 1 of 1: {LEDGER} has chain format {MAX_CHAIN_FORMAT}" in lines
    disk = {one.subject: one.value for one in result.figures if one.measure is Measure.DISK_BYTES}
    assert {LEDGER, run.BASELINE} == disk.keys()
    assert min(disk.values()) > 100


@pytest.mark.asyncio
async def test_missing_peer_is_skipped_with_its_install_hint():
    lines = []
    peer = stub("etcd", is_installed=False)
    result = await run_all(PLAN, [peer], with_ledger=False, report=lines.append)

    words = "install Debian's package etcd-server"
    assert [f"etcd: skipped: {words}"] == lines
    assert (Skipped("etcd", words),) == result.skipped
    assert ((), []) == (result.figures, peer.log)


@pytest.mark.asyncio
async def test_peer_that_fails_to_start_is_reported_once():
    """The peer is reported once with its reason, and the other peers are measured."""
    broken, sound = stub("etcd", fault="start"), stub("PostgreSQL")
    result = await run_all(PLAN, [broken, sound], with_ledger=False, report=lambda _: None)

    assert (Skipped("etcd", "m1 ended with exit code 1: no port"),) == result.skipped
    assert (1, 3) == (broken.log.count("start"), sound.log.count("start"))
    assert {"PostgreSQL"} == {figure.subject for figure in result.figures}


@pytest.mark.asyncio
async def test_a_step_that_fails_leaves_the_others():
    """The failure is reported once, however many rounds fail."""
    peer = stub("etcd", fault="load")
    result = await run_all(PLAN, [peer], with_ledger=False, report=lambda _: None)

    assert (Skipped(f"etcd, {Workload.SINGLE_64}", "TimeoutError"),) == result.skipped
    assert {Workload.BATCHED} == {figure.workload for figure in result.figures}


@pytest.mark.asyncio
async def test_clusters_that_never_recover_are_counted(tmp_path):
    """The times come from the clusters that recovered."""
    is_lost = iter([False, True, False])

    class Forgetful(stub("raftos")):
        failovers = (Workload.FAILOVER,)
        notes = {Workload.FAILOVER: "heartbeat 150 ms"}  # noqa: RUF012 - never changed

        async def fail_over(self):
            if next(is_lost):
                raise TimeoutError

    values, note = await measure(Forgetful(tmp_path), Workload.FAILOVER, PLAN)

    assert {Measure.P50_MS, Measure.WORST_MS} == values.keys()
    assert "heartbeat 150 ms; 1 of 3 clusters took no write in 30 s" == note


def test_rounds_are_merged_by_what_they_measured():
    """The worst value is the maximum, and figures with different notes are not merged."""

    def figure(measure, value, note=""):
        return Figure("etcd", Workload.FAILOVER, measure, value, note)

    rounds = [
        *(figure(Measure.P50_MS, value) for value in (1.0, 9.0, 2.0)),
        *(figure(Measure.WORST_MS, value) for value in (1.0, 9.0, 2.0)),
        figure(Measure.PER_S, 4.0, "one client"),
        figure(Measure.PER_S, 6.0, "64 clients"),
    ]
    assert [
        figure(Measure.P50_MS, 2.0),
        figure(Measure.WORST_MS, 9.0),
        figure(Measure.PER_S, 4.0, "one client"),
        figure(Measure.PER_S, 6.0, "64 clients"),
    ] == merge(rounds)
