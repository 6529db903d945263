"""Single-server membership changes while the cluster runs (dissertation, chapter 4).

Section numbers refer to Ongaro's dissertation (2014): 4.1 on safety. The rule that a leader first
commits in its own term is from "bug in single-server membership changes" (Ongaro, raft-dev, 2015).
Learners and removals are tested in separate files.
"""

import msgspec
import pytest

from bitnexus.cluster.simulation.walks.chains import member_id, member_of
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, SECOND_US
from bitnexus.consensus.leadership import Leadership
from bitnexus.consensus.membership.changes import Change, ChangeError, ChangeKind, ChangeRefusal
from bitnexus.consensus.messages import Append, VoteReply, VoteRequest
from bitnexus.consensus.ready import Role
from tests.consensus.raft_network import Network, cut_off, led_network, voters

ADD, PROMOTE, REMOVE = ChangeKind.ADD, ChangeKind.PROMOTE, ChangeKind.REMOVE


def grown_network(size=3):
    """Returns a led network with an added learner that has not caught up."""
    network = led_network(size)
    joiner = "abcdefghi"[size]
    network.change("a", ADD, joiner)
    network.settle()
    network.join(joiner)
    return network


def refusal(network, kind, subject, *, by="a"):
    """Returns the reason why a change is refused, and asserts that nothing was sealed."""
    last_index = network[by].log.last_index
    with pytest.raises(ChangeError) as error:
        network.change(by, kind, subject)
    assert last_index == network[by].log.last_index
    return error.value.reason


# In force at append (§4.1)


def test_change_is_in_force_at_append():
    """A server "always uses the latest configuration in its log", committed or not (§4.1)."""
    network = led_network()
    network.change("a", REMOVE, "c")
    assert (1, "ab") == (network["a"].log.commit_index, voters(network, "a"))
    network.deliver("a", "b", Append)
    assert (1, "ab") == (network["b"].log.commit_index, voters(network, "b"))
    assert network.sent("a", "c", Append) == []


def test_change_is_committed_by_the_new_voters():
    """With two of four members down, two of the three new voters commit the change (§4.1)."""
    network = led_network(4)
    network.run(SECOND_US)
    network.crash("d")
    network.change("a", REMOVE, "d")
    network.crash("c")
    assert network.run(SECOND_US, lambda: network["a"].log.commit_index == 2)
    assert (1, "abc") == (network["b"].term, voters(network, "b"))


def test_change_is_undone_by_truncation():
    """A server "must fall back to the previous configuration" when its log is cut back (§4.1)."""
    network = led_network()
    cut_off(network, "a")
    network.change("a", REMOVE, "c")
    assert voters(network, "a") == "ab"
    network.elect("b", among="bc")
    network.cut.clear()
    network.run(SECOND_US)
    assert ("abc", "abc", "b") == (voters(network, "a"), voters(network, "b"), network.leader)
    assert 0 == network["a"].log.roster.latest_index


# Refused changes


def test_one_change_at_a_time():
    """No change starts before the previous change is committed (§4.1)."""
    network = led_network()
    network.change("a", ADD, "d")
    assert ChangeRefusal.CHANGE_UNDER_WAY is refusal(network, ADD, "e")
    network.settle()
    network.change("a", ADD, "e")


def test_no_change_before_a_commit_in_the_own_term():
    """Until then a new leader's commit index may be stale (Ongaro, raft-dev, 2015)."""
    network = Network(3)
    network.stand("a")
    network.deliver("a", "b")
    network.finish_save("b")
    network.deliver("b", "a")
    assert network.role("a") is Role.LEADER
    assert ChangeRefusal.NO_COMMIT_IN_TERM is refusal(network, ADD, "d")
    network.settle()
    network.change("a", ADD, "d")


def test_only_the_leader_changes_members():
    network = led_network()
    assert ChangeRefusal.NOT_LEADER is refusal(network, ADD, "d", by="b")


def test_no_change_while_handing_over():
    """The next leader would not have the change (§3.10)."""
    network = led_network()
    network.transfer("a", "b")
    assert ChangeRefusal.TRANSFER_UNDER_WAY is refusal(network, ADD, "d")


def test_recovery_is_refused_if_there_is_a_leader():
    """A cluster with a leader still has its quorum."""
    assert ChangeRefusal.INVALID is refusal(led_network(), ChangeKind.RECOVER, "a")


def test_invalid_changes_are_refused():
    network = led_network()
    assert ChangeRefusal.UNKNOWN_MEMBER is refusal(network, REMOVE, "d")
    assert ChangeRefusal.INVALID is refusal(network, ADD, "b")


def test_removal_that_leaves_no_live_quorum():
    """With one of three members down, only that member may be removed."""
    network = led_network()
    network.crash("c")
    network.run(SECOND_US)
    assert ChangeRefusal.NO_QUORUM is refusal(network, REMOVE, "b")
    assert ChangeRefusal.NO_QUORUM is refusal(network, REMOVE, "a")
    network.change("a", REMOVE, "c")
    assert network.run(SECOND_US, lambda: network["b"].log.commit_index == 2)


def test_removal_just_after_an_election():
    """A member that has not yet responded to this leader may be down."""
    network = Network(3)
    network.crash("c")
    network.elect("a", among="ab")
    assert 1 == network["a"].log.commit_index
    assert ChangeRefusal.NO_QUORUM is refusal(network, REMOVE, "b")
    network.change("a", REMOVE, "c")


