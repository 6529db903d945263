"""Each transition of the state machine that resends pending transactions."""

from itertools import count

import pytest

from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.member.build_outcome import queue_full
from bitnexus.node.member.forwarding import Forwarding
from bitnexus.node.member.pending_submissions import PendingSubmissions, Submission
from bitnexus.node.member.resends import (
    BACKLOG_RESEND_US,
    BACKLOG_TRANSACTION_US,
    RESEND_US,
    Resends,
)
from bitnexus.node.member.route import Route
from bitnexus.node.protocol.outcomes import Wait
from tests.node.replica_network import transaction

START_US = 100 * RESEND_US


class Member(Route):
    """A route that records when each unit is sent, and a loop that wakes only at `due_us`."""

    transit_us = 0

    def __init__(self, *, is_ordered):
        self.is_ordered = is_ordered
        self.fits = True
        self.now_us = START_US
        self.sent = []
        self.pending = PendingSubmissions()
        self.resends = Resends(self, self.pending)
        self.resends.restart(self.now_us)

    def submit(self, number):
        raw = transaction(number)
        submission = Submission([raw], wait=Wait.COMMITTED, is_ordered=self.is_ordered)
        self.pending.add_whole([submission], len(raw), is_queued=True)
        if self.is_ordered:
            self.resends.add_batch(submission)
            self.resends.send_batches(self.now_us)
            self.sent.pop()
        else:
            self.resends.add(submission.ids, self.now_us)
        return submission

    def refuse(self, submission):
        self.pending.refuse(submission.ids[0], 0, queue_full)
        self.resends.note_refusal()

    def resend(self, ids):
        self.sent += [(self.elapsed_s, int.from_bytes(sent_id)) for sent_id in ids]
        return self.fits

    def send_batch(self, batch):
        return self.resend(batch.ids)

    @property
    def elapsed_s(self):
        return (self.now_us - START_US) / RESEND_US

    def run_until(self, seconds):
        end_us = START_US + round(seconds * RESEND_US)
        for _ in range(100):
            if self.resends.due_us > end_us:
                self.now_us = end_us
                return
            self.now_us = max(self.now_us, self.resends.due_us)
            self.pump()
        raise AssertionError("a due timer does not fire")

    def pump(self):
        self.resends.tick(self.now_us)
        self.resends.send_batches(self.now_us)


@pytest.fixture(params=[False, True], ids=["single", "batch"])
def member(request):
    return Member(is_ordered=request.param)


def test_delay_doubles_after_each_resend(member):
    member.submit(1)
    member.run_until(10)
    assert [(1, 1), (3, 1), (7, 1)] == member.sent


def test_each_unit_has_its_own_backoff(member):
    member.submit(1)
    member.run_until(1.5)
    member.submit(2)
    member.run_until(5)
    assert [(1, 1), (2.5, 2), (3, 1), (4.5, 2)] == member.sent


def test_settled_unit_is_forgotten(member):
    member.pending.expire(member.submit(1))
    member.run_until(1)
    assert [] == member.sent
    assert NEVER_US == member.resends.due_us


def test_new_batch_is_due_at_once_although_forwards_are_in_transit():
    member = Member(is_ordered=True)
    member.transit_us = 5 * RESEND_US
    member.resends.add_batch(Submission([transaction(1)], wait=Wait.COMMITTED, is_ordered=True))
    assert 0 == member.resends.due_us


def test_nothing_is_resent_until_the_oldest_transaction_stops_advancing(member):
    member.transit_us = 3 * RESEND_US
    member.submit(1)
    member.run_until(2)
    member.pump()
    member.resends.note_progress(member.now_us)
    assert START_US + 5 * RESEND_US == member.resends.due_us
    member.run_until(7)
    assert [(5, 1), (7, 1)] == member.sent


def test_early_pump_does_not_postpone_a_unit_in_transit(member):
    member.transit_us = 3 * RESEND_US
    member.submit(1)
    member.run_until(2.5)
    member.pump()
    member.run_until(3)
    assert [(3, 1)] == member.sent


