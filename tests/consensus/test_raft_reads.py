"""Linearizable reads with ReadIndex (dissertation §6.4), on any member.

A confirmed read index includes every block that was committed before the read was requested.
`Network` checks this for every read in every test.
"""

import pytest

from bitnexus.cluster.simulation.walks.chains import transaction
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, SECOND_US
from bitnexus.consensus.messages import (
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    ReadReply,
    ReadRequest,
    VoteReply,
)
from bitnexus.consensus.ready import Role
from tests.consensus.raft_network import Network, led_network


def echo(network, name, *, contact_round):
    """Delivers a follower's heartbeat reply for this round."""
    reply = HeartbeatReply(
        1, contact_round, last_index=1, saved_index=1, is_disk_full=False, wall_us=0
    )
    network.step("a", name, reply)


def test_read_at_the_leader_takes_one_round():
    """The leader sends heartbeats at once, and replies from a majority confirm the read."""
    network = led_network()
    network.read("a", 1)
    assert [Heartbeat(1, commit_index=1, round=3, fetch_through=0)] == network.sent(
        "a", "b", Heartbeat
    )
    network.deliver("a", "b")
    assert network.hosts["a"].reads == {}
    network.deliver("b", "a")
    assert {1: 1} == network.hosts["a"].reads


def test_only_the_reply_that_confirms_a_read_gives_the_leader_work():
    """The driver skips its pump while the leader awaits others."""
    network = led_network(5)
    network.read("a", 1)
    (heartbeat,) = network.sent("a", "b", Heartbeat)
    reply = HeartbeatReply(
        1, heartbeat.round, last_index=1, saved_index=1, is_disk_full=False, wall_us=0
    )
    network["a"].step(network["b"].member, reply)
    assert network["a"].awaits_others
    network["a"].step(network["c"].member, reply)
    assert not network["a"].awaits_others


def test_late_reply_to_an_earlier_round_is_ignored():
    """A follower's replies may be reordered, and its latest round counts."""
    network = led_network(5)
    network.read("a", 1)
    echo(network, "b", contact_round=3)
    echo(network, "b", contact_round=2)
    assert network.hosts["a"].reads == {}
    echo(network, "c", contact_round=3)
    assert {1: 1} == network.hosts["a"].reads


def test_echo_of_an_earlier_round_confirms_nothing():
    """A follower that replied before the read was requested may have another leader by now."""
    network = led_network()
    network.now_us += network.config.heartbeat_us
    network.tick("a")
    network.deliver("a", "b")
    network.read("a", 1)
    network.deliver("b", "a")
    assert network.hosts["a"].reads == {}
    echo(network, "b", contact_round=1)
    assert network.hosts["a"].reads == {}


def test_echo_of_a_round_that_was_not_sent_confirms_nothing():
    """A round number that a follower invents does not count for future rounds."""
    network = led_network()
    echo(network, "b", contact_round=99)
    network.read("a", 1)
    assert network.hosts["a"].reads == {}


def test_later_heartbeat_confirms_as_well():
    """When the round's own heartbeats are lost, those of the next interval confirm the read."""
    network = led_network()
    network.read("a", 1)
    network.drop("a")
    assert network.run(2 * network.config.heartbeat_us, lambda: network.hosts["a"].reads == {1: 1})


def test_no_read_before_a_commit_in_the_own_term():
    """A new leader's commit index may not cover its predecessors' commits yet.

    "If the leader has not yet marked an entry from its current term committed, it waits until it
    has done so" (§6.4).
    """
    network = Network(3)
    network.stand("a")
    network.step("a", "b", VoteReply(1, granted=True, wall_us=0))
    network.read("a", 1)
    network.deliver("a", kind=Heartbeat)
    network.finish_saves()
    network.deliver(kind=HeartbeatReply)
    assert network.hosts["a"].reads == {}
    network.settle()
    assert {1: 1} == network.hosts["a"].reads


def test_new_leaders_read_includes_its_predecessors_commits():
    """The read index includes a commit that only the old leader had seen."""
    network = led_network()
    network.propose("a", transaction(1))
    network.deliver("a")
    network.finish_saves()
    network.deliver(kind=AppendReply)
    assert (2, 1, 1) == tuple(network[name].log.commit_index for name in "abc")
    network.crash("a")
    network.bag.clear()
    network.stand("b")
    network.read("b", 1)
    network["c"]._election_timer.contact_us = -SECOND_US
    assert network.hosts["b"].reads == {1: None}
    network.deliver("b", "c")
    network.finish_save("c")
    network.deliver("c", "b")
    assert network.role("b") is Role.LEADER
    network.read("b", 2)
    network.settle()
    assert network.hosts["b"].reads[2] == 3


def test_reads_that_wait_share_a_round():
    """Reads that arrive during a round are confirmed together by the next round."""
    network = led_network()
    for token in range(1, 11):
        network.read("a", token)
    assert len(network.sent("a", "b", Heartbeat)) == 1
    network.settle()
    assert dict.fromkeys(range(1, 11), 1) == network.hosts["a"].reads
    rounds = [
        line for line in network.trace if "a → b  Heartbeat term=1 commit_index=1 round=" in line
    ]
    assert len([line for line in rounds if line.startswith(f"{network.now_us / 1000:9.3f}")]) == 2


