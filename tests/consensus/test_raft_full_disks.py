"""Disks without room: what a full member still does, what it does not, and who leads instead.

A reserve is left on every disk for what is small and must not wait: terms, votes, truncations, and
blocks without users' transactions. A save that there was no room for has not happened.
"""

from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.messages import (
    Append,
    AppendReply,
    HeartbeatReply,
    PreVoteReply,
    PreVoteRequest,
    TimeoutNow,
    VoteReply,
)
from bitnexus.consensus.ready import HardState, Role
from bitnexus.consensus.send_after_save import REFUSED_PAUSE_US
from tests.consensus.raft_chains import transaction
from tests.consensus.raft_delivery import MILLISECOND_US, SECOND_US
from tests.consensus.raft_network import Network, led_network


def refuse(network, name):
    """The save under way finds no room."""
    host = network.hosts[name]
    assert host.save is not None, f"{name} saves nothing"
    save, host.save = host.save, None
    network.advance(name)
    with network.event(name) as raft:
        raft.refused(save)
    return save


def propose_in_vain(network, names):
    """A block of users that those members have no room for; its index."""
    index = network.propose("a", transaction(1)).index
    network.deliver("a", None, Append)
    for name in names:
        refuse(network, name)
    return index


def set_full(network, name, *, is_disk_full=True):
    """Somebody has looked at the disk of a member."""
    network.advance(name)
    with network.event(name) as raft:
        raft.set_disk_full(is_disk_full=is_disk_full)


def beat(network, name="a"):
    """A heartbeat of the leader, and its answers."""
    network.now_us += network.config.idle_heartbeat_us
    network.tick(name)
    network.settle()


def ask_for_vote(network, candidate, voter):
    """A voter that has lost its leader is asked by a candidate."""
    network.stand(candidate)
    network.advance(voter)
    network[voter]._election_timer.contact_us = network.now_us - network.config.election_min_us
    network.deliver(candidate, voter)


def test_a_full_follower_acknowledges_nothing_and_holds_nobody_up():
    """The others commit; it keeps what came in memory, and saves it once there is room."""
    network = led_network()
    index = network.propose("a", transaction(1)).index
    network.deliver("a", "c", Append)
    refuse(network, "c")
    assert (None, []) == (network.hosts["c"].save, network.sent("c", "a", AppendReply))
    network.settle()
    assert (index, index) == (network.commit_index, network["c"].log.last_index)
    assert (index - 1, index - 1) == (network["c"].log.saved_index, network["c"].log.applied_index)

    set_full(network, "c", is_disk_full=False)
    network.settle()
    beat(network)
    leadership = network["a"].leadership
    assert (index, index) == (
        network["c"].log.applied_index,
        leadership.followers[network["c"].member].match_index,
    )


def test_a_full_member_votes():
    """Its vote is saved without the blocks that wait, and leaves after that."""
    network = led_network()
    set_full(network, "c")
    network.propose("a", transaction(1))
    network.propose("a")
    network.deliver("a")
    network.crash("a")
    while network.finish_saves():
        pass
    ask_for_vote(network, "b", "c")
    saving = network.hosts["c"].save
    assert ((), 2, network["b"].member) == (
        saving.blocks,
        saving.hard_state.term,
        saving.hard_state.vote,
    )
    network.finish_save("c")
    assert [VoteReply(2, granted=True, wall_us=0)] == network.sent("c", "b", VoteReply)


def test_a_new_leader_is_confirmed_on_full_disks():
    """Its first block holds nothing of users and may use the reserve: reads go on."""
    network = led_network()
    for name in "abc":
        set_full(network, name)
    network.elect("b")
    beat(network, "b")
    network.read("b", 1)
    network.settle()
    assert network.commit_index == network.hosts["b"].reads[1]
    assert (2, True) == (network["b"].log.last_term, network["b"].lacks_disk_space)


def test_a_block_of_the_cluster_takes_those_before_it_along():
    """A chain has no gaps: what may wait is saved with what may not."""
    network = led_network()
    network.propose("a", transaction(1))
    network.deliver("a", "c", Append)
    refuse(network, "c")
    assert network.hosts["c"].save is None
    network.propose("a")
    network.deliver("a", "c", Append)
    saving = network.hosts["c"].save
    assert 2 == len(saving.blocks)


def test_a_vote_waits_for_no_block():
    """Not for those either that may use the reserve, and found too little of it."""
    network = led_network()
    network.propose("a", transaction(1))
    network.propose("a")
    network.deliver("a")
    for _ in range(2):
        refuse(network, "c")
    while network.finish_saves("b"):
        pass
    network.crash("a")
    ask_for_vote(network, "b", "c")
    saving = network.hosts["c"].save
    assert () == saving.blocks
    network.finish_save("c")
    assert [VoteReply(2, granted=True, wall_us=0)] == network.sent("c", "b", VoteReply)


def test_block_sealed_before_the_disk_filled_is_saved():
    """A margin is left for it: a disk without room for more holds nothing back."""
    network = led_network()
    index = network.propose("a", transaction(1)).index
    for name in "abc":
        set_full(network, name)
    network.settle()
    assert (index, True) == (network.commit_index, network["a"].lacks_disk_space)


def test_a_block_that_was_refused_is_tried_again_at_each_look():
    """There may be room for it long before there is for more."""
    network = led_network()
    index = network.propose("a", transaction(1)).index
    network.deliver("a", "c", Append)
    for _ in range(3):
        refuse(network, "c")
        assert network.hosts["c"].save is None
        set_full(network, "c")
    network.settle()
    assert (index, True) == (network["c"].log.saved_index, network["c"].is_disk_full)


