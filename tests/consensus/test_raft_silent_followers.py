"""The leader's heartbeats to followers that do not reply."""

from tests.consensus.raft_network import Network

SECOND_US = 1_000_000


def test_silent_follower_is_asked_to_fetch():
    """The follower may still receive, but lack the block with the leader's new address."""
    network = Network()
    network.elect("a")
    network.cut = {("c", "a")}
    assert network["c"].fetch_through == 0
    network.run(2 * SECOND_US)
    assert network["c"].fetch_through == network["a"].log.commit_index
