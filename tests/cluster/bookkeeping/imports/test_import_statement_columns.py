"""Statements with two columns of text, with several accounts, and with each other's transfers."""

import itertools
import random
from datetime import date, timedelta
from decimal import Decimal

import pytest

from bitnexus.cluster.bookkeeping.imports import transfer_recording
from bitnexus.cluster.errors import ExitCode

_NUMBERS = itertools.count()
OWN = "--account @bank --counter-account @other"
CARD = "id,Date,Description,Amount,Memo\n@1,2026-03-02,CAFE,-1.50,\n@2,2026-03-03,TAXI,-9.00,fair"


class Books:
    """Runs commands on files. `@` stands for a prefix that no other test uses."""

    def __init__(self, command, ledger, file):
        self._command, self._ledger, self._file = command, ledger, file
        self._prefix = f"books{next(_NUMBERS)}:"

    def run(self, text, options, code=0, verb="import --open-accounts --balance none"):
        self._file.write_text(text.replace("@", self._prefix), encoding="utf-8")
        options = options.replace("@", self._prefix)
        return self._command(f"{verb} {self._file} --currency =EUR {options}", code)

    def statement(self, account, rows, options="", code=0):
        """Import rows that have a day, an amount and a counter-account."""
        lines = (f"{date(2026, 3, 1) + timedelta(day)},{n:+}.00,@{to}\n" for day, n, to in rows)
        text = f"Date,Amount,Book\n{''.join(lines)}"
        return self.run(text, f"--account @{account} --from Book --keep-rows 2-9 {options}", code)

    def balance(self, account="bank"):
        return self._ledger.account(self._prefix + account).balance

    def memos(self):
        pages = self._ledger.statement(self._prefix + "bank")
        return [row.memo for page in pages for row in page.rows]


@pytest.fixture
def books(served, command, tmp_path):
    with served.ledger() as ledger:
        yield Books(command, ledger, tmp_path / "rows.csv")


def test_description_replaces_an_empty_memo(books):
    text = f"{CARD}\n@3,2026-03-04,{'€' * 400},-2.00, "
    assert "'Memo', or else 'Description'" in books.run(text, f"{OWN} --dry-run").stdout
    books.run(text, OWN)
    assert ["CAFE", "fair", "€" * 341] == books.memos()


@pytest.mark.parametrize("ids", ["", "--id-from id", "--keep-ids"])
def test_row_that_was_imported_without_its_description_stays_known(books, ids):
    books.run(CARD, f"{OWN} {ids} --memo Memo")  # the reading of version 0.9.0
    books.run(f"{CARD}\n@3,2026-03-04,HOTEL,-2.00,", f"{OWN} {ids}")
    assert [None, "fair", "HOTEL"] == books.memos()
    books.run(CARD, f"{OWN} {ids} --undo --yes")
    assert -2 == books.balance()


def test_description_does_not_change_the_keys_of_a_reconciliation(books):
    books.run(CARD, OWN)
    reports = [
        books.run(
            CARD, f"--account @bank --json --no-confirm-amounts {memo}", verb="reconcile"
        ).documents[0]["items"]
        for memo in ("", "--memo Memo")
    ]
    assert reports[0] == reports[1] != []


def test_line_matches_its_import_by_the_description(books):
    text = "Date,Memo,Description,Amount,Coupon\n2026-03-02,,Order,-1.50,SPRING"
    books.run(text, OWN)
    books.run(text, "--account @bank", verb="reconcile")


@pytest.mark.parametrize("name", ["Account", "Kontoname"])
def test_two_accounts_are_not_merged(books, name):
    text = f"Date,Amount,{name}\n2026-03-02,-1.50,Checking\n2026-03-03,-9.00,Savings"
    assert f"{name}=Savings" in books.run(text, OWN, ExitCode.INPUT).stderr
    books.run(text, f"{OWN} --ignore-columns '{name}'")  # the reading of version 0.9.0
    books.run(text, f"{OWN} --where '{name}=Checking'", ExitCode.ALREADY_THERE)
    books.run(text, f"{OWN} --undo --yes")
    books.run(text, f"{OWN} --where '{name}=Checking'")
    assert Decimal("-1.50") == books.balance()


@pytest.mark.parametrize("seed", range(8))
def test_transfer_in_both_statements_counts_once(books, seed):
    rng = random.Random(seed)
    sent = [(12 * at, rng.choice([-50, 50, 70]), "savings") for at in range(rng.randint(1, 3))]
    sent += sent[: rng.randint(0, 1)]
    received = [(day + rng.choice([-5, -1, 1, 5]), -amount, "bank") for day, amount, _ in sent]
    books.statement("bank", sent)
    stopped = books.statement("savings", received, "", ExitCode.ALREADY_THERE)
    assert "--similar skip" in stopped.stderr
    for _ in range(2):
        rows = [*received, (3, 1, "interest")]
        books.statement("savings", rows, "--similar skip --rest")
    total = sum(amount for _, amount, _ in sent)
    assert (total, 1 - total) == (books.balance(), books.balance("savings"))


