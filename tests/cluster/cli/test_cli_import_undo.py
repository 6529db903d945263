"""`bitnexus import --undo` and bank statement formats, against a follower of a real cluster."""

import itertools
import json
from decimal import Decimal

import pytest

from bitnexus.cluster.bookkeeping.imports import lookups, transfers
from bitnexus.cluster.bookkeeping.imports.undo import import_mark
from bitnexus.cluster.errors import ExitCode
from bitnexus.node.client.errors import UnavailableError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.input.signing import FileSigner
from tests.cluster.bookkeeping.imports.bank_files import ENTRIES, camt, mt940, ofx, ofx_xml
from tests.node.cli_stage import run

HEADER = "Date,Text,Amount,Balance"
ROWS = [
    "2026-01-05,Salary,500.00,600.00",
    "2026-01-20,Rent,-550.00,50.00",
    "2026-01-20,Refund,20.00,70.00",
    "2026-02-03,Salary,400.00,470.00",
    "2026-03-04,Shop,-30.00,440.00",
]
UNDO = "--undo --yes"
_NUMBERS = itertools.count()


class Books:
    """New accounts, and the imports into them."""

    def __init__(self, served, command, directory):
        self.served, self.command, self.file = served, command, directory / "statement"
        self.prefix = f"undo{next(_NUMBERS)}:"

    def load(self, content, options="", code=0, other="other", **more):
        if isinstance(content, list):
            content, options = "\n".join([HEADER, *content]), f"{options} --currency =EUR"
            options += " --unsigned credit"
        self.file.write_text(content, encoding="utf-8")
        accounts = f"--account {self.prefix}bank --counter-account {self.prefix}{other}"
        if "Balance" in content or "Date," not in content:
            accounts += f" --opening-from {self.prefix}equity"
        else:
            accounts += " --balance none"
        return self.command(
            f"import {self.file} {accounts} --open-accounts {options}", code, **more
        )

    def balances(self, at=None):
        with self.served.ledger() as ledger:
            accounts = ledger.trial_balance(prefix=self.prefix, at=at, by="date").accounts
        return {one.account.split(":")[1]: one.balance for one in accounts if one.balance}


@pytest.fixture
def books(served, command, tmp_path):
    return Books(served, command, tmp_path)


@pytest.mark.parametrize("write", [camt, mt940, ofx, ofx_xml])
def test_a_bank_format_is_imported_reconciled_and_undone(books, write):
    for options in ("", "--rest"):  # The opening balance of an OFX file is computed from its rows.
        output = books.load(write(ENTRIES[:2]), options).stdout
        assert (write in {camt, mt940}) == ("matches the file" in output)
    assert "missing periods" in books.load(write(ENTRIES[3:], "3491.00"), code=22).stderr
    output = books.load(write(ENTRIES[1:], "3500.00")).stdout
    assert ("2 recorded" in output, "matches the file" in output) == (True, True)
    books.load(write(), code=ExitCode.ALREADY_THERE)
    assert Decimal("2690.875") == books.balances()["bank"]
    books.load(write(ENTRIES[1:], "3500.00"), UNDO)
    assert Decimal("3495.50") == books.balances()["bank"]
    assert "0 recorded" in books.load(write([], "3495.50")).stdout


@pytest.mark.parametrize("entry", [("2026-03-05", "2500.00"), ("2026-03-02", "2400.00")])
def test_an_entry_id_with_another_date_or_amount_needs_a_decision(books, entry):
    books.load(ofx(ENTRIES[:1]))
    assert "has the id of" in books.load(ofx([(*entry, "A1", "Text")]), code=21).stderr


def numbered(*entries):
    """Return an OFX file whose ids start at 1. Its later balance checks nothing."""
    rows = [(f"2026-03-{day:02}", n, at, text) for at, (day, n, text) in enumerate(entries, 1)]
    return ofx(rows, "0").replace("<DTASOF>20260331", "<DTASOF>20260409")


def load_numbered(books, entries, options="", code=0):
    books.file.write_text(numbered(*entries))
    accounts = f"--account {books.prefix}bank --counter-account {books.prefix}other"
    return books.command(f"import {books.file} {accounts} --open-accounts {options}", code)


@pytest.mark.parametrize("new", [(4, -9, "Cinema"), (2, -7, "Cinema")])
def test_skipping_similar_rows_asks_about_a_new_entry_with_a_reused_id(books, new):
    load_numbered(books, [(1, -2, "Tram"), (2, -9, "Lunch"), (2, -30, "Fuel")])
    second = [(2, -30, "Fuel"), new]
    assert "`--new-rows 2`" in load_numbered(books, second, "--similar skip", code=21).stderr
    assert "0 recorded" in load_numbered(books, second, "--similar skip --skip-rows 2").stdout
    assert "" == load_numbered(books, second, "--similar skip --new-rows 2").stderr
    assert -41 + new[1] == books.balances()["bank"]