def test_promotion_of_a_learner_that_is_behind():
    network = grown_network()
    network.crash("d")
    assert ChangeRefusal.NOT_CAUGHT_UP is refusal(network, PROMOTE, "d")


def test_former_member_does_not_return():
    """With its old key, the member might vote twice in one term."""
    network = led_network()
    network.change("a", REMOVE, "c")
    network.settle()
    assert ChangeRefusal.FORMER_MEMBER is refusal(network, ADD, "c")


# The bug in single-server changes (Ongaro, raft-dev, 2015)


def elect_by(network, name, others):
    """Lets `name` campaign, and delivers its requests only to `others`."""
    network.tick_without_stall(name)
    network.stand(name)
    for other in others:
        network.advance(other)
        network.deliver(name, other, VoteRequest)
        network.finish_saves(other)
        network.deliver(other, name, VoteReply)
    network.bag = [e for e in network.bag if not isinstance(e.message, VoteRequest)]


def promotion_that_few_know():
    """Leader `a` of four promotes a fifth member, and only that member receives the change."""
    network = Network(4)
    network.elect("a")
    network.run(60 * MILLISECOND_US)
    network.join("e")
    network.change("a", ADD, "e")
    network.settle()
    network.cut = {("a", other) for other in "bcd"}
    network.change("a", PROMOTE, "e")
    network.settle()
    network.cut.clear()
    return network


def return_of_the_first_leader(network):
    """`a` campaigns again in the term after that of `b`, and reaches only `d` and `e`."""
    network.crash("b")
    network.crash("c")
    elect_by(network, "a", "d")
    elect_by(network, "a", "de")
    network.settle()


def test_without_the_rule_two_leaders_commit_different_blocks(monkeypatch):
    """In the reported scenario, {b, c} of three and {a, d, e} of five are disjoint majorities."""
    plan = Leadership.plan

    def plan_without_the_rule(self, change, now_us):
        try:
            plan(self, change, now_us)
        except ChangeError as error:
            if error.reason is not ChangeRefusal.NO_COMMIT_IN_TERM:
                raise

    monkeypatch.setattr(Leadership, "plan", plan_without_the_rule)
    network = promotion_that_few_know()
    elect_by(network, "b", "cd")
    network.change("b", REMOVE, "a")
    network.settle("bc")
    assert (4, "bcd") == (network["b"].log.commit_index, voters(network, "b"))
    with pytest.raises(AssertionError, match="two blocks 3"):
        return_of_the_first_leader(network)
    assert ("abcde", Role.LEADER) == (voters(network, "a"), network.role("a"))


def test_with_the_rule_the_first_leader_cannot_return():
    """The second leader first commits in its own term, so a majority refuses to vote for `a`."""
    network = promotion_that_few_know()
    elect_by(network, "b", "cd")
    assert ChangeRefusal.NO_COMMIT_IN_TERM is refusal(network, REMOVE, "a", by="b")
    network.settle("bc")
    assert ChangeRefusal.NO_COMMIT_IN_TERM is refusal(network, REMOVE, "a", by="b")
    network.settle("bcd")
    network.change("b", REMOVE, "a")
    network.settle("bc")
    assert network["b"].log.commit_index == 4
    return_of_the_first_leader(network)
    assert network.role("a") is not Role.LEADER
    assert [2, 2] == [network[name].log.commit_index for name in "ae"]


# Complete scenarios


def test_moved_member_changes_only_its_addresses():
    network = led_network()
    member = msgspec.structs.replace(member_of("c"), peer="elsewhere:1")
    with network.event("a") as raft:
        raft.change_membership(Change(ChangeKind.MOVE, member))
    network.run(100 * MILLISECOND_US)
    assert member == network["c"].log.roster.latest.named("c")
    assert ("abc", "a", 1) == (voters(network, "c"), network.leader, network["a"].term)


def test_member_that_missed_the_addition_of_its_leader():
    """The member drops the unknown leader's messages until it has fetched the change."""
    network = led_network()
    network.crash("c")
    network.join("d")
    network.change("a", ADD, "d")
    assert network.run(2 * SECOND_US, lambda: "d" in voters(network, "d"))
    network.run(SECOND_US)
    network.transfer("a", "d")
    assert network.run(SECOND_US, lambda: network.leader == "d")
    network.start("c")
    network.run(5 * SECOND_US)
    assert network["c"].leader is None
    assert sum("d ✗ c" in line and "unknown peer" in line for line in network.trace) > 5
    assert (2, 2) == (network["d"].term, network["a"].term)
    assert network.poll_peers("c")
    network.run(SECOND_US)
    assert member_id("d") == network["c"].leader
    assert network["d"].log.commit_index == network["c"].log.commit_index


def test_a_member_does_not_fetch_from_a_peer_that_its_chain_does_not_name():
    network = led_network()
    network.crash("c")
    network.change("a", ADD, "d")
    network.join("d")
    assert network.run(2 * SECOND_US, lambda: "d" in voters(network, "d"))
    network.crash("a")
    network.crash("b")
    network.start("c")
    assert network["d"].log.commit_index > network["c"].log.commit_index
    assert not network.poll_peers("c")
    network.start("b")
    assert network.poll_peers("c")
