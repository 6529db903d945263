"""`explore` with fakes, points, queues, web frameworks and databases, and its reports' advice."""

import asyncio
import re
import sqlite3
import warnings
import weakref
from contextlib import closing, suppress
from unittest.mock import AsyncMock, Mock

import httpx
import psycopg
import pytest
from fastapi import FastAPI, HTTPException

from bitnexus import UnavailableError, UnknownOutcomeError, UsageError
from bitnexus.node.testing.crashes import WorkerCrash
from bitnexus.testing import explore

with warnings.catch_warnings(action="ignore"):  # Starlette prefers the package httpx2
    from fastapi.testclient import TestClient


class PaymentError(Exception):
    def __init__(self):
        super().__init__("try again")


class Bank:
    def __init__(self):
        self.sent = {}

    def send(self, amount, key=None):
        self.sent[key or len(self.sent)] = amount
        return "sent"

    async def send_async(self, amount, key=None):
        await asyncio.sleep(0)
        return self.send(amount, key)

    def decline(self):
        raise PaymentError


def report_of(test, **options):
    with pytest.raises(AssertionError) as failure:
        explore(test, **options)
    return str(failure.value)


def paid_once(job):
    def order_is_paid_once(ledger, run):
        for name in ("ada", "shop"):
            ledger.open_account(name, currency="EUR", floor=None)
        run.job(job, ledger)
        assert 30 == ledger.account("shop").balance

    return order_is_paid_once


def pay(ledger, name="order"):
    return ledger.transfer("ada", "shop", 30, "EUR", id=name)


def test_the_report_shows_wrapped_calls_points_and_redeliveries():
    def payout_is_sent_once(_, run):
        bank = run.wrap(Bank())

        def pay_out():
            run.point("after commit")
            bank.send(30, key=None)

        run.job(pay_out)
        assert 1 == len(bank.sent)

    def steps(replay):
        report = report_of(payout_is_sent_once, redeliver=True, replay=replay)
        return re.sub(r"test_explore_services.py:\d+", "LINE", report)

    expected = """payout_is_sent_once failed in run 1, with 3 faults:

   1. Point 'after commit'  [LINE]
      FAULT: the worker crashes
   2. Job 1 (pay_out) runs again.
   3. Point 'after commit'  [LINE]
   4. Bank.send(30, key=None)  [LINE]
      FAULT: the service refuses the call
   5. Job 1 (pay_out) raises ConnectionRefusedError and runs again.
   6. Point 'after commit'  [LINE]
   7. Bank.send(30, key=None) -> 'sent'  [LINE]
   8. Job 1 (pay_out) returns.
   9. Job 1 (pay_out) is delivered again after a lost acknowledgement.
"""
    assert steps("0:crash-after 2:unavailable 5:redeliver").startswith(expected)


def test_only_redelivery_finds_an_effect_after_the_last_call():
    def email_is_sent_once(ledger, run):
        emails = []
        paid_once(lambda ledger: (pay(ledger), emails.append("paid")))(ledger, run)
        assert ["paid"] == emails

    assert 6 == explore(email_is_sent_once, faults=1)
    assert 'replay="1:redeliver"' in report_of(email_is_sent_once, redeliver=True)


@pytest.mark.parametrize("unknown", [httpx.ReadTimeout, PaymentError, lambda: OSError(110, "x")])
def test_a_job_runs_again_after_the_fault_of_a_wrapped_call(unknown):
    def test(_, run):
        bank = run.wrap(Bank(), unknown=unknown)
        assert "sent" == run.job(bank.send, 30, key="payout")
        assert {"payout": 30} == bank.sent

    assert 1 + 5 + 5 * 5 == explore(test)


def test_the_error_of_a_fake_propagates_unless_it_is_lost():
    errors = []

    def test(_, run):
        def job():
            try:
                run.wrap(Bank()).decline()
            except Exception as error:
                errors.append(type(error))
                raise

        with pytest.raises(PaymentError):
            run.job(job)

    explore(test, replay="0:lost-response")
    assert [TimeoutError, PaymentError] == errors


def test_steps_outside_a_job_or_inside_a_fake_have_no_faults():
    earlier = []

    def test(ledger, run):
        def webhook():
            run.point("inside the fake")
            ledger.accounts_page()

        def job():
            for stale in earlier:
                stale.point("of an earlier run")
            run.wrap(webhook)()

        fake = Bank()
        bank = run.wrap(fake)
        bank.limit = 5
        run.point("outside")
        assert ("sent", 5) == (bank.send(1), fake.limit)
        run.job(job)
        earlier.append(run)

    assert 6 == explore(test, faults=1)


