"""When a benchmarked cluster counts as idle."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.stage import Stage

pytestmark = pytest.mark.asyncio


class CatchingUp(Stage):
    """Three ready nodes at block 7, of which one reports the next of `steps` on each poll."""

    def __init__(self, late, steps):
        names = ["node1", "node2", "node3"]
        super().__init__(SimpleNamespace(names=names, urls=names))
        self._late, self.steps = late, steps

    async def is_ready(self, name):
        return name in self.urls

    async def metrics(self, name):
        applied, indexed, waiting = self.steps.pop(0) if name == self._late else (7, 7, 0)
        return {
            "applied_index": applied,
            "indexed_index": indexed,
            "transactions_queued": 0,
            "transactions_waiting": waiting,
        }


@pytest.mark.parametrize("late", ["node1", "node3"])
@pytest.mark.parametrize(
    "before", [(5, 5, 0), (7, 5, 0), (7, 7, 1)], ids=["not applied", "not indexed", "under way"]
)
async def test_nodes_are_idle_once_all_have_indexed_every_applied_block(late, before):
    """A restarted node that indexed late once took a core from the next failover."""
    stage = CatchingUp(late, [before, (7, 7, 0)])

    await stage.rest()

    assert [] == stage.steps


async def test_draining_outlasts_the_pauses_of_a_date_index(monkeypatch):
    readings = iter([1.0] * 20 + [1.5] * 20 + [3.0] * 40)
    monkeypatch.setattr("bitnexus.cluster.bench.stage.cpu_s", lambda _pids: next(readings))
    monkeypatch.setattr("bitnexus.cluster.bench.stage.runs_module", lambda pid, _: bool(pid))
    monkeypatch.setattr("asyncio.sleep", AsyncMock())
    monkeypatch.setattr(Stage, "all_processes", lambda _self: [1])

    assert 2.0 == await CatchingUp("node1", []).drain_date_indexes()


async def test_the_node_that_does_not_rest_is_named(monkeypatch):
    monkeypatch.setattr("bitnexus.cluster.bench.stage._REST_TIMEOUT_S", 0)

    with pytest.raises(BenchError, match="timed out after 0 s waiting for node1 to become idle"):
        await CatchingUp("node1", [(5, 5, 0)] * 3).rest()
