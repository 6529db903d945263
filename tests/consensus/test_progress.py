"""The leader's state for one follower: probing, the window, acknowledgements and losses."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bitnexus.consensus.progress import (
    MAX_INFLIGHT_BLOCKS,
    MAX_INFLIGHT_BYTES,
    MAX_TIMEOUT_US,
    Progress,
)

NOW_US = 0
ANSWER_TIMEOUT_US = 100


def replicating(*, match_index=10):
    """A follower that is known to hold everything through `match_index`."""
    progress = Progress(next_index=match_index + 1, last_contact_us=0)
    progress.sent(last_index=match_index, blocks=0, size_bytes=0, now_us=0)
    progress.acknowledged(match_index, NOW_US)
    return progress


def send(progress, *, blocks=1, size_bytes=100, now_us=0):
    """Sends one append with the next blocks."""
    last_index = progress.next_index + blocks - 1
    progress.sent(last_index=last_index, blocks=blocks, size_bytes=size_bytes, now_us=now_us)


def needs_retransmit(progress, *, last, saved, now_us):
    """Whether a heartbeat reply with these numbers shows a loss."""
    return progress.needs_retransmit(
        follower_last=last, follower_saved=saved, now_us=now_us, timeout_us=ANSWER_TIMEOUT_US
    )


def test_probe_is_sent_one_at_a_time():
    """Nothing else is sent until the probe is answered, and the next index does not move."""
    progress = Progress(next_index=5, last_contact_us=0)
    assert progress.has_room
    progress.sent(last_index=9, blocks=5, size_bytes=500, now_us=7)
    assert (5, False, 7) == (progress.next_index, progress.has_room, progress.probe_sent_us)


@pytest.mark.parametrize(("match", "probing"), [(3, True), (4, False), (9, False)])
def test_probe_is_answered_by_a_match_at_its_place(match, *, probing):
    """An acknowledgement below the probe's index is stale."""
    progress = Progress(next_index=5, last_contact_us=0)
    progress.sent(last_index=9, blocks=5, size_bytes=500, now_us=0)
    progress.match_index = 3
    progress.acknowledged(match, NOW_US)
    assert probing == progress.probing
    assert progress.next_index == max(5, match + 1)


def test_window_counts_blocks_and_bytes():
    """The window is full at 16 blocks or 8 MiB."""
    progress = replicating()
    send(progress, blocks=MAX_INFLIGHT_BLOCKS - 1)
    assert (True, 1) == (progress.has_room, progress.available_blocks)
    send(progress)
    assert (False, 0) == (progress.has_room, progress.available_blocks)
    progress = replicating()
    send(progress, size_bytes=MAX_INFLIGHT_BYTES - 1)
    assert progress.has_room
    send(progress, size_bytes=1)
    assert not progress.has_room


def test_acknowledgement_is_cumulative():
    """An acknowledgement covers exactly the appends that end at or before its index."""
    progress = replicating()
    for blocks in (1, 2, 3):
        send(progress, blocks=blocks)
    progress.acknowledged(14, NOW_US)
    assert (14, 17, 3, 100) == (
        progress.match_index,
        progress.next_index,
        progress.inflight_blocks,
        progress.inflight_bytes,
    )
    progress.acknowledged(12, NOW_US)
    assert progress.match_index == 14
    progress.acknowledged(16, NOW_US)
    assert (0, 0) == (progress.inflight_blocks, progress.inflight_bytes)


def test_match_beyond_the_next_index_moves_it():
    """Acknowledgements of appends sent before a new probe still count."""
    progress = replicating()
    for _ in range(3):
        send(progress)
    progress.probe_from(11)
    progress.acknowledged(13, NOW_US)
    assert (14, False) == (progress.next_index, progress.probing)


def test_appends_are_contiguous():
    with pytest.raises(AssertionError, match="contiguous"):
        replicating().sent(last_index=13, blocks=1, size_bytes=1, now_us=0)


