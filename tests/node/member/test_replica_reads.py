"""A replica's linearizable reads: confirmation by a majority, local application, and expiry."""

from bitnexus.consensus.leadership import MAX_READ_ROUNDS
from bitnexus.consensus.messages import Heartbeat
from bitnexus.node.member.reads import ReadBarriers
from tests.node.replica_network import ids, transaction


def test_read_waits_until_its_index_is_applied(network, leader):
    """A linearizable read at a follower includes everything committed before the read started."""
    network.submit(leader, transaction(1))
    network.settle()
    answers = []
    follower = network.followers()[0]
    follower.read(answers.append)
    network.settle()
    assert answers
    assert answers[0] >= leader.raft.log.commit_index
    assert ids(1) == network.committed_ids(follower)


def test_cut_off_leader_confirms_no_read(network, leader):
    """A leader that cannot reach a majority never answers a linearizable read."""
    network.isolate(leader.raft.member)
    answers = []
    leader.read(answers.append)
    network.run_for(2_000_000)
    assert [] == answers
    network.heal()
    network.run_for(2_000_000)
    assert len(answers) == 1


def test_concurrent_reads_share_a_round(network):
    network.elect()
    answers = []
    for replica in network.running:
        for _ in range(50):
            replica.read(answers.append)
    network.settle()
    network.run_for(100_000)
    assert len(answers) == 150


def test_a_leader_starts_the_next_round_when_it_confirms_a_read(network, leader):
    first, second = [], []
    for _ in range(MAX_READ_ROUNDS):
        leader.read(first.append)
        network._pump_all()
    while network._deliver():
        pass
    for follower in network.followers():
        for _, _, reply in follower.pump().envelopes:
            leader.receive(follower.raft.member, reply)
    assert leader.must_queue_reads
    leader.read(second.append)
    envelopes = leader.pump().envelopes
    assert MAX_READ_ROUNDS == len(first)
    assert [] == second, "a round confirms no read that began after it"
    assert [Heartbeat] == [type(envelope.message) for envelope in envelopes]


def test_a_few_requests_overlap_and_further_reads_share_the_next():
    barriers = ReadBarriers(timeout_us=100)
    answers, tokens = [], []
    for _ in range(MAX_READ_ROUNDS + 5):
        barriers.add(answers.append)
        tokens.append(barriers.next_token(0))
    assert [1, 2, 3, None, None, None, None, None] == tokens
    barriers.confirm(1, 7)
    assert 4 == barriers.next_token(0)
    barriers.confirm(3, 8)
    barriers.release(9)
    assert [7, 8, 8] == answers
    assert barriers.next_token(99) is None
    assert 5 == barriers.next_token(100)
    barriers.confirm(4, 9)
    barriers.release(9)
    assert [7, 8, 8, 9, 9, 9, 9, 9] == answers


def test_late_replies_confirm_their_reads():
    """A reply after the timeout still counts, so that retries cannot starve a read."""
    barriers = ReadBarriers(timeout_us=100)
    answers = []
    barriers.add(answers.append)
    first = barriers.next_token(0)
    assert first is not None
    barriers.add(answers.append)
    second = barriers.next_token(150)
    assert second is not None
    barriers.confirm(first, 7)
    barriers.release(7)
    assert [7] == answers
    barriers.confirm(second, 9)
    barriers.release(8)
    assert [7] == answers
    barriers.release(9)
    assert [7, 9] == answers


def test_forgotten_reads_leave_nothing_behind(network):
    """An expired read is released at every stage, and its callback is not called."""
    replica = network.running[0]
    for _ in range(100):
        replica.forget_read(replica.read(lambda _index: None))
    assert 0 == len(replica._barriers)
    leader = network.elect()
    number = leader.read(lambda _index: None)
    leader.pump()
    leader.forget_read(number)
    assert 0 == len(leader._barriers)


def test_read_survives_the_loss_of_its_request(network, leader):
    follower = network.followers()[0]
    network.cut.add((follower.raft.member, leader.raft.member))
    answers = []
    follower.read(answers.append)
    network.settle()
    assert [] == answers
    network.heal()
    network.run_for(1_000_000)
    assert len(answers) == 1


def test_a_follower_does_not_defer_a_token_record(network, leader):
    """The driver pumps a follower that does not only follow, so a revocation applies at once."""
    follower = network.followers()[0]
    network.submit(leader, transaction(1))
    network.settle()
    assert follower.only_follows
    follower.raft.log.urgent_index = follower.applied_index + 1
    assert not follower.only_follows


def test_a_retry_at_a_follower_does_not_wait_for_a_heartbeat(network, leader):
    """The follower acknowledged the block before it had a client."""
    follower = network.followers()[0]
    follower.raft.appends.has_clients = False
    network.run_for(2_000_000)
    network.submit(leader, transaction(1))
    network.settle()
    assert [] == network.committed_ids(follower)
    outcomes = network.submit(follower, transaction(1))
    network.settle()
    assert 1 == len(outcomes)
