"""The leader, which receives every member's time, reports a wrong wall clock."""

from types import SimpleNamespace

from structlog.testing import capture_logs

from bitnexus.cluster.simulation.walks.delivery import SECOND_US
from bitnexus.node.runtime.monitors.clock_alarm import ClockLog
from bitnexus.node.runtime.reporting.status import alarms_of
from tests.consensus.raft_network import Network


def test_wrong_clock_raises_an_alarm_and_is_logged_once():
    """The alarm names the member, and lasts while the clock is wrong."""
    network = Network(3)
    network.clock_errors_us = {"b": 3_600 * SECOND_US, "c": -2 * SECOND_US}
    network.elect("a")
    network.run(SECOND_US)
    raft = network["a"]
    replica = SimpleNamespace(raft=raft, halt_reason=None, no_space_alarm=None)
    sound = SimpleNamespace(alarm=None)

    def alarms():
        return tuple(map(str, alarms_of(replica, sound, sound, None)))

    text = "CLOCK: wrong system clock: b is 3600 s ahead, c is 2 s behind. Check NTP"
    assert (text,) == alarms()
    log = ClockLog(raft)
    with capture_logs() as lines:
        log.check()
        log.check()
        network.clock_errors_us = {}
        network.run(SECOND_US)
        log.check()
    assert () == alarms()
    assert [text] == [line["reason"] for line in lines]