def test_read_index_is_that_of_the_round_s_beginning():
    """The index may omit blocks committed during the round, but none committed before it."""
    network = led_network()
    network.read("a", 1)
    network.propose("a", transaction(1))
    network.settle()
    network.read("a", 2)
    network.settle()
    assert {1: 1, 2: 2} == network.hosts["a"].reads


def test_read_without_a_leader_is_lost_at_once():
    network = Network(3)
    network.read("a", 1)
    assert {1: None} == network.hosts["a"].reads


def test_lost_request_is_answered_with_the_next():
    """The index of a later read also confirms each earlier read, once."""
    network = led_network()
    network.read("b", 1)
    network.drop("b", "a", ReadRequest)
    network.run(SECOND_US)
    assert network.hosts["b"].reads == {}
    network.read("b", 2)
    network.settle()
    assert {1: 1, 2: 1} == network.hosts["b"].reads


def test_reply_for_an_earlier_read_leaves_later_ones_open():
    """A confirmation from before a read was requested does not apply to that read."""
    network = led_network()
    network.read("b", 1)
    network.deliver("b", "a")
    network.deliver("a", "c", Heartbeat)
    network.deliver("c", "a")
    (late,) = [e for e in network.bag if isinstance(e.message, ReadReply)]
    network.propose("a", transaction(1))
    network.deliver("a", "c")
    network.finish_saves()
    network.deliver("c", "a")
    assert network.commit_index == 2
    network.read("b", 2)
    network.deliver_one(late, keep=True)
    assert {1: 1} == network.hosts["b"].reads
    network.deliver_one(late)
    network.settle()
    assert {1: 1, 2: 2} == network.hosts["b"].reads


def test_reply_from_before_a_restart_confirms_nothing():
    """A restarted follower reuses its tokens, and must not accept an old read index."""
    network = led_network()
    network.read("b", 1)
    network.deliver("b", "a")
    network.deliver("a", "c", Heartbeat)
    network.deliver("c", "a")
    (late,) = [e for e in network.bag if isinstance(e.message, ReadReply)]
    network.bag.remove(late)
    network.crash("b")
    network.propose("a", transaction(1))
    network.settle()
    network.start("b")
    network.run(SECOND_US, lambda: network["b"].leader is not None)
    network.read("b", 1)
    network.bag.append(late)
    network.deliver_one(late)
    assert network.hosts["b"].reads == {}
    network.settle()
    assert {1: 2} == network.hosts["b"].reads


def test_deposed_leader_confirms_nothing():
    """The isolated leader gets no replies, and its reads fail when it steps down."""
    network = led_network(5)
    network.cut = {(s, t) for s in "ab" for t in "cde"} | {(s, t) for s in "cde" for t in "ab"}
    network.read("a", 1)
    network.run(30 * MILLISECOND_US)
    network.elect("c", "cde")
    network.propose("c", transaction(1))
    network.settle("cde")
    assert (3, Role.LEADER) == (network.commit_index, network.role("a"))
    network.read("a", 2)
    network.read("b", 1)
    network.run(2 * SECOND_US)
    assert {1: None, 2: None} == network.hosts["a"].reads
    assert {1: None} == network.hosts["b"].reads


def test_reads_are_lost_with_the_leader():
    """All pending reads fail when a follower loses or changes its leader."""
    network = led_network()
    network.read("b", 1)
    network.read("b", 2)
    network.crash("a")
    network.run(2 * SECOND_US, lambda: network.role("b") is not Role.FOLLOWER)
    assert {1: None, 2: None} == network.hosts["b"].reads
    network = led_network()
    network.read("b", 1)
    network.step("b", "c", Heartbeat(2, commit_index=0, round=1, fetch_through=0))
    assert {1: None} == network.hosts["b"].reads


def test_read_that_is_confirmed_is_not_lost():
    """A leader that is deposed after confirming a read still returns that read's index."""
    network = led_network()
    raft = network["a"]
    network.read("a", 1)
    network.deliver("a", "b")
    (reply,) = network.sent("b", "a", HeartbeatReply)
    raft.step(network["b"].member, reply)
    raft.leadership.messages(network.now_us)
    network.step("a", "c", Heartbeat(2, commit_index=0, round=1, fetch_through=0))
    assert (Role.FOLLOWER, {1: 1}) == (network.role("a"), network.hosts["a"].reads)


def test_request_to_a_deposed_leader_is_not_answered():
    """The follower retries, or its read fails."""
    network = led_network()
    network.read("b", 1)
    network["a"]._become_follower(1, leader=None)
    network.deliver("b", "a")
    assert network.sent("a", "b") == []


def test_tokens_must_increase():
    """A lower token could be answered by the reply to an earlier read."""
    network = led_network()
    network["b"].read(2)
    with pytest.raises(AssertionError, match="read tokens must increase"):
        network["b"].read(2)


def test_request_waits_for_the_term():
    """A follower sends the request only after it has saved the leader's term."""
    network = Network(3)
    network.step("b", "a", Heartbeat(1, commit_index=0, round=0, fetch_through=0))
    network.read("b", 1)
    assert network.sent("b") == []
    network.finish_save("b")
    assert len(network.sent("b", "a", ReadRequest)) == 1
