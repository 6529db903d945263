"""Full disks: what a member with a full disk still does, and which member leads instead.

Every disk keeps a reserve for small, urgent saves: terms, votes, truncations, and blocks without
user transactions. A save that is refused for lack of space has no effect.
"""

from bitnexus.cluster.simulation.walks.chains import transaction
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, SECOND_US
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
from tests.consensus.raft_network import Network, beat, led_network, set_full


def refuse(network, name):
    """Fails the save in flight for lack of space."""
    host = network.hosts[name]
    assert host.save is not None, f"{name} saves nothing"
    save, host.save = host.save, None
    network.advance(name)
    with network.event(name) as raft:
        raft.refused(save)
    return save


def propose_and_refuse(network, names):
    """Proposes a user block that the named members fail to save, and returns its index."""
    index = network.propose("a", transaction(1)).index
    network.deliver("a", None, Append)
    for name in names:
        refuse(network, name)
    return index


def ask_for_vote(network, candidate, voter):
    """Delivers a candidate's vote request to a voter that has lost its leader."""
    network.stand(candidate)
    network.advance(voter)
    network[voter]._election_timer.contact_us = network.now_us - network.config.election_min_us
    network.deliver(candidate, voter)


def test_full_follower_acknowledges_nothing_and_blocks_no_commit():
    """The others commit. The follower keeps the block in memory until there is space."""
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
    """The vote is saved without the waiting blocks, and then sent."""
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


def test_full_member_votes_although_it_lacks_a_committed_block_on_disk():
    """A commit index beyond the saved blocks would stop the member, and the election with it."""
    network = led_network()
    index = network.propose("a", transaction(1)).index
    network.deliver("a", "c", Append)
    refuse(network, "c")
    network.settle()
    network.fetch("c", "a")
    assert index == network["c"].log.commit_index
    network.crash("a")
    ask_for_vote(network, "b", "c")
    network.finish_save("c")
    assert index - 1 == network.hosts["c"].chain.hard_state.commit_index
    assert [VoteReply(2, granted=True, wall_us=0)] == network.sent("c", "b", VoteReply)


def test_a_new_leader_is_confirmed_on_full_disks():
    """The leader's first block has no user transactions and may use the reserve, so reads work."""
    network = led_network()
    for name in "abc":
        set_full(network, name)
    network.elect("b")
    beat(network, "b")
    network.read("b", 1)
    network.settle()
    assert network.commit_index == network.hosts["b"].reads[1]
    assert (2, True) == (network["b"].log.last_term, network["b"].lacks_disk_space)


def test_cluster_block_is_saved_with_the_blocks_before_it():
    """A chain has no gaps, so waiting user blocks are saved with an urgent block."""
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
    """This includes blocks that may use the reserve but did not fit into it."""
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
    """A margin is kept for blocks that are already sealed."""
    network = led_network()
    index = network.propose("a", transaction(1)).index
    for name in "abc":
        set_full(network, name)
    network.settle()
    assert (index, True) == (network.commit_index, network["a"].lacks_disk_space)


def test_refused_block_is_retried_at_each_disk_check():
    """There may be space for this block long before there is space for new blocks."""
    network = led_network()
    index = network.propose("a", transaction(1)).index
    network.deliver("a", "c", Append)
    for _ in range(3):
        refuse(network, "c")
        assert network.hosts["c"].save is None
        set_full(network, "c")
    network.settle()
    assert (index, True) == (network["c"].log.saved_index, network["c"].is_disk_full)


def test_leader_with_free_space_serves_reads_while_others_are_full():
    """The member became the leader because it saved a block that the others refused."""
    network = led_network()
    propose_and_refuse(network, "ac")
    network.run(2 * SECOND_US)
    assert "b" == network.leader
    network.read("b", 1)
    network.run(2 * SECOND_US)
    assert network.commit_index == network.hosts["b"].reads[1]


def test_a_member_is_replaced_though_a_refused_block_waits():
    """The reserve exists for changes such as removing the member with the full disk."""
    network = led_network()
    propose_and_refuse(network, "abc")
    index = network.change("a", ChangeKind.REMOVE, "c").index
    network.run(5 * SECOND_US)
    assert network.commit_index >= index


def test_leader_keeps_a_block_that_its_disk_refused():
    """Another member has saved the block, and the leader counts that acknowledgement.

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


def test_candidate_keeps_the_blocks_in_its_vote_request():
    """A save that was in flight during the vote request is refused before the votes arrive.

    The dead leader had committed that block together with the voting member.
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


def test_full_leader_hands_over_to_a_member_with_free_space():
    """The member with free space is chosen even if another is more up to date."""
    network = led_network()
    for name in "ab":
        set_full(network, name)
    beat(network)
    network.run(SECOND_US)
    assert ("c", Role.FOLLOWER) == (network.leader, network.role("a"))
    assert not network["c"].lacks_disk_space or network["b"].is_disk_full
    network.run(5 * SECOND_US)
    assert ("c", 2) == (network.leader, network["c"].term)


def test_full_leader_keeps_leading_if_all_members_are_full():
    """No other member could do better, and an election would only interrupt reads."""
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


def test_leader_detects_that_no_majority_has_free_space():
    """Full and silent members do not count towards a majority for user blocks."""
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


def test_refused_save_is_retried_after_a_pause():
    """If even the reserve is exhausted, the save is retried once a second."""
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
    """The disk still has the blocks that conflict with the new leader's blocks."""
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
