"""Replication: windows, losses, slow followers, block verification, and when blocks commit."""

import msgspec
import pytest

from bitnexus.cluster.simulation.walks.chains import genesis_of_size, member_id, transaction
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, SECOND_US
from bitnexus.consensus.block import block_from_parts
from bitnexus.consensus.leadership import MAX_APPEND_BYTES
from bitnexus.consensus.messages import (
    Append,
    AppendRejection,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    VoteReply,
)
from bitnexus.consensus.progress import (
    MAX_INFLIGHT_BLOCKS,
    MAX_INFLIGHT_BYTES,
    MAX_TIMEOUT_US,
)
from bitnexus.consensus.raft import MAX_APPLY_BYTES
from bitnexus.consensus.ready import HardState, Role
from tests.consensus.raft_chains import append_of, log_of_terms
from tests.consensus.raft_network import Network, SlowDisks, progress_of


def led_network(size=3, *, delays=None, without=""):
    """Returns a cluster in which `a` leads term 1 and the members in `without` are down."""
    network = Network(size, delays=delays)
    network.elect("a")
    for name in without:
        network.crash(name)
    network.run(10 * MILLISECOND_US)
    return network


def appends(network, target):
    """Returns the undelivered appends for one member."""
    return [m for m in network.sent("a", target) if isinstance(m, Append)]


def sent_blocks(network):
    """Returns the index of every block that `a` sent to `b`, according to the trace."""
    indexes = []
    for line in network.trace:
        if "a → b  Append" in line or "a ✗ b  Append" in line:
            blocks = line[line.index("[") + 1 : line.index("]")].split()
            indexes += [int(block.partition("/")[0]) for block in blocks]
    return indexes


# Windows


def test_replication_is_pipelined_within_the_window():
    """Appends are sent before earlier appends are acknowledged, up to 16 blocks."""
    network = led_network(without="c")
    for number in range(40):
        network.propose("a", transaction(number))
    sent = appends(network, "b")
    assert list(range(1, 17)) == [append.previous_index for append in sent]
    assert MAX_INFLIGHT_BLOCKS == progress_of(network, "b").inflight_blocks
    for envelope in [e for e in network.bag if e.target == "b"][:3]:
        network.deliver_one(envelope)
    network.finish_saves("b")
    network.finish_saves("b")
    network.deliver("b", "a")
    assert list(range(4, 20)) == [append.previous_index for append in appends(network, "b")]
    network.settle()
    assert network["b"].log.commit_index == 41


def test_window_is_bounded_in_bytes():
    """Large blocks fill the window sooner, and no append is larger than a frame allows."""
    network = led_network(without="bc")
    large = [transaction(number, size_bytes=60_000) for number in range(16)]
    for _ in range(12):
        network.propose("a", *large)
    network.start("b", applied_index=1)
    network.run(2 * SECOND_US, lambda: bool(appends(network, "b")))
    seen_bytes = 0
    for _ in range(100):
        progress = progress_of(network, "b")
        assert progress.inflight_bytes < MAX_INFLIGHT_BYTES + MAX_APPEND_BYTES
        seen_bytes = max(seen_bytes, progress.inflight_bytes)
        for append in appends(network, "b"):
            assert sum(len(raw) for raw in append.blocks) <= MAX_APPEND_BYTES
        network.deliver()
        network.finish_saves()
    assert network["b"].log.last_index == network["a"].log.last_index
    assert seen_bytes > MAX_APPEND_BYTES


# Losses


def test_lost_append_is_sent_again():
    """This holds even if no later append reveals the gap."""
    network = led_network(without="c")
    network.propose("a", transaction(1))
    network.drop("a", "b", Append)
    assert network.run(MAX_TIMEOUT_US, lambda: network.commit_index == 2)


def test_lost_append_in_the_middle_is_sent_again():
    """The follower rejects the appends after the gap, and the leader resends from the gap."""
    network = led_network(without="c")
    for number in range(3):
        network.propose("a", transaction(number))
    lost = next(e for e in network.bag if isinstance(e.message, Append))
    network.bag.remove(lost)
    network.settle()
    assert (4, 4) == (network["b"].log.last_index, network.commit_index)
    assert network.now_us == 610 * MILLISECOND_US


