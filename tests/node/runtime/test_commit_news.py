"""What news of a commit is held back, for whom, and what it goes with."""

import asyncio

import pytest

from bitnexus.consensus.leadership import NO_REPLY
from bitnexus.consensus.messages import Append, Forward, Heartbeat, ReadRequest
from bitnexus.node.runtime.commit_news import HOLD_S, CommitNews

pytestmark = pytest.mark.asyncio

ANNE, BERT = b"a" * 32, b"b" * 32
APPEND = Append(1, 6, 1, bytes(32), 7, ())


def news(index, *, contact_round=NO_REPLY, fetch_through=0):
    """That the blocks through `index` are committed."""
    return Heartbeat(1, index, contact_round, fetch_through)


class Desk:
    """Holds news back, and hears what is let go in the end."""

    def __init__(self):
        self.told = []
        self.news = CommitNews(lambda target, message: self.told.append((target, message)))

    async def wait(self):
        """What was told after all, when the time of whatever is held now is over."""
        over = asyncio.Event()
        asyncio.get_running_loop().call_later(3 * HOLD_S, over.set)
        await over.wait()
        return self.told


async def test_news_wait_a_moment_for_more():
    """Only the latest is told, to each follower."""
    desk = Desk()
    assert desk.news.holds(ANNE, news(6))
    assert desk.news.holds(ANNE, news(7))
    assert desk.news.holds(BERT, news(7))
    assert [(ANNE, news(7)), (BERT, news(7))] == await desk.wait()


async def test_an_append_tells_the_same():
    """So does a heartbeat that is due; each to the one that it goes to."""
    desk = Desk()
    assert desk.news.holds(ANNE, news(7))
    assert not desk.news.holds(ANNE, APPEND)
    assert desk.news.holds(BERT, news(7))
    assert not desk.news.holds(BERT, news(7, contact_round=3))
    assert desk.news._timer is None, "it would wake the loop for nothing"
    assert [] == await desk.wait()


async def test_an_append_to_one_follower_leaves_the_news_for_the_other():
    desk = Desk()
    assert desk.news.holds(ANNE, news(7))
    assert desk.news.holds(BERT, news(7))
    assert not desk.news.holds(ANNE, APPEND)
    assert [(BERT, news(7))] == await desk.wait()


@pytest.mark.parametrize("asking", [Forward(1, (b"",)), ReadRequest(1, 1)])
async def test_follower_with_waiting_clients_is_told_at_once(asking):
    """It forwarded for them, or asked for a read; others still wait."""
    desk = Desk()
    desk.news.received(ANNE, asking)
    desk.news.received(BERT, news(1))
    assert not desk.news.holds(ANNE, news(7))
    assert desk.news.holds(BERT, news(7))


@pytest.mark.parametrize("urgent", [news(7, contact_round=1), news(7, fetch_through=5)])
async def test_heartbeat_with_more_than_a_commit_leaves_at_once(urgent):
    """A contact that is to be echoed, and whom to fetch from."""
    assert not Desk().news.holds(ANNE, urgent)


async def test_stopped_member_sends_no_news():
    """Its sockets may be closed by then."""
    desk = Desk()
    assert desk.news.holds(ANNE, news(7))
    desk.news.close()
    assert [] == await desk.wait()
