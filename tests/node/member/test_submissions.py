"""A write is reported as refused only if no copy of it can commit, and every batch can commit."""

from random import Random

import pytest

from bitnexus.consensus.block import MAX_BLOCK_BYTES, MAX_BLOCK_TRANSACTIONS
from bitnexus.consensus.messages import Forward, ForwardRefusal
from bitnexus.node.member.intake import PIPELINE_BLOCKS
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.protocol.outcomes import RefusalReason, Wait
from tests.node.replica_network import ReplicaNetwork, ids, transaction

RECORD_BYTES = len(transaction(1))
SMALL_QUEUES = [QueueLimits(transactions=3), QueueLimits(size_bytes=3 * RECORD_BYTES)]


def records(first, last):
    return [transaction(number) for number in range(first, last + 1)]


def reasons(outcomes):
    return [getattr(outcome, "reason", "recorded") for outcome in outcomes]


def elect(limits, role):
    network = ReplicaNetwork(limits=limits)
    leader = network.elect()
    return network, leader if role == "leader" else network.followers()[0]


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("limits", SMALL_QUEUES)
class TestSmallQueue:
    def test_batch_that_exceeds_the_queue_commits_if_the_queue_is_empty(self, limits, role):
        network, member = elect(limits, role)
        outcomes = network.submit(member, *records(1, 5), is_ordered=True)
        network.run_for(100_000)
        assert ["recorded"] * 5 == reasons(outcomes)
        assert ids(1, 2, 3, 4, 5) == network.committed_ids(member)

    @pytest.mark.parametrize(
        ("queued", "size", "outcome"),
        [(1, 9, "recorded"), (2, 1, "recorded"), (2, 2, RefusalReason.QUEUE_FULL)],
    )
    def test_batch_needs_at_most_half_of_the_queue(self, limits, role, queued, size, outcome):
        network, member = elect(limits, role)
        network.submit(member, *records(1, queued))
        outcomes = network.submit(member, *records(11, 10 + size), is_ordered=True)
        network.run_for(200_000)
        assert [outcome] * size == reasons(outcomes)

    def test_independent_transactions_never_exceed_the_queue(self, limits, role):
        network, member = elect(limits, role)
        outcomes = network.submit(member, *records(1, 4))
        network.run_for(100_000)
        assert ["recorded"] * 3 + [RefusalReason.QUEUE_FULL] == reasons(outcomes)


def test_large_batch_of_a_follower_is_resent_with_backoff():
    network, follower = elect(QueueLimits(transactions=4), "follower")
    network.leader.is_sealing_paused = True
    network.submit(network.leader, *records(1, 3))
    forwards = []
    network.held = lambda message: isinstance(message, Forward) and forwards.append(message)
    network.submit(follower, *records(11, 19), is_ordered=True)
    follower.pump()  # this copy is lost, so no refusal is final
    network.run_for(5_000_000)
    assert 2 == len(forwards)


@pytest.mark.parametrize(
    ("pending", "is_disk_full", "is_resent"),
    [(4, False, True), (3, False, False), (4, True, False)],
)
@pytest.mark.parametrize("limits", SMALL_QUEUES)
def test_former_leader_resends_a_refused_backlog_soon(limits, pending, is_disk_full, is_resent):
    network, member = elect(limits, "leader")
    network.held = lambda message: isinstance(message, Forward)
    network.isolate(member.raft.member)
    network.submit(member, *records(1, 3))
    network.settle()
    if pending > 3:
        network.submit(member, transaction(4))
    network.run_for(3_000_000)
    network.heal()
    network.run_for(300_000)
    network.lost.clear()
    member.receive(member.raft.leader, ForwardRefusal(0, tuple(ids(1)), is_disk_full))
    network.run_for(100_000)
    assert is_resent == bool(network.lost)


def test_leader_also_holds_the_transactions_of_its_pipeline():
    limits = QueueLimits(transactions=3, size_bytes=500)
    _, leader = elect(limits, "leader")
    count = limits.transactions + PIPELINE_BLOCKS * MAX_BLOCK_TRANSACTIONS
    size_bytes = limits.size_bytes + PIPELINE_BLOCKS * MAX_BLOCK_BYTES
    assert leader._submissions.has_room(size_bytes, count)
    assert not leader._submissions.has_room(size_bytes + 1, count)
    assert not leader._submissions.has_room(size_bytes, count + 1)


@pytest.mark.parametrize("is_ordered", [False, True])
@pytest.mark.parametrize("has_recorded_id", [False, True], ids=["in bulk", "singly"])
@pytest.mark.parametrize("is_submitted_before_election", [False, True])
def test_former_leader_does_not_report_the_refusal_of_a_write_that_it_has_queued(
    network, is_ordered, has_recorded_id, is_submitted_before_election
):
    first = network.elect()
    network.submit(first, transaction(0))
    network.run_for(100_000)
    member = network.followers()[0] if is_submitted_before_election else first
    if is_submitted_before_election:
        member._submissions.route.flush = lambda: False  # no copy reaches the first leader
        member._submissions.route.send_batch = lambda _: True
    raws = records(0 if has_recorded_id else 1, 1)
    member.is_sealing_paused = True
    outcomes = network.submit(member, *raws, is_ordered=is_ordered)
    if is_submitted_before_election:
        first.raft.transfer_leadership(member.raft.member)
    network.run_for(100_000)
    assert 1 == member.load.queued

    network.held = lambda message: isinstance(message, Forward)
    member.raft.transfer_leadership(network.followers()[0].raft.member)
    network.run_for(100_000)
    (forward,) = network.lost
    refusal = ForwardRefusal(forward.number, tuple(ids(1)), is_disk_full=False)
    member.receive(member.raft.leader, refusal)
    assert [] == outcomes


@pytest.mark.parametrize("seed", range(40))
def test_refused_writes_never_commit_and_all_other_writes_commit_once(seed):
    """Each write is submitted once, under small queues, partitions and changes of the leader."""
    random = Random(seed)
    network = ReplicaNetwork(seed=seed, limits=QueueLimits(transactions=random.randint(1, 6)))
    network.elect()
    requests = []
    for step in range(40):
        member = random.choice(network.running)
        action = random.choice(["submit"] * 6 + ["run"] * 3 + ["pause", "isolate", "heal"])
        if action == "submit":
            raws = records(10 * step, 10 * step + random.randrange(8))
            is_ordered = random.random() < 0.5
            wait = Wait.COMMITTED if is_ordered else random.choice(list(Wait))
            outcomes = network.submit(member, *raws, wait=wait, is_ordered=is_ordered)
            requests.append((network.last_submission, outcomes))
        elif action == "run":
            network.run_for(random.choice([10_000, 100_000, 1_500_000]))
        elif action == "pause":
            member.is_sealing_paused = not member.is_sealing_paused
        elif action == "isolate":
            network.isolate(member.raft.member)
        else:
            network.heal()
    network.heal()
    for member in network.running:
        member.is_sealing_paused = False
    for _ in range(600):
        network.run_for(100_000)
        if not any(member.load.waiting for member in network.running):
            break

    committed = network.committed_ids(network.leader)
    for submission, outcomes in requests:
        assert submission.is_done
        for transaction_id, reason in zip(submission.ids, reasons(outcomes), strict=True):
            assert reason in {"recorded", RefusalReason.QUEUE_FULL}
            assert (1 if reason == "recorded" else 0) == committed.count(transaction_id)
        if submission.is_ordered:
            in_order = [known_id for known_id in committed if known_id in submission.ids]
            assert in_order in ([], submission.ids)