def test_lost_acknowledgement_is_asked_for():
    """The follower has every block, which its heartbeat reply reveals."""
    network = led_network(without="c")
    network.propose("a", transaction(1))
    network.deliver("a", "b")
    network.finish_saves()
    network.drop("b", "a", AppendReply)
    assert network.run(300 * MILLISECOND_US, lambda: network.commit_index == 2)


def test_loss_is_noticed_behind_a_longer_log():
    """A follower with a tail from another term has enough blocks, but the wrong blocks."""
    logs = {"a": [1] * 30, "b": [*[1] * 30, *[2] * 5], "c": [1] * 30}
    states = {"a": HardState(term=4), "c": HardState(term=4)}
    network = Network(3, logs=logs, states=states)
    network.elect("a", "ac")
    network.crash("c")
    network.bag.clear()
    progress_of(network, "b").probe_from(11)
    network.tick("a")
    network.deliver("a", "b")
    network.finish_saves()
    network.deliver("b", "a", AppendReply)
    assert (26, 35) == (progress_of(network, "b").match_index, network["b"].log.last_index)
    network.drop("a", "b", Append)
    assert network.run(SECOND_US, lambda: network["b"].log.last_index == 31)
    assert network["b"].log.last_tip == network["a"].log.last_tip


@pytest.mark.parametrize("pause_ms", [3, 11, 15, 20, 30])
def test_slow_follower_is_not_sent_anything_twice(pause_ms):
    """Its saves outlast the leader's timeout, but it has received every block."""
    network = Network(3, delays=SlowDisks(180 * MILLISECOND_US, "b"))
    network.elect("a")
    network.run(300 * MILLISECOND_US)
    network.trace.clear()
    for number in range(40):
        network.propose("a", transaction(number))
        network.run(pause_ms * MILLISECOND_US)
    network.run(2 * SECOND_US)
    sent = sent_blocks(network)
    assert sent == sorted(set(sent))
    assert network["b"].log.last_tip == network["a"].log.last_tip


# Late and repeated messages


def test_match_beyond_the_log_is_ignored():
    """An acknowledgement of a block that the leader lacks is ignored."""
    network = led_network(5)
    network.propose("a", transaction(1))
    network.finish_save("a")
    for name in "bcde":
        network.step("a", name, AppendReply(1, match_index=3))
    assert (1, 1) == (network["a"].log.commit_index, progress_of(network, "b").match_index)


def test_replies_to_a_deposed_leader_change_nothing():
    network = led_network()
    network.propose("a", transaction(1))
    network["a"]._become_follower(1, leader=None)
    for message in (
        AppendReply(1, match_index=2),
        AppendRejection(1, 1, 0, 0),
        HeartbeatReply(1, round=1, last_index=1, saved_index=1, is_disk_full=False, wall_us=0),
        VoteReply(1, granted=True, wall_us=0),
    ):
        network.step("a", "b", message)
    assert (Role.FOLLOWER, 1) == (network.role("a"), network["a"].log.commit_index)


# When blocks commit


def test_leader_counts_itself_only_once_saved():
    """With one of two followers, the block commits when the leader's own save ends.

    The leader writes in parallel with its followers (dissertation §10.2.1), and its unsaved block
    does not count towards the majority.
    """
    network = led_network(without="c")
    network.propose("a", transaction(1))
    network.deliver("a", "b")
    network.finish_save("b")
    network.deliver("b", "a")
    assert network["a"].log.commit_index == 1
    network.finish_save("a")
    assert network["a"].log.commit_index == 2


def test_followers_commit_before_the_leader_has_saved():
    """The leader still applies only blocks that are on its own disk (dissertation §10.2.1)."""
    network = led_network()
    network.propose("a", transaction(1))
    network.deliver("a")
    network.finish_saves("bc")
    network.deliver("b", "a", AppendReply)
    network.deliver("c", "a", AppendReply)
    assert (2, 1) == (network["a"].log.commit_index, network.hosts["a"].applied_index)
    network.finish_save("a")
    assert network.hosts["a"].applied_index == 2


def test_heartbeat_commit_index_is_limited_to_the_match_index():
    """A lagging follower must not treat its own stale blocks as committed."""
    network = led_network(without="c")
    for number in range(3):
        network.propose("a", transaction(number))
        network.settle()
    network.start("c")
    network.now_us += network.config.heartbeat_us
    network.tick("a")
    (heartbeat,) = network.sent("a", "c", Heartbeat)
    assert heartbeat == Heartbeat(1, commit_index=1, round=2, fetch_through=0)