def test_skipping_similar_rows_omits_an_entry_with_a_new_date_or_a_new_id(books):
    load_numbered(books, [(2, -9, "Lunch"), (1, -2, "Tram")])
    load_numbered(books, [(4, -9, "Cinema"), (3, -2, "TRAM"), (2, -9, "Lunch")], "--similar skip")
    assert -20 == books.balances()["bank"]


@pytest.mark.parametrize(("new", "known"), [("Bus", "COFFEE  SHOP 12"), ("Coffee", "Coffee shop")])
def test_the_text_selects_the_similar_row_among_equal_amounts(books, new, known):
    load_numbered(books, [(2, -3, "Coffee shop")])
    load_numbered(books, [(1, -1, "Tram"), (2, -3, new), (2, -3, known)], "--similar skip")
    with books.served.ledger() as ledger:
        (page,) = ledger.statement(f"{books.prefix}bank")
    assert ["Tram", "Coffee shop", new] == [row.memo for row in page.rows]


def test_an_entry_that_the_bank_has_rewritten_is_omitted_by_its_row(books):
    books.load(ofx([("2026-03-02", "-9", "A1", "Pending")]))
    second = ofx([("2026-03-04", "-9", "A1", "Cinema"), ("2026-03-05", "-1", "A2", "Tram")])
    advice = "--skip-rows 1 --balance none"
    assert f"`{advice}`" in books.load(second, "--similar skip", ExitCode.ALREADY_THERE).stderr
    books.load(second, "--similar skip --skip-rows 1")
    assert 990 == books.balances()["bank"]


def test_the_question_lists_both_sides_of_every_similar_row(books):
    entries = [(day, -day, f"Shop {day}") for day in range(1, 27)]
    load_numbered(books, entries)
    lines = load_numbered(books, [(d, n, "Card") for d, n, _ in entries[1:]], code=21).stdout
    assert 25 == lines.count("nearly matches")
    recorded, row = lines.splitlines()[-1].split("; the row has ")
    assert f"2026-03-26 | -26.000 | {books.prefix}other | Shop 26" in recorded
    assert f"2026-03-26 | -26 | {books.prefix}other | Card" == row


@pytest.mark.parametrize("text", ["12.50", "2026-04-01", "USD", "DR", "Pending", "Closing balance"])
def test_the_text_of_a_bank_entry_never_causes_a_question(books, text):
    entries = [("2026-03-02", "5.00", f"{number}.5", text) for number in range(1, 8)]
    content = ofx(entries, "0").replace("<NAME>", f"<CHECKNUM>{text}<NAME>")
    result = books.load(content, "--dry-run")
    assert ("", True) == (result.stderr, "sum: 35.00 KWD" in result.stdout)
    options = f"--account {books.prefix}a --counter-account {books.prefix}b --open-accounts"
    result = books.command(f"import {books.file} {options} --balance none --dry-run")
    assert ("", True) == (result.stderr, "sum: 35.00 KWD" in result.stdout)


def test_undo_needs_a_confirmation_after_the_preview(books, served):
    books.load(ROWS)
    preview = books.load(ROWS, "--undo --dry-run").stdout
    assert f"balance of {books.prefix}bank: 440.00 now, 0.00 EUR afterwards" in preview
    assert "6 to reverse" in books.load(ROWS, "--undo", ExitCode.USAGE).stdout
    lines = [one["line"] for one in books.load(ROWS, "--undo --dry-run --json").documents]
    assert ([2, 3, 4, 5, 6, None], 440) == (lines, books.balances()["bank"])
    books.load(ROWS, "--yes", ExitCode.USAGE)
    options = f"--account {books.prefix}bank --counter-account {books.prefix}other --currency =EUR"
    environment = {"BITNEXUS_NODES": served.url, "BITNEXUS_TOKEN": served.tokens["admin"]}
    run("import", books.file, *options.split(), "--undo", env=environment, stdin="y\n")
    assert {} == books.balances()


def test_a_file_can_be_imported_and_undone_repeatedly(books):
    books.load(ROWS, UNDO, ExitCode.NOT_FOUND)
    for other in ("other", "other", "corrected", "other"):
        assert "5 recorded" in books.load(ROWS, other=other).stdout
        books.load(ROWS, code=ExitCode.ALREADY_THERE, other=other)
        assert {"bank": 440, other: -340, "equity": -100} == books.balances()
        books.load(ROWS, UNDO, ExitCode.NOT_FOUND, other="equity")
        assert "\n6 reversed" in books.load(ROWS, UNDO, other=other).stdout
        assert "\n0 reversed" in books.load(ROWS, UNDO, other=other).stdout
        assert {} == books.balances() == books.balances(at="2026-01-31")


