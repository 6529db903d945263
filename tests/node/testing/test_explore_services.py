"""`explore` with fakes, points, queues, web frameworks and databases, and its reports' advice."""

import asyncio
import gc
import re
import sqlite3
import sys
import traceback
import warnings
from contextlib import closing, suppress
from dataclasses import dataclass
from enum import Enum
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock, patch

import httpx
import psycopg
import pytest
from fastapi import FastAPI, HTTPException

from bitnexus import UnavailableError, UnknownOutcomeError, UsageError
from bitnexus.node.testing.crashes import release_variables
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
    with pytest.raises(UsageError, match="needs `redeliver=True`"):
        explore(email_is_sent_once, replay="1:redeliver")


@pytest.mark.parametrize("unknown", [httpx.ReadTimeout, lambda _: PaymentError()])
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


def test_steps_outside_a_job_have_no_faults():
    earlier, finished = [], []

    def test(_, run):
        attempts = []

        def job():
            attempts.append(1)
            try:
                bank.send(1)
            finally:
                for stale in earlier:
                    stale.wrap(finished.append)("a call of an earlier run")

        fake = Bank()
        bank = run.wrap(fake)
        bank.limit = 5
        run.point("outside")
        assert ("sent", 5) == (bank.send(1), fake.limit)
        finished.clear()
        run.job(job)
        assert len(finished) == len(earlier) * len(attempts)
        earlier.append(run)

    assert 6 == explore(test, faults=1)


def test_a_job_that_a_fake_starts_has_faults():
    def test(ledger, run):
        run.wrap(paid_once(partial(pay, name=None)))(ledger, run)

    assert 'replay="0:lost-response"' in report_of(test)


def test_a_task_that_a_fake_runs_inline_has_faults():
    def test(ledger, run):
        done = []
        delay = run.wrap(lambda ledger: done or done.append(pay(ledger, None)))
        paid_once(delay)(ledger, run)

    assert 'replay="1:lost-response"' in report_of(test)


class Client:
    def __init__(self, bank):
        self.send = bank.send
        self.v1 = SimpleNamespace(payouts=bank)
        self.Payout = type("Payout", (), {"create": bank.send})
        self.mock = MagicMock(**{"Payout.create.side_effect": bank.send})
        self.partial = partial(bank.send)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass


def send_within_with(client):
    with client as entered:
        entered.send(30)


@pytest.mark.parametrize(
    "send",
    [
        lambda client: client.v1.payouts.send(30),
        lambda client: client.Payout.create(30),
        lambda client: client.mock.Payout.create(30),
        lambda client: client.partial(30),
        send_within_with,
    ],
)
def test_each_shape_of_a_client_has_faults(send):
    def test(_, run):
        bank = Bank()
        run.job(send, run.wrap(Client(bank)))
        assert 1 == len(bank.sent)

    assert 'replay="0:lost-response"' in report_of(test)


def test_an_async_context_manager_and_callable_has_faults():
    class Sender(Bank):
        __call__ = Bank.send_async

        async def __aenter__(self):
            return self

        async def __aexit__(self, *_):
            pass

    async def test(_, run):
        async with run.wrap(Sender()) as send:
            await run.job(send, 30)
        assert 1 == len(send.sent)

    assert 'replay="0:lost-response"' in report_of(test)


def test_a_proxy_keeps_the_data_and_the_class_of_its_fake():
    @dataclass
    class Limit:
        amount: int

    def test(_, run):
        fake = Bank()
        fake.limit, fake.Error, fake.mode = Limit(5), PaymentError, Enum("Mode", "LIVE").LIVE
        bank = run.wrap(fake)
        assert isinstance(bank, Bank)
        assert "Proxy" in repr(run.wrap(Bank))
        assert (Limit(5), repr(fake.limit)) == (bank.limit, repr(bank.limit))
        assert ["a"] == list(run.wrap({"a": 1}))
        for name in ("sent", "Error", "mode"):
            assert getattr(fake, name) is getattr(bank, name)
        run.job(bank.send, 30)

    assert 1 == explore(test, faults=0)


@pytest.mark.parametrize("error", [AssertionError(), ExceptionGroup("", [AssertionError()])])
def test_retry_on_never_hides_an_assertion(error):
    def test(_, run):
        run.job(run.wrap(Mock(side_effect=[error, None])))

    assert "failed in run 1" in report_of(test, retry_on=Exception)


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

    for redeliver in (False, True):
        assert "only reads events" in report_of(test, redeliver=redeliver)


def test_a_converted_error_passes_with_the_advised_argument():
    def converts(ledger):
        try:
            pay(ledger)
        except (UnavailableError, UnknownOutcomeError) as error:
            raise PaymentError from error

    assert "does not retry PaymentError" in report_of(paid_once(converts))
    assert 6 == explore(paid_once(converts), faults=1, retry_on=(PaymentError,))


def assumes_success(ledger):
    with suppress(UnknownOutcomeError):
        pay(ledger)


def reads_an_unset_variable(ledger):
    with suppress(UnknownOutcomeError):
        transfer = pay(ledger)
    return transfer.id


def marks_first(ledger):
    if not vars(ledger).get("is_marked"):
        ledger.is_marked = True
        while True:
            with suppress(UnavailableError, UnknownOutcomeError):
                return pay(ledger)
    return None


def marks_first_and_unlocks(ledger):
    lock = Mock()
    try:
        marks_first(ledger)
    finally:
        lock.release()


def marks_first_and_logs(ledger):
    try:
        marks_first(ledger)
    except Exception:
        Mock().exception("the payment failed")
        raise


