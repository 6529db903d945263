"""Runs docs/examples/migrating.md and its script against a real PostgreSQL."""

import os
import re
import runpy
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from threading import Event

import psycopg
import pytest

from bitnexus import BatchError, DeclinedError, Ledger
from bitnexus.testing import MemoryLedger
from tests.cluster.up_stage import up
from tests.docs.payment_pages import Intercepted
from tests.support.manual import DOCS, examples_in, text_of

pytestmark = pytest.mark.postgres

EXAMPLE = DOCS / "examples/migration"
PAGE = text_of("examples/migrating.md")
run = runpy.run_path(str(EXAMPLE / "migrate.py"))["run"]


def load(db):
    db.execute("DROP SCHEMA IF EXISTS migration CASCADE")
    db.execute("DROP TABLE IF EXISTS accounts, payments, holds")
    db.execute((EXAMPLE / "schema.sql").read_text())


@pytest.fixture
def db(postgres):
    with psycopg.connect(postgres, autocommit=True) as db:
        load(db)
        yield db


@pytest.fixture
def migrate(db, postgres, memory_ledger):
    with memory_ledger.client(may=["read", "pay", "manage"]) as ledger:
        yield partial(run, dsn=postgres, ledger=ledger)


def pay(db, name, source="cards", target="wallet:1"):
    """Move 1.00 as the old application does."""
    with db.transaction():
        db.execute("INSERT INTO payments VALUES (%s, %s, %s, 1, now())", [name, source, target])
        db.execute("UPDATE accounts SET balance = balance - 1 WHERE name = %s", [source])
        db.execute("UPDATE accounts SET balance = balance + 1 WHERE name = %s", [target])


def test_the_commands_and_examples_print_their_comments(db, postgres, tmp_path, capsys):
    _, *forward, back = examples_in(PAGE, "sh")[0].splitlines()
    program = "".join(examples_in(PAGE, "python"))
    with up(tmp_path / "data", "--nodes", "1", "--http-port", "0", "--postgres", "none") as cluster:
        url = cluster.next_line()["nodes"][0]["http"]
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        env = {"PATH": path, "BITNEXUS_NODES": url, "DATABASE_URL": postgres}

        def shell(line):
            output = subprocess.check_output(["bash", "-c", line], cwd=EXAMPLE, env=env, text=True)
            assert line.partition("# ")[2] in output

        for line in forward:
            shell(line)
        capsys.readouterr()
        with Ledger(url) as ledger:
            exec(program, {"ledger": ledger})  # noqa: S102 - our own page
        assert re.findall(r"  # (.*)", program) == capsys.readouterr().out.splitlines()
        shell(back)
    assert (30,) == db.execute("SELECT balance FROM accounts WHERE name = 'wallet:1'").fetchone()


@pytest.mark.parametrize("recorded", [True, False])
def test_a_later_rerun_completes_after_a_crash_at_any_batch(db, postgres, recorded):
    for position in count(1, 2):  # every other batch is a dry run
        load(db)
        with MemoryLedger() as ledger:
            failing, fail = Intercepted(ledger), partial(ledger.fail_next_write, recorded=recorded)
            failing.plan = count(), position, fail, {"batch"}
            with suppress(BatchError):
                run("cutover", postgres, failing)
                break
            with db.transaction():  # moving the stored times back is equivalent to waiting
                db.execute("SET LOCAL session_replication_role = replica")
                db.execute("UPDATE holds SET expires_at = expires_at - interval '1 hour'")
                db.execute("UPDATE migration.state SET stopped_at = stopped_at - interval '1 hour'")
            run("cutover", postgres, ledger)
            wallet = ledger.account("wallet:1")
            assert (40, 25, -20) == (wallet.balance, wallet.held, wallet.floor)
            assert 6 == len(list(ledger.activity()))
    assert position > 9


def test_a_hold_can_expire_before_the_comparison(db, postgres, memory_ledger):
    db.execute("INSERT INTO holds VALUES ('overdue', 'wallet:1', 'revenue', 3, '2024-01-01')")
    slow = Intercepted(memory_ledger)
    slow.plan = count(), 0, partial(memory_ledger.advance, seconds=1), {"trial_balance"}
    run("cutover", postgres, slow)
    assert 25 == memory_ledger.account("wallet:1").held