def test_rejection_starts_a_probe():
    """The appends in flight are discarded."""
    progress = replicating()
    send(progress, blocks=4)
    progress.rejected(previous_index=14, retry_from=12)
    assert (True, 12, 0, 0) == (
        progress.probing,
        progress.next_index,
        progress.inflight_blocks,
        progress.inflight_bytes,
    )
    assert progress.has_room


@pytest.mark.parametrize("previous", [9, 10])
def test_rejection_within_the_match_index_is_stale(previous):
    """A follower that is known to hold a block cannot lack it."""
    progress = replicating()
    progress.rejected(previous_index=previous, retry_from=1)
    assert not progress.probing


@pytest.mark.parametrize("previous", [3, 5])
def test_rejection_of_another_probe_is_out_of_date(previous):
    """Only a rejection of the outstanding probe counts."""
    progress = Progress(next_index=5, last_contact_us=0)
    progress.sent(last_index=4, blocks=0, size_bytes=0, now_us=0)
    progress.rejected(previous_index=previous, retry_from=1)
    assert (5, False) == (progress.next_index, progress.has_room)
    progress.rejected(previous_index=4, retry_from=2)
    assert (2, True) == (progress.next_index, progress.has_room)


def test_probe_never_goes_below_the_match_index():
    """The follower's hint cannot move the probe below the match index."""
    progress = replicating()
    send(progress, blocks=4)
    progress.rejected(previous_index=14, retry_from=3)
    assert progress.next_index == 11
    with pytest.raises(AssertionError, match="never sent again"):
        progress.probe_from(10)


def test_probe_is_lost_after_a_while():
    """A probe counts as lost only if it was sent and its timeout has passed."""
    progress = Progress(next_index=5, last_contact_us=0)
    assert not needs_retransmit(progress, last=0, saved=0, now_us=1_000)
    progress.sent(last_index=4, blocks=0, size_bytes=0, now_us=1_000)
    assert not needs_retransmit(progress, last=0, saved=0, now_us=1_000 + ANSWER_TIMEOUT_US - 1)
    assert needs_retransmit(progress, last=99, saved=99, now_us=1_000 + ANSWER_TIMEOUT_US)


def test_lost_probe_is_repeated_at_its_place():
    """No match is known yet, so restarting from the match index would resend the whole chain."""
    progress = Progress(next_index=5_000, last_contact_us=0)
    progress.sent(last_index=4_999, blocks=0, size_bytes=0, now_us=0)
    progress.retry(timeout_us=ANSWER_TIMEOUT_US)
    assert (5_000, True, True) == (progress.next_index, progress.probing, progress.has_room)


def test_lost_append_is_resent_from_the_match_index():
    """The retry is one probe, which carries the first blocks."""
    progress = replicating()
    send(progress, blocks=4)
    progress.retry(timeout_us=ANSWER_TIMEOUT_US)
    assert (11, True, 0) == (progress.next_index, progress.probing, progress.inflight_blocks)


@pytest.mark.parametrize(
    ("last", "saved", "now_us", "lost"),
    [
        pytest.param(10, 10, ANSWER_TIMEOUT_US, True, id="the first append is missing"),
        pytest.param(10, 10, ANSWER_TIMEOUT_US - 1, False, id="but not for long enough"),
        pytest.param(12, 10, 50 + ANSWER_TIMEOUT_US, True, id="the second append is missing"),
        pytest.param(12, 10, 50 + ANSWER_TIMEOUT_US - 1, False, id="it left after the first"),
        pytest.param(14, 10, 10 * ANSWER_TIMEOUT_US, False, id="all is there and not saved"),
        pytest.param(
            14, 12, ANSWER_TIMEOUT_US, True, id="saved, but the acknowledgement is missing"
        ),
        pytest.param(14, 12, ANSWER_TIMEOUT_US - 1, False, id="which may still be on its way"),
        pytest.param(99, 99, ANSWER_TIMEOUT_US, True, id="a longer log of another leader"),
    ],
)
def test_lost_append_is_detected(last, saved, now_us, *, lost):
    """The oldest append is lost if the follower lacks it or should have acknowledged it."""
    progress = replicating()
    send(progress, blocks=2, now_us=0)
    send(progress, blocks=2, now_us=50)
    assert lost == needs_retransmit(progress, last=last, saved=saved, now_us=now_us)