@pytest.mark.parametrize("kind", [Mock, AsyncMock])
def test_a_mock_can_be_wrapped(kind):
    async def test(_, run):
        await run.point("outside")
        fake = kind()
        await run.job(run.wrap(fake).send, 30)
        fake.send.assert_called_once_with(30)

    assert 'replay="0:lost-response"' in report_of(test)


@pytest.mark.parametrize("key", [None, "payout"])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_fake_can_be_called_from_another_thread_or_loop(is_async, key):
    def blocking(_, run):
        bank = run.wrap(Bank())
        run.concurrently(*[lambda: bank.sent or asyncio.run(bank.send_async(30, key))] * 2)
        assert 1 == len(bank.sent)

    async def asynchronous(_, run):
        bank = run.wrap(Bank())
        await run.concurrently(*[lambda: bank.sent or asyncio.to_thread(bank.send, 30, key)] * 2)
        assert 1 == len(bank.sent)

    test = asynchronous if is_async else blocking
    if key:
        assert explore(test, faults=1) > 20
    else:
        assert 'replay="0:switch-2"' in report_of(test)


@pytest.mark.parametrize(
    ("use", "advice"),
    [
        (lambda run: run.wrap(Bank(), unknown=TimeoutError()), "must be exception classes"),
        (lambda run: run.wrap(Bank(), refused=str), "must be exception classes"),
        (lambda run: run.point(None), "takes a name"),
        (lambda run: run.job(run.wrap(lambda: asyncio.sleep(0))), "use `async def`"),
    ],
)
def test_a_misuse_of_a_step_is_explained(use, advice):
    assert advice in report_of(lambda _, run: use(run))


@pytest.mark.parametrize(
    "options", [{"redeliver": 1}, {"retry_on": [OSError]}, {"retry_on": (KeyboardInterrupt,)}]
)
def test_an_invalid_option_is_rejected(options):
    with pytest.raises(UsageError, match=next(iter(options))):
        explore(paid_once(pay), **options)


def test_a_test_that_returns_false_fails():
    async def asynchronous(ledger, run):
        return not await run.job(ledger.accounts_page)

    for test in (asynchronous, lambda ledger, run: not run.job(ledger.accounts_page)):
        assert "the test returned False" in report_of(test)


def test_a_job_that_only_reads_events_gets_a_next_step():
    def test(ledger, run):
        def consume():
            with closing(ledger.events(0)) as blocks:
                return next(blocks)

        run.job(consume)

    assert "only reads events needs `run.point` or `redeliver=True`" in report_of(test)
    assert 3 == explore(test, redeliver=True)


def test_a_converted_error_passes_with_the_advised_argument():
    def converts(ledger):
        try:
            pay(ledger)
        except (UnavailableError, UnknownOutcomeError) as error:
            raise PaymentError from error

    assert "pass `retry_on=(PaymentError,)`" in report_of(paid_once(converts))
    assert 6 == explore(paid_once(converts), faults=1, retry_on=(PaymentError,))


def test_a_double_payment_gets_no_advice():
    assert 4 == len(report_of(paid_once(lambda ledger: pay(ledger, None))).split("\n\n"))


@pytest.fixture
def app():
    app = FastAPI()

    @app.post("/pay")
    def pay_once():
        pay(app.state.ledger)

    @app.post("/twice")
    def pay_twice():
        app.state.ledger.transfer("ada", "shop", 30, "EUR")

    @app.post("/unavailable")
    def respond_with_503():
        try:
            pay(app.state.ledger)
        except UnavailableError as error:
            raise HTTPException(503) from error

    @app.post("/async")
    async def pay_async():
        await pay(app.state.ledger)

    return app


def post(client, path):
    def job(ledger):
        client.app.state.ledger = ledger
        return client.post(path)

    return job


@pytest.mark.parametrize("has_middleware", [False, True])
def test_an_open_test_client_survives_crashes(app, has_middleware):
    if has_middleware:
        app.middleware("http")(lambda request, call_next: call_next(request))
    with TestClient(app) as client:
        assert 6 == explore(paid_once(post(client, "/pay")), faults=1)
        assert 404 == client.get("/").status_code