def test_refused_unit_is_resent_while_the_other_units_are_in_transit(member):
    member.transit_us = 7 * RESEND_US // 2
    refused = member.submit(1)
    member.submit(2)
    member.refuse(refused)
    member.run_until(4)
    assert [(1, 1), (3, 1), (4, 2)] == member.sent


def test_idle_member_forgets_refusals_and_stalls(member):
    member.transit_us = 3 * RESEND_US
    member.resends.note_refusal()
    member.run_until(10)
    member.resends.note_idle(member.now_us)
    member.submit(1)
    assert START_US + 13 * RESEND_US == member.resends.due_us


@pytest.mark.parametrize(
    ("is_refused", "heartbeats", "is_resent"),
    [
        (True, [True, False], True),
        (False, [True, False], False),
        (True, [True, True], False),
        (True, [False, False], False),
    ],
)
def test_grown_delay_ends_when_a_full_leader_recovers(member, is_refused, heartbeats, is_resent):
    submission = member.submit(1)
    if is_refused:
        member.refuse(submission)
    member.run_until(1.5)
    member.submit(2)
    member.run_until(1.75)
    for is_full in heartbeats:
        member.resends.note_leader_capacity(is_full=is_full)
    member.run_until(2)
    assert ([(1, 1), (1.75, 1)] if is_resent else [(1, 1)]) == member.sent


def test_restart_sends_everything_once_and_restarts_the_backoff(member):
    member.submit(1)
    member.run_until(2.5)
    member.resends.restart(member.now_us)
    member.run_until(6)
    assert [(1, 1), (2.5, 1), (3.5, 1), (5.5, 1)] == member.sent


def test_restart_begins_a_new_transit(member):
    member.transit_us = 3 * RESEND_US
    member.submit(1)
    member.run_until(2)
    member.resends.restart(member.now_us)
    member.run_until(5)
    assert [(2, 1), (5, 1)] == member.sent


def test_unit_that_does_not_fit_is_resent_after_the_delay_of_a_backlog(member):
    member.is_local = True
    member.submit(1)
    member.submit(2)
    member.fits = False
    member.run_until(1)
    member.fits = True
    member.sent.clear()
    member.run_until(1.5)
    due_s = (RESEND_US + BACKLOG_RESEND_US + 2 * BACKLOG_TRANSACTION_US) / RESEND_US
    assert [(due_s, 1), (due_s, 2)] == member.sent


def test_further_backlog_does_not_postpone_the_resend(member):
    member.resends.note_backlog(START_US)
    member.resends.note_backlog(START_US + 1)
    assert START_US + BACKLOG_RESEND_US == member.resends.due_us


def test_expired_writes_leave_no_timer_behind_an_accepted_write_without_a_leader():
    pending = PendingSubmissions()
    resends = Resends(Route(), pending)
    for number in range(1, 101):
        now_us = START_US + number * RESEND_US
        raw = transaction(number)
        submission = Submission([raw], wait=Wait.ACCEPTED if number == 1 else Wait.COMMITTED)
        pending.add_whole([submission], len(raw), is_queued=False)
        resends.add(submission.ids, now_us)
        if number > 1:
            pending.expire(submission)
        resends.tick(now_us)
    assert 1 == len(pending)
    assert [] == resends._singles


def test_settled_writes_are_forgotten_while_the_forwards_advance():
    pending = PendingSubmissions()
    resends = Resends(Forwarding(b"leader", pending, numbers=count(), send=[].append), pending)
    submissions = []
    for number in range(1, 101):
        now_us = START_US + number * RESEND_US // 10
        raw = transaction(number)
        submissions.append(Submission([raw], wait=Wait.COMMITTED))
        pending.add_whole(submissions[-1:], len(raw), is_queued=False)
        resends.add(submissions[-1].ids, now_us)
        if len(submissions) > 20:
            pending.expire(submissions[-21])
        resends.note_progress(now_us)
        resends.tick(now_us)
    assert list(pending) == [singles.ids[0] for singles in resends._singles]
