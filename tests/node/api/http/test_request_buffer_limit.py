"""The buffer limit for large requests: order of waiters, each source's share, idle holders."""

from dataclasses import dataclass

import pytest

from bitnexus.node.system.limits.buffer_limits import (
    MIN_BYTES_PER_S,
    RATE_GRACE_S,
    ByteBudget,
    is_too_slow,
)
from bitnexus.node.system.limits.connection_limits import ConnectionLimit

X, Y = "192.0.2.1", "192.0.2.2"


class Stage:
    """A buffer limit of 100 bytes that records delayed grants."""

    def __init__(self, share_bytes=100):
        self.room = ByteBudget(100, share_bytes=share_bytes)
        self.given = []

    def hold(self, who, source, size_bytes, kept_bytes=0):
        """Request buffer space, waiting for it if necessary."""
        return self.room.hold(
            who, source, size_bytes, lambda: self.given.append(who), kept_bytes=kept_bytes
        )


def test_space_is_granted_in_request_order():
    """A holder releases space when it needs less or leaves."""
    stage = Stage()
    assert stage.hold("a", X, 60)
    assert not stage.hold("b", Y, 50)
    assert not stage.hold("c", X, 10)
    assert (60, []) == (stage.room.used_bytes, stage.given)
    assert stage.hold("a", X, 50)
    assert (100, ["b"]) == (stage.room.used_bytes, stage.given)
    stage.room.leave("a")
    assert (60, ["b", "c"]) == (stage.room.used_bytes, stage.given)
    stage.room.leave("b")
    stage.room.leave("c")
    assert 0 == stage.room.used_bytes


def test_departed_waiter_leaves_the_queue():
    stage = Stage()
    stage.hold("a", X, 100)
    stage.hold("b", X, 50)
    stage.hold("c", X, 50)
    stage.room.leave("b")
    stage.room.leave("a")
    assert (50, ["c"]) == (stage.room.used_bytes, stage.given)


def test_source_at_its_share_does_not_block_other_sources():
    """Its further requests wait only for the space that it holds itself."""
    stage = Stage(share_bytes=60)
    assert stage.hold("a", X, 40)
    assert not stage.hold("b", X, 40)
    assert stage.hold("c", Y, 60)
    stage.room.leave("c")
    assert [] == stage.given
    stage.room.leave("a")
    assert ["b"] == stage.given


def test_holders_that_need_more_do_not_deadlock():
    """A waiter keeps only the space that it uses, so every waiter is eventually served."""
    stage = Stage()
    assert stage.hold("a", X, 50)
    assert stage.hold("b", Y, 50)
    assert not stage.hold("c", X, 60)
    assert not stage.hold("a", X, 51, kept_bytes=10)
    assert (60, []) == (stage.room.used_bytes, stage.given)
    assert not stage.hold("b", Y, 51, kept_bytes=20)
    assert (90, ["c"]) == (stage.room.used_bytes, stage.given)
    stage.room.leave("c")
    assert (71, ["c", "a"]) == (stage.room.used_bytes, stage.given)
    stage.room.leave("a")
    assert (51, ["c", "a", "b"]) == (stage.room.used_bytes, stage.given)


def test_waiter_that_asks_again_keeps_its_place():
    """It overtakes no other waiter, and is served immediately if its new request fits."""
    stage = Stage()
    stage.hold("a", X, 60)
    assert not stage.hold("b", X, 60)
    assert not stage.hold("c", X, 50)
    assert not stage.hold("c", X, 30)
    assert not stage.hold("b", X, 50)
    assert stage.hold("b", X, 40)
    stage.room.leave("a")
    assert (70, ["c"]) == (stage.room.used_bytes, stage.given)


def test_small_requests_do_not_overtake_a_large_request_of_their_source():
    """Otherwise a stream of small requests would starve the large request."""
    stage = Stage(share_bytes=60)
    stage.hold("a", X, 30)
    stage.hold("b", X, 30)
    assert not stage.hold("c", X, 40)
    assert not stage.hold("d", X, 10)
    stage.room.leave("b")
    assert [] == stage.given
    stage.room.leave("a")
    assert ["c", "d"] == stage.given


