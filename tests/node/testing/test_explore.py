"""`explore` finds each wrong job of `payment_jobs.py`, passes each correct job, and reports why."""

import asyncio
import inspect
import itertools
import re
import signal
import sqlite3
import sys
import threading
from contextlib import closing, suppress
from functools import partial

import pytest

from bitnexus import DeclinedError, NewTransfer, UnavailableError, UnknownOutcomeError, UsageError
from bitnexus.node.testing import explore as search
from bitnexus.node.testing import faults as injection
from bitnexus.node.testing import scheduler
from bitnexus.testing import explore
from tests.node.testing import payment_jobs as jobs
from tests.node.testing.payment_jobs import Order, exists, pay

WRONG = {
    jobs.new_id_for_each_run: "lost-response",
    jobs.lookup_then_new_id: "lost-request late",
    jobs.lookup_after_a_crash_then_new_id: "crash-before late",
    jobs.marks_the_order_first: "crash-before",
    jobs.unknown_means_failed: "lost-response",
    jobs.unknown_means_paid: "lost-request",
    jobs.new_id_after_unavailable: "lost-response unavailable",
    jobs.checks_the_balance_before_a_retry: "lost-response",
    jobs.hold_without_an_id: "lost-response",
    jobs.capture_without_an_id: "lost-response",
    jobs.voids_after_any_error: "unavailable",
    jobs.content_from_the_clock: "lost-response",
    jobs.trusts_the_replay_header: "lost-response",
    jobs.failed_read_means_no_money: "unavailable",
    jobs.group_without_an_id: "lost-response",
    jobs.first_transfer_stands_for_the_batch: "partial-batch",
    jobs.renumbers_the_rest_of_a_batch: "partial-batch",
    jobs.prepares_again: "lost-response",
    jobs.scoped_lookup_then_new_id: "lost-request late",
    jobs.async_new_id_after_an_error: "lost-response",
    jobs.async_ignores_gathered_errors: "unavailable",
}
"""Each wrong job, and the fewest faults that reveal its mistake."""
CORRECT = (
    *(jobs.one_id, jobs.hold_and_capture, jobs.lookup_then_same_id, jobs.new_id_after_a_decline),
    *(jobs.retries_with_a_bare_except, jobs.voids_in_finally_unless_handled),
    *(jobs.group_with_an_id, jobs.batch_with_ids, jobs.records_with_keys),
    *(jobs.prepared_with_an_id, jobs.scoped_with_an_id, jobs.pays_from_a_thread_pool),
    *(jobs.async_one_id, jobs.async_raises_gathered_errors, jobs.async_task_group),
)


def fund(group):
    group.open_account("bank", currency="EUR", floor=None)
    group.open_account("ada", currency="EUR")
    group.open_account("shop", currency="EUR")
    group.transfer("bank", "ada", "100.00", "EUR")


def open_accounts(ledger):
    with ledger.atomic() as group:
        fund(group)


def paid_once(job, clicks=1):
    def order_is_paid_once(ledger, run):
        open_accounts(ledger)
        order = Order()
        if clicks == 1:
            run.job(job, ledger, order=order)
        else:
            run.concurrently(*[partial(job, ledger, order)] * clicks)
        assert order.is_paid
        assert 30 == ledger.account("shop").balance
        assert 0 == ledger.account("ada").held

    async def async_order_is_paid_once(ledger, run):
        async with ledger.atomic() as group:
            fund(group)
        order = Order()
        if clicks == 1:
            await run.job(job, ledger, order=order)
        else:
            await run.concurrently(*[partial(job, ledger, order)] * clicks)
        assert order.is_paid
        assert 30 == (await ledger.account("shop")).balance

    return async_order_is_paid_once if inspect.iscoroutinefunction(job) else order_is_paid_once


def failure_of(test, **options):
    with pytest.raises(AssertionError) as failure:
        explore(test, **options)
    return failure.value


def replay_of(failure):
    return re.search(r'replay="(.*)"', str(failure))[1]


def deviations(failure):
    return re.sub(r"\d+:", "", replay_of(failure))