def test_a_cutover_under_traffic_copies_exactly_the_committed_payments(
    db, postgres, migrate, memory_ledger
):
    with psycopg.connect(postgres, autocommit=True) as late, late.transaction():
        pay(late, "commits-late", "revenue", "wallet:2")
        pay(db, "commits-early")
        migrate("copy")
    is_done = Event()

    def traffic():
        number = 0
        with suppress(psycopg.errors.ReadOnlySqlTransaction):
            for number in count():
                was_done = is_done.is_set()
                pay(db, f"live-{number}")
                assert not was_done, "the tables are still writable"
        return number

    with ThreadPoolExecutor(1) as pool:
        payments = pool.submit(traffic)
        try:
            migrate("cutover")
        finally:
            is_done.set()
    assert 41 + payments.result() == memory_ledger.account("wallet:1").balance
    assert -4 == memory_ledger.account("wallet:2").balance
    with pytest.raises(DeclinedError, match="insufficient"):
        memory_ledger.transfer("wallet:2", "revenue", "1", "USD")


@pytest.mark.parametrize(("amount", "error"), [(131, "declined: exceeds_transfer"), (0, "invalid")])
def test_a_bad_row_is_reported_and_keeps_its_id(db, migrate, memory_ledger, amount, error):
    db.execute("UPDATE payments SET amount = %s WHERE id = 'refund-1'", [amount])
    with pytest.raises(SystemExit, match=f"refund-1 is {error}"):
        migrate("cutover")
    db.execute("UPDATE payments SET amount = 20 WHERE id = 'refund-1'")
    migrate("cutover")
    assert "posted" == memory_ledger.get_transfer("refund-1").status


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ("UPDATE holds SET amount = 0", "job-1 is invalid"),
        ("UPDATE holds SET expires_at = '9999-12-31'", "job-1 is invalid"),
        ("UPDATE holds SET id = 'usage-1'", "'usage-1' is already recorded"),
        ("UPDATE accounts SET floor = -0.001 WHERE floor < 0", "wallet:1 is declined"),
    ],
)
def test_a_bad_hold_or_floor_is_reported_while_the_tables_are_writable(db, migrate, change, error):
    db.execute(change)
    with pytest.raises((SystemExit, BatchError), match=error):
        migrate("cutover")
    pay(db, "after")


def test_the_application_can_remove_a_floor_after_the_copy(db, migrate, memory_ledger):
    migrate("copy")
    db.execute("UPDATE accounts SET floor = NULL WHERE name = 'wallet:1'")
    migrate("cutover")
    assert memory_ledger.account("wallet:1").floor is None


def test_a_rerun_removes_the_floor_of_an_account_that_was_only_opened(db, migrate, memory_ledger):
    migrate("copy")
    db.execute("INSERT INTO accounts VALUES ('new', 'USD', 0)")
    pay(db, "overdraft", "new")
    memory_ledger.open_account("new", currency="USD", floor=0, id="migrate:open:new")
    migrate("cutover")
    assert -1 == memory_ledger.account("new").balance


def test_a_difference_fails_the_cutover_and_back_reopens_the_tables(db, migrate):
    db.execute("UPDATE accounts SET balance = 41 WHERE name = 'wallet:1'")
    with pytest.raises(SystemExit, match=examples_in(PAGE, "text")[0].splitlines()[0]):
        migrate("cutover")
    with MemoryLedger() as other, pytest.raises(SystemExit, match="is moving to cluster"):
        migrate("back", ledger=other)
    migrate("back")
    pay(db, "after")
    with pytest.raises(SystemExit, match="empty ledger"):
        migrate("copy")


def test_back_stores_the_new_transfers_under_their_ids(db, migrate, memory_ledger):
    def named(text):
        return {"id": text, "reference": text}

    ledger = memory_ledger
    migrate("cutover")
    ledger.open_account("wallet:3", currency="USD")
    ledger.transfer("cards", "wallet:3", "9", "USD", **named("top-up-3"))
    ledger.transfer("wallet:3", "revenue", "4", "USD", hold_s=3600, **named("job-2"))
    ledger.capture("job-2", amount="1", final=False, **named("usage-3"))
    ledger.void("job-1")
    ledger.reverse("usage-1", amount="7", **named("refund-2"))
    for command in ("cutover", "copy", "back", "back"):
        migrate(command)
    rows = db.execute("SELECT id, amount, refund_of FROM payments WHERE serial > 5 ORDER BY serial")
    assert [("top-up-3", 9, None), ("usage-3", 1, None), ("refund-2", 7, "usage-1")] == list(rows)
    holds = db.execute("SELECT id, amount, status FROM holds ORDER BY id")
    assert [("job-1", 0, "voided"), ("job-2", 3, "held")] == list(holds)


def test_a_failed_back_leaves_the_tables_unchanged_and_read_only(db, migrate, memory_ledger):
    migrate("cutover")
    memory_ledger.transfer("cards", "revenue", "1", "USD")
    memory_ledger.transfer(["wallet:1", "cards"], "revenue", "500", "USD")
    with pytest.raises(SystemExit, match="more than two postings"):
        migrate("back")
    assert 5 == db.execute("SELECT FROM payments").rowcount
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        pay(db, "after")