def test_waiter_that_needs_no_more_unblocks_the_next():
    stage = Stage()
    stage.hold("a", X, 60)
    stage.hold("b", X, 10)
    assert not stage.hold("b", X, 50, kept_bytes=10)
    assert not stage.hold("c", X, 30)
    assert stage.hold("b", X, 10)
    assert (100, ["c"]) == (stage.room.used_bytes, stage.given)


def test_request_that_cannot_wait_is_answered_at_once():
    """It keeps the space that it holds, and may retry."""
    room = ByteBudget(100, share_bytes=60)
    assert room.take("a", X, 50)
    assert not room.take("a", X, 61)
    assert not room.take("b", X, 11)
    assert room.take("b", Y, 50)
    assert not room.take("c", Y, 1)
    assert 100 == room.used_bytes
    room.leave("a")
    assert room.take("c", X, 50)


@pytest.mark.parametrize(
    ("received", "seconds", "expected"),
    [
        (0, RATE_GRACE_S, False),
        (0, RATE_GRACE_S + 0.1, True),
        (MIN_BYTES_PER_S, RATE_GRACE_S + 1, False),
        (MIN_BYTES_PER_S, RATE_GRACE_S + 1.1, True),
    ],
)
def test_minimum_rate_applies_after_a_grace_period(received, seconds, expected):
    assert expected == is_too_slow(received, seconds)


@dataclass(eq=False)
class Client:
    source: str
    is_idle: bool = True


class Admission:
    """A connection limit and its clients."""

    def __init__(self, limit):
        self.admitted = ConnectionLimit(limit)

    def connect(self, source, count, *, is_idle=True):
        """Connect clients sequentially, and return the admitted clients."""
        clients = [Client(source, is_idle) for _ in range(count)]
        return [one for one in clients if self.admitted.take(one, source)]


def test_one_source_may_use_all_slots_but_no_more():
    """A new connection never evicts a connection of the same source."""
    stage = Admission(10)
    first, *_ = clients = stage.connect("proxy", 12)
    assert 10 == len(clients)
    assert [] == stage.admitted.evict_excess()
    for _ in range(2):
        stage.admitted.leave(first)
    assert 1 == len(stage.connect("proxy", 2))


def test_largest_source_is_evicted_down_to_an_equal_share():
    """Each new connection evicts one connection, and a source above its share is refused."""
    stage = Admission(10)
    stage.connect("few", 2)
    stage.connect("many", 8)
    assert 3 == len(stage.connect("new", 10))
    assert ["many"] * 3 == [one.source for one in stage.admitted.evict_excess()]
    assert [] == stage.connect("many", 1)
    assert [] == stage.connect("new", 1)
    assert 1 == len(stage.connect("few", 9))
    assert ["many"] == [one.source for one in stage.admitted.evict_excess()]


def test_idle_connection_is_evicted_first():
    """Only a source above its share loses a connection, even if another source has an idle one."""
    stage = Admission(6)
    stage.connect("many", 4, is_idle=False)
    (resting,) = stage.connect("many", 1)
    stage.connect("few", 1)
    assert 1 == len(stage.connect("new", 1, is_idle=False))
    assert [resting] == stage.admitted.evict_excess()
    assert 1 == len(stage.connect("new", 1, is_idle=False))
    assert ["many"] == [one.source for one in stage.admitted.evict_excess()]


def test_burst_of_connections_leaves_each_source_its_share():
    stage = Admission(12)
    for source in ("one", "two"):
        stage.connect(source, 6, is_idle=False)
    assert 4 == len(stage.connect("new", 9, is_idle=False))
    assert ["one", "one", "two", "two"] == [one.source for one in stage.admitted.evict_excess()]


def test_sources_beyond_the_number_of_slots_are_refused():
    """No connected source is above its share, so nothing can be evicted."""
    stage = Admission(3)
    assert [1, 1, 1, 0] == [len(stage.connect(source, 1)) for source in "abcd"]
