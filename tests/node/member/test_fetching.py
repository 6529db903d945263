"""Which blocks a member fetches and serves, and which peers it connects to."""

from random import Random

import pytest
from nacl.signing import SigningKey

from bitnexus.consensus.alarms import AlarmCode
from bitnexus.consensus.membership.changes import Change, ChangeKind
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.messages import BlocksReply, BlocksRequest, Forward
from bitnexus.consensus.ready import HardState
from bitnexus.node.member.catchup import FIRST_RANGE_BLOCKS, PROBE, RANGES_IN_FLIGHT, CatchUp
from bitnexus.node.member.fetching import MAX_UNSAVED_BLOCKS, SLICE_BYTES, BlockFetcher
from tests.consensus.raft_network import Network
from tests.node.replica_network import ReplicaNetwork, transaction

SEED = Member("seed", bytes(SigningKey(b"seed" * 8).verify_key), "127.0.0.1:1", "127.0.0.1:1")
KEY = SEED.public_key
BLOCK_BYTES = SLICE_BYTES // 2


@pytest.fixture
def network():
    """Three members with a leader and some committed blocks."""
    network = ReplicaNetwork()
    network.elect()
    for number in range(1, 8):
        network.submit(network.leader, transaction(number))
        network.settle()
    network.run_for(100_000)
    return network


def test_seeds_take_precedence_until_the_chain_catches_up(network):
    """An invitation is newer than a chain that ends before it."""
    follower = network.followers()[0].raft
    leader = network.leader.raft.member
    moved = Member("moved", leader, "127.0.0.1:9", "127.0.0.1:9")
    index = follower.log.commit_index
    assert moved == BlockFetcher(follower, {leader: moved}, index + 1).peers[leader]
    assert moved != BlockFetcher(follower, {leader: moved}, index).peers[leader]


def test_seeds_are_asked_if_there_is_no_leader(network):
    """All members that a short chain lists may have left the cluster."""
    follower = network.followers()[0].raft
    fetching = BlockFetcher(follower, {SEED.public_key: SEED}, 0)
    assert fetching.peers[SEED.public_key] == SEED
    assert follower.member not in BlockFetcher(follower, {follower.member: SEED}, 9_999).peers
    follower.fetch_through = follower.log.commit_index + 9
    assert SEED.public_key not in _asked(fetching)
    follower.leader = None
    assert SEED.public_key in _asked(fetching)


def test_seeds_that_were_removed_are_not_asked(network):
    """They have no newer blocks, and may no longer belong to this cluster's operator."""
    follower, gone = (replica.raft for replica in network.followers())
    seeds = {gone.member: _member(network, gone.member), SEED.public_key: SEED}
    network.leader.change_membership(Change(ChangeKind.REMOVE, seeds[gone.member]), print)
    network.run_for(100_000)
    follower.leader = None
    assert {SEED.public_key, network.leader.raft.member} == _asked(BlockFetcher(follower, seeds, 0))


def test_removed_seeds_and_seeds_with_a_reused_address_are_not_connected_to(network):
    gone, leader = network.followers()[0].raft, network.leader
    taken = Member("old", SEED.public_key, _member(network, leader.raft.member).peer, "h:1")
    assert SEED.public_key not in BlockFetcher(gone, {SEED.public_key: taken}, 0).peers
    leader.change_membership(Change(ChangeKind.REMOVE, _member(network, gone.member)), print)
    network.settle()
    seed = Member("gone", gone.member, "127.0.0.1:9", "127.0.0.1:9")
    known = BlockFetcher(leader.raft, {gone.member: seed}, 0).peers[gone.member]
    assert known.peer != seed.peer


def test_old_address_of_a_member_is_tried_until_its_move_commits(network):
    """The member moves only after confirmation, and a failover may undo the change."""
    leader, moving = network.leader, network.followers()[0].raft.member
    before = _member(network, moving)
    fetching = leader.fetching
    fetching.note_members()
    after = Member(before.name, moving, "127.0.0.1:9", before.http)
    leader.raft.change_membership(Change(ChangeKind.MOVE, after))
    assert (before, True) == (fetching.peers[moving], fetching.note_members())
    assert not fetching.note_members()
    network.settle()
    assert after == fetching.peers[moving]


