"""A fault is healed completely, even if the caller stops waiting, and records a late start."""

import asyncio
from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace

import pytest

from bitnexus.cluster.chaos.fault_context import Effect, FaultContext
from bitnexus.cluster.chaos.faults import nemesis
from bitnexus.cluster.chaos.faults.nemesis import Nemesis
from bitnexus.cluster.chaos.history import Header, HistoryReader, HistoryWriter
from bitnexus.cluster.chaos.journal import Journal
from bitnexus.cluster.chaos.kinds import FaultKind
from bitnexus.cluster.chaos.scenario import FaultSpec, injection
from bitnexus.cluster.chaos.sites.site import Site, SiteOptions

HEADER = Header(format="bitnexus-history/1", scenario="x", seed=0, started="now", nodes=("node1",))


def planned(kind):
    """Returns a fault that lasts until the test ends it."""
    return injection(FaultSpec(kind=kind, at_s=0, for_s=60), number=0, seed=0, last_s=60)


@pytest.mark.asyncio
async def test_cancelled_wait_does_not_interrupt_a_heal(tmp_path, monkeypatch):
    """Otherwise Ctrl-C during the removal of an added node would leave a dead voter."""
    removing, may_go_on = asyncio.Event(), asyncio.Event()
    members = {"node1"}

    @asynccontextmanager
    async def change(*_):
        members.add("node2")
        try:
            yield Effect(("node2",))
        finally:
            removing.set()
            await may_go_on.wait()
            members.remove("node2")

    monkeypatch.setitem(nemesis.KINDS, FaultKind.MEMBER_CHANGE, change)
    with HistoryWriter(tmp_path / "history.jsonl", HEADER) as writer:
        site = SimpleNamespace(is_stopping=False)
        observer = SimpleNamespace(leader=lambda: "node1", effective_s=0)
        faults = Nemesis(FaultContext(site, observer, Journal(writer)))
        faults.begin(planned(FaultKind.MEMBER_CHANGE))
        await asyncio.sleep(0)  # let the fault start
        healing = asyncio.create_task(faults.heal())
        await removing.wait()
        healing.cancel()
        await asyncio.wait({healing})
        may_go_on.set()
        await faults.heal()
    assert {"node1"} == members


@pytest.mark.asyncio
async def test_node_down_at_shutdown_is_not_recorded_as_restarted(tmp_path):
    """Otherwise the checker would expect commits while most nodes are down."""
    site = Site(SiteOptions(data_dir=tmp_path), report=lambda _: None)
    process = SimpleNamespace(pid=None, kill_now=lambda: None)
    site.nodes["node1"] = SimpleNamespace(process=process)
    path = tmp_path / "history.jsonl"
    with HistoryWriter(path, HEADER) as writer:
        observer = SimpleNamespace(leader=lambda: "node1", effective_s=0)
        faults = Nemesis(FaultContext(site, observer, Journal(writer)))
        begun = asyncio.get_running_loop().create_future()
        killing = faults.begin(planned(FaultKind.KILL), begun=begun)
        await begun
        site.is_stopping = True
        faults.give_up()
        await asyncio.wait({killing})
    _, line = HistoryReader(path)
    assert (("node1",), None) == (line.down, line.end_us)


@pytest.mark.asyncio
@pytest.mark.parametrize(("waited_us", "expected"), [(0, None), (2_500_000, 2.5)])
async def test_fault_that_waits_records_its_delay(tmp_path, monkeypatch, waited_us, expected):
    async def wait(*_):
        monkeypatch.setattr(Journal, "now_us", waited_us)

    monkeypatch.setattr(Journal, "now_us", 0)
    monkeypatch.setattr(nemesis, "wait_until_ready", wait)
    monkeypatch.setitem(nemesis.KINDS, FaultKind.KILL, lambda *_: nullcontext(Effect()))
    fault = FaultSpec(kind=FaultKind.KILL, at_s=0, for_s=0)
    with HistoryWriter(tmp_path / "history.jsonl", HEADER) as writer:
        site = SimpleNamespace(is_stopping=False)
        observer = SimpleNamespace(leader=lambda: None, effective_s=0)
        faults = Nemesis(FaultContext(site, observer, Journal(writer)))
        record = await faults.begin(injection(fault, number=0, seed=0, last_s=1, is_scheduled=True))
    assert expected == record.parameters.get("late_s")
