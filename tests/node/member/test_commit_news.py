"""What news of a commit is held back, for whom, and what it goes with."""

import pytest

from bitnexus.consensus.leadership import NO_REPLY
from bitnexus.consensus.messages import Append, Forward, Heartbeat, ReadRequest
from bitnexus.node.member.commit_news import EAGER_US, CommitNews
from tests.node.member.test_loop_timer import Sleeper

ANNE, BERT = b"a" * 32, b"b" * 32
APPEND = Append(1, 6, 1, bytes(32), 7, ())


def news(index, *, contact_round=NO_REPLY, fetch_through=0):
    """That the blocks through `index` are committed."""
    return Heartbeat(1, index, contact_round, fetch_through)


class Desk:
    """Holds news back, and hears what is let go in the end."""

    def __init__(self):
        self.told = []
        self.loop = Sleeper()
        self.news = CommitNews(lambda *sent: self.told.append(sent), self.loop)

    def wait(self):
        """Fire the timer, if one is set, and return what was sent."""
        if self.loop.handles:
            self.loop.sleep()
        return self.told


def test_news_wait_a_moment_for_more():
    """Only the latest is told, to each follower."""
    desk = Desk()
    assert desk.news.holds(ANNE, news(6), 0)
    assert desk.news.holds(ANNE, news(7), 0)
    assert desk.news.holds(BERT, news(7), 0)
    assert [(ANNE, news(7)), (BERT, news(7))] == desk.wait()


def test_an_append_tells_the_same():
    """So does a heartbeat that is due; each to the one that it goes to."""
    desk = Desk()
    assert desk.news.holds(ANNE, news(7), 0)
    assert not desk.news.holds(ANNE, APPEND, 0)
    assert desk.news.holds(BERT, news(7), 0)
    assert not desk.news.holds(BERT, news(7, contact_round=3), 0)
    assert desk.news._timer is None, "it would wake the loop for nothing"
    assert [] == desk.wait()


def test_an_append_to_one_follower_leaves_the_news_for_the_other():
    desk = Desk()
    assert desk.news.holds(ANNE, news(7), 0)
    assert desk.news.holds(BERT, news(7), 0)
    assert not desk.news.holds(ANNE, APPEND, 0)
    assert [(BERT, news(7))] == desk.wait()


@pytest.mark.parametrize("asking", [Forward(1, (b"",)), ReadRequest(1, 1)])
def test_follower_with_waiting_clients_is_told_at_once(asking):
    """It forwarded for them, or asked for a read; others still wait."""
    desk = Desk()
    desk.news.received(ANNE, asking, 0)
    desk.news.received(BERT, news(1), 0)
    assert not desk.news.holds(ANNE, news(7), 0)
    assert desk.news.holds(BERT, news(7), 0)
    assert desk.news.holds(ANNE, news(8), EAGER_US)


@pytest.mark.parametrize("urgent", [news(7, contact_round=1), news(7, fetch_through=5)])
def test_heartbeat_with_more_than_a_commit_leaves_at_once(urgent):
    """A contact that is to be echoed, and whom to fetch from."""
    assert not Desk().news.holds(ANNE, urgent, 0)


def test_stopped_member_sends_no_news():
    """Its sockets may be closed by then."""
    desk = Desk()
    assert desk.news.holds(ANNE, news(7), 0)
    desk.news.close()
    assert [] == desk.wait()
