"""A lagging member fetches from responsive peers, and otherwise from the leader."""

import itertools
from random import Random

import pytest

from bitnexus.consensus.messages import BlocksReply
from bitnexus.node.member.catchup import (
    ANSWER_TIMEOUT_US,
    FIRST_TIMEOUT_US,
    MAX_RANGE_BYTES,
    TIMEOUT_BACKOFF_US,
    CatchUp,
)

LEADER, ONE, TWO = (bytes([number]) * 32 for number in (9, 1, 2))
PEERS = {LEADER, ONE, TWO}
STEP_US = 100_000


@pytest.fixture
def catch_up():
    """The catch-up state of a member that lacks a thousand blocks."""
    catch_up = CatchUp(election_max_us=600_000, random=Random(1))
    catch_up.target_index = 1_000
    return catch_up


def asked(catch_up, now_us):
    """Return the peers that a member without blocks asks at a given time."""
    requests = catch_up.requests(now_us=now_us, commit_index=0, leader=LEADER, peers=PEERS)
    return [target for target, _ in requests]


def test_leader_is_asked_if_no_other_peer_responds(catch_up):
    """The member must not alternate between two unresponsive peers forever."""
    now_us = 0
    while LEADER not in asked(catch_up, now_us):
        now_us += STEP_US
        assert now_us <= 2 * ANSWER_TIMEOUT_US


def test_requests_to_a_silent_peer_back_off(catch_up):
    """The delay doubles each time, and a response resets it."""
    asked_at = [
        now_us
        for now_us in range(0, 60 * ANSWER_TIMEOUT_US, STEP_US)
        for target, _ in catch_up.requests(now_us=now_us, commit_index=0, leader=None, peers={ONE})
        if target == ONE
    ]
    pauses = [later - earlier - FIRST_TIMEOUT_US for earlier, later in itertools.pairwise(asked_at)]
    assert [TIMEOUT_BACKOFF_US << times for times in range(len(pauses))] == pauses
    assert len(pauses) >= 3


def test_response_resets_the_backoff(catch_up):
    now_us = 0
    for _ in range(2):
        assert [ONE] == sole(catch_up, now_us)
        now_us += ANSWER_TIMEOUT_US
        assert [] == sole(catch_up, now_us)
        now_us += TIMEOUT_BACKOFF_US
        assert [ONE] == sole(catch_up, now_us)
        reply = BlocksReply(1, first=1, commit_index=1_000, blocks=(b"block",))
        assert catch_up.arrived(ONE, reply, now_us)
        catch_up.take(0, 1)


def sole(catch_up, now_us):
    """Return the only peer that is asked."""
    requests = catch_up.requests(now_us=now_us, commit_index=0, leader=None, peers={ONE})
    return [target for target, _ in requests][:1]


def test_connected_peer_is_asked_first(catch_up):
    catch_up.mark_alive(TWO)
    catch_up.mark_alive(LEADER)
    assert [TWO] == asked(catch_up, 0)


def test_request_on_a_broken_connection_goes_to_another_peer(catch_up):
    """The request is reassigned immediately, without waiting for its timeout."""
    catch_up.mark_alive(ONE)
    catch_up.mark_alive(LEADER)
    assert [ONE] == asked(catch_up, 0)
    assert [] == asked(catch_up, 1)
    catch_up.unreachable(ONE)
    assert [LEADER] == asked(catch_up, 2)


def test_late_responses_are_accepted(catch_up):
    """Over a slow link every response is late, so the node would otherwise never get a block."""
    ((target, request),) = catch_up.requests(now_us=0, commit_index=0, leader=None, peers={ONE})
    catch_up.requests(now_us=FIRST_TIMEOUT_US, commit_index=0, leader=None, peers={ONE})
    reply = BlocksReply(1, first=1, commit_index=1_000, blocks=(b"block",) * request.through)
    assert catch_up.arrived(target, reply, FIRST_TIMEOUT_US + 1)
    assert not catch_up.arrived(target, reply, FIRST_TIMEOUT_US + 2), "once"
    taken = catch_up.take(0, 1 << 20)
    assert request.through == taken.last_index


def test_all_ranges_from_the_sender_of_a_bad_block_are_discarded(catch_up):
    """Buffered later ranges must not prevent the request for the next block."""
    commit_index = 0
    for now_us in range(0, 40, 10):
        peers = {ONE}
        for target, request in catch_up.requests(
            now_us=now_us, commit_index=commit_index, leader=None, peers=peers
        ):
            count = request.through - request.first + 1
            blocks = (b"block",) * count
            catch_up.arrived(target, BlocksReply(1, request.first, 1_000, blocks), now_us)
        if commit_index == 0:
            taken = catch_up.take(0, 1 << 20)
            commit_index = taken.last_index
    slice_ = catch_up.take(commit_index, 1)
    catch_up.back_off(slice_.source, 50)
    requests = catch_up.requests(now_us=50, commit_index=commit_index, leader=None, peers={TWO})
    assert commit_index + 1 in {request.first for _, request in requests}