def test_moved_peer_is_tried_at_its_former_addresses_too(network):
    """The latest address comes first, and addresses that other members now use are skipped."""
    leader, follower = network.leader, network.followers()[0].raft
    first = _member(network, follower.member)
    for number in (1, 2, 3):
        after = Member(first.name, first.public_key, f"127.0.0.1:{number}", first.http)
        leader.raft.change_membership(Change(ChangeKind.MOVE, after))
        network.settle()
    former = leader.fetching.former_places
    assert {first.public_key: ["127.0.0.1:2", "127.0.0.1:1", first.peer]} == former
    taken = Member("seed", SEED.public_key, "127.0.0.1:1", "127.0.0.1:9")
    leader.raft.change_membership(Change(ChangeKind.ADD, taken))
    former = leader.fetching.former_places
    assert {first.public_key: ["127.0.0.1:2", first.peer]} == former


def test_moved_peer_is_tried_at_the_address_it_took_over_from_a_removed_member(network):
    leader = network.leader
    moving, gone = (_member(network, replica.raft.member) for replica in network.followers())
    changes = [Change(ChangeKind.REMOVE, gone)] + [
        Change(ChangeKind.MOVE, Member(moving.name, moving.public_key, peer, moving.http))
        for peer in (gone.peer, "127.0.0.1:9")
    ]
    for change in changes:
        leader.raft.change_membership(change)
        network.settle()
    assert [gone.peer, moving.peer] == leader.fetching.former_places[moving.public_key]


def test_former_members_fetch_and_do_nothing_else(network):
    """They can learn of their removal, but their forwarded transactions are not recorded."""
    leader, gone = network.leader, network.followers()[0].raft.member
    leader.change_membership(Change(ChangeKind.REMOVE, _member(network, gone)), print)
    network.settle()
    removed_at = leader.raft.log.last_index
    network.submit(leader, transaction(50))
    network.settle()
    leader.receive(gone, Forward(1, (transaction(99),)))
    network.settle()
    assert (1, 0) == (leader.dropped["forward of a former member"], leader.load.queued)
    assert transaction(99)[3:19] not in network.committed_ids(leader)
    leader.receive(gone, BlocksRequest(1, 1_000))
    (serving,) = leader.pump().servings
    assert (removed_at, removed_at) == (serving.count, serving.commit_index)


def test_block_reads_per_peer_are_bounded(network):
    """A peer above its share must ask again, and does not delay other peers."""
    fetching = BlockFetcher(network.leader.raft, {}, 0)
    one, other = (replica.raft.member for replica in network.followers())
    for _ in range(10):
        fetching.on_request(one, BlocksRequest(1, 5))
    fetching.on_request(other, BlocksRequest(1, 5))
    targets = [serving.target for serving in fetching.take_servings()]
    assert [one] * RANGES_IN_FLIGHT + [other] == targets
    fetching.on_request(one, BlocksRequest(1, 5))
    assert () == fetching.take_servings()
    fetching.served(one)
    fetching.on_request(one, BlocksRequest(1, 5))
    assert len(fetching.take_servings()) == 1


def test_probes_do_not_displace_requests_at_a_slow_disk(network):
    fetching = BlockFetcher(network.leader.raft, {}, 0)
    peer = network.followers()[0].raft.member
    for _ in range(RANGES_IN_FLIGHT):
        fetching.on_request(peer, PROBE)
    fetching.on_request(peer, BlocksRequest(2, 5))
    assert [PROBE.first, 2] == [serving.first for serving in fetching.take_servings()]


def test_an_alarmed_member_fetches_nothing(network):
    """It could not accept any block."""
    follower = network.followers()[0].raft
    follower.fetch_through = follower.log.commit_index + 100
    assert not BlockFetcher(follower, {}, 0).step(0)
    asking = BlockFetcher(follower, {}, 0)
    asking.step(0)
    assert len(asking.take_envelopes()) == 1
    follower.alarm = AlarmCode.CORRUPT.alarm("planted")
    silent = BlockFetcher(follower, {}, 0)
    assert not silent.step(0)
    assert [] == silent.take_envelopes()