@pytest.mark.parametrize("job", WRONG)
def test_a_wrong_job_fails_with_the_fewest_faults(job):
    assert WRONG[job] == deviations(failure_of(paid_once(job)))


@pytest.mark.parametrize("job", [jobs.scoped_lookup_then_new_id, jobs.capture_without_an_id])
def test_a_replay_repeats_only_the_failed_run(job):
    failure = failure_of(paid_once(job))
    again = failure_of(paid_once(job), replay=replay_of(failure))
    assert "failed in run 1," in str(again)
    assert type(failure.__cause__) is type(again.__cause__)


@pytest.mark.parametrize("faults", [1, pytest.param(2, marks=pytest.mark.thorough)])
@pytest.mark.parametrize("job", CORRECT)
def test_a_correct_job_passes(job, faults):
    assert explore(paid_once(job), faults=faults) > 5


def test_two_faults_in_one_write_are_all_the_pairs():
    assert 1 + 5 + 5 * 5 == explore(paid_once(jobs.one_id))


def test_the_story_uses_the_application_s_terms():
    failure = failure_of(paid_once(jobs.lookup_then_new_id))
    expected = """order_is_paid_once failed in run N, with 1 fault:

   1. transfer(30 EUR from ada to shop, id='order-17-0')  [payment_jobs.py:N]
      FAULT: the request is delayed, so the outcome is unknown
   2. get_transfer('order-17-0') -> not found  [payment_jobs.py:N]
   3. The request of step 1 arrives late -> posted
   4. transfer(30 EUR from ada to shop, id='order-17-1') -> posted  [payment_jobs.py:N]
   5. Job 1 (lookup_then_new_id) returns.
"""
    assert re.sub(r"(?<=run )\d+|(?<=py:)\d+", "N", str(failure)).startswith(expected)
    assert "AssertionError: assert 30 == Decimal('60.00')" in str(failure)
    assert "assert 30 == Decimal('60.00')" in str(failure.__cause__)


def test_the_story_shows_lists_freezes_and_dry_runs():
    def job(ledger):
        ledger.transfers(
            [NewTransfer(source="ada", target="shop", amount=1, currency="EUR", id="a")]
        )
        with ledger.batch(dry_run=True) as preview:
            preview.transfer("ada", "shop", 2, "EUR", id="b")
        ledger.update_account("ada", frozen="debits", id="c")
        pay(ledger, "d")

    story = str(failure_of(lambda ledger, run: (open_accounts(ledger), run.job(job, ledger))))
    assert "transfers((1 EUR from ada to shop, id='a')) -> posted" in story
    assert "id='b')) as a dry run -> posted" in story
    assert "update_account('ada', frozen='debits', id='c')" in story


def test_another_exception_of_a_job_fails_the_test():
    failure = failure_of(paid_once(jobs.capture_without_an_id))
    assert isinstance(failure.__cause__, DeclinedError)
    assert "-> declined: not_held" in str(failure)


def test_a_write_can_arrive_during_a_later_job_or_after_it():
    def cancelled_order_is_not_paid(ledger, run):
        def checkout():
            with suppress(UnknownOutcomeError), ledger.client() as client:
                pay(client, "order")

        open_accounts(ledger)
        run.job(checkout)
        is_paid = run.job(exists, ledger, "order")
        assert is_paid == exists(ledger, "order")

    assert "lost-request late" == deviations(failure_of(cancelled_order_is_not_paid))


def spends_within_the_limit(spend):
    def limit_is_kept(ledger, run):
        open_accounts(ledger)
        results = run.concurrently(lambda: spend(ledger, "a"), lambda: spend(ledger, "b"))
        assert [False, True] == sorted(results)
        assert 30 == ledger.account("shop").balance

    return limit_is_kept


def test_a_limit_that_is_checked_before_it_is_spent_fails_without_a_fault():
    def spend(ledger, name):
        return ledger.account("shop").balance + 30 <= 50 and bool(pay(ledger, name))

    failure = failure_of(spends_within_the_limit(spend), faults=0)
    assert "switch-2" == deviations(failure)
    assert "Job 1 is suspended after account() at test_explore.py" in str(failure)


