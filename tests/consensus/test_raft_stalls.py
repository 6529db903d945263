"""A leader's own stall is not the silence of its followers, and not a stall of its disk."""

import pytest

from bitnexus.cluster.simulation.walks.chains import member_id, transaction
from bitnexus.cluster.simulation.walks.delivery import SECOND_US
from bitnexus.consensus.messages import (
    Heartbeat,
    HeartbeatReply,
    PreVoteReply,
    PreVoteRequest,
    TimeoutNow,
)
from bitnexus.consensus.ready import Role
from tests.consensus.raft_network import beat, cut_off, led_network, set_full


def stall(network, duration_us=3 * SECOND_US):
    """Let time pass, during which the leader `a` reads nothing and fires no timer."""
    network.now_us += duration_us
    network.advance("a")


def test_leader_survives_a_tick_before_it_reads_the_queued_replies():
    network = led_network()
    stall(network)
    network.tick("a")
    network.now_us += network.config.idle_heartbeat_us
    network.tick("a")
    assert Role.LEADER is network.role("a")


def test_stalled_leader_that_is_cut_off_steps_down_one_timeout_after_the_stall():
    network = led_network()
    cut_off(network, "a")
    stall(network)
    network.tick("a")
    network.run(network.config.election_max_us + network.config.idle_heartbeat_us)
    assert 1 == network["a"].quorum_losses


def test_repeated_stalls_do_not_excuse_silence_forever():
    network = led_network()
    cut_off(network, "a")
    for _ in range(3):
        stall(network, network.config.election_min_us)
        network.tick("a")
    assert 1 == network["a"].quorum_losses


def test_reply_to_a_repeated_heartbeat_confirms_no_later_read():
    """The replies are older than the election of `b`, so the read would be stale."""
    network = led_network()
    network.now_us += network.config.idle_heartbeat_us
    network.tick("a")
    for _ in range(5):
        for envelope in [one for one in network.bag if isinstance(one.message, Heartbeat)]:
            network.deliver_one(envelope, keep=True)
    network.drop("a")
    network.elect("b", among="bc")
    network.bag[:] = [one for one in network.bag if isinstance(one.message, HeartbeatReply)]
    network.advance("a")
    network.read("a", 1)
    assert 10 == network.deliver(None, "a")
    assert (Role.LEADER, {}) == (network.role("a"), network.hosts["a"].reads)


@pytest.mark.parametrize("has_ticked", [False, True])
def test_stale_contact_causes_no_nospace(has_ticked):
    """Only `b` has free space, and the leader has not read its queued replies yet."""
    network = led_network()
    set_full(network, "c")
    beat(network)
    stall(network)
    if has_ticked:
        network.tick("a")
    assert (Role.LEADER, False) == (network.role("a"), network["a"].lacks_disk_space)
    network.crash("b")
    network.tick("a")
    network.run(SECOND_US)
    assert network["a"].lacks_disk_space


def test_full_leader_still_has_a_successor_after_a_stall():
    """Without a successor, it would refuse the forwarded writes with NOSPACE."""
    network = led_network()
    beat(network)
    stall(network)
    set_full(network, "a")
    assert network["a"].successor_for_full_disk in {member_id("b"), member_id("c")}


def test_save_that_spans_a_stall_causes_no_transfer():
    network = led_network()
    network.propose("a", transaction(1))
    network.deliver("a", "c")
    network.finish_save("c")
    network.deliver("c", "a")
    stall(network)
    network.tick("a")
    assert (Role.LEADER, []) == (network.role("a"), network.sent("a", kind=TimeoutNow))


def test_leader_grants_no_pre_vote_that_was_queued_during_a_stall():
    network = led_network()
    stall(network)
    network.step("a", "c", PreVoteRequest(2, network["c"].log.last_index, 1))
    assert [] == network.sent("a", kind=PreVoteReply)
