"""The buffer limit for large requests: order of waiters, each source's share, idle holders."""

from dataclasses import dataclass

import pytest

from bitnexus.node.limits.buffer_limits import (
    MIN_BYTES_PER_S,
    RATE_GRACE_S,
    ByteBudget,
    is_too_slow,
)
from bitnexus.node.limits.connection_limits import ConnectionLimit

X, Y = "192.0.2.1", "192.0.2.2"


class Stage:
    """A room of 100 bytes, and who was given some of it later than asked for."""

    def __init__(self, share_bytes=100):
        self.room = ByteBudget(100, share_bytes=share_bytes)
        self.given = []

    def hold(self, who, source, size_bytes, kept_bytes=0):
        """Ask for room, now or later."""
        return self.room.hold(
            who, source, size_bytes, lambda: self.given.append(who), kept_bytes=kept_bytes
        )


def test_room_is_given_in_the_order_of_asking():
    """Nobody overtakes; who needs less than it holds gives back; who leaves needs nothing."""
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
    """Its place goes to the next."""
    stage = Stage()
    stage.hold("a", X, 100)
    stage.hold("b", X, 50)
    stage.hold("c", X, 50)
    stage.room.leave("b")
    stage.room.leave("a")
    assert (50, ["c"]) == (stage.room.used_bytes, stage.given)


def test_a_source_that_has_its_share_keeps_no_other_waiting():
    """What it asks for beyond that waits for what it holds itself."""
    stage = Stage(share_bytes=60)
    assert stage.hold("a", X, 40)
    assert not stage.hold("b", X, 40)
    assert stage.hold("c", Y, 60)
    stage.room.leave("c")
    assert [] == stage.given
    stage.room.leave("a")
    assert ["b"] == stage.given


def test_holders_that_need_more_do_not_deadlock():
    """Whoever waits keeps what it uses and no more, so room is given until all had theirs."""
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
    """It overtakes nobody, and hears at once if there is room for what it asks now."""
    stage = Stage()
    stage.hold("a", X, 60)
    assert not stage.hold("b", X, 60)
    assert not stage.hold("c", X, 50)
    assert not stage.hold("c", X, 30)
    assert not stage.hold("b", X, 50)
    assert stage.hold("b", X, 40)
    stage.room.leave("a")
    assert (70, ["c"]) == (stage.room.used_bytes, stage.given)


def test_small_ones_of_a_source_do_not_overtake_its_large_one():
    """Or it would wait for as long as they come."""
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
    """Those behind it waited for it alone."""
    stage = Stage()
    stage.hold("a", X, 60)
    stage.hold("b", X, 10)
    assert not stage.hold("b", X, 50, kept_bytes=10)
    assert not stage.hold("c", X, 30)
    assert stage.hold("b", X, 10)
    assert (100, ["c"]) == (stage.room.used_bytes, stage.given)


def test_request_that_cannot_wait_is_answered_at_once():
    """It holds what it held, and may ask again."""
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
def test_a_least_rate_is_asked_for(received, seconds, expected):
    """After a while in which a connection may get going."""
    assert expected == is_too_slow(received, seconds)


@dataclass(eq=False)
class Client:
    """One connection from an address."""

    source: str
    is_idle: bool = True


class Admission:
    """A limit, and who has come."""

    def __init__(self, limit):
        self.admitted = ConnectionLimit(limit)

    def let_in(self, source, count, *, is_idle=True):
        """So many come one after the other; those who are let in."""
        clients = [Client(source, is_idle) for _ in range(count)]
        return [one for one in clients if self.admitted.take(one, source)]


def test_one_source_may_take_all_places_and_no_more():
    """Nobody who is there gives way to one of the same source; where one leaves there is room."""
    stage = Admission(10)
    first, *_ = clients = stage.let_in("proxy", 12)
    assert 10 == len(clients)
    assert [] == stage.admitted.evict_excess()
    for _ in range(2):
        stage.admitted.leave(first)
    assert 1 == len(stage.let_in("proxy", 2))


def test_largest_source_is_evicted_down_to_an_equal_share():
    """Each takes one; beyond its share a source is turned away, and so are those who had most."""
    stage = Admission(10)
    stage.let_in("few", 2)
    stage.let_in("many", 8)
    assert 3 == len(stage.let_in("new", 10))
    assert ["many"] * 3 == [one.source for one in stage.admitted.evict_excess()]
    assert [] == stage.let_in("many", 1)
    assert [] == stage.let_in("new", 1)
    assert 1 == len(stage.let_in("few", 9))
    assert ["many"] == [one.source for one in stage.admitted.evict_excess()]


def test_idle_connection_is_evicted_first():
    """Of a source with more than its share; nobody else does, were it the only one at rest."""
    stage = Admission(6)
    stage.let_in("many", 4, is_idle=False)
    (resting,) = stage.let_in("many", 1)
    stage.let_in("few", 1)
    assert 1 == len(stage.let_in("new", 1, is_idle=False))
    assert [resting] == stage.admitted.evict_excess()
    assert 1 == len(stage.let_in("new", 1, is_idle=False))
    assert ["many"] == [one.source for one in stage.admitted.evict_excess()]


def test_burst_of_connections_leaves_each_source_its_share():
    """They are not all taken from one."""
    stage = Admission(12)
    for source in ("one", "two"):
        stage.let_in(source, 6, is_idle=False)
    assert 4 == len(stage.let_in("new", 9, is_idle=False))
    assert ["one", "one", "two", "two"] == [one.source for one in stage.admitted.evict_excess()]


def test_more_sources_than_places_are_turned_away():
    """Each of those who are there has no more than its share."""
    stage = Admission(3)
    assert [1, 1, 1, 0] == [len(stage.let_in(source, 1)) for source in "abcd"]
