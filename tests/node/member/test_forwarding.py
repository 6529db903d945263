"""A follower packs pending transactions into bounded, numbered messages."""

from itertools import count

import pytest

from bitnexus.node.member import forwarding
from bitnexus.node.member.forwarding import FORWARDS_PER_PUMP, Forwarding
from bitnexus.node.member.pending_submissions import PendingSubmissions, Submission
from bitnexus.node.member.resends import RESEND_US, Resends
from bitnexus.node.protocol.outcomes import Wait
from tests.node.replica_network import transaction

RECORD_BYTES = len(transaction(1))


class Follower:
    def __init__(self):
        self.pending = PendingSubmissions()
        self.envelopes = []
        self.route = Forwarding(
            b"leader", self.pending, numbers=count(), send=self.envelopes.append
        )

    def submit(self, *numbers, author=""):
        raws = list(map(transaction, numbers))
        submission = Submission(raws, wait=Wait.COMMITTED, author=author)
        assert self.route.send_new(dict(zip(submission.ids, raws, strict=True)), {})
        self.pending.add_whole([submission], sum(map(len, raws)), is_queued=False)
        return submission

    @property
    def sizes(self):
        return [len(envelope.message.transactions) for envelope in self.envelopes]


@pytest.fixture
def follower():
    return Follower()


@pytest.mark.parametrize(
    ("limit", "value"), [("FORWARD_TRANSACTIONS", 2), ("FORWARD_BYTES", 2 * RECORD_BYTES)]
)
def test_message_is_filled_to_its_limit(follower, monkeypatch, limit, value):
    monkeypatch.setattr(forwarding, limit, value)
    follower.submit(1, 2, 3, 4, 5)
    assert not follower.route.flush()
    assert [2, 2, 1] == follower.sizes


def test_pump_sends_a_limited_number_of_messages(follower, monkeypatch):
    monkeypatch.setattr(forwarding, "FORWARD_TRANSACTIONS", 1)
    follower.submit(*range(FORWARDS_PER_PUMP + 1))
    assert follower.route.flush()
    assert FORWARDS_PER_PUMP == len(follower.envelopes)


def test_settled_transaction_is_not_sent(follower):
    follower.pending.expire(follower.submit(1))
    assert not follower.route.flush()
    assert [] == follower.envelopes


def test_restart_sends_a_transaction_once_that_was_still_queued(follower):
    follower.submit(1)
    Resends(follower.route, follower.pending).restart(0)
    follower.route.flush()
    assert [1] == follower.sizes


def test_id_that_is_pending_for_another_client_is_sent_once(follower):
    submission = follower.submit(1)
    follower.route.send_new({submission.ids[0]: transaction(1)}, {})
    follower.route.flush()
    assert [1] == follower.sizes


@pytest.mark.parametrize(
    ("authors", "sent"), [(["", ""], ()), (["ada", "ada"], ("ada",)), (["", "ada"], ("", "ada"))]
)
def test_common_author_is_sent_once(follower, authors, sent):
    for number, author in enumerate(authors):
        follower.submit(number, author=author)
    follower.route.flush()
    assert sent == follower.envelopes[0].message.authors


@pytest.mark.parametrize(("kibibytes", "seconds"), [(255, 1), (256, 2), (1024, 5), (9000, 5)])
def test_transit_grows_with_the_size_of_one_message(follower, kibibytes, seconds):
    follower.pending.size_bytes = kibibytes * 1024
    assert seconds * RESEND_US == follower.route.transit_us
