"""When a block that is not full is sealed: the rules of `SealingPace`, in virtual time."""

import pytest

from bitnexus.node.member.sealing_pace import (
    APART_US,
    ENOUGH,
    FILL_US,
    GATHER_US,
    LARGE_BATCH,
    MANY_WAITING,
    MOST_SKIPPED,
    SealingPace,
)

NOW_US = 1_000_000
TOOK_US = 3_000


def pace_after(answered, *, took_us=TOOK_US):
    """Now a block is committed that took so long, and so many clients have their answers."""
    pace = SealingPace()
    pace.sealed(NOW_US - took_us)
    pace.answered(answered, NOW_US)
    return pace


@pytest.mark.parametrize(
    ("queued", "unapplied"), [(1, 0), (1, MANY_WAITING - 2), (MANY_WAITING - 1, 0)]
)
def test_few_are_sealed_at_once(queued, unapplied):
    """Beside a block that is under way, too."""
    pace = SealingPace()
    pace.sealed(NOW_US)
    due_us = pace.due_us(NOW_US, queued=queued, unapplied=unapplied, blocks_in_flight=1)
    assert due_us == NOW_US


@pytest.mark.parametrize(("queued", "unapplied"), [(1, MANY_WAITING - 1), (MANY_WAITING, 0)])
def test_many_clients_have_one_block_under_way(queued, unapplied):
    """The next one waits for it, but not for a slow one."""
    pace = SealingPace()
    pace.sealed(NOW_US)
    due_us = pace.due_us(NOW_US + 1, queued=queued, unapplied=unapplied, blocks_in_flight=1)
    assert due_us == NOW_US + APART_US
    late_us = NOW_US + APART_US + 7
    assert late_us == pace.due_us(late_us, queued=queued, unapplied=unapplied, blocks_in_flight=1)


@pytest.mark.parametrize(
    ("queued", "decoding", "since_us", "waits"),
    [
        (LARGE_BATCH + 1, LARGE_BATCH + 1, FILL_US - 1, True),
        (LARGE_BATCH + 1, LARGE_BATCH + 1, FILL_US + 1, False),
        (LARGE_BATCH + 1, LARGE_BATCH, 1, False),
        (LARGE_BATCH, LARGE_BATCH + 1, 1, False),
    ],
)
def test_a_batch_waits_for_one_that_is_being_decoded(queued, decoding, since_us, waits):
    """But not for long, and neither a small call for a batch nor a batch for a small call."""
    pace = SealingPace()
    pace.sealed(NOW_US - since_us)
    due_us = pace.due_us(NOW_US, queued=queued, unapplied=0, blocks_in_flight=0, decoding=decoding)
    assert due_us == NOW_US + waits


def test_the_first_to_come_back_waits_for_the_others():
    """Else it would have a block for itself, and all others would wait for that."""
    pace = pace_after(64)
    pace.arrived(1)
    assert pace.due_us(NOW_US + 1, queued=1, unapplied=0, blocks_in_flight=0) == NOW_US + TOOK_US
    pace.arrived(64 - 1 - 64 // ENOUGH)
    assert pace.due_us(NOW_US + 2, queued=62, unapplied=0, blocks_in_flight=0) == NOW_US + 2


def test_a_few_who_were_answered_are_not_waited_for():
    """A second client is not held up for the first one."""
    pace = pace_after(MANY_WAITING - 2)
    assert pace.due_us(NOW_US + 1, queued=1, unapplied=0, blocks_in_flight=0) == NOW_US + 1


def test_nobody_is_waited_for_longer_than_a_block_takes():
    """Nor for very long where it took long."""
    pace = pace_after(100)
    later_us = NOW_US + TOOK_US
    assert pace.due_us(later_us, queued=1, unapplied=0, blocks_in_flight=0) == later_us
    pace = pace_after(100, took_us=2 * GATHER_US)
    assert pace.due_us(NOW_US, queued=1, unapplied=0, blocks_in_flight=0) == NOW_US + GATHER_US


def test_absent_clients_are_not_waited_for_twice():
    """What was due before counts no longer once its time is over."""
    pace = pace_after(100)
    later_us = NOW_US + TOOK_US
    pace.answered(1, later_us)
    pace.arrived(1)
    assert pace.due_us(later_us, queued=MANY_WAITING, unapplied=0, blocks_in_flight=0) == later_us


def test_answers_that_follow_each_other_are_waited_for_together():
    """Two blocks answered one after the other are waited for together."""
    pace = pace_after(50)
    pace.answered(50, NOW_US + 100)
    pace.arrived(50)
    due_us = pace.due_us(NOW_US + 200, queued=50, unapplied=0, blocks_in_flight=0)
    assert due_us == NOW_US + 100 + TOOK_US + 100


def test_nobody_waits_for_those_who_sent_batches():
    """A client beside an import would wait for the importer's next batch."""
    pace = pace_after(LARGE_BATCH + 1)
    assert pace.due_us(NOW_US, queued=1, unapplied=0, blocks_in_flight=0) == NOW_US


def waits_of(pace, blocks, *, come_back):
    """For which of so many blocks the first client to come had to wait; some of 64 come again."""
    waits = []
    now_us = NOW_US
    for _ in range(blocks):
        pace.answered(64, now_us)
        pace.arrived(1)
        due_us = pace.due_us(now_us, queued=1, unapplied=0, blocks_in_flight=0)
        waits.append(due_us > now_us)
        pace.arrived(come_back - 1)
        pace.sealed(due_us)
        now_us = due_us + TOOK_US
    return waits


def test_clients_who_do_not_come_back_are_waited_for_ever_more_rarely():
    """They have other work, or are too far away; whoever comes back is waited for each time."""
    pace = pace_after(0)
    waits = waits_of(pace, 1000, come_back=20)
    assert waits[:8] == [True, False, True, False, False, False, True, False]
    assert sum(waits) < 1000 / MOST_SKIPPED + 8
    waits = waits_of(pace, MOST_SKIPPED + 10, come_back=60)
    assert all(waits[MOST_SKIPPED:])