def test_commit_notification_gets_no_reply():
    """A heartbeat of round 0 spreads the commit index at once, and is not answered."""
    network = led_network()
    network.step("b", "a", Heartbeat(1, commit_index=1, round=0, fetch_through=0))
    assert network.sent("b", "a") == []


def test_committed_blocks_come_in_slices():
    """A member that catches up does not release all blocks at once."""
    network = led_network(without="c")
    large = [transaction(number, size_bytes=60_000) for number in range(3)]
    for _ in range(9):
        network.propose("a", *large)
        network.settle()
    network.crash("b")
    host = network.hosts["b"]
    raft = network.start("b")
    slices = []
    host.applied.clear()
    raft.log.applied_index = 0
    while ready := raft.ready():
        slices.append(ready.committed)
        assert sum(block.size_bytes for block in ready.committed) <= MAX_APPLY_BYTES
    host.applied = [block for part in slices for block in part]
    assert len(slices) >= 2
    assert list(range(1, raft.log.commit_index + 1)) == [block.index for block in host.applied]


# Blocks that break a rule


def broken(block, rule):
    """Returns the block's bytes with one rule violated."""
    if rule == "encoding":
        return b"garbage"
    if rule == "signature":
        return block_from_parts(block.header_bytes, bytes(64), block.body).encode()
    changes = {
        "previous_hash": {"previous_hash": bytes(32)},
        "index": {"index": block.index + 1},
        "cluster": {"cluster_id": bytes(32)},
        "sealer": {"sealer": member_id("i")},
    }
    header = msgspec.structs.replace(block.header, **changes[rule])
    return block_from_parts(msgspec.msgpack.encode(header), block.signature, block.body).encode()


@pytest.mark.parametrize(
    "rule", ["encoding", "signature", "previous_hash", "index", "cluster", "sealer"]
)
def test_block_that_breaks_a_rule_is_not_appended(rule):
    """The block is counted as dropped, and earlier blocks of the same append are kept."""
    network = Network(3)
    good = append_of([1, 1, 1], 0, term=1)
    log = log_of_terms(3, (1, 1, 1))
    raws = (good.blocks[0], broken(log[2], rule), good.blocks[2])
    network.step("a", "b", msgspec.structs.replace(good, blocks=raws))
    assert network["a"].log.last_index == 1
    assert {f"invalid block: {rule}": 1} == network["a"].dropped
    network.finish_saves()
    network.finish_saves()
    assert [AppendReply(1, match_index=1)] == network.sent("a", "b")


def test_block_of_a_future_term_is_not_appended():
    """A leader cannot hold a block of a term after its own."""
    network = Network(3)
    network.step("a", "b", append_of([1, 2], 0, term=1))
    assert (1, 1) == (network["a"].log.last_index, network["a"].dropped["block of a future term"])


def test_leader_with_a_refused_block_does_not_flood():
    """A block that a follower keeps rejecting is resent a few times per heartbeat at most."""
    network = led_network(without="c")
    network["b"].appends.cluster_id = bytes(32)
    network.propose("a", transaction(1))
    network.trace.clear()
    network.run(SECOND_US)
    assert network["b"].log.last_index == 1
    assert 1 < len(sent_blocks(network)) < 2 * 20
    network["b"].appends.cluster_id = genesis_of_size(3).hash
    assert network.run(2 * MAX_TIMEOUT_US, lambda: network.commit_index == 2)


def test_hostile_follower_cannot_break_the_leader():
    """Replies with arbitrary numbers cause no error."""
    network = led_network(5)
    for number in range(3):
        network.propose("a", transaction(number))
    huge = (1 << 64) - 1
    for message in (
        AppendReply(1, huge),
        AppendRejection(1, huge, huge, huge),
        AppendRejection(1, 4, huge, huge),
        AppendRejection(1, 3, 0, 0),
        HeartbeatReply(1, huge, huge, huge, is_disk_full=False, wall_us=0),
    ):
        network.step("a", "b", message)
    network.cut = {("b", "a")}
    network.settle()
    assert (Role.LEADER, 4) == (network.role("a"), network.commit_index)
