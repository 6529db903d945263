"""A follower that is far behind fetches the blocks that the leader no longer has in memory.

A leader never reads old blocks from disk for a follower. It tells the follower how far to fetch.
The follower gets the blocks from any member, verifies them like appended blocks, and receives
appends again once it has caught up. Every future leader has all committed blocks (paper, figure 3),
so the sender does not matter.
"""

import pytest

from bitnexus.cluster.simulation.walks.chains import DurableChain, member_id, sealer_of, transaction
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, SECOND_US, Delays
from bitnexus.consensus.block import SIGNATURE_BYTES, assemble_block, decode_block, tip_after
from bitnexus.consensus.leadership import NO_REPLY
from bitnexus.consensus.messages import Append, AppendRejection, Heartbeat, PreVoteReply
from bitnexus.consensus.ready import HardState, Role
from tests.consensus.raft_chains import append_of, log_of_terms
from tests.consensus.raft_network import Network, progress_of

LONG = (1,) * 10 + (3,) * 30
FAR = len(LONG)
TAILS = {
    "nothing": (),
    "shorter, and the same": LONG[:20],
    "shorter, and another one": (1,) * 10 + (2,) * 5,
    "longer, and another one": (1,) * 10 + (2,) * 50,
}


class GuardedChain(DurableChain):
    """A chain that fails on any block read once `guarded` is set."""

    guarded = False

    def blocks(self, first, *, max_blocks, max_bytes):
        assert not self.guarded, f"block {first} is read from the disk"
        return super().blocks(first, max_blocks=max_blocks, max_bytes=max_bytes)


class FarNetwork(Network):
    """`a` and `b` have committed forty blocks, `c` has another log, and `a` leads term 5.

    The disk of `a` is guarded after its start, so all fetches go to `b`.
    """

    def __init__(self, tail=()):
        state = HardState(term=4, commit_index=FAR)
        behind = HardState(term=4, commit_index=min(5, len(tail)))
        super().__init__(
            3,
            logs={"a": LONG, "b": LONG, "c": tail},
            states={"a": state, "b": state, "c": behind},
        )
        self.crash("a")
        chain = GuardedChain(log_of_terms(3, LONG), state)
        self.hosts["a"].chain = chain
        self.start("a", applied_index=FAR)
        chain.guarded = True
        self.elect("a", among="ab")

    def poll_peers(self, name):
        """Always fetches from `b`."""
        self.fetch(name, "b")
        return True


def lagging(tail=(), *, of=LONG, commit_index=0):
    """`a` and `b` have committed the log `of`, and `c` has another one."""
    ahead = HardState(term=of[-1], commit_index=len(of))
    behind = HardState(term=max(tail, default=0), commit_index=commit_index)
    logs = {"a": of, "b": of, "c": tail}
    return Network(3, logs=logs, states={"a": ahead, "b": ahead, "c": behind})


def encoded(terms, first):
    """The blocks of a log from `first` on."""
    return [block.encode() for block in log_of_terms(3, terms)[first:]]


def unsigned(raw):
    """Returns the block with a signature of zeros."""
    block = decode_block(raw)
    return assemble_block(block.header, bytes(SIGNATURE_BYTES), block.transactions).encode()


def take(network, name, first, blocks, *, term=0):
    """Passes fetched blocks to a member, from a sender in `term`."""
    with network.event(name) as raft:
        raft.take_fetched(term, first, blocks)


# A follower that is far behind


@pytest.mark.parametrize("case", TAILS)
def test_lagging_follower_catches_up(case):
    """The follower fetches, whatever its log contains, and the leader reads nothing from disk."""
    network = FarNetwork(TAILS[case])
    assert network.run(SECOND_US, lambda: network["c"].log.commit_index == FAR + 1)
    assert network["a"].log.last_tip.hash == network["c"].log.last_tip.hash
    assert any("c fetches blocks" in line for line in network.trace)
    index = network.propose("a", transaction(1)).index
    network.run(200 * MILLISECOND_US)
    assert (index, False) == (network["c"].log.last_index, progress_of(network, "c").fetching)
    assert (Role.LEADER, 5, 0) == (
        network.role("a"),
        network["a"].term,
        network["c"].dropped.total(),
    )


