"""Operations of the largest size do not stall simulated machines with a slow processor."""

import pytest

from bitnexus.cluster.chaos.clients.teller import BankRequest, Teller
from bitnexus.cluster.simulation.faults import Scenario
from bitnexus.cluster.simulation.machine import Machine
from bitnexus.cluster.simulation.world import World
from bitnexus.consensus.accounts import checks, follow_ups
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.node.member.books import WORK_PER_PUMP_US
from bitnexus.node.member.mempool import QueueLimits

POSTING_US = 25
"""The virtual time that a machine needs to decide a posting, five times the real time."""
NAMES = [f"payee{number}" for number in range(49)]
WIDE = [("bank", "-499", "EUR"), *((NAMES[number % 49], "1", "EUR") for number in range(499))]


@pytest.fixture(autouse=True)
def stalls_us(monkeypatch):
    """Slow the processors down, and return the duration of each iteration that decides postings."""
    stalls_us, spent_us, iterate = [], [0], Machine._iterate

    def counted(net):
        def slow_net(postings, *books):
            spent_us[0] += POSTING_US * len(postings)
            return net(postings, *books)

        return slow_net

    def iterate_and_pause(self, action, **options):
        iterate(self, action, **options)
        if spent_us[0] and self._output is None:
            self.pause(spent_us[0])
            stalls_us.append(spent_us[0])
            spent_us[0] = 0

    monkeypatch.setattr(checks, "net", counted(checks.net))
    monkeypatch.setattr(follow_ups, "_netted", counted(follow_ups._netted))
    monkeypatch.setattr(Machine, "_iterate", iterate_and_pause)
    return stalls_us


@pytest.fixture(autouse=True)
def one_burst_of_wide_holds(monkeypatch):
    burst = []

    def draw(teller):
        if unopened := [name for name in ("bank", *NAMES) if name not in teller.versions]:
            fields = {"currency": "EUR", "floor": None}
            return [BankRequest(teller._new_id(), "open", name, fields) for name in unopened]
        if burst:
            return [teller._transfer([("bank", "-1", "EUR"), (NAMES[0], "1", "EUR")])]
        burst.extend(teller._transfer(WIDE, hold_s=1) for _ in range(60))
        return burst

    monkeypatch.setattr(Teller, "_draw", draw)


def run(cached, work_us=WORK_PER_PUMP_US):
    world = World(Scenario(0, 3, 4.0, "calm", clients=2, workload="accounts"), readable=False)
    world.limits = QueueLimits()
    world.reduced = {"CACHED_ACCOUNTS": cached, "WORK_PER_PUMP_US": work_us}
    world.run()
    return world


@pytest.mark.parametrize("cached", [1_000, 0], ids=["warm", "cold"])
def test_a_burst_of_wide_holds_and_their_expiries_causes_no_election(cached, stalls_us):
    world = run(cached)
    assert max(stalls_us) < RaftConfig().stall_us
    assert world.trace.coverage["leaders elected"] == 1
    assert world.watch.replay.bank.accounts["bank"].version > 120
    assert world.watch.replay.bank.accounts["bank"].held == 0


def test_the_burst_stalls_for_an_election_timeout_without_a_budget(stalls_us):
    run(1_000, work_us=10**9)
    assert max(stalls_us) > RaftConfig().election_max_us
