"""Deadlines expire each item on time with one timer, and release finished items."""

import asyncio
from unittest.mock import Mock

import pytest

from bitnexus.node.system.aio.deadlines import GRAIN_S, Deadlines


class Loop:
    """A manual clock and its pending timers."""

    def __init__(self):
        self.now_s = 100.0
        self.timers = []
        self.wakes = 0

    def time(self):
        return self.now_s

    def call_at(self, when_s, *call):
        timer = (when_s, *call)
        self.timers.append(timer)
        return Mock(cancel=lambda: self.timers.remove(timer))

    def pass_time(self, seconds):
        self.now_s += seconds
        while self.timers and self.timers[0][0] <= self.now_s:
            _, function, *arguments = self.timers.pop(0)
            self.wakes += 1
            function(*arguments)
        assert len(self.timers) <= 1


@pytest.fixture
def loop(monkeypatch):
    made = Loop()
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: made)
    return made


def test_items_end_in_the_order_of_their_deadlines(loop):
    ended = []
    deadlines = Deadlines(ended.append)
    for timeout_s in (5, 1, 3, 2, 4):
        deadlines.add(timeout_s, timeout_s)
    deadlines.discard(2)
    for seconds, expected in ((0.999, []), (0.1, [1]), (1.9, [1]), (1.1, [1, 3, 4])):
        loop.pass_time(seconds)
        assert expected == ended
    loop.pass_time(1)
    assert ([1, 3, 4, 5], []) == (ended, loop.timers)


def test_item_discarded_by_the_expiry_of_another_item_does_not_expire(loop):
    ended = []
    deadlines = Deadlines(lambda item: (ended.append(item), deadlines.discard(2)))
    for timeout_s in (1, 2, 3):
        deadlines.add(timeout_s, timeout_s)
    loop.pass_time(5)
    assert [1, 3] == ended


def test_items_that_finish_early_wake_the_loop_once_per_timeout(loop):
    deadlines = Deadlines(pytest.fail)
    for item in range(2_500):
        deadlines.add(item, 10)
        loop.pass_time(GRAIN_S)
        deadlines.discard(item)
    assert loop.wakes == 2
    assert ([], {}) == (list(deadlines), deadlines._due)