@pytest.mark.parametrize(
    "job",
    [
        partial(pay, name=None),
        assumes_success,
        reads_an_unset_variable,
        marks_first_and_unlocks,
        marks_first_and_logs,
        lambda _: Bank().decline(),
        lambda _: int("lock"),
    ],
)
def test_a_real_bug_gets_no_advice(job):
    assert 4 == len(report_of(paid_once(job)).split("\n\n"))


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


def test_the_patch_of_anyio_is_narrow_and_temporary():
    portal = sys.modules["anyio.from_thread"].BlockingPortal

    class Fatal(BaseException):
        pass

    def test(_, run):
        run.job(run.point, "point")
        with pytest.raises(Fatal):
            asyncio.run(portal._call_func(None))

    with patch.object(portal, "_call_func", AsyncMock(side_effect=Fatal)) as original:
        explore(test, faults=0)
        assert original is portal._call_func


def test_another_error_of_a_route_is_shown(app):
    app.post("/broken")(lambda: len(None))
    assert "has no len()" in report_of(paid_once(post(TestClient(app), "/broken")))
    assert "TypeError: await" in report_of(paid_once(Mock(side_effect=TypeError("await"))))


def test_anyio_is_optional(monkeypatch):
    monkeypatch.setitem(sys.modules, "anyio.from_thread", None)
    assert 1 == explore(paid_once(pay), faults=0)


def test_a_step_names_the_line_of_the_handler(app):
    (route,) = (route for route in app.routes if route.path == "/twice")
    line = route.endpoint.__code__.co_firstlineno + 2
    report = report_of(paid_once(post(TestClient(app), "/twice")))
    assert [str(line)] * 2 == re.findall(r"\. transfer.*py:(\d+)]", report)


def test_an_error_that_becomes_a_response_gets_a_next_step(app):
    report = report_of(paid_once(post(TestClient(app), "/unavailable")))
    assert "A job returned the status 503" in report


def test_a_job_may_return_a_status_code_that_cannot_be_compared():
    class Column:
        def __eq__(self, other):
            raise ValueError("the truth value of an array is ambiguous")

        __hash__ = None

    class Table:
        status_code = Column()

    def read(run):
        run.point("before the result")
        return Table()

    assert 1 == explore(lambda _, run: run.job(read, run), faults=0)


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


def test_state_that_a_crash_leaves_for_the_next_run_gets_a_next_step():
    transactions = []

    def job(ledger):
        assert not transactions
        transactions.append("open")
        with suppress(UnavailableError, UnknownOutcomeError):
            ledger.open_account("ada", currency="EUR")
        transactions.clear()

    with pytest.raises(AssertionError, match=r"(?s)differs between runs.*A crash skips"):
        explore(lambda ledger, run: run.job(job, ledger))


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_crash_does_not_flush_the_files_of_its_worker(tmp_path):
    path, keys = tmp_path / "key", iter(range(99))

    def job(ledger):
        key = path.read_text()
        file = path.open("a")
        if not key:
            file.write(key := f"order-{next(keys)}")
        try:
            pay(ledger, key)
        except Exception:
            file.close()
            raise
        file.close()

    def test(ledger, run):
        path.unlink(missing_ok=True)
        path.touch()
        paid_once(job)(ledger, run)

    assert 'replay="0:crash-after"' in report_of(test, faults=1)


def test_a_replay_keeps_the_variables_of_a_failure():
    with pytest.raises(AssertionError) as failure:
        explore(paid_once(marks_first), replay="0:crash-before")
    *_, (frame, _) = traceback.walk_tb(failure.value.__cause__.__traceback__)
    assert "ledger" in frame.f_locals


def test_releasing_variables_spares_a_suspended_generator():
    def serve():
        try:
            Bank().decline()
        except PaymentError as error:
            yield error
        yield "alive"

    server = serve()
    release_variables(next(server))
    assert "alive" == next(server)


@pytest.fixture
def connect(postgres):
    def connect(lock_timeout="10s", **options):
        return psycopg.connect(postgres, options=f"-c lock_timeout={lock_timeout}", **options)

    with connect(autocommit=True) as admin:
        admin.execute("CREATE TABLE explored AS SELECT false AS is_paid")
        gc.disable()  # a collection at a random time would hide a leak
        try:
            yield connect
            admin.execute("DROP TABLE explored")  # fails if a lock has leaked
        finally:
            gc.enable()


def reset(connect):
    with connect() as database:
        database.execute("UPDATE explored SET is_paid = false")


@pytest.mark.postgres
@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("ending", ["passes", "raises", "is stopped"])
def test_the_connection_of_a_crashed_worker_keeps_no_lock(connect, ending, monkeypatch):
    def job(run):
        session = SimpleNamespace(database=connect("50ms" if ending == "raises" else "10s"))
        session.cycle = session  # as in SQLAlchemy
        session.database.execute("SELECT * FROM explored")
        if ending != "passes":
            session.database.execute("UPDATE explored SET is_paid = true")
        run.point("before commit")
        session.database.commit()

    def test(_, run):
        run.job(job, run)

    if ending == "passes":
        assert 2 == explore(test, faults=1)
        return
    if ending == "is stopped":
        monkeypatch.setattr(sys.modules[explore.__module__], "RUN_TIMEOUT_S", 2)
    with pytest.raises(AssertionError, match=r"(?s)failed in run 2.*A crash skips") as failure:
        explore(test)
    reset(connect)
    assert failure.value.__cause__ is not None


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


@pytest.mark.postgres
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_stopped_job_keeps_no_lock(connect):
    def job(run):
        database = connect()
        database.execute("UPDATE explored SET is_paid = true")
        while True:
            run.point("polling")

    with pytest.raises(AssertionError, match="let that lock expire") as failure:
        explore(lambda _, run: run.job(job, run))
    reset(connect)
    assert failure.value.__cause__ is not None