def test_a_leader_keeps_no_fetch_of_its_time_as_a_follower(network):
    """Nothing else would free the received ranges until it steps down."""
    leader = network.leader.raft
    fetching = BlockFetcher(leader, {}, 0)
    catch_up, commit_index = fetching._catch_up, leader.log.commit_index
    catch_up.target_index = commit_index
    assert catch_up.requests(now_us=0, commit_index=0, leader=None, peers={KEY})
    assert not fetching.is_idle
    fetching.step(0)
    assert fetching.is_idle


def test_response_is_processed_in_slices():
    """Verification must not block the loop, and all blocks arrive in order from one source."""
    catch_up = CatchUp(election_max_us=600_000, random=Random(1))
    catch_up.target_index = 5
    ((_, request),) = catch_up.requests(now_us=0, commit_index=0, leader=None, peers={KEY})
    assert BlocksRequest(1, FIRST_RANGE_BLOCKS) == request
    blocks = tuple(bytes([number]) * BLOCK_BYTES for number in range(FIRST_RANGE_BLOCKS))
    assert catch_up.arrived(KEY, BlocksReply(3, first=1, commit_index=5, blocks=blocks), 1)
    taken = []
    while (fetched := catch_up.take(len(taken), SLICE_BYTES)) is not None:
        assert (KEY, 3, len(taken) + 1) == (fetched.source, fetched.term, fetched.first)
        assert len(fetched.blocks) in {1, 2}
        taken += fetched.blocks
    assert list(blocks) == taken


def test_a_late_answer_to_a_repair_commits_nothing():
    """A repair fetches a block by hash, committed or not, and its reply resembles catch-up."""
    catch_up = CatchUp(election_max_us=600_000, random=Random(1))
    catch_up.target_index = 5
    catch_up.requests(now_us=0, commit_index=0, leader=None, peers={KEY})
    assert not catch_up.arrived(KEY, BlocksReply(1, first=1, commit_index=0, blocks=(b"x",)), 0)
    assert catch_up.take(0, SLICE_BYTES) is None


def test_commit_index_is_sent_with_the_term_in_which_it_was_learned():
    """In a cluster of seven, c learns of a commit in the unsaved term 4 while b still follows a."""
    logs = {name: [1, 2] if name in "cde" else [1] for name in "abcdefg"}
    states = dict.fromkeys("abcefg", HardState(term=2, commit_index=1))
    network = Network(7, logs=logs, states=states | {"d": HardState(term=3, commit_index=1)})
    network.stand("d")
    network.settle("defg")
    network.drop("d", "c")
    network.fetch("c", "d")
    learner = network["c"]
    assert (4, 2) < (learner.term, learner.log.commit_index)
    asked = BlocksRequest(2, 2)
    fetching = BlockFetcher(learner, {}, 0)
    fetching.on_request(network["b"].member, asked)
    assert () == fetching.take_servings()
    network.finish_save("c")
    fetching.on_request(network["b"].member, asked)
    ((serving),) = fetching.take_servings()
    assert (learner.term, 2, 1) == (serving.term, serving.first, serving.count)


def test_member_with_a_stalled_disk_is_not_sent_the_whole_ledger():
    """It would buffer the ledger in memory, and it catches up once the disk resumes."""
    network = ReplicaNetwork()
    leader = network.elect()
    log, member = network.followers()[0].raft.log, network.followers()[0].raft.member
    network.saves_held.add(member)
    for number in range(4 * MAX_UNSAVED_BLOCKS):
        network.submit(leader, transaction(number))
        network.run_for(10_000)
    assert log.last_index - log.saved_index < 2 * MAX_UNSAVED_BLOCKS
    network.saves_held.clear()
    network.run_for(2_000_000)
    assert leader.raft.log.last_index == log.saved_index == log.commit_index


def _member(network, key):
    members = network.leader.raft.log.roster.latest.members
    return next(member for member in members if member.public_key == key)


def _asked(fetching):
    """Return the peers that a member asks for blocks during two minutes without a response."""
    asked = set()
    for now_us in range(0, 120_000_000, 100_000):
        fetching.step(now_us)
        asked |= {envelope.target for envelope in fetching.take_envelopes()}
    return asked
