"""A lagging member fetches from responsive peers, and otherwise from the leader."""

from random import Random

import pytest

from bitnexus.consensus.messages import BlocksReply
from bitnexus.node.member.catchup import (
    ANSWER_TIMEOUT_US,
    FIRST_TIMEOUT_US,
    MAX_RANGE_BYTES,
    PROBE,
    PROBE_US,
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
    """Return the peers that a member without blocks asks for blocks at a given time."""
    requests = catch_up.requests(now_us=now_us, commit_index=0, leader=LEADER, peers=PEERS)
    return [target for target, request in requests if request != PROBE]


def test_leader_is_asked_if_no_other_peer_responds(catch_up):
    """The member must not alternate between two unresponsive peers forever."""
    now_us = 0
    while LEADER not in asked(catch_up, now_us):
        now_us += STEP_US
        assert now_us <= 2 * ANSWER_TIMEOUT_US


def sole(catch_up, now_us, commit_index=0):
    """Return the requests to the only peer."""
    requests = catch_up.requests(now_us=now_us, commit_index=commit_index, leader=None, peers={ONE})
    return [request for _, request in requests]


@pytest.mark.parametrize("is_sending", [False, True])
def test_silent_peer_receives_only_probes(catch_up, is_sending):
    """Its reply may be queued on a slow link, even if its heartbeats arrive."""
    sent = []
    for now_us in range(0, 100 * PROBE_US, STEP_US):
        if is_sending:
            catch_up.mark_alive(ONE)
        sent += sole(catch_up, now_us, commit_index=7)
    assert 8 == sent[0].first
    assert [PROBE] * 100 == sent[1:]


@pytest.mark.parametrize("outage_s", [2, 20, 200])
def test_peer_is_asked_as_soon_as_it_responds_to_a_probe(catch_up, outage_s):
    """Followers send each other nothing else, and only they can supply a leader's new address."""
    for now_us in range(0, outage_s * 1_000_000, STEP_US):
        sole(catch_up, now_us, commit_index=7)
    assert catch_up.wake_us(now_us) <= now_us + PROBE_US
    catch_up.arrived(ONE, BlocksReply(1, PROBE.first, 1_000, (b"block",)), now_us)
    assert [8] == [request.first for request in sole(catch_up, now_us, commit_index=7)]


def test_peer_is_asked_as_soon_as_its_late_reply_arrives(catch_up):
    sole(catch_up, 0, commit_index=7)
    assert [PROBE] == sole(catch_up, FIRST_TIMEOUT_US, commit_index=7)
    catch_up.arrived(ONE, BlocksReply(1, 8, 1_000, (b"block",)), ANSWER_TIMEOUT_US)
    assert 9 == sole(catch_up, ANSWER_TIMEOUT_US, commit_index=7)[0].first
    assert catch_up.wake_us(ANSWER_TIMEOUT_US) > 2 * ANSWER_TIMEOUT_US, "the timeouts grow"


def test_leader_is_preferred_to_a_follower_that_responds_only_to_probes(catch_up):
    catch_up.mark_alive(ONE)
    assert [ONE] == asked(catch_up, 0)
    assert [LEADER] == asked(catch_up, FIRST_TIMEOUT_US)
    catch_up.arrived(ONE, BlocksReply(1, PROBE.first, 0, ()), FIRST_TIMEOUT_US)
    catch_up.mark_alive(ONE)
    catch_up.unreachable(LEADER)
    assert [LEADER] == asked(catch_up, 10 * ANSWER_TIMEOUT_US)


def test_peer_is_asked_as_soon_as_it_reconnects(catch_up):
    (request,) = sole(catch_up, 0)
    assert [PROBE] == sole(catch_up, FIRST_TIMEOUT_US)
    catch_up.reachable(ONE)
    assert [request] == sole(catch_up, FIRST_TIMEOUT_US)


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


def test_wait_for_a_lost_request_extends_later_timeouts_only_once(catch_up):
    now_us = 5_000_000
    (request,) = sole(catch_up, 0)
    assert [PROBE] == sole(catch_up, FIRST_TIMEOUT_US)
    catch_up.reachable(ONE)
    assert [request] == sole(catch_up, now_us)
    assert catch_up.arrived(ONE, BlocksReply(1, 1, 1_000, (bytes(MAX_RANGE_BYTES),)), now_us)
    catch_up.take(0, 1)
    assert sole(catch_up, now_us)
    assert ANSWER_TIMEOUT_US + now_us == catch_up.wake_us(now_us) - now_us


@pytest.mark.parametrize("pause_s", [1, 3, 20, 600])
def test_small_reply_after_a_pause_at_most_doubles_later_timeouts(catch_up, pause_s):
    now_us = pause_s * 1_000_000
    assert sole(catch_up, 0)
    assert catch_up.arrived(ONE, BlocksReply(1, 1, 1_000, (b"block",)), now_us)
    assert sole(catch_up, now_us)
    assert catch_up.wake_us(now_us) - now_us == 2 * ANSWER_TIMEOUT_US
