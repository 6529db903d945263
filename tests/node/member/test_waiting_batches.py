"""A leader settles a batch in runs, and individually if a transaction needs special handling."""

import uuid
from random import Random

from bitnexus.consensus.block import encode_transaction
from bitnexus.node.member.build_outcome import queue_full
from bitnexus.node.member.pending_submissions import PendingSubmissions, Submission, Waiter
from bitnexus.node.protocol.outcomes import NodeReceipt, Refusal, RefusalReason, Wait
from bitnexus.storage.index.recent import ids_of
from tests.storage.builders import Author


def transaction(number, payload=0):
    """Return the bytes of a distinct transaction."""
    identifier = uuid.UUID(int=number).bytes
    return encode_transaction(
        transaction_id=identifier, user_id="alice", kind="deposit", payload=payload
    )


class Caller:
    """A batch and the outcomes that its caller receives."""

    def __init__(self, waiting, *numbers):
        self.outcomes = []
        self.ends = 0
        raws = [transaction(number) for number in numbers]
        self.submission = Submission(
            raws, wait=Wait.COMMITTED, on_done=self.outcomes.extend, on_end=self._end
        )
        waiting.add_whole([self.submission], sum(map(len, raws)), is_queued=True)

    def _end(self, _submission):
        self.ends += 1


def seal(*raws):
    """Return a block with the given transactions."""
    return Author().seal(list(raws))


def test_a_batch_is_settled_over_two_blocks():
    """The receipts have the right positions and the submitted order, and no state remains."""
    waiting = PendingSubmissions()
    caller = Caller(waiting, 1, 2, 3, 4, 5)
    first = seal(transaction(9), *map(transaction, (1, 2)))
    second = seal(*map(transaction, (3, 4, 5)), transaction(8))
    waiting.settle_block(first, ids_of(first))
    assert ([], 3) == (caller.outcomes, len(waiting))
    waiting.settle_block(second, ids_of(second))
    expected = [(first, 1), (first, 2), (second, 0), (second, 1), (second, 2)]
    assert [
        NodeReceipt(uuid.UUID(int=number).bytes, block.index, place, block.hash, block.timestamp_us)
        for number, (block, place) in enumerate(expected, 1)
    ] == caller.outcomes
    assert (1, 0, 0, False) == (
        caller.ends,
        len(waiting),
        waiting.size_bytes,
        caller.submission.is_held,
    )


def test_interleaved_batches_are_settled_in_any_order():
    random = Random(1)
    for _ in range(50):
        waiting = PendingSubmissions()
        callers = [Caller(waiting, *range(1, 8)), Caller(waiting, *range(11, 18))]
        numbers = [*range(1, 8), *range(11, 18)]
        random.shuffle(numbers)
        block = seal(*map(transaction, numbers))
        waiting.settle_block(block, ids_of(block))
        places = [
            [one.position for one in caller.outcomes if isinstance(one, NodeReceipt)]
            for caller in callers
        ]
        assert [numbers.index(number) for number in range(1, 8)] == places[0]
        assert [numbers.index(number) for number in range(11, 18)] == places[1]
        assert (0, 0) == (len(waiting), waiting.size_bytes)


def test_conflict_affects_only_its_own_transaction_in_a_batch():
    waiting = PendingSubmissions()
    caller = Caller(waiting, 1, 2, 3)
    block = seal(transaction(1), transaction(2, payload=7), transaction(3))
    waiting.settle_block(block, ids_of(block))
    first, second, third = caller.outcomes
    assert isinstance(first, NodeReceipt)
    assert (RefusalReason.CONFLICT, 2) == (second.reason, third.position)


def test_calls_with_one_transaction_are_settled_by_its_content():
    """One call gets a receipt, and the other conflicts with the recorded payload."""
    waiting = PendingSubmissions()
    callers = [Caller(waiting, 1), Caller(waiting, 2)]
    block = seal(transaction(2, payload=7), transaction(1))
    waiting.settle_block(block, ids_of(block))
    (receipt,), (refusal,) = (caller.outcomes for caller in callers)
    assert (
        NodeReceipt(transaction(1)[3:19], block.index, 1, block.hash, block.timestamp_us) == receipt
    )
    assert RefusalReason.CONFLICT is refusal.reason
    assert all(caller.ends for caller in callers)
    assert (0, 0) == (len(waiting), waiting.size_bytes)


def test_second_caller_for_an_id_of_a_batch_gets_its_outcome():
    """That id then needs its own entry again."""
    waiting = PendingSubmissions()
    caller, heard = Caller(waiting, 1, 2, 3), []
    other = Submission([transaction(2)], wait=Wait.COMMITTED, on_done=heard.extend)
    waiting.add(other.ids[0], Waiter(other.transactions[0], other, 0))
    block = seal(*map(transaction, (1, 2, 3)))
    waiting.settle_block(block, ids_of(block))
    assert caller.outcomes[1:2] == heard
    assert [0, 1, 2] == [one.position for one in caller.outcomes if isinstance(one, NodeReceipt)]
    assert (0, 0) == (len(waiting), waiting.size_bytes)


