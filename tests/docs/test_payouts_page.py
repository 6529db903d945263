"""Runs the code of docs/examples/payouts.md with the real libraries."""

import re
import textwrap
from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
import tenacity
from celery import Celery
from psycopg import AsyncConnection
from sqlalchemy import create_engine, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.util import await_only

from bitnexus.testing import explore
from tests.support.manual import examples
from tests.support.subprocesses import run_pytest, run_python

PAGE = "examples/payouts.md"
SERVICE, POINTS, DEADLOCKS, TEST, OVERLAP, DJANGO_POINTS, NO_SLEEP = examples(PAGE, "python")
(DIFF,) = examples(PAGE, "diff")
WRONG_LINE, FIXED_LINE = (line[1:] for line in DIFF.splitlines())
DJANGO_TEST = """
import sys, django
from django.conf import settings
from django.db import connection, transaction
from bitnexus.testing import explore

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}
settings.configure(DATABASES={"default": database})
django.setup()
seen = set()

def query(text):
    with connection.cursor() as cursor:
        return cursor.execute(text).fetchall()

def test(ledger, run):
    query("DELETE FROM orders")
    callbacks, attempts = [], iter(range(9))

    def job():
        if next(attempts):
            with transaction.atomic():  # would run the callbacks of the crashed attempt
                return
        with transaction.atomic():
            query("INSERT INTO orders VALUES (1)")
            transaction.on_commit(lambda: callbacks.append(1))
        query("INSERT INTO orders VALUES (2)")

    with points_around_commits(run):
        run.job(job)
    seen.add((len(query("SELECT * FROM orders")), len(callbacks)))

query("CREATE TABLE orders (id)")
explore(test, faults=1)
print(sorted(seen))
"""


def run_example(directory, service, test=TEST):
    (directory / "payouts.py").write_text(service)
    (directory / "points.py").write_text(POINTS)
    return run_pytest(directory, "--disable-plugin-autoload", code=test)


def defined(code, name, **names):
    exec(code, names)  # noqa: S102 - our own page
    return names[name]


def test_the_wrong_service_gets_the_shown_report(tmp_path):
    code, output = run_example(tmp_path, SERVICE)
    assert 1 == code, output
    shown = re.sub(r"(?m)^E ", "", output)
    (report,) = examples(PAGE, "text")
    for line in report.splitlines():
        assert " ".join(line.split()) in " ".join(shown.split()), shown


def test_the_fixed_service_passes_even_with_deadlocks(tmp_path):
    points = "points_around_commits(run, payouts.Session),"
    test = DEADLOCKS + TEST.replace(points, f"{points} deadlocks(run, engine),")
    code, output = run_example(tmp_path, SERVICE.replace(WRONG_LINE, FIXED_LINE), test)
    assert 0 == code, output


def test_a_payout_that_is_marked_first_is_lost(tmp_path):
    marks_first = """
    with Session.begin() as session:
        payout = session.get(Payout, payout_id)
        if payout.is_sent:
            return
        payout.is_sent, amount = True, payout.amount
    ledger.transfer("ada", "bank", amount, "EUR", id=payout_id)
    bank.send(amount)
"""
    code, output = run_example(tmp_path, SERVICE.rpartition("\n    with ")[0] + marks_first)
    assert 1 == code, output
    assert re.search(r"Point 'after commit'.*\nE +FAULT: the worker crashes\n", output)


@pytest.mark.parametrize("is_queued_first", [False, True])
def test_a_worker_can_overtake_the_request(tmp_path, is_queued_first):
    service = SERVICE.replace(WRONG_LINE, FIXED_LINE)
    if is_queued_first:
        service = service.replace("    send_payout.delay", "        send_payout.delay")
    test = re.sub(r"(?s) +run.job\(client.*payout_id\)\n", textwrap.indent(OVERLAP, " " * 12), TEST)
    code, output = run_example(tmp_path, service, test.replace("faults=1", "faults=0"))
    assert int(is_queued_first) == code, output
    assert is_queued_first == ("'NoneType' object has no attribute 'is_sent'" in output)


