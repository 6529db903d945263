"""A membership change fails a run only if it stays incomplete while no fault starts or ends."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from bitnexus.cluster.chaos.fault_context import Effect, FaultContext
from bitnexus.cluster.chaos.faults import member_faults, nemesis
from bitnexus.cluster.chaos.kinds import FaultKind
from bitnexus.cluster.chaos.scenario import FaultSpec, injection
from tests.node.virtual_loop import VirtualLoop


class Cluster:
    """The site, observer and journal of a cluster that removes `node4` at `removed_s`."""

    is_stopping = False
    now_us = 0

    def __init__(self, removed_s):
        self._removed_s, self._now = removed_s, asyncio.get_running_loop().time
        self._began_s = self._now()
        self.faults, self.skipped = dict.fromkeys(FaultKind, 0), dict.fromkeys(FaultKind, 0)
        self.add = self.say = lambda _: None
        self.leader = lambda: "node1"
        self.breaches = []

    @property
    def effective_s(self):
        return self._now() - self._began_s

    @property
    def latest(self):
        node4 = SimpleNamespace(name="node4", role="voter")
        return {"node1": SimpleNamespace(members=[node4] * (self.effective_s < self._removed_s))}

    async def look(self, *_):
        pass

    def breach(self, detail):
        self.breaches.append((detail, round(self.effective_s)))


@asynccontextmanager
async def remove(context, _):
    await member_faults._remove(context, "node4")
    yield Effect()


@asynccontextmanager
async def pause(*_):
    yield Effect()


@pytest.mark.parametrize(
    ("pauses", "removed_s", "failed_s"),
    [
        ([], 59, None),
        ([], 1000, 60),
        ([(50, 50), (150, 50)], 259, None),
        ([(50, 50), (150, 50)], 1000, 260),
        ([(10, 500)], 1000, 70),
    ],
)
def test_the_deadline_restarts_with_each_fault(monkeypatch, pauses, removed_s, failed_s):
    async def run():
        cluster = Cluster(removed_s)
        monkeypatch.setattr(member_faults, "_change", cluster.look)
        specs = [FaultSpec(kind=FaultKind.MEMBER_CHANGE, at_s=0, for_s=1)]
        specs += [FaultSpec(kind=FaultKind.PAUSE, at_s=at_s, for_s=for_s) for at_s, for_s in pauses]
        plan = [
            injection(spec, number=number, seed=0, last_s=600, is_scheduled=False)
            for number, spec in enumerate(specs)
        ]
        faults = nemesis.Nemesis(FaultContext(cluster, cluster, cluster))
        await faults.carry_out(plan, 600)
        await faults.heal()
        return cluster.breaches

    monkeypatch.setitem(nemesis.KINDS, FaultKind.MEMBER_CHANGE, remove)
    monkeypatch.setitem(nemesis.KINDS, FaultKind.PAUSE, pause)
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        breaches = runner.run(run())
    assert [("remove node4: not completed after 60 s", failed_s)] * bool(failed_s) == breaches