def test_equal_transfer_is_new_only_in_the_same_accounts_statement(books):
    books.statement("bank", [(1, -7, "fees"), (2, -50, "savings")])
    books.statement("savings", [(3, 50, "bank")], code=ExitCode.ALREADY_THERE)
    books.statement("bank", [(3, -50, "savings")])
    books.statement("savings", [(9, 50, "bank")])
    assert 150 == books.balance("savings")


@pytest.mark.parametrize("other", ["bank", "unsorted"])
def test_statement_without_its_key_stops_the_other_statement(books, monkeypatch, other):
    with monkeypatch.context() as patch:
        patch.setattr(transfer_recording, "STATEMENT_KEY", "lacking in version 0.9.0")
        books.statement("bank", [(1, -7, "fees"), (2, -50, "savings"), (3, -70, "savings")])
    rows = [(4, 50, other), (5, 70, other), (6, 1, "interest")]
    assert (
        "`--skip-rows 2,3`" in books.statement("savings", rows, code=ExitCode.ALREADY_THERE).stderr
    )
    assert "" == books.statement("savings", rows, "--skip-rows 2,3").stderr
    assert 121 == books.balance("savings")


def test_advice_about_a_statement_without_its_key_keeps_the_skipped_rows(books, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(transfer_recording, "STATEMENT_KEY", "lacking in version 0.9.0")
        books.statement("bank", [(1, -7, "fees"), (2, -50, "savings")])
    rows = [(3, 9, "interest"), (4, 50, "bank"), (6, 1, "interest")]
    stopped = books.statement("savings", rows, "--skip-rows 2 --dry-run", ExitCode.ALREADY_THERE)
    assert "`--skip-rows 2,3`" in stopped.stderr
    books.statement("savings", rows, "--skip-rows 2 --skip-rows 2,3")
    assert 51 == books.balance("savings")


def test_advice_about_a_statement_without_its_key_covers_running_balances(books, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(transfer_recording, "STATEMENT_KEY", "lacking in version 0.9.0")
        books.statement("other", [(1, -7, "fees"), (2, -50, "bank")])
    text = "Date,Amount,Balance\n2026-03-04,50.00,50.00\n2026-03-05,-1.50,48.50"
    advice = "--skip-rows 2 --balance none --closing-balance 48.50"
    stopped = books.run(text, OWN, ExitCode.ALREADY_THERE, verb="import")
    assert f"`{advice}`" in stopped.stderr
    books.run(text, f"{OWN} {advice}")
    assert Decimal("48.50") == books.balance()


@pytest.mark.parametrize("similar", ["", "--similar skip"])
def test_statement_after_a_list_asks_about_payments_of_the_same_price(books, similar):
    past = [f"2026-03-{day},@other,@bank,9.99,Customer {day}" for day in (29, 30, 31)]
    stall = "2026-03-15,@other,@cash,20.50,Market stall"
    books.run("\n".join(["date,from,to,amount,memo", stall, *past]), "--floor none")
    new = [f"2026-04-0{day},Customer {day},9.99" for day in (1, 2, 3)]
    rows = ["Date,Description,Amount", *new, "2026-04-09,Refund,-3.50", "2026-04-10,Gift,-1.25"]
    options = f"{OWN} --unsigned credit {similar}"
    stopped = books.run("\n".join(rows), options, ExitCode.ALREADY_THERE)
    assert "`--new-rows 2,3,4`" in stopped.stderr
    books.run("\n".join(rows), f"{options} --new-rows 2,3,4")
    assert Decimal("55.19") == books.balance()


@pytest.mark.parametrize("dry_run", ["", "--dry-run"])
def test_similar_skip_reports_the_number_and_the_sum_of_omitted_rows(books, dry_run):
    books.statement("bank", [(1, -50, "savings"), (2, -70, "savings")])
    rows = [(3, 50, "bank"), (4, 70, "bank"), (5, 1, "interest")]
    result = books.statement("savings", rows, f"--similar skip {dry_run}")
    assert "--similar skip omits 2 rows with a sum of 120.00 EUR\n" in result.stdout


def test_other_accounts_statement_is_another_writer(books):
    books.statement("bank", [(1, -50, "savings"), (2, -70, "savings")])
    rows = [(3, 50, "unsorted"), (4, 70, "unsorted")]
    assert "Another writer" in books.statement("savings", rows, code=ExitCode.ALREADY_THERE).stderr


def test_transit_account_returns_to_zero(books):
    books.statement("bank", [(30, -500, "transit")])
    books.statement("savings", [(31, 500, "transit")])
    assert [-500, 0, 500] == list(map(books.balance, ["bank", "transit", "savings"]))