@pytest.mark.parametrize("key", ["{0.id}", "{0.id}-{0.retries}", "{0.id}-{0.args}"])
def test_a_delivery_has_the_id_and_the_retries_of_a_real_task(key):
    queue = Celery(broker="memory://", set_as_current=False)
    bank = SimpleNamespace()

    @queue.task(bind=True, shared=False)
    def send_payout(task, attempt):
        assert task.request.id
        try:
            bank.send(key.format(task.request))
        except OSError as error:
            raise task.retry(args=[attempt + 1]) from error

    code = re.search(r"def deliver.*\n.*", TEST)[0]
    deliver = defined(code, "deliver", payouts=SimpleNamespace(send_payout=send_payout))

    def test(_, run):
        keys = set()
        bank.send = run.wrap(keys.add)
        run.job(deliver, 0, 0)
        assert 1 == len(keys)

    if key == "{0.id}":
        assert 43 == explore(test, redeliver=True)
    else:
        with pytest.raises(AssertionError, match='replay="0:lost-response"'):
            explore(test)


def test_a_crash_at_a_point_leaves_a_scoped_session_usable():
    engine = create_engine("sqlite://")
    sessions = sessionmaker(engine)
    session = scoped_session(sessions)

    def job():
        with session.begin():
            session.execute(text("SELECT 1"))

    def test(_, run):
        with defined(POINTS, "points_around_commits")(run, sessions):
            run.job(job)

    assert 3 == explore(test, faults=1)
    job()
    engine.dispose()


def test_a_deadlock_repeats_an_effect_within_a_transaction():
    engine = create_engine("sqlite://")
    sessions = sessionmaker(engine)
    outcomes = set()

    def test(_, run):
        emails, errors = [], []

        def job():
            try:
                with sessions.begin() as session:
                    emails.append("sent")
                    session.execute(text("SELECT 1"))
            except OperationalError as error:
                errors.append(error.orig.sqlstate)
                job()

        with defined(DEADLOCKS, "deadlocks")(run, engine):
            run.job(job)
        outcomes.add((len(emails), *errors))

    explore(test, faults=1)
    engine.dispose()
    assert {(1,), (2,), (2, "40P01")} == outcomes


@pytest.mark.postgres
def test_the_points_of_an_async_session_let_another_job_run(postgres):
    orders = set()

    class SyncSession(Session):
        pass

    async def test(_, run):
        engine = create_async_engine(
            "postgresql+psycopg://", async_creator=lambda: AsyncConnection.connect(postgres)
        )
        sessions = async_sessionmaker(engine, sync_session_class=SyncSession)
        events, numbers = [], count(1)

        async def job():
            events.append(number := next(numbers))
            async with sessions.begin() as session:
                await session.execute(text("SELECT 1"))
            events.append(number)

        awaited = SimpleNamespace(point=lambda name: await_only(run.point(name)))
        with defined(POINTS, "points_around_commits")(awaited, SyncSession):
            await run.concurrently(job, job)
        assert 0 == engine.pool.checkedout()
        await engine.dispose()
        orders.add(tuple(events))

    explore(test, faults=1)
    assert {(1, 1, 2, 2), (1, 2, 2, 1), (1, 2, 2, 3, 3)} <= orders


def test_the_points_of_django_leave_the_states_of_a_real_crash(tmp_path):
    states = run_python(DJANGO_POINTS + DJANGO_TEST, str(tmp_path / "shop.db"))
    assert "[(0, 0), (1, 0), (1, 1), (2, 1)]\n" == states


def test_tenacity_does_not_sleep():
    @tenacity.retry(wait=tenacity.wait_fixed(3600), stop=tenacity.stop_after_attempt(3))
    def send_to_bank(bank):
        bank.send(30)

    runs = []

    def payout_is_sent_once(_, run):
        runs.append(run.job(send_to_bank, run.wrap(Mock())))

    exec(NO_SLEEP, locals() | {"patch": patch, "explore": explore})  # noqa: S102 - our own page
    assert len(runs) > 30