@pytest.mark.parametrize("faults", [0, pytest.param(2, marks=pytest.mark.thorough)])
def test_a_limit_that_the_ledger_checks_passes(faults):
    def spend(ledger, name):
        with suppress(DeclinedError):
            return bool(pay(ledger, name, if_available={"shop": {"max": "20.00"}}))
        return False

    assert explore(spends_within_the_limit(spend), faults=faults) > 2


@pytest.mark.thorough
def test_a_limit_under_a_database_lock_passes(tmp_path):
    def spend(ledger, name):
        with closing(sqlite3.connect(tmp_path / "db", timeout=60)) as database, database:
            database.execute("BEGIN IMMEDIATE")
            is_allowed = ledger.account("shop").balance == 0 or exists(ledger, name)
            return is_allowed and bool(pay(ledger, name, if_version={"shop": 1}))

    def spend_unless_declined(ledger, name):
        with suppress(DeclinedError):
            return spend(ledger, name)
        return False

    assert explore(spends_within_the_limit(spend_unless_declined), faults=1) > 50


def test_either_job_can_start_first():
    def refund_follows_its_payment(ledger, run):
        open_accounts(ledger)
        run.concurrently(lambda: pay(ledger, "order"), lambda: ledger.reverse("order", id="back"))

    assert "start-2" == deviations(failure_of(refund_follows_its_payment))


def test_a_double_click_pays_twice_without_a_lock():
    test = paid_once(jobs.checks_the_flag_without_a_lock, clicks=2)
    assert "switch-2" == deviations(failure_of(test))


@pytest.mark.parametrize(
    ("job", "clicks"),
    [
        (jobs.checks_the_flag_under_a_lock, 2),
        (jobs.async_checks_the_flag_under_a_lock, 2),
        (jobs.async_one_id, 3),
    ],
)
def test_a_double_click_passes_with_a_lock_or_an_id(job, clicks, monkeypatch):
    monkeypatch.setattr(scheduler, "_BLOCKED_S", 0.2)
    assert explore(paid_once(job, clicks), faults=0) > 1


def test_a_job_can_poll_for_another_job():
    assert 1 == explore(paid_once(jobs.waits_for_the_other_job, 2), replay="0:switch-2")


def test_a_search_beyond_its_bound_is_reported():
    assert 6 == explore(paid_once(jobs.one_id), faults=1, max_runs=6)
    failure = failure_of(paid_once(jobs.one_id), faults=1, max_runs=5)
    assert "is incomplete. 5 runs passed" in str(failure)


def polls(ledger):
    while True:
        ledger.accounts_page()


def is_always_unavailable(ledger):
    raise UnavailableError("the payment provider is down")


@pytest.mark.parametrize("job", [polls, is_always_unavailable])
def test_a_job_that_never_ends_is_reported_even_if_the_test_catches_that(job, monkeypatch):
    def test(ledger, run):
        with suppress(injection.RunStopped):
            run.job(job, ledger)

    monkeypatch.setattr(injection, "MAX_STEPS", 60)
    failure = failure_of(test)
    assert "A job did not end within 60 calls, points and restarts" in str(failure)
    assert len(str(failure).splitlines()) < 45


def test_a_blocked_job_is_reported_and_an_outer_timer_continues(monkeypatch):
    never = threading.Event()

    async def blocks_the_task(ledger, run):
        await run.job(asyncio.Event().wait)

    monkeypatch.setattr(search, "RUN_TIMEOUT_S", 0.3)
    before = signal.setitimer(signal.ITIMER_REAL, 600)
    try:
        for test in (
            lambda _, run: run.job(never.wait),
            lambda _, run: run.concurrently(never.wait, never.wait),
            blocks_the_task,
        ):
            assert "The run did not end within 0.3 s" in str(failure_of(test))
        assert 0 < signal.getitimer(signal.ITIMER_REAL)[0] < 600
    finally:
        never.set()
        signal.setitimer(signal.ITIMER_REAL, *before)


def catches_everything(ledger):
    while True:
        try:  # noqa: SIM105 - a signal could interrupt `suppress` itself
            threading.Event().wait()
        except injection.RunStopped, asyncio.CancelledError:  # as a bare `except` does
            pass


