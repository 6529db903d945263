"""A node may sleep until its replica's `wake_us`: a pump before then changes nothing.

Whole clusters live through their faults twice: as ever, and with a further pump of a machine
whenever something comes to it before its replica has anything due. So a heartbeat that a follower
answers without a pump leaves nothing undone; after blocks that it takes so, a pump is due.
"""

import pytest

from bitnexus.cluster.simulation import machine as machines
from bitnexus.cluster.simulation.faults import Scenario
from bitnexus.cluster.simulation.world import simulate
from bitnexus.consensus.ready import NEVER_US

SCENARIOS = [
    Scenario(seed=1, nodes=3, seconds=15.0),
    Scenario(seed=2, nodes=5, seconds=10.0),
    Scenario(seed=3, nodes=3, seconds=15.0, profile="disk"),
    Scenario(seed=4, nodes=3, seconds=15.0, profile="network"),
    Scenario(seed=5, nodes=3, seconds=15.0, profile="membership"),
]


class Visits:
    """Looks at each machine before something comes to it, and tells its replica the time."""

    def __init__(self, monkeypatch, *, pumps):
        """With `pumps` each replica is pumped then, if nothing is due: in vain."""
        self.count = 0
        self._pumps = pumps
        iterate = machines.Machine._iterate

        def visit_first(machine, action):
            if machine._output is None:
                self._visit(machine, machine.replica, machine.driver)
            iterate(machine, action)

        monkeypatch.setattr(machines.Machine, "_iterate", visit_first)

    def _visit(self, machine, replica, driver):
        driver._advance()
        is_planned = driver._pump_scheduled or driver.timer.has_deferred_work
        is_gathering = replica.seal_us != NEVER_US  # an extra pump may seal the block earlier
        if is_planned or is_gathering or machine.clock.mono_us() >= replica.wake_us():
            return
        self.count += 1
        if self._pumps:
            replica.tick(machine.clock.mono_us(), machine.clock.wall_us())
            effects = replica.pump()
            found = (*effects.envelopes, *effects.recorded, *effects.servings, *effects.repairs)
            assert (found, effects.save, effects.has_new_members) == ((), None, False), effects
            assert not effects.more


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.profile)
def test_pumps_before_anything_is_due_change_nothing(scenario):
    """Not even the numbers that are drawn: every message is the same, at the same time."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        Visits(monkeypatch, pumps=False)
        plain = simulate(scenario)
    with pytest.MonkeyPatch.context() as monkeypatch:
        visits = Visits(monkeypatch, pumps=True)
        restless = simulate(scenario)
    assert (None, None) == (plain.violation, restless.violation)
    assert plain.trace_hash == restless.trace_hash
    assert visits.count > 100
