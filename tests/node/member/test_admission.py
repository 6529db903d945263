"""Who is refused because of how long it would take: the rules of `Admission`, in virtual time."""

import pytest

from bitnexus.consensus.block import MAX_BLOCK_BYTES, MAX_BLOCK_TRANSACTIONS
from bitnexus.node.member.admission import Admission
from bitnexus.node.member.effects import Load

WAIT_US = 500_000
PER_S = 40_000
TURN_US = 50_000
FEW = Load(0, MAX_BLOCK_TRANSACTIONS - 1, 0)


def held(transactions):
    """So many that wait."""
    return Load(0, transactions, 0)


def busy(*, per_s, load, seconds=2.0, now_us=0):
    """A node that has answered so many a second, with so much to do."""
    admission = Admission(wait_us=WAIT_US)
    work(admission, per_s=per_s, load=load, seconds=seconds, now_us=now_us)
    return admission


def work(admission, *, per_s, load, seconds, now_us=0):
    """Answers so many a second, in blocks a hundredth of a second apart."""
    for _ in range(int(seconds * 100)):
        admission.observe(now_us, load, per_s // 100)
        now_us += 10_000


def test_as_many_wait_as_are_answered_within_the_longest_wait():
    """By Little's law: at 40,000 a second, 20,000 are half a second's work."""
    admission = busy(per_s=PER_S, load=held(20_000))
    assert not admission.refuses(held(20_000))
    assert admission.refuses(held(20_010))
    assert pytest.approx(WAIT_US, rel=0.001) == admission.wait_us(held(20_000))


def test_a_slow_node_takes_fewer():
    """Whatever a transaction costs, the wait is the same."""
    assert busy(per_s=5_000, load=held(5_000)).refuses(held(2_501))


def test_load_below_a_full_block_is_never_refused():
    """However slow: who waits there waits for no one else."""
    admission = busy(per_s=100, load=held(5_000))
    assert admission.refuses(held(MAX_BLOCK_TRANSACTIONS))
    assert not admission.refuses(FEW)
    assert 0 == admission.wait_us(FEW)


def test_large_transactions_fill_a_block_by_their_bytes():
    """Sixteen of 64 KiB are a block."""
    large = Load(0, 100, MAX_BLOCK_BYTES)
    assert busy(per_s=100, load=large).refuses(large)


def test_low_demand_is_not_taken_for_low_capacity():
    """A node with three transactions a second must not refuse the first burst."""
    assert not busy(per_s=100, load=FEW).refuses(held(50_000))


def test_a_node_that_stops_answering_soon_refuses():
    """As when its leader is lost: what it has taken is enough."""
    admission = busy(per_s=PER_S, load=held(10_000))
    assert not admission.refuses(held(10_000))
    work(admission, per_s=0, load=held(10_000), seconds=0.5, now_us=2_000_000)
    assert admission.refuses(held(10_000))


def test_a_pause_counts_for_nothing():
    """The time in which too little was held is no part of a sample."""
    admission = busy(per_s=PER_S, load=held(10_000))
    admission.observe(3_000_000, FEW, 0)
    admission.observe(60_000_000, held(10_000), 0)
    admission.observe(60_000_000 + TURN_US, held(10_000), PER_S * TURN_US // 1_000_000)
    assert pytest.approx(250_000, rel=0.01) == admission.wait_us(held(10_000))


def test_a_burst_that_is_soon_served_shows_that_a_slow_time_is_over():
    """What a stall of the disk has left behind must not refuse bursts for ever.

    Those taken meanwhile never fill blocks for as long as a sample takes: the queue is empty then.
    """
    admission = busy(per_s=0, load=held(5_000))
    assert admission.refuses(held(MAX_BLOCK_TRANSACTIONS))
    for turn in range(40):
        begun_us = 2_000_000 + turn * 25_000
        admission.observe(begun_us, held(MAX_BLOCK_TRANSACTIONS), 0)
        admission.observe(begun_us + 20_000, FEW, MAX_BLOCK_TRANSACTIONS)
    assert not admission.refuses(held(20_000))


def test_answers_before_a_burst_do_not_lower_the_capacity():
    """The first blocks of a burst take a while to be answered, and only a few others are."""
    admission = busy(per_s=100, load=FEW)
    work(admission, per_s=100, load=held(10_000), seconds=0.1, now_us=2_000_000)
    assert not admission.refuses(held(10_000))


def test_expired_calls_do_not_change_the_capacity():
    """A burst whose time is up is gone, and was not answered."""
    admission = busy(per_s=PER_S, load=held(10_000))
    admission.observe(60_000_000, FEW, 0)
    assert not admission.refuses(held(20_000))
