"""How long clients go on after the last heal: until it can be judged, and no longer.

Relies on stand-ins for the clients and for who looks at the nodes, and tells the time.
"""

import asyncio
from dataclasses import dataclass

import pytest

from bitnexus.cluster.chaos.fault_context import FaultContext
from bitnexus.cluster.chaos.history import Header, HistoryWriter, Limits, Outcome, Write
from bitnexus.cluster.chaos.journal import Journal
from bitnexus.cluster.chaos.nemesis import Nemesis
from bitnexus.cluster.chaos.run import Run, RunOptions
from bitnexus.cluster.chaos.scenario import Scenario

HEADER = Header(format="bitnexus-history/1", scenario="x", seed=0, started="now", nodes=("node1",))
SCENARIO = Scenario(name="x", story="x", postgres=False, duration_s=0.01, quiet_s=0.01)
LONG_S = 20.0
"""Only a test that fails waits for so long."""
LIMIT_S = Limits().commit_after_heal_us / 1_000_000


class Looking(asyncio.Condition):
    """Who looks at the nodes, and the news of that: time goes on when somebody waits for them."""

    def __init__(self, look_s):
        """No time has passed."""
        super().__init__()
        self.effective_s = 0.0
        self.news = self
        self._look_s = look_s

    async def wait(self):
        """The next look."""
        await asyncio.sleep(0)
        self.effective_s += self._look_s
        return True


@dataclass(slots=True)
class Clients:
    """Clients that are told to stop, and when that was."""

    looking: Looking
    journal: Journal
    are_heard: bool
    stopped_s: float | None = None

    def start(self):
        """Nothing is asked yet."""

    def raise_failure(self):
        """None fails. Called all the while: so there is a commit after the heal as well."""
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
        """Note the time."""
        self.stopped_s = self.looking.effective_s


async def stopped_after(folder, *, are_heard):
    """When clients were stopped, by a clock that stands still while they are heard."""
    run = Run(RunOptions(scenario=SCENARIO, out=folder))
    with HistoryWriter(folder / "history.jsonl", HEADER) as writer:
        looking = Looking(0.0 if are_heard else 1.0)
        run.journal, run.observer = Journal(writer), looking
        clients = Clients(looking, run.journal, are_heard)
        nemesis = Nemesis(FaultContext(run.site, looking, run.journal))
        async with asyncio.timeout(LONG_S):
            await run._load(nemesis, clients)
    assert clients.stopped_s is not None
    return clients.stopped_s


@pytest.mark.asyncio
async def test_clients_go_on_until_a_missing_commit_can_be_told(tmp_path):
    """A cluster that takes nothing after the last heal would pass for a good one."""
    assert await stopped_after(tmp_path, are_heard=False) > LIMIT_S


@pytest.mark.asyncio
async def test_quiet_time_ends_after_a_commit_follows_the_heal(tmp_path):
    """The clock need not go on for that."""
    assert 0.0 == await stopped_after(tmp_path, are_heard=True)