def test_expired_batch_is_unknown_except_for_settled_transactions():
    """None of its transactions is offered again."""
    waiting = PendingSubmissions()
    caller = Caller(waiting, 1, 2, 3)
    block = seal(transaction(1))
    waiting.settle_block(block, ids_of(block))
    assert transaction(3) == waiting.raw_of(caller.submission.ids[2])
    waiting.expire(caller.submission)
    assert [False, True, True] == [isinstance(one, Refusal) for one in caller.outcomes]
    assert (0, 0, False) == (len(waiting), waiting.size_bytes, caller.submission.is_held)


def test_locally_queued_batch_is_never_refused_as_full_by_another_leader():
    """The first offer may have been sealed, so the refusal of a later forward is not final."""
    waiting = PendingSubmissions()
    caller = Caller(waiting, 1, 2)
    waiting.note_forward(caller.submission.ids[0], 7)
    waiting.refuse(caller.submission.ids[0], 7, queue_full)
    assert ([], 2) == (caller.outcomes, len(waiting))


def test_each_run_of_a_batch_is_reported_in_one_callback():
    """A run is identified by its first slot, and a shared transaction is reported separately."""
    waiting, heard = PendingSubmissions(), []

    def hear(slot, outcomes):
        heard.append((slot, [one.position for one in outcomes if isinstance(one, NodeReceipt)]))

    raws = [transaction(number) for number in range(1, 6)]
    batch = Submission(raws, wait=Wait.COMMITTED, on_settled=hear)
    waiting.add_whole([batch], sum(map(len, raws)), is_queued=True)
    other = Submission([raws[3]], wait=Wait.COMMITTED, on_done=lambda _outcomes: None)
    waiting.add(other.ids[0], Waiter(raws[3], other, 0))
    for block in (seal(*raws[:2]), seal(*raws[2:])):
        waiting.settle_block(block, ids_of(block))
    assert [(0, [0, 1]), (2, [0]), (3, [1]), (4, [2])] == heard
    assert (0, 0) == (len(waiting), waiting.size_bytes)


def test_slots_of_a_batch_expire_independently():
    """An expired transaction is no longer offered, unless another slot waits for its id."""
    waiting, heard = PendingSubmissions(), {}

    def hear(slot, outcomes):
        heard.update(enumerate(outcomes, slot))

    raws = [transaction(number) for number in (1, 2, 1, 3)]
    batch = Submission(raws, wait=Wait.COMMITTED, on_settled=hear)
    for slot, raw in enumerate(raws):
        waiting.add(batch.ids[slot], Waiter(raw, batch, slot))
    waiting.expire(batch, 0)
    waiting.expire(batch, 1)
    assert {transaction(1), transaction(3)} == {waiting.raw_of(wanted) for wanted in waiting}
    block = seal(transaction(3), transaction(1))
    waiting.settle_block(block, ids_of(block))
    unknown = [slot for slot, one in heard.items() if isinstance(one, Refusal)]
    places = {slot: one.position for slot, one in heard.items() if isinstance(one, NodeReceipt)}
    assert ([0, 1], {2: 1, 3: 0}) == (unknown, places)
    assert (0, 0, False) == (len(waiting), waiting.size_bytes, batch.is_held)


def play(random, *, as_whole):
    """Run events against a follower's batch and a second caller, and return both outcomes."""
    waiting, heard = PendingSubmissions(), [[], []]
    raws = [transaction(number) for number in range(1, 7)]
    batch = Submission(raws, wait=Wait.COMMITTED, on_done=heard[0].extend)
    if as_whole:
        waiting.add_whole([batch], sum(map(len, raws)), is_queued=False)
    else:
        for slot, raw in enumerate(raws):
            waiting.add(batch.ids[slot], Waiter(raw, batch, slot))
    other = Submission([raws[random.randrange(6)]], wait=Wait.COMMITTED, on_done=heard[1].extend)
    log = []
    for number in range(1, 9):
        ids = random.sample(batch.ids, random.randrange(1, 7))
        unsettled = waiting.unsettled(ids)
        what = random.choice("forward forward forward refuse refuse queue join block".split())
        if what == "forward":
            for one in unsettled:
                waiting.note_forward(one, number)
        elif what == "refuse":
            for one in ids:
                waiting.refuse(one, random.randrange(1, number + 1), queue_full)
        elif what == "queue" and random.random() < 0.3:
            for one in unsettled:
                waiting.note_queued(one)
        elif what == "join" and other.is_all_open and not other.is_held:
            waiting.add(other.ids[0], Waiter(other.transactions[0], other, 0))
        elif what == "block" and random.random() < 0.5:
            block = seal(*(raws[batch.ids.index(one)] for one in unsettled))
            waiting.settle_block(block, ids_of(block))
        log.append((what, len(waiting), waiting.size_bytes, [len(one) for one in heard]))
    waiting.expire(batch)
    waiting.expire(other)
    assert (0, 0, {}) == (len(waiting), waiting.size_bytes, waiting._forwards)
    return log, heard


def test_followers_batch_has_the_same_outcomes_as_separate_transactions():
    """The events include forwards, refusals, leadership, another caller, blocks and expiry."""
    reasons = set()
    for seed in range(400):
        whole, one_by_one = (play(Random(seed), as_whole=one) for one in (True, False))
        assert whole == one_by_one
        reasons |= {one.reason for one in whole[1][0] if isinstance(one, Refusal)}
    assert {RefusalReason.QUEUE_FULL, RefusalReason.UNKNOWN} <= reasons