@pytest.mark.parametrize("case", TAILS)
def test_needed_follower_catches_up_at_any_round_trip(case):
    """A conflicting tail looks near, but the leader must still ask the follower to fetch."""
    for round_trip_ms in range(2, 201, 6):
        network = FarNetwork(TAILS[case])
        network.cut = {("a", "b"), ("b", "a")}
        network.delays = Delays(delay_us=round_trip_ms * MILLISECOND_US // 2)
        index = network.propose("a", transaction(1)).index
        network.run(2 * SECOND_US, lambda: network.commit_index == index)  # noqa: B023 - runs now
        assert index == network.commit_index, f"at {round_trip_ms} ms"


def test_follower_with_a_conflicting_tail_is_sent_no_blocks_until_it_has_fetched(monkeypatch):
    """It would reject them once per round trip, and they would delay its fetch on a slow link."""
    network = FarNetwork(TAILS["longer, and another one"])
    monkeypatch.setattr(network, "poll_peers", lambda _name: False)
    network.run(SECOND_US, lambda: progress_of(network, "c").fetching)
    network.run(SECOND_US, lambda: not progress_of(network, "c").fetching)
    network.run(SECOND_US, lambda: progress_of(network, "c").fetching)
    network.run(SECOND_US, lambda: not progress_of(network, "c").fetching)
    (probe,) = network.sent("a", "c", Append)
    assert () == probe.blocks


def test_far_follower_is_sent_no_blocks():
    """Instead, each heartbeat states how far to fetch until the follower has caught up."""
    network = FarNetwork()
    rejection = AppendRejection(5, FAR, hint_index=0, hint_term=0)
    network.bag.clear()
    network.step("a", "c", rejection)
    assert progress_of(network, "c").fetching
    network.now_us += network.config.heartbeat_us
    network.tick("a")
    assert [Heartbeat] == [type(message) for message in network.sent("a", "c")]
    (heartbeat,) = network.sent("a", "c")
    assert (0, FAR + 1) == (heartbeat.commit_index, heartbeat.fetch_through)
    (other,) = network.sent("a", "b", Heartbeat)
    assert 0 == other.fetch_through


def test_follower_that_is_near_is_sent_blocks():
    """The follower is probed once its log reaches the blocks in the leader's memory."""
    network = FarNetwork(LONG[:20])
    network.run(SECOND_US, lambda: progress_of(network, "c").fetching)
    network.run(SECOND_US, lambda: not progress_of(network, "c").fetching)
    assert FAR + 1 == network["c"].log.last_index
    (append,) = network.sent("a", "c", Append)
    assert FAR + 1 == append.previous_index


def test_fetch_target_never_decreases():
    """A heartbeat with `fetch_through` 0 does not lower the target."""
    network = Network(3)
    network.cut = {("c", "a"), ("c", "b")}
    network.step("c", "a", Heartbeat(1, commit_index=0, round=NO_REPLY, fetch_through=7))
    network.step("c", "a", Heartbeat(1, commit_index=0, round=NO_REPLY, fetch_through=0))
    assert 7 == network["c"].fetch_through


# Verification of fetched blocks


@pytest.mark.parametrize(
    ("spoil", "rule"),
    [
        (lambda raw: raw[:-1], "encoding"),
        (unsigned, "signature"),
    ],
    ids=["cut off", "another signature"],
)
def test_forged_blocks_are_dropped(spoil, rule):
    """Each is counted under the rule that it violates, and the blocks before it are accepted."""
    network = lagging()
    blocks = encoded(LONG, 1)
    blocks[3] = spoil(blocks[3])
    take(network, "c", 1, blocks)
    assert (3, 3) == (network["c"].log.last_index, network["c"].log.commit_index)
    assert {f"invalid block: {rule}": 1} == network["c"].dropped


def test_block_sealed_by_a_non_member_is_dropped():
    network = Network(3)
    tip = tip_after(None, log_of_terms(3, ())[0])
    forged = sealer_of("d", 3, seed="").seal(tip, term=1, transactions=(), wall_us=0)
    take(network, "c", 1, [forged.encode()])
    assert ({"invalid block: sealer": 1}, 0) == (
        network["c"].dropped,
        network["c"].log.last_index,
    )


def test_contradiction_raises_the_alarm():
    """Two blocks with the same index and term prove corruption, whatever their source."""
    network = Network(3, logs={"c": [1]})
    tip = tip_after(None, log_of_terms(3, ())[0])
    other = sealer_of("b", 3, seed="other").seal(tip, term=1, transactions=(), wall_us=0)
    take(network, "c", 1, [other.encode()])
    assert "CORRUPT: two blocks with index 1 and the same term" == network["c"].alarm.text
    assert log_of_terms(3, (1,))[1].hash == network["c"].log.hash_at(1)
    take(network, "c", 1, encoded(LONG, 1))
    assert (1, 0) == (network["c"].log.last_index, network["c"].log.commit_index)


def test_gap_is_ignored():
    """Fetched blocks must directly follow the committed blocks, and cannot replace genesis."""
    network = lagging(LONG[:5], commit_index=3)
    for first in (5, 6, 0):
        take(network, "c", first, encoded(LONG, first))
    assert (5, 3) == (network["c"].log.last_index, network["c"].log.commit_index)
    take(network, "c", 4, encoded(LONG, 4))
    assert (FAR, FAR) == (network["c"].log.last_index, network["c"].log.commit_index)


def test_committed_blocks_are_taken_once():
    """Duplicate blocks change nothing."""
    network = lagging()
    take(network, "c", 1, encoded(LONG[:20], 1))
    take(network, "c", 1, encoded(LONG[:10], 1))
    assert 20 == network["c"].log.commit_index
    take(network, "c", 11, encoded(LONG, 11))
    assert FAR == network["c"].log.commit_index


# Fetching in each role


def test_leader_ignores_fetched_blocks():
    """A leader already has every committed block (Leader Completeness, paper §5.4.3)."""
    network = Network(3)
    network.elect("a")
    tip = network["a"].log.last_tip
    other = sealer_of("b", 3, seed="").seal(tip, term=1, transactions=(), wall_us=0)
    take(network, "a", 2, [other.encode()])
    assert (1, Role.LEADER) == (network["a"].log.last_index, network.role("a"))


def test_candidate_steps_down_after_fetching():
    """The candidate's log no longer matches its vote requests, so it stops campaigning."""
    network = lagging(of=(1,))
    network.stand("c")
    take(network, "c", 1, encoded((1,), 1))
    assert (Role.FOLLOWER, 1, None) == (network.role("c"), network["c"].term, network["c"].leader)


def test_pre_candidate_steps_down_after_fetching():
    network = lagging(of=(1, 1))
    network.crash("a")
    network.crash("b")
    network.run(SECOND_US, lambda: network.role("c") is Role.PRE_CANDIDATE)
    take(network, "c", 1, encoded((1, 1), 1))
    network.step("c", "a", PreVoteReply(1, granted=True))
    network.step("c", "a", PreVoteReply(2, granted=True))
    assert (Role.FOLLOWER, 1) == (network.role("c"), network["c"].term)


@pytest.mark.parametrize("sent", [[], encoded((1,), 1)], ids=["nothing", "what it holds"])
def test_nothing_new_disturbs_no_candidate(sent):
    """A candidate continues if its log is unchanged, even if its commit index advances."""
    network = lagging(tail=(1,), of=(1,))
    network.stand("c")
    take(network, "c", 1, sent)
    assert (Role.CANDIDATE, len(sent)) == (network.role("c"), network["c"].log.commit_index)


def test_blocks_of_later_terms_raise_the_term():
    """The term is saved with its blocks, and the member has not voted in that term."""
    network = lagging()
    network.stand("c")
    take(network, "c", 1, encoded(LONG, 1))
    assert (3, None, None) == (network["c"].term, network["c"].vote, network["c"].leader)
    save = network.hosts["c"].save
    assert (3, FAR) == (save.hard_state.term, len(save.blocks))


def test_sender_of_a_later_term_ends_the_present_one():
    """The sender may have a commit that the current leader lacks.

    Otherwise that leader's next valid append would contradict a committed block.
    """
    network = lagging()
    network.step("c", "a", append_of([], 0, term=1))
    take(network, "c", 1, encoded(LONG, 1)[:1], term=3)
    assert (3, None, 1) == (network["c"].term, network["c"].leader, network["c"].log.commit_index)
    network.step("c", "a", append_of([1, 1], 1, term=1))
    assert (None, 1) == (network["c"].alarm, network["c"].log.last_index)


@pytest.mark.parametrize(
    ("term", "blocks"),
    [(3, [b"no block"]), (3, []), ((1 << 63) - 2, encoded(LONG[:1], 1))],
    ids=["no valid block", "no block", "out of reach"],
)
def test_senders_term_is_adopted_only_for_a_commit(term, blocks):
    """The sender may be a removed member, and a term spreads and can never be lowered."""
    network = lagging()
    take(network, "c", 1, blocks, term=term)
    assert network["c"].log.last_term == network["c"].term


def test_follower_keeps_its_leader():
    network = lagging()
    network.step("c", "a", append_of([], 0, term=5))
    take(network, "c", 1, encoded(LONG, 1))
    assert (5, member_id("a")) == (network["c"].term, network["c"].leader)


@pytest.mark.parametrize("forged", [1, 15, FAR])
def test_long_range_is_appended_only_up_to_a_forged_signature(forged):
    """The valid signatures of later blocks do not replace that of an earlier block."""
    network, blocks = lagging(of=(1,) * FAR), encoded((1,) * FAR, 1)
    blocks[forged - 1] = unsigned(blocks[forged - 1])
    take(network, "c", 1, blocks)
    assert forged - 1 == network["c"].log.last_index == network["c"].log.commit_index
    assert {"invalid block: signature": 1} == network["c"].dropped
