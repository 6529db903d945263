"""The balance check of `bitnexus import` covers the whole account, and the summary reports it."""

import itertools

import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.node.client.ledger import LedgerClient

HEADER = "Date,Text,Amount,Balance"
JANUARY = ["2026-01-05,Capital,1000.00,1100.00", "2026-01-20,Rent,-300.00,800.00"]
FEBRUARY = ["2026-02-03,Sale,50.00,850.00", "2026-02-20,Rent,-400.00,450.00"]
MARCH = ["2026-03-02,Sale,70.00,520.00", "2026-03-02,Tea,-5.00,515.00"]
FIRST_ROW = ["2026-03-02,Opening balance,,450.00", MARCH[0]]
LAST_ROW = ["2026-03-02,Opening balance,,520.00", MARCH[1]]
_NUMBERS = itertools.count()


@pytest.fixture
def bank():
    return f"checking-{next(_NUMBERS)}"


@pytest.fixture
def load(command, bank, tmp_path):
    def load(rows, options=None, code=0, header=HEADER):
        (file := tmp_path / "rows.csv").write_text("\n".join([header, *rows]), encoding="utf-8")
        options = f"--opening-from {bank}-equity" if options is None else options
        accounts = f"--account {bank} --counter-account {bank}-other --open-accounts"
        result = command(
            f"import {file} {accounts} --currency =EUR --unsigned credit {options}", code
        )
        assert "`--balance none`" not in result.stderr
        return result

    return load


@pytest.fixture
def balances(served, bank):
    """Return the account's balances at the ends of January, February and March."""

    def balances():
        with served.ledger() as ledger:
            days = ("2026-01-31", "2026-02-28", "2026-03-31")
            return [int(ledger.account(bank, at=day, by="date").balance) for day in days]

    return balances


def test_import_ends_with_the_bookkeepers_figures(load, bank):
    assert [
        "money in: 1000.00 EUR",
        "money out: 300.00 EUR",
        f"closing balance: 800.00 EUR in {bank} on 2026-01-20",
        f"balance check: {bank} matches the file",
    ] == load(JANUARY).stdout.splitlines()[-4:]
    assert [
        "money in: 0.00 EUR",
        "money out: 9.00 EUR",
        f"closing balance: 791.00 EUR in {bank} on 2026-02-01",
        "balance check: not run, because it is turned off; nothing confirmed the amounts",
    ] == load(
        ["2026-02-01,-9.00"], "--json --balance none", header="Date,Amount"
    ).stderr.splitlines()[-4:]


def test_a_single_balance_confirms_only_rows_that_continue_the_account(load, bank):
    assert "nothing confirmed the amounts" in load(JANUARY[1:]).stdout
    load(JANUARY)
    output = load(FEBRUARY[:1]).stdout
    assert "matches the file" in output


def test_a_stated_opening_balance_confirms_a_single_row(load):
    assert "matches the file" in load(["2026-01-19,Opening balance,,1100.00", JANUARY[1]]).stdout


def test_the_summary_reports_other_transfers_on_the_last_date(load, command, bank):
    load(JANUARY)
    command(f"transfer {bank} {bank}-other 33 EUR --date 2026-02-20")
    assert [
        f"closing balance: 417.00 EUR in {bank} on 2026-02-20",
        f"balance check: {bank} differs from the file by -33.00 EUR in other transfers of that day",
    ] == load(FEBRUARY).stdout.splitlines()[-2:]


def test_the_summary_reports_rows_that_were_reversed_later(load, command, bank):
    first = load(JANUARY, f"--json --opening-from {bank}-equity").documents[0]
    command(f"reverse {first['id']} --date 2026-02-01")
    assert "matches the file, except for 1 row reversed later" in load(JANUARY, "--rest").stdout


def test_the_check_fails_if_a_concurrent_import_records_a_row_too(load, bank, monkeypatch):
    load(JANUARY)
    transfers = LedgerClient.transfers

    async def overtaken(ledger, batch):
        await ledger.transfer(f"{bank}-other", bank, "50", "EUR", date="2026-02-03")
        return await transfers(ledger, batch)

    monkeypatch.setattr(LedgerClient, "transfers", overtaken)
    result = load(FEBRUARY, code=ExitCode.REFUSED)
    assert [
        f"closing balance: 500.00 EUR in {bank} on 2026-02-20",
        f"balance check: failed, because other transfers changed {bank} by 50.00 EUR",
    ] == result.stdout.splitlines()[-2:]


