"""Each invariant is violated on purpose, and the violation must be detected and named."""

from dataclasses import replace

import pytest

from bitnexus.cluster.simulation.walks.chains import member_id
from bitnexus.consensus.invariants import Snapshot, check_cluster, check_state, check_step
from bitnexus.consensus.ready import HardState, Role
from tests.consensus.raft_network import Network


def led_network():
    network = Network(3)
    network.elect("a")
    return network


def progress(raft, **changes):
    """Changes the leader's `Progress` for a follower."""
    for name, value in changes.items():
        setattr(next(iter(raft.leadership.followers.values())), name, value)


def test_valid_states_pass():
    network = led_network()
    for name in "abc":
        check_state(network[name])
    check_cluster([network[name] for name in "abc"], {})


STATE_FAULTS = [
    ("only committed blocks are applied", lambda r: setattr(r.log, "applied_index", 2)),
    ("only saved blocks are applied", lambda r: setattr(r.log, "saved_index", 0)),
    ("only blocks of the log are committed", lambda r: setattr(r.log, "commit_index", 2)),
    ("only blocks of the log are saved", lambda r: setattr(r.log, "saved_index", 2)),
    ("no block is from a future term", lambda r: setattr(r, "term", 0)),
    ("only leaders have leader state", lambda r: setattr(r, "role", Role.FOLLOWER)),
    ("only leaders have leader state", lambda r: setattr(r, "leadership", None)),
    ("a leader records itself as the leader", lambda r: setattr(r, "leader", None)),
    ("a leader voted for itself", lambda r: setattr(r, "vote", None)),
    ("matched blocks are not sent again", lambda r: progress(r, next_index=1)),
    ("match_index is within the leader's", lambda r: progress(r, match_index=8, next_index=9)),
]


@pytest.mark.parametrize(("text", "fault"), STATE_FAULTS, ids=range(len(STATE_FAULTS)))
def test_broken_states_are_noticed(text, fault):
    """Each case corrupts one part of a valid leader's state."""
    raft = led_network()["a"]
    fault(raft)
    with pytest.raises(AssertionError, match=text):
        check_state(raft)


@pytest.mark.parametrize(
    ("text", "changes"),
    [
        ("terms never decrease", {"term": 0}),
        ("commit index never decreases", {"commit_index": 0}),
        ("applied index never decreases", {"applied_index": 0}),
        ("one vote per term", {"vote": member_id("b")}),
        ("one vote per term", {"vote": None}),
        ("Leader Append-Only", {"last_index": 0}),
        ("Leader Append-Only", {"last_hash": bytes(32)}),
        ("committed blocks never change", {"last_hash": bytes(32), "role": Role.FOLLOWER}),
    ],
)
def test_invalid_steps_are_noticed(text, changes):
    """Each case corrupts one step of a leader whose whole log is committed."""
    before = Snapshot.of(led_network()["a"])
    check_step(before, before)
    with pytest.raises(AssertionError, match=text):
        check_step(before, replace(before, **changes))


def test_valid_steps_pass():
    """A new term clears the vote, and a follower may truncate uncommitted blocks."""
    before = replace(Snapshot.of(led_network()["a"]), role=Role.FOLLOWER, last_index=3)
    check_step(before, replace(before, term=2, vote=None))
    check_step(before, replace(before, vote=before.vote, last_index=2))
    check_step(before, replace(before, last_hash=bytes(32)))
    check_step(replace(before, vote=None), before)


class Unchecked(Network):
    """A network whose members may contradict each other."""

    def _check(self, name, before):
        """Checks nothing."""


def members(logs, commits, leader=""):
    """Returns members with these logs and commit indexes, and optionally a leader."""
    last = max(terms[-1] for terms in logs.values() if terms)
    states = {name: HardState(last, None, commits.get(name, 0)) for name in "abc"}
    network = Unchecked(3, logs=logs, states=states)
    if leader:
        network.stand(leader)
        network[leader]._become_leader()
    return [network[name] for name in "abc"]


def test_two_leaders_of_one_term_are_noticed():
    """The violation is detected even if the first leader is already gone."""
    leaders = {1: member_id("b")}
    with pytest.raises(AssertionError, match="Election Safety: two leaders in term 1"):
        check_cluster([led_network()["a"]], leaders)


def test_leaders_are_remembered():
    leaders = {}
    check_cluster([led_network()["a"]], leaders)
    assert {1: member_id("a")} == leaders


@pytest.mark.parametrize("pair", ["ab", "bc", "ac"])
def test_different_committed_blocks_are_noticed(pair):
    """All pairs of members are compared, not only neighbours."""
    logs = {"a": [1], "b": [1], "c": [1]}
    logs[pair[1]] = [2]
    commits = dict.fromkeys(pair, 1)
    with pytest.raises(AssertionError, match="State Machine Safety"):
        check_cluster(members(logs, commits), {})


@pytest.mark.parametrize("tail", [[], [4]])
def test_different_blocks_of_one_index_and_term_are_noticed(tail):
    """The difference may be at or before the end of the shorter log."""
    logs = {"a": [1, 2, *tail], "b": [1], "c": [2, 2, *[3 for _ in tail]]}
    with pytest.raises(AssertionError, match="Log Matching"):
        check_cluster(members(logs, {}), {})


def test_logs_may_differ_in_terms():
    """Figure 7 of the paper shows such logs."""
    logs = {"a": [1, 1, 4, 4, 5], "b": [1, 1, 2, 3, 3, 3], "c": [1, 1, 4, 4, 4]}
    check_cluster(members(logs, dict.fromkeys("abc", 2)), {})


@pytest.mark.parametrize(
    "leader_log", [pytest.param([1], id="too short"), pytest.param([1, 3], id="another block")]
)
def test_leader_without_a_committed_block_is_noticed(leader_log):
    """A leader of a higher term holds everything that was committed before (paper §5.4.3)."""
    logs = {"a": [1, 2], "b": leader_log, "c": [1]}
    running = members(logs, {"a": 2}, leader="b")
    with pytest.raises(AssertionError, match="Leader Completeness"):
        check_cluster(running, {})


def test_leader_of_an_earlier_term_may_lack_later_commits():
    """The leader is deposed but has not learned that yet."""
    running = members({"a": [1], "b": [1], "c": [1]}, {}, leader="b")
    running[0].term = running[1].term + 1
    running[0].log = members({"a": [1, 9], "b": [1], "c": [1]}, {"a": 2})[0].log
    check_cluster(running, {})
