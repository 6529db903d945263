"""Linearizable reads with ReadIndex (dissertation §6.4), on any member.

A confirmed read index includes every block that was committed before the read was requested.
`Network` checks this for every read in every test.
"""

import pytest

from bitnexus.cluster.simulation.walks.chains import member_id, transaction
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, SECOND_US, Delays
from bitnexus.consensus.leadership import MAX_READ_ROUNDS
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.messages import (
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    ReadReply,
    ReadRequest,
    VoteReply,
)
from bitnexus.consensus.ready import Role
from tests.consensus.raft_network import Network, cut_off, led_network


class DistantMember(Delays):
    ONE_WAY_US = 20 * MILLISECOND_US

    def __init__(self, name):
        super().__init__()
        self.name = name

    def delays_us(self, source, target, /):
        if self.name in {source, target}:
            return [self.ONE_WAY_US]
        return super().delays_us(source, target)


def echo(network, name, *, contact_round):
    """Delivers a follower's heartbeat reply for this round."""
    reply = HeartbeatReply(
        1, contact_round, last_index=1, saved_index=1, is_disk_full=False, wall_us=0
    )
    network.step("a", name, reply)


def asked(network):
    """The members to which a heartbeat is in flight."""
    return {envelope.target for envelope in network.bag if isinstance(envelope.message, Heartbeat)}


def timed_read(network, name, token):
    """Returns the virtual time that a read takes."""
    began_us = network.now_us
    network.advance(name)
    network.read(name, token)
    assert network.run(SECOND_US, lambda: network.hosts[name].reads.get(token) is not None)
    return network.now_us - began_us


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
    """Reads that arrive while the most rounds are in flight are confirmed by one further round."""
    network = led_network()
    for token in range(1, 11):
        network.read("a", token)
    assert MAX_READ_ROUNDS == network.deliver("a", kind=Heartbeat)
    network.deliver(kind=HeartbeatReply)
    assert 1 == len(network.sent("a", kind=Heartbeat))
    network.settle()
    assert dict.fromkeys(range(1, 11), 1) == network.hosts["a"].reads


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


# Overlapping rounds


def test_echo_confirms_no_later_round_in_flight():
    network = led_network()
    network.read("a", 1)
    network.read("a", 2)
    assert [3, 4] == [heartbeat.round for heartbeat in network.sent("a", kind=Heartbeat)]
    echo(network, "b", contact_round=3)
    echo(network, "b", contact_round=3)
    assert {1: 1} == network.hosts["a"].reads


def test_echo_confirms_all_earlier_rounds_with_their_own_indexes():
    network = led_network()
    network.read("a", 1)
    network.drop("a")
    network.propose("a", transaction(1))
    network.settle()
    network.read("a", 2)
    network.settle()
    assert {1: 1, 2: 2} == network.hosts["a"].reads


def test_all_rounds_in_flight_are_lost_with_the_leadership():
    network = led_network()
    for token in range(1, 6):
        network.read("a", token)
    network.step("a", "c", Heartbeat(2, commit_index=0, round=1, fetch_through=0))
    assert dict.fromkeys(range(1, 6)) == network.hosts["a"].reads


# Rounds to a majority


@pytest.mark.parametrize(("size", "followers"), [(1, 0), (2, 1), (3, 1), (4, 2), (5, 2), (7, 3)])
def test_round_asks_only_a_majority(size, followers):
    network = led_network(size)
    network.read("a", 1)
    assert followers == len(asked(network))
    network.settle()
    assert {1: 1} == network.hosts["a"].reads


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("reads", [1, 10])
def test_silent_follower_delays_reads_once_by_a_few_round_trips(size, reads):
    network = led_network(size)
    round_trip_us = timed_read(network, "a", 1)
    for token in range(2, 1 + reads):
        network.read("a", token)
    network.read("a", 100)
    cut_off(network, min(asked(network)))
    assert timed_read(network, "a", 101) <= 5 * round_trip_us
    assert None not in network.hosts["a"].reads.values()
    for token in range(102, 300):
        assert timed_read(network, "a", token) <= round_trip_us


def test_round_asks_the_nearest_follower():
    network = led_network(delays=DistantMember("b"))
    network.run(SECOND_US)
    for token in range(1, 300):
        assert timed_read(network, "a", token) < DistantMember.ONE_WAY_US


