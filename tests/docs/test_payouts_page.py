"""Runs the code of docs/examples/payouts.md with the real libraries."""

import re
from unittest.mock import Mock, patch

import tenacity

from bitnexus.testing import explore
from tests.support.manual import examples
from tests.support.subprocesses import run_pytest, run_python

PAGE = "examples/payouts.md"
SERVICE, TEST, DJANGO_POINTS, NO_SLEEP = examples(PAGE, "python")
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


def run_example(directory, service):
    (directory / "payouts.py").write_text(service)
    return run_pytest(directory, code=TEST)


def test_the_wrong_service_gets_the_shown_report(tmp_path):
    code, output = run_example(tmp_path, SERVICE)
    assert 1 == code, output
    shown = re.sub(r"(?m)^E ", "", output).replace("test_it.py", "test_payouts.py")
    (report,) = examples(PAGE, "text")
    for line in report.splitlines():
        assert " ".join(line.split()) in " ".join(shown.split()), shown


def test_the_fixed_service_passes(tmp_path):
    code, output = run_example(tmp_path, SERVICE.replace(WRONG_LINE, FIXED_LINE))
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