def test_requests_back_off_from_a_peer_that_sends_but_does_not_respond(catch_up):
    """The peer may have moved, so that messages pass in only one direction.

    Silent peers are asked in the meantime.
    """
    seen = []
    for now_us in range(0, 4 * ANSWER_TIMEOUT_US, STEP_US):
        catch_up.mark_alive(ONE)
        seen += [
            target
            for target, _ in catch_up.requests(
                now_us=now_us, commit_index=0, leader=None, peers={ONE, TWO}
            )
        ]
    assert ONE == seen[0]
    assert TWO in seen[:2]
    assert seen.count(ONE) <= 4


def test_peer_that_sends_but_does_not_respond_is_retried_soon(catch_up):
    """Only the outbound path may have been down, for any length of time."""
    asked_at = []
    for now_us in range(0, 30 * ANSWER_TIMEOUT_US, STEP_US):
        catch_up.mark_alive(ONE)
        asked_at += [now_us] * len(sole(catch_up, now_us))
    pauses = [later - earlier for earlier, later in itertools.pairwise(asked_at)]
    assert FIRST_TIMEOUT_US + TIMEOUT_BACKOFF_US == max(pauses)


def test_late_response_proves_that_a_peer_is_reachable(catch_up):
    """Other messages from that peer then count as signs of life again."""
    catch_up.mark_alive(ONE)
    assert [ONE] == sole(catch_up, 0)
    assert [] == sole(catch_up, ANSWER_TIMEOUT_US)
    catch_up.mark_alive(ONE)
    assert [] == sole(catch_up, ANSWER_TIMEOUT_US)
    assert catch_up.arrived(ONE, BlocksReply(1, 1, 1_000, (b"block",)), ANSWER_TIMEOUT_US)
    assert [ONE] == sole(catch_up, ANSWER_TIMEOUT_US)


def test_reconnection_ends_the_backoff(catch_up):
    now_us = 0
    for now_us in range(0, 30 * ANSWER_TIMEOUT_US, STEP_US):
        catch_up.mark_alive(ONE)
        catch_up.requests(now_us=now_us, commit_index=0, leader=None, peers={ONE})
    catch_up.reachable(ONE)
    assert [ONE] == sole(catch_up, now_us + ANSWER_TIMEOUT_US)


@pytest.mark.parametrize("outage_s", [10, 20, 200])
def test_peer_is_asked_as_soon_as_it_returns_from_a_partition(catch_up, outage_s):
    """The connection survives, and the peer still counts as alive at the first timeout."""
    catch_up.mark_alive(ONE)
    for now_us in range(0, outage_s * 1_000_000, STEP_US):
        sole(catch_up, now_us)
    catch_up.mark_alive(ONE)
    assert [ONE] == sole(catch_up, now_us)


def test_silent_followers_are_retried_soon_if_the_leader_has_moved(catch_up):
    """Only they can supply the leader's new address, and a follower sends no sign of life."""
    last_us = dict.fromkeys(PEERS, 0)
    for now_us in range(0, 100 * ANSWER_TIMEOUT_US, STEP_US):
        catch_up.mark_alive(LEADER)
        last_us |= dict.fromkeys(asked(catch_up, now_us), now_us)
        assert now_us - min(last_us.values()) <= 2 * FIRST_TIMEOUT_US + TIMEOUT_BACKOFF_US


@pytest.mark.parametrize("seed", range(20))
def test_sending_peer_is_retried_soon_after_any_outages(catch_up, seed):
    random, now_us = Random(seed), 0
    for is_sending in (True, False) * 10:
        since_us = now_us
        for _ in range(random.choice((1, 10, 100, 500))):
            now_us += STEP_US
            if is_sending:
                catch_up.mark_alive(ONE)
                assert now_us - since_us <= FIRST_TIMEOUT_US + TIMEOUT_BACKOFF_US
            if sole(catch_up, now_us):
                since_us = now_us


def test_wait_for_a_lost_request_extends_later_timeouts_only_once(catch_up):
    now_us = FIRST_TIMEOUT_US + TIMEOUT_BACKOFF_US
    assert [[ONE], [], [ONE]] == [sole(catch_up, at) for at in (0, FIRST_TIMEOUT_US, now_us)]
    assert catch_up.arrived(ONE, BlocksReply(1, 1, 1_000, (bytes(MAX_RANGE_BYTES),)), now_us)
    catch_up.take(0, 1)
    assert [ONE] == sole(catch_up, now_us)
    assert ANSWER_TIMEOUT_US + now_us == catch_up.wake_us(now_us) - now_us