def test_follower_that_is_not_asked_still_learns_a_commit_at_once():
    network = led_network()
    network.read("c", 1)
    network.settle()
    network.propose("a", transaction(1))
    network.deliver("a")
    network.finish_saves()
    with network.event("a") as raft:
        for name in "bc":
            raft.step(member_id(name), *network.sent(name, "a", AppendReply))
        raft.read(1)
    assert [Heartbeat(1, 2, round=0, fetch_through=0)] == network.sent("a", "c", Heartbeat)


def test_round_in_flight_needs_the_majority_of_a_new_membership():
    network = led_network()
    network.join("d")
    network.change("a", ChangeKind.ADD, "d")
    network.settle()
    network.read("a", 1)
    network.change("a", ChangeKind.PROMOTE, "d")
    network.settle()
    assert {} == network.hosts["a"].reads
    assert network.run(10 * MILLISECOND_US, lambda: network.hosts["a"].reads == {1: 2})


# A request as its own confirmation


@pytest.mark.parametrize(("size", "is_enough"), [(2, True), (3, True), (4, False), (5, False)])
def test_request_confirms_itself_only_if_it_makes_a_majority(size, is_enough):
    network = led_network(size)
    network.read("b", 1)
    network.deliver("b", "a")
    assert is_enough == bool(network.sent("a", "b", ReadReply))
    assert is_enough != bool(asked(network))
    network.settle()
    assert {1: 1} == network.hosts["b"].reads


def test_request_of_a_learner_needs_a_round():
    network = led_network()
    network.join("d")
    network.change("a", ChangeKind.ADD, "d")
    network.settle()
    network.read("d", 1)
    network.settle("ad")
    assert {} == network.hosts["d"].reads
    network.settle()
    assert {1: 2} == network.hosts["d"].reads


def test_request_to_a_leader_that_is_being_removed_needs_a_round():
    network = led_network()
    network.change("a", ChangeKind.REMOVE, "a")
    network.read("b", 1)
    network.deliver("b", "a")
    assert [] == network.sent("a", "b", ReadReply)
    assert {"b", "c"} == asked(network)


def test_request_waits_for_a_commit_in_the_leader_s_term():
    network = Network(3)
    network.stand("a")
    network.step("a", "b", VoteReply(1, granted=True, wall_us=0))
    network.step("a", "b", ReadRequest(1, token=7))
    assert [] == network.sent("a", "b", ReadReply)


def test_late_request_confirms_no_other_read():
    """`b` sends a request, and elects `c`. Copies of the request then reach the old leader."""
    network = led_network()
    network.read("b", 1)
    (request,) = network.sent("b", "a", ReadRequest)
    network.drop("b")
    network.elect("c", "bc")
    network.drop(target="a")
    network.read("a", 1)
    network.read("b", 2)
    network.drop("b")
    for _ in range(2):
        network.step("a", "b", request)
    assert 2 == network.deliver("a", "b", ReadReply)
    assert {} == network.hosts["a"].reads
    assert {1: None} == network.hosts["b"].reads


def test_request_of_an_older_term_confirms_nothing():
    network = led_network()
    network.elect("b")
    network.step("b", "c", ReadRequest(1, token=7))
    assert [] == network.sent("b", "c")


def test_transfer_target_sends_no_request_of_the_old_term():
    network = led_network()
    with network.event("a") as raft:
        raft.transfer_leadership(member_id("b"))
    network.deliver("a", "b")
    network.read("b", 1)
    network.finish_saves()
    assert [] == network.sent("b", kind=ReadRequest)
    assert {1: None} == network.hosts["b"].reads


def test_reordered_replies_confirm_each_read_once():
    network = led_network()
    network.read("b", 1)
    network.deliver("b", "a")
    (first,) = [envelope for envelope in network.bag if isinstance(envelope.message, ReadReply)]
    network.bag.remove(first)
    network.propose("a", transaction(1))
    network.settle()
    network.read("b", 2)
    network.settle()
    network.read("b", 3)
    network.step("b", "a", first.message)
    assert {1: 2, 2: 2} == network.hosts["b"].reads
