"""Commit notifications: which are delayed, for which followers, and what they piggyback on."""

import pytest

from bitnexus.consensus.leadership import NO_REPLY
from bitnexus.consensus.messages import Append, Forward, Heartbeat, ReadRequest
from bitnexus.node.member.commit_news import EAGER_US, CommitNews
from tests.node.member.test_loop_timer import ManualTimer

ANNE, BERT = b"a" * 32, b"b" * 32
APPEND = Append(1, 6, 1, bytes(32), 7, ())


def news(index, *, contact_round=NO_REPLY, fetch_through=0):
    """Return a notification that the blocks through `index` are committed."""
    return Heartbeat(1, index, contact_round, fetch_through)


class Notifier:
    """Delays commit notifications, and records those that are sent."""

    def __init__(self):
        self.told = []
        self.loop = ManualTimer()
        self.news = CommitNews(lambda *sent: self.told.append(sent), self.loop)

    def wait(self):
        """Fire the timer, if one is set, and return what was sent."""
        if self.loop.handles:
            self.loop.sleep()
        return self.told


def test_notifications_are_delayed_and_only_the_latest_is_sent():
    desk = Notifier()
    assert desk.news.holds(ANNE, news(6), 0)
    assert desk.news.holds(ANNE, news(7), 0)
    assert desk.news.holds(BERT, news(7), 0)
    assert [(ANNE, news(7)), (BERT, news(7))] == desk.wait()


def test_append_replaces_the_pending_notification():
    """A due heartbeat does the same, for its recipient only."""
    desk = Notifier()
    assert desk.news.holds(ANNE, news(7), 0)
    assert not desk.news.holds(ANNE, APPEND, 0)
    assert desk.news.holds(BERT, news(7), 0)
    assert not desk.news.holds(BERT, news(7, contact_round=3), 0)
    assert desk.news._timer is None, "it would wake the loop for nothing"
    assert [] == desk.wait()


def test_append_to_one_follower_keeps_the_notification_for_the_other():
    desk = Notifier()
    assert desk.news.holds(ANNE, news(7), 0)
    assert desk.news.holds(BERT, news(7), 0)
    assert not desk.news.holds(ANNE, APPEND, 0)
    assert [(BERT, news(7))] == desk.wait()


@pytest.mark.parametrize("asking", [Forward(1, (b"",)), ReadRequest(1, 1)])
def test_follower_with_waiting_clients_is_notified_immediately(asking):
    """That follower forwarded a transaction or requested a read, and the others still wait."""
    desk = Notifier()
    desk.news.received(ANNE, asking, 0)
    desk.news.received(BERT, news(1), 0)
    assert not desk.news.holds(ANNE, news(7), 0)
    assert desk.news.holds(BERT, news(7), 0)
    assert desk.news.holds(ANNE, news(8), EAGER_US)


@pytest.mark.parametrize("urgent", [news(7, contact_round=1), news(7, fetch_through=5)])
def test_heartbeat_with_more_than_a_commit_is_sent_immediately(urgent):
    """It may carry a contact round to echo, or an index to fetch through."""
    assert not Notifier().news.holds(ANNE, urgent, 0)


def test_stopped_member_sends_no_notification():
    """Its sockets may already be closed."""
    desk = Notifier()
    assert desk.news.holds(ANNE, news(7), 0)
    desk.news.close()
    assert [] == desk.wait()
