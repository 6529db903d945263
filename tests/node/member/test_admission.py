"""`Admission` refuses requests that would wait too long, tested in virtual time."""

import pytest

from bitnexus.consensus.block import MAX_BLOCK_BYTES, MAX_BLOCK_TRANSACTIONS
from bitnexus.node.member.admission import Admission
from bitnexus.node.member.effects import Load

WAIT_US = 500_000
PER_S = 40_000
TURN_US = 50_000
FEW = Load(0, MAX_BLOCK_TRANSACTIONS - 1, 0)


def held(transactions):
    """Return a load of waiting transactions."""
    return Load(0, transactions, 0)


def busy(*, per_s, load, seconds=2.0, now_us=0):
    """Return the admission control of a node with a measured throughput and backlog."""
    admission = Admission(wait_us=WAIT_US)
    work(admission, per_s=per_s, load=load, seconds=seconds, now_us=now_us)
    return admission


def work(admission, *, per_s, load, seconds, now_us=0):
    """Complete transactions at a given rate, in blocks 10 ms apart."""
    for _ in range(int(seconds * 100)):
        admission.observe(now_us, load, per_s // 100)
        now_us += 10_000


def test_queue_limit_is_throughput_times_the_longest_wait():
    """By Little's law, 20,000 transactions at 40,000 per second wait half a second."""
    admission = busy(per_s=PER_S, load=held(20_000))
    assert not admission.refuses(held(20_000))
    assert admission.refuses(held(20_010))
    assert pytest.approx(WAIT_US, rel=0.001) == admission.wait_us(held(20_000))


def test_slow_node_admits_fewer_transactions():
    """The wait is the same whatever a transaction costs."""
    assert busy(per_s=5_000, load=held(5_000)).refuses(held(2_501))


def test_load_below_a_full_block_is_never_refused():
    """These transactions fit into the next block, so they wait for no others."""
    admission = busy(per_s=100, load=held(5_000))
    assert admission.refuses(held(MAX_BLOCK_TRANSACTIONS))
    assert not admission.refuses(FEW)
    assert 0 == admission.wait_us(FEW)


def test_large_transactions_fill_a_block_by_their_bytes():
    """Sixteen transactions of 64 KiB fill a block."""
    large = Load(0, 100, MAX_BLOCK_BYTES)
    assert busy(per_s=100, load=large).refuses(large)


def test_low_demand_is_not_taken_for_low_capacity():
    """A node that handles three transactions per second must not refuse the first burst."""
    assert not busy(per_s=100, load=FEW).refuses(held(50_000))


def test_a_node_that_stops_answering_soon_refuses():
    """This happens, for example, when the leader is lost."""
    admission = busy(per_s=PER_S, load=held(10_000))
    assert not admission.refuses(held(10_000))
    work(admission, per_s=0, load=held(10_000), seconds=0.5, now_us=2_000_000)
    assert admission.refuses(held(10_000))


def test_idle_time_is_excluded_from_the_sample():
    admission = busy(per_s=PER_S, load=held(10_000))
    admission.observe(3_000_000, FEW, 0)
    admission.observe(60_000_000, held(10_000), 0)
    admission.observe(60_000_000 + TURN_US, held(10_000), PER_S * TURN_US // 1_000_000)
    assert pytest.approx(250_000, rel=0.01) == admission.wait_us(held(10_000))


def test_quickly_served_burst_ends_a_low_capacity_estimate():
    """A past disk stall must not cause refusals forever.

    The admitted load is too small to fill blocks for a whole sample, because the queue empties
    first.
    """
    admission = busy(per_s=0, load=held(5_000))
    assert admission.refuses(held(MAX_BLOCK_TRANSACTIONS))
    for turn in range(40):
        begun_us = 2_000_000 + turn * 25_000
        admission.observe(begun_us, held(MAX_BLOCK_TRANSACTIONS), 0)
        admission.observe(begun_us + 20_000, FEW, MAX_BLOCK_TRANSACTIONS)
    assert not admission.refuses(held(20_000))


def test_answers_before_a_burst_do_not_lower_the_capacity():
    """The first blocks of a burst take a while, and few other transactions complete meanwhile."""
    admission = busy(per_s=100, load=FEW)
    work(admission, per_s=100, load=held(10_000), seconds=0.1, now_us=2_000_000)
    assert not admission.refuses(held(10_000))


def test_expired_calls_do_not_change_the_capacity():
    """Expired calls leave the queue, but do not count as completed."""
    admission = busy(per_s=PER_S, load=held(10_000))
    admission.observe(60_000_000, FEW, 0)
    assert not admission.refuses(held(20_000))