async def async_catches_everything(ledger):
    while True:
        try:
            await ledger.accounts_page()
            await asyncio.Event().wait()
        except injection.RunStopped, asyncio.CancelledError:  # as a bare `except` does
            pass


@pytest.mark.parametrize("job", [catches_everything, async_catches_everything])
def test_an_endless_loop_with_a_bare_except_is_reported(job, monkeypatch):
    async def async_test(ledger, run):
        await run.job(job, ledger)

    def test(ledger, run):
        run.job(job, ledger)

    monkeypatch.setattr(search, "RUN_TIMEOUT_S", 1.0)
    trace = sys.gettrace()
    failure = failure_of(async_test if inspect.iscoroutinefunction(job) else test)
    assert "The run did not end within 1 s" in str(failure)
    assert trace is sys.gettrace()


def test_a_job_ends_if_the_signal_leaves_its_call_locked():
    ended = []

    async def test(ledger, run):
        async def job():
            await run._injector.scheduler.jobs[0].calls.acquire()
            signal.raise_signal(signal.SIGALRM)

        with suppress(injection.RunStopped):
            await asyncio.wait_for(run.job(job), 5)
        ended.append(True)

    assert "The run did not end" in str(failure_of(test))
    assert ended


@pytest.mark.parametrize("method", ["job", "concurrently"])
@pytest.mark.parametrize("passes", [True, False])
def test_a_job_that_is_not_awaited_is_reported(method, passes):
    async def test(ledger, run):
        await run.job(ledger.accounts_page)
        getattr(run, method)(ledger.accounts_page)
        assert passes

    assert "a job never ran: await each" in str(failure_of(test))


def test_a_test_that_differs_between_runs_is_reported():
    runs, emails = itertools.count(), []

    def reads_in_every_second_run(ledger, order):
        if next(runs) % 2:
            ledger.account("ada")
        jobs.one_id(ledger, order)

    def keeps_state(ledger, run):
        paid_once(jobs.one_id)(ledger, run)
        emails.append("paid")
        assert ["paid"] == emails

    message = str(failure_of(paid_once(reads_in_every_second_run)))
    assert "reached a call of `transfer`, but another run reached a call of `account`" in message
    assert "the first run passed, but failed when it was repeated" in str(failure_of(keeps_state))


@pytest.mark.parametrize("test", [lambda ledger, _: open_accounts(ledger), lambda _, r: r.job(int)])
def test_a_test_without_a_job_that_calls_the_ledger_is_reported(test):
    assert "tests nothing, because no job made a call that can fail" in str(failure_of(test))


def test_a_replay_passes_only_if_its_faults_happened():
    assert 1 == explore(paid_once(jobs.one_id), replay="0:lost-response")
    for stale in ("7:lost-response", "0:partial-batch"):
        assert "no longer makes the calls" in str(failure_of(paid_once(jobs.one_id), replay=stale))


@pytest.mark.parametrize(
    "options", [{"faults": -1}, {"faults": "2"}, {"max_runs": 0}, {"replay": ""}, {"replay": 3}]
)
def test_an_invalid_argument_is_rejected(options):
    with pytest.raises(UsageError, match=next(iter(options))):
        explore(paid_once(jobs.one_id), **options)


@pytest.mark.parametrize(
    ("test", "advice"),
    [
        (lambda ledger, run: run.job(jobs.async_one_id, ledger, Order()), "must be an `async def`"),
        (lambda _, run: run.job(run.job, int), "use `run.concurrently`"),
        (lambda _, run: run.concurrently(None), "takes functions"),
        (lambda _, run: run.job(None), "takes a function and its arguments"),
    ],
)
def test_a_misuse_of_run_is_explained(test, advice):
    assert advice in str(failure_of(test))


@pytest.mark.asyncio
async def test_an_async_test_cannot_be_explored_from_a_running_loop():
    with pytest.raises(UsageError, match="plain `def`"):
        explore(paid_once(jobs.async_one_id))


def test_a_skip_is_no_failure_but_pytest_fail_is():
    with pytest.raises(pytest.skip.Exception):
        explore(lambda *_: pytest.skip("no database"))
    assert "Failed: wrong" in str(failure_of(lambda *_: pytest.fail("wrong")))