def test_undo_keeps_the_rows_of_an_overlapping_file(books):
    first, second = ROWS[:2], ROWS[1:]
    books.load(first)
    books.load(second)
    assert "recorded 2 of its rows" in books.load(ROWS[3:], UNDO, ExitCode.NOT_FOUND).stderr
    assert "3 to reverse, 0 already reversed, 1 kept" in books.load(second, UNDO).stdout
    assert 50 == books.balances()["bank"]
    books.load(second)
    books.load(first, UNDO)
    assert {"bank": 390, "other": -390} == books.balances()
    books.load(first, other="corrected")
    assert {"bank": 440, "other": -390, "corrected": 50, "equity": -100} == books.balances()


@pytest.mark.parametrize(
    "order",
    [
        pytest.param(order, marks=[pytest.mark.thorough] * (order[0] != 1))
        for order in itertools.permutations(range(3))
    ],
)
def test_months_that_moved_the_opening_balance_are_undone_in_any_order(books, order):
    february = ["2026-02-01,Opening balance,,70.00", ROWS[3]]
    months = ROWS[:3], february, ["2026-03-01,Opening balance,,470.00", ROWS[4]]
    for month in reversed(months):
        books.load(month)
    books.load(months[order[0]], UNDO)
    assert [440, 40, 470][order[0]] == books.balances()["bank"]
    for at in order[1:]:
        books.load(months[at], UNDO)
    assert {} == books.balances()
    books.load(ROWS)
    assert 440 == books.balances()["bank"]


def test_an_opening_balance_that_was_moved_within_its_day_is_undone(books):
    books.load(ROWS[2:])
    books.load(ROWS[1:3])
    books.load(ROWS[2:], UNDO)
    assert {"bank": 50, "other": 550, "equity": -600} == books.balances()


@pytest.mark.parametrize(
    ("amount", "day", "memo", "is_marked"),
    [
        (7, "01-05", "Opening balance", True),
        (100, "01-06", "Opening balance", True),
        (7, "01-06", "Opening balance, corrected", True),
        (-100, "01-05", "Opening balance, corrected", False),
    ],
)
def test_undo_keeps_a_manual_opening_balance(books, command, amount, day, memo, is_marked):
    mark = books.load(ROWS[:2], "--json").documents[0]["transfer"]["metadata"]
    accounts = [f"{books.prefix}equity", f"{books.prefix}bank"][:: 1 if amount > 0 else -1]
    options = f"--date 2026-{day} --memo '{memo}'" + f" --metadata '{json.dumps(mark)}'" * is_marked
    command(f"transfer {' '.join(accounts)} {abs(amount)} EUR {options}")
    for _ in range(2):
        books.load(ROWS[:2], UNDO)
        assert {"bank": amount, "equity": -amount} == books.balances()


def test_undo_changes_nothing_without_the_required_signatures(books, command, tmp_path):
    own, wrong = tmp_path / "own.pem", tmp_path / "wrong.pem"
    key = FileSigner.create(own).public_key
    FileSigner.create(wrong)
    command(f"account open {books.prefix}bank --currency EUR --floor none --keys {key}")
    books.load(ROWS, f"--sign {own}")
    for options in (UNDO, f"{UNDO} --sign {wrong}"):
        assert "needs 1 signature" in books.load(ROWS, options, ExitCode.DECLINED).stderr
        assert 440 == books.balances()["bank"]
    books.load(ROWS, f"{UNDO} --sign {own}")
    assert {} == books.balances()


def test_undo_respects_floors_and_changes_nothing_if_one_would_be_crossed(books, command):
    bank, other = f"{books.prefix}bank", f"{books.prefix}other"
    command(f"account open {bank} --currency EUR")
    books.load(ROWS)
    command(f"transfer {bank} {other} 1 EUR")
    assert f"account '{bank}' below its floor" in books.load(ROWS, UNDO, ExitCode.DECLINED).stderr
    assert 439 == books.balances()["bank"]
    command(f"transfer {other} {bank} 1 EUR")
    books.load(ROWS, UNDO)
    assert {} == books.balances()


def test_a_later_reversal_can_provide_the_funds_of_an_earlier_one(books, command):
    bank, other = f"{books.prefix}bank", f"{books.prefix}other"
    command(f"account open {bank} --currency EUR")
    command(f"account open {other} --currency EUR --floor none")
    command(f"transfer {other} {bank} 50 EUR --date 2026-01-01")
    content = "Date,Amount\n2026-01-02,-50.00\n2026-01-03,100.00"
    books.load(content, "--similar record")
    command(f"transfer {bank} {other} 50 EUR")
    books.load(content, UNDO)
    assert {} == books.balances()