def test_earlier_statements_move_the_opening_balance_back(load, balances, bank, served):
    load(MARCH)
    assert "does not lead to that balance" in load(JANUARY, code=ExitCode.INPUT).stderr
    assert "`--opening-from ACCOUNT` to move" in load(FEBRUARY, "", ExitCode.INPUT).stderr
    assert [0, 0, 515] == balances()
    assert "2026-02-20, and 515.00 EUR with later entries" in load(FEBRUARY).stdout
    load(JANUARY)
    assert [800, 450, 515] == balances()
    for rows in (JANUARY, FEBRUARY, MARCH):
        load(rows, code=ExitCode.ALREADY_THERE)
    with served.ledger() as ledger:
        assert -100 == ledger.account(f"{bank}-equity").balance


@pytest.mark.parametrize(
    ("first", "second"),
    [(FEBRUARY, JANUARY + FEBRUARY + MARCH), (LAST_ROW, MARCH), (LAST_ROW, FIRST_ROW)],
    ids=["overlap", "same day", "earlier on the same day"],
)
def test_overlapping_statement_moves_the_opening_balance_back(first, second, load, balances):
    load(first)
    load(second)
    assert 515 == balances()[-1]


def test_interrupted_move_is_completed(load, balances, served, bank):
    load(FEBRUARY)
    load(JANUARY)
    with served.ledger() as ledger:
        *_, cancellation = (row for page in ledger.statement(bank, by="time") for row in page.rows)
        ledger.reverse(cancellation.transfer, date=cancellation.date)
    assert [800, 1250, 1250] == balances()
    load(JANUARY)
    assert [800, 450, 450] == balances()


def test_rows_without_balances_cannot_precede_the_opening_balance(load, balances):
    load(FEBRUARY)
    error = load(
        ["2026-01-20,-300.00"], "--balance none", ExitCode.INPUT, header="Date,Amount"
    ).stderr
    assert "the opening balance of" in error
    assert [0, 450, 450] == balances()


def test_opening_balance_that_was_entered_by_hand_is_not_doubled(load, served, bank):
    source, _, _ = served.open()
    with served.ledger() as ledger:
        ledger.open_account(bank, currency="EUR")
        ledger.transfer(source, bank, "700", "EUR", date="2026-02-01", memo="Vortrag")
    rows = ["2026-01-05,Capital,1000.00,1000.00", "2026-01-20,Rent,-300.00,700.00"]
    assert "appears to include the file's rows" in load(rows, code=ExitCode.INPUT).stderr


def test_missing_period_and_missing_row_are_refused(load):
    load(JANUARY)
    assert "missing periods" in load(MARCH, code=ExitCode.INPUT).stderr
    assert "the amounts imply" in load([FEBRUARY[0], *MARCH], code=ExitCode.INPUT).stderr


def test_opening_balance_does_not_fill_a_gap_after_an_empty_account(load):
    load(["2026-01-05,a,5.00,5.00", "2026-01-06,b,-5.00,0.00"])
    assert "missing periods" in load(MARCH, code=ExitCode.INPUT).stderr


def test_opening_balance_is_not_guessed_if_both_row_orders_add_up(load):
    rows = ["2026-01-05,Refund,10.00,60.00", "2026-01-05,Fee,-10.00,50.00"]
    assert "can be 50.00 or 60.00" in load(rows, code=ExitCode.INPUT).stderr


def test_opening_balance_is_never_rounded(load, served, bank):
    with served.ledger() as ledger:
        for name in (bank, f"{bank}-other", f"{bank}-equity"):
            ledger.open_account(name, currency="ETH", decimals=18, floor=None)
        options = f"--currency =ETH --opening-from {bank}-equity"
        rows = ["2026-01-05,a,1.0,3.123456789012345678", "2026-01-20,b,-0.5,2.623456789012345678"]
        load([rows[0], rows[1].replace("678", "679")], options, ExitCode.INPUT)
        load(rows, options)
        assert "2.623456789012345678" == str(ledger.account(bank).balance)


def test_balance_with_too_many_decimals_is_refused_unless_they_are_noise(load, balances):
    rows = ["2026-01-05,a,-1,1.005", "2026-01-06,b,-1,0.005"]
    assert "more than the 2 decimals" in load(rows, code=ExitCode.INPUT).stderr
    load(["2026-01-05,a,-1,4.0000000000000004", "2026-01-06,b,-1,3.0000000000000004"])
    assert [3, 3, 3] == balances()


@pytest.mark.parametrize(
    "rows",
    [(FEBRUARY + MARCH)[::-1], MARCH[::-1], [*MARCH, FEBRUARY[1]]],
    ids=["reversed", "one day", "only the days reversed"],
)
def test_newest_first_is_booked_oldest_first(rows, load, served, bank):
    load(rows)
    with served.ledger() as ledger:
        booked = [
            str(row.balance) for page in ledger.statement(bank, by="time") for row in page.rows
        ]
    assert [row.split(",")[-1] for row in FEBRUARY + MARCH if row in rows] == booked[1:]