def test_a_step_names_the_line_of_the_handler(app):
    (route,) = (route for route in app.routes if route.path == "/twice")
    line = route.endpoint.__code__.co_firstlineno + 2
    report = report_of(paid_once(post(TestClient(app), "/twice")))
    assert [str(line)] * 2 == re.findall(r"\. transfer.*py:(\d+)]", report)


def test_an_error_that_becomes_a_response_gets_a_next_step(app):
    report = report_of(paid_once(post(TestClient(app), "/unavailable")))
    assert "Job 1 returned after a failed call" in report


def test_an_async_route_passes_with_the_advised_client(app):
    def explored(job):
        async def test(ledger, run):
            app.state.ledger = ledger
            for name in ("ada", "shop"):
                await ledger.open_account(name, currency="EUR", floor=None)
            await run.job(job, ledger)
            assert 30 == (await ledger.account("shop")).balance

        return test

    async def advised(_):
        transport = httpx.ASGITransport(app)
        async with httpx.AsyncClient(transport=transport, base_url="http://test") as client:
            await client.post("/async")

    wrong = post(TestClient(app), "/async")
    for test in (paid_once(wrong), explored(wrong)):
        report = report_of(test)
        assert "httpx.ASGITransport(app)" in report
        assert "asyncio.run" not in report
    assert 6 == explore(explored(advised), faults=1)


def pay_or_roll_back(ledger, database):
    try:
        if database.execute("UPDATE explored SET is_paid = true WHERE NOT is_paid").rowcount:
            pay(ledger)
        database.commit()
    except Exception:
        database.rollback()
        raise


def test_a_rollback_that_a_crash_skips_gets_a_next_step():
    def test(ledger, run):
        with closing(sqlite3.connect(":memory:")) as database:
            database.execute("CREATE TABLE explored AS SELECT false AS is_paid")
            paid_once(lambda ledger: pay_or_roll_back(ledger, database))(ledger, run)

    assert "A crash skips `except Exception`" in report_of(test)


def test_a_crash_frees_the_job_s_variables_but_spares_a_suspended_generator():
    def test(_, run):
        banks, errors = weakref.WeakSet(), []

        def serve():
            while True:
                try:
                    run.point("in the server")
                except WorkerCrash as error:
                    errors.append(error)  # as a logger or another thread can keep it
                    yield error
                else:
                    yield None

        def job():
            assert not banks
            bank = Bank()
            bank.sent = bank  # a cycle, as in a session of SQLAlchemy
            banks.add(bank)
            if error := next(server):
                raise error

        server = serve()
        run.job(job)

    assert 3 == explore(test)


@pytest.fixture
def connect(postgres):
    def connect(**options):
        return psycopg.connect(postgres, options="-c lock_timeout=10s", **options)

    with connect(autocommit=True) as admin:
        admin.execute("CREATE TABLE explored AS SELECT false AS is_paid")
        yield connect
        admin.execute("DROP TABLE explored")  # fails if a lock has leaked


def reset(connect):
    with connect() as database:
        database.execute("UPDATE explored SET is_paid = false")


@pytest.mark.postgres
@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("is_async", [False, True])
def test_a_crash_closes_the_connection_of_its_worker(connect, is_async):
    def blocking(ledger, run):
        reset(connect)
        paid_once(lambda ledger: pay_or_roll_back(ledger, connect()))(ledger, run)

    async def asynchronous(_, run):
        async def job():
            database = connect()
            database.execute("UPDATE explored SET is_paid = true")
            with suppress(OSError):
                await run.wrap(Bank()).send_async(30)
            database.commit()

        await run.job(job)

    assert 6 == explore(asynchronous if is_async else blocking, faults=1)


@pytest.mark.postgres
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_failure_keeps_no_lock_of_a_crashed_worker(connect):
    def job(ledger, database):
        if not database.execute("SELECT is_paid FROM explored").fetchone()[0]:
            pay_or_roll_back(ledger, database)

    def test(ledger, run):
        reset(connect)
        for name in ("ada", "shop"):
            ledger.open_account(name, currency="EUR", floor=None)
        database = connect()
        run.job(job, ledger, database)
        assert 30 == ledger.account("shop").balance

    with pytest.raises(AssertionError, match=r"(?s)failed in run 5.*A crash skips") as failure:
        explore(test)
    reset(connect)
    assert failure.value.__cause__ is not None