@pytest.mark.parametrize("then", ["undo", "import"])
@pytest.mark.parametrize("survivors", [1, 5])
def test_an_interrupted_undo_is_resumed_or_imported_again(books, monkeypatch, survivors, then):
    books.load(ROWS)
    calls, batch = itertools.count(), LedgerClient.batch

    def failing(ledger):
        if next(calls) >= survivors:
            raise UnavailableError("no node responds")
        return batch(ledger)

    with monkeypatch.context() as patch:
        patch.setattr(lookups, "BATCH_OPERATIONS", 1)
        patch.setattr(LedgerClient, "batch", failing)
        error = books.load(ROWS, UNDO, ExitCode.UNREACHABLE).stderr
    assert f"{survivors} reversed; run the command again" in error
    if then == "import":
        assert f"{survivors} recorded" in books.load(ROWS).stdout
        assert 440 == books.balances()["bank"]
    books.load(ROWS, UNDO)
    assert {} == books.balances()


def test_a_row_that_was_reversed_manually_is_not_imported_again(books, command):
    content = "Date,Amount\n2026-01-02,-50.00\n2026-01-03,100.00"
    first = books.load(content, "--currency =EUR --json").documents[0]
    command(f"reverse {first['id']}")
    books.load(content, "--currency =EUR", ExitCode.ALREADY_THERE)
    assert "1 to reverse, 1 already" in books.load(content, f"--currency =EUR {UNDO}").stdout


def test_undo_with_again_reverses_only_the_last_copy(books):
    content, euros = "Date,Amount\n2026-01-02,-50.00\n2026-01-03,60.00", "--currency =EUR"
    books.load(content, euros)
    for _ in range(2):
        books.load(content, f"{euros} --again")
        assert 20 == books.balances()["bank"]
        for _ in range(2):
            books.load(content, f"{euros} --again {UNDO}")
        books.load(content, euros, ExitCode.ALREADY_THERE)
        assert 10 == books.balances()["bank"]


def test_fees_and_rows_with_their_own_ids_are_undone_and_corrected(books):
    content = "Date,Amount,Fee,Invoice\n2026-01-02,-50.00,1.00,R1\n2026-01-03,60.00,2.00,R2"
    options = "--currency =EUR --id-from Invoice"
    with_fees = f"{options} --fee Fee --fee-account {books.prefix}fees"
    books.load(content, with_fees)
    assert {"bank": 7, "other": -10, "fees": 3} == books.balances()
    books.load(content, f"{with_fees} {UNDO}")
    books.load(content, f"{options} --ignore-columns Fee")
    assert {"bank": 10, "other": -10} == books.balances()


def test_an_import_without_marks_is_undone_with_a_warning(books, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(transfers, "MARK_KEY", "unrelated")
        books.load(ROWS[:3])
    books.load(ROWS[2:])
    assert "2 to reverse" in books.load(ROWS[2:], UNDO).stdout
    assert "version 0.3" in books.load(ROWS[:3], UNDO).stderr
    assert {} == books.balances()


def test_a_payer_cannot_undo_its_own_payments(served, command, tmp_path):
    _, ada, shop = served.open()
    (tmp_path / "list.csv").write_text(f"from,to,amount,date\n{ada},{shop},5,2026-03-01")
    line = f"import {tmp_path}/list.csv"
    command(line, token="ada-read-pay")
    assert shop in command(f"{line} {UNDO}", ExitCode.NOT_ALLOWED, token="ada").stderr
    command(f"{line} {UNDO}", ExitCode.NOT_ALLOWED, token="old")
    (result,) = command(f"{line} {UNDO} --json").documents
    assert (result["id"], "2026-03-01") == tuple(map(result["reversal"].get, ("original", "date")))


def test_the_mark_of_an_import_never_changes():
    row = transfers.Row(key="import:1", account="a", other="b", amount=Decimal("1.50"))
    assert "a7cc636872bbe63e" == import_mark([row])


def test_undo_reverses_what_remains_and_respects_freezes_and_locks(books, served):
    books.load(ROWS)
    rent = books.load(ROWS, "--undo --dry-run --json").documents[1]["id"]
    bank = f"{books.prefix}bank"
    with served.ledger() as ledger:
        ledger.reverse(rent, amount="50")
        ledger.update_account(bank, frozen="debits")
        assert "is frozen" in books.load(ROWS, UNDO, ExitCode.DECLINED).stderr
        ledger.update_account(bank, frozen=None)
        ledger.lock_period("2026-01-31")
        error = books.load(ROWS, UNDO, ExitCode.DECLINED).stderr
        assert error.startswith("declined: ")
        assert "are locked" in error
        ledger.lock_period(None)
    assert f"balance of {bank}: 490.00 now, 0.00 EUR afterwards" in books.load(ROWS, UNDO).stdout
    assert {} == books.balances()