def test_large_append_is_resent_only_after_an_empty_probe_is_rejected():
    progress = replicating()
    progress.sent(last_index=12, blocks=2, size_bytes=1 << 20, now_us=0)
    for _ in range(2):
        progress.retry(timeout_us=ANSWER_TIMEOUT_US)
        assert (13, 0) == (progress.next_index, progress.available_blocks)
        progress.sent(last_index=12, blocks=0, size_bytes=0, now_us=0)
    progress.rejected(previous_index=12, retry_from=11)
    assert (11, MAX_INFLIGHT_BLOCKS) == (progress.next_index, progress.available_blocks)


def test_nothing_in_flight_is_never_lost():
    assert not needs_retransmit(replicating(), last=0, saved=0, now_us=1_000_000)


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["send", "ack", "reject", "retry"]), st.integers(0, 40), st.booleans()
        ),
        max_size=40,
    )
)
def test_invariants_hold_in_any_order(events):
    """The match index stays below the next index, and the totals equal the appends in flight."""
    progress = Progress(next_index=20, last_contact_us=0)
    for event, number, flag in events:
        if event == "send" and progress.has_room:
            send(progress, blocks=min(1 + number % 3, progress.available_blocks))
        elif event == "ack":
            progress.acknowledged(number, NOW_US)
        elif event == "reject":
            progress.rejected(previous_index=progress.next_index - flag, retry_from=number)
        elif event == "retry":
            progress.retry(timeout_us=ANSWER_TIMEOUT_US)
        assert progress.match_index < progress.next_index
        assert progress.inflight_blocks == sum(append.blocks for append in progress.inflight)
        assert progress.inflight_bytes == sum(append.size_bytes for append in progress.inflight)
        assert progress.inflight_blocks <= MAX_INFLIGHT_BLOCKS
        assert not (progress.probing and progress.inflight)
        ends = [append.last_index for append in progress.inflight]
        assert ends == sorted(set(ends))
        assert not ends or ends[-1] == progress.next_index - 1


def test_timeout_follows_the_slowest_round_trip():
    """On a slow link, an append is not resent while it is still in transit."""
    progress = replicating()
    send(progress, now_us=0)
    progress.acknowledged(11, 10 * ANSWER_TIMEOUT_US)
    send(progress, now_us=10 * ANSWER_TIMEOUT_US)
    assert not needs_retransmit(progress, last=11, saved=11, now_us=29 * ANSWER_TIMEOUT_US)
    assert needs_retransmit(progress, last=11, saved=11, now_us=30 * ANSWER_TIMEOUT_US)


def test_timeout_doubles_with_each_loss_up_to_a_maximum():
    """A silent follower is neither flooded nor abandoned, and replies shorten the timeout."""
    progress = replicating()
    waits = []
    for _ in range(20):
        send(progress, now_us=0)
        wait_us = ANSWER_TIMEOUT_US
        while not needs_retransmit(progress, last=10, saved=10, now_us=wait_us):
            wait_us *= 2
        waits.append(wait_us)
        progress.retry(timeout_us=ANSWER_TIMEOUT_US)
    assert [ANSWER_TIMEOUT_US, 2 * ANSWER_TIMEOUT_US, 4 * ANSWER_TIMEOUT_US] == waits[:3]
    assert waits[-1] <= 2 * MAX_TIMEOUT_US
    progress.acknowledged(11, 0)
    for index in range(12, 120):
        send(progress, now_us=0)
        progress.acknowledged(index, 0)
    send(progress, now_us=0)
    assert needs_retransmit(progress, last=119, saved=119, now_us=2 * ANSWER_TIMEOUT_US)
