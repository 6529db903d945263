"""After the last heal, clients continue only until recovery can be judged."""

import asyncio
from dataclasses import dataclass
from itertools import count

import pytest

from bitnexus.cluster.chaos.fault_context import FaultContext
from bitnexus.cluster.chaos.faults.nemesis import Nemesis
from bitnexus.cluster.chaos.history import Header, HistoryWriter, Limits, Outcome, Write
from bitnexus.cluster.chaos.journal import Journal
from bitnexus.cluster.chaos.run import Run, RunOptions
from bitnexus.cluster.chaos.scenario import Scenario

HEADER = Header(format="bitnexus-history/1", scenario="x", seed=0, started="now", nodes=("node1",))
SCENARIO = Scenario(name="x", story="x", postgres=False, duration_s=0.01, quiet_s=0.01)
LONG_S = 20.0
"""A timeout that only a failing test reaches."""
LIMIT_S = Limits().commit_after_heal_us / 1_000_000


class FakeObserver:
    """An observer whose clock advances on every read."""

    def __init__(self, look_s):
        self._times_s = count(0.0, look_s)

    @property
    def effective_s(self):
        return next(self._times_s)


@dataclass(slots=True)
class Clients:
    """Fake clients that record when they were stopped."""

    looking: FakeObserver
    journal: Journal
    are_heard: bool
    stopped_s: float | None = None

    def start(self):
        """Sends no requests."""

    def raise_failure(self):
        """Never raises. The run polls this method, so it also records a commit after the heal."""
        if self.are_heard:
            now_us = self.journal.now_us
            self.journal.add(
                Write(
                    client=1,
                    node="node1",
                    start_us=now_us,
                    end_us=now_us,
                    outcome=Outcome.OK,
                    user="ada",
                    id="1",
                    content="ab",
                )
            )

    async def stop(self):
        self.stopped_s = self.looking.effective_s


async def stopped_after(folder, *, are_heard):
    """Returns when the clients were stopped. The clock stands still if their writes succeed."""
    run = Run(RunOptions(scenario=SCENARIO, out=folder))
    with HistoryWriter(folder / "history.jsonl", HEADER) as writer:
        looking = FakeObserver(0.0 if are_heard else 1.0)
        context = FaultContext(run.site, looking, Journal(writer))
        clients = Clients(looking, context.journal, are_heard)
        async with asyncio.timeout(LONG_S):
            await run._load(context, Nemesis(context), clients)
    assert clients.stopped_s is not None
    return clients.stopped_s


@pytest.mark.asyncio
async def test_clients_continue_until_a_missing_commit_is_detectable(tmp_path):
    """Otherwise a cluster that commits nothing after the last heal would pass."""
    assert await stopped_after(tmp_path, are_heard=False) > LIMIT_S


@pytest.mark.asyncio
async def test_quiet_time_ends_after_a_commit_follows_the_heal(tmp_path):
    assert 0.0 == await stopped_after(tmp_path, are_heard=True)