def test_a_leader_with_room_can_be_read_from_though_the_others_are_full():
    """It has saved a block that they have not, and was handed the lead for that."""
    network = led_network()
    propose_in_vain(network, "ac")
    network.run(2 * SECOND_US)
    assert "b" == network.leader
    network.read("b", 1)
    network.run(2 * SECOND_US)
    assert network.commit_index == network.hosts["b"].reads[1]


def test_a_member_is_replaced_though_a_refused_block_waits():
    """The one whose disk is full, say; that change is what the reserve is for."""
    network = led_network()
    propose_in_vain(network, "abc")
    index = network.change("a", ChangeKind.REMOVE, "c").index
    network.run(5 * SECOND_US)
    assert network.commit_index >= index


def test_a_leader_keeps_what_its_disk_has_no_room_for():
    """Another member has saved the block, and the leader counts on that.

    "A leader never overwrites or deletes entries in its log" (paper, figure 3).
    """
    network = led_network()
    index = network.propose("a", transaction(1)).index
    network.deliver("a", "b", Append)
    refuse(network, "a")
    network.finish_save("b")
    network.deliver("b", "a", AppendReply)
    network.now_us += network.config.election_min_us + 1
    network.advance("a")
    network.step("a", "c", PreVoteRequest(2, last_index=1, last_term=1))
    assert (Role.LEADER, index) == (network.role("a"), network["a"].log.last_index)


def test_a_candidate_keeps_what_it_has_told_its_voters_of():
    """A save that was under way when it asked for votes is refused before it has them.

    The dead leader had committed that block, with the very member that votes.
    """
    network = Network()
    network.elect("c")
    network.drop()
    block = network.propose("c", transaction(1))
    network.deliver("c", None, Append)
    network.finish_saves("bc")
    network.deliver("b", "c", AppendReply)
    assert block.index == network.commit_index
    network.drop()
    network.crash("c")
    for name in "ab":
        network.unreachable(name, "c")
    network.now_us = network["a"].wake_us()
    network.tick("a")
    network.deliver("a", "b", PreVoteRequest)
    network.deliver("b", "a", PreVoteReply)
    refuse(network, "a")
    network.finish_save("a")
    assert Role.CANDIDATE is network.role("a")
    network.step("a", "b", PreVoteRequest(3, last_index=block.index, last_term=1))
    assert block.index == network["a"].log.last_index


def test_a_full_leader_hands_over_to_a_member_with_room():
    """To the one that has room, whoever else is closer; what is queued goes on there."""
    network = led_network()
    for name in "ab":
        set_full(network, name)
    beat(network)
    network.run(SECOND_US)
    assert ("c", Role.FOLLOWER) == (network.leader, network.role("a"))
    assert not network["c"].lacks_disk_space or network["b"].is_disk_full
    network.run(5 * SECOND_US)
    assert ("c", 2) == (network.leader, network["c"].term)


def test_a_full_leader_among_full_members_goes_on_leading():
    """Nobody else could do better: an election would only cost the readers."""
    network = led_network()
    for name in "bc":
        set_full(network, name)
    beat(network)
    set_full(network, "a")
    network.run(5 * SECOND_US)
    assert ("a", 1) == (network.leader, network["a"].term)
    assert network["a"].lacks_disk_space
    assert [] == network.sent("a", kind=TimeoutNow)
    set_full(network, "b", is_disk_full=False)
    network.run(SECOND_US)
    assert "b" == network.leader


def test_a_leader_knows_when_too_few_have_room():
    """Full members and silent ones are no majority for users' blocks."""
    network = led_network()
    set_full(network, "c")
    beat(network)
    assert HeartbeatReply not in {type(message) for message in network.sent("c")}
    assert not network["a"].lacks_disk_space
    set_full(network, "b")
    beat(network)
    assert network["a"].lacks_disk_space
    set_full(network, "b", is_disk_full=False)
    beat(network)
    assert not network["a"].lacks_disk_space
    network.crash("b")
    network.run(network.config.election_max_us - 50 * MILLISECOND_US)
    assert "a" == network.leader
    network.now_us += 60 * MILLISECOND_US
    network.advance("a")
    assert network["a"].lacks_disk_space


def test_without_any_room_a_save_waits_before_it_is_tried_again():
    """Where not even the reserve is left, it is asked for once a second, not in a circle."""
    network = led_network()
    ask_for_vote(network, "b", "c")
    refuse(network, "c")
    assert (None, []) == (network.hosts["c"].save, network.sent("c", "b", VoteReply))
    network.now_us += REFUSED_PAUSE_US - 1
    network["c"]._election_timer.due_us = network.now_us + SECOND_US
    network.tick("c")
    assert network.hosts["c"].save is None
    assert network.now_us + 1 == network["c"].wake_us()
    network.now_us += 1
    network.tick("c")
    saving = network.hosts["c"].save
    assert network["b"].member == saving.hard_state.vote


def test_a_truncation_that_was_refused_is_done_again():
    """The disk still holds what the new leader's blocks contradict."""
    network = Network(logs={"a": (1, 1), "b": (1, 1), "c": (1, 1, 1)}, states={"c": HardState(1)})
    network.elect("a", among="ab")
    network.propose("a", transaction(1))
    network.settle("ab")
    network.now_us += network.config.heartbeat_us
    network.tick("a")
    save = None
    while save is None or save.truncate_from is None:
        network.finish_saves()
        network.deliver()
        save = network.hosts["c"].save
    assert save is refuse(network, "c")
    network.now_us += REFUSED_PAUSE_US
    network["c"]._election_timer.due_us = network.now_us + SECOND_US
    network.tick("c")
    network.finish_save("c")
    again = network.hosts["c"].chain
    assert [(0, 0), (1, 1), (3, 2)] == again.term_starts()
    assert network["a"].log.hash_at(3) == again.tip(3).hash
