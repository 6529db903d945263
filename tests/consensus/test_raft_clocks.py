"""Block timestamps never decrease, so one wrong clock must not determine them."""

import pytest

from bitnexus.cluster.simulation.walks.chains import member_id, transaction
from bitnexus.cluster.simulation.walks.cluster import WALL_US
from bitnexus.cluster.simulation.walks.delivery import SECOND_US
from bitnexus.consensus.clocks import TOLERANCE_US
from tests.consensus.raft_network import Network

HOUR_US = 3_600 * SECOND_US
YEAR_US = 365 * 24 * HOUR_US


def lead_by(size, errors_us):
    """Returns a cluster with these clock errors that `a` has led for two seconds."""
    network = Network(size)
    network.clock_errors_us |= errors_us
    network.elect("a")
    network.run(2 * SECOND_US)
    return network


@pytest.mark.parametrize(
    ("size", "errors_us", "expected_us"),
    [
        (3, {}, 0),
        (3, {"a": YEAR_US}, TOLERANCE_US),
        (3, {"a": -YEAR_US}, -TOLERANCE_US),
        (3, {"b": YEAR_US}, 0),
        (3, {"b": -YEAR_US}, 0),
        (3, {"a": YEAR_US, "b": -YEAR_US}, TOLERANCE_US),
        (2, {"a": YEAR_US}, TOLERANCE_US),
        (1, {"a": YEAR_US}, YEAR_US),
    ],
)
def test_leader_uses_the_time_of_a_majority(size, errors_us, expected_us):
    """This holds from the leader's first block, because vote replies carry clock readings."""
    network = lead_by(size, errors_us)
    first = network["a"].log.block(1)
    assert first.timestamp_us <= WALL_US + max(0, expected_us) + network.now_us
    block = network.propose("a", transaction(1))
    right_us = WALL_US + network.now_us + expected_us
    assert right_us == pytest.approx(block.timestamp_us, abs=SECOND_US // 20)


def test_wrong_clock_has_no_effect_after_its_leadership():
    """The next leader's blocks have the correct time again."""
    network = lead_by(3, {"a": YEAR_US})
    network.propose("a", transaction(1))
    network.settle()
    network.run(2 * SECOND_US)
    network.elect("b")
    block = network.propose("b", transaction(2))
    assert WALL_US + network.now_us == block.timestamp_us


def test_a_lost_leaders_clock_still_counts():
    """The old leader sent its time in its vote request. One survivor is an hour behind."""
    network = lead_by(3, {"c": -HOUR_US})
    network.propose("a", transaction(1))
    network.settle()
    network.crash("a")
    network.elect("b", among="bc")
    network.run(2 * SECOND_US)
    block = network.propose("b", transaction(2))
    assert WALL_US + network.now_us == block.timestamp_us
    assert {member_id("c")} == network["b"].wrong_clocks.keys()


def test_two_disagreeing_clocks_are_both_reported():
    """Both members are reported, each with its offset from the other."""
    network = lead_by(2, {"b": HOUR_US})
    wrong = network["a"].wrong_clocks
    assert {member_id("a"): -1, member_id("b"): 1} == {
        key: round(us / HOUR_US) for key, us in wrong.items()
    }


def test_leader_reports_wrong_clocks():
    """The leader also reports its own clock. Followers lack the readings and report nothing."""
    network = lead_by(3, {"a": YEAR_US})
    assert {member_id("a")} == network["a"].wrong_clocks.keys()
    assert {} == network["b"].wrong_clocks
    network.clock_errors_us = {"c": -10 * SECOND_US}
    network.run(SECOND_US)
    wrong = network["a"].wrong_clocks
    assert {member_id("c"): -10} == {key: round(us / SECOND_US) for key, us in wrong.items()}
    network.clock_errors_us = {}
    network.run(SECOND_US)
    assert {} == network["a"].wrong_clocks


@pytest.mark.parametrize("stall_s", [2, 3_600])
def test_replies_that_waited_during_a_stall_show_no_wrong_clock(stall_s):
    network = lead_by(3, {})
    network.settle()
    network.now_us = network["a"].leadership.next_heartbeat_us
    network.tick("a")
    network.deliver("a")
    network.now_us += stall_s * SECOND_US
    network.advance("a")
    for follower in "bc":
        assert network.sent(follower, "a")
        network.deliver(follower, "a")
        assert {} == network["a"].wrong_clocks
    assert WALL_US + network.now_us == network["a"].next_timestamp_us
