"""A row stays known, and can be undone, with and without a `--currency` that repeats a fact."""

import itertools

import pytest

from bitnexus.cluster.errors import ExitCode

OPTION = "--currency =EUR"
FILES = {
    "no currency": "Date,Text,Amount\n2026-09-14,Rent,-8.00\n2026-09-15,Fee,-1.00\n",
    "column": "Date,Text,Amount,Currency\n2026-09-14,Rent,-8.00,EUR\n2026-09-15,Fee,-1.00,EUR\n",
    "some symbols": "Date,Text,Amount\n2026-09-14,Rent,-8.00 €\n2026-09-15,Fee,-1.00\n",
    "ofx": (
        "OFXHEADER:100\n\n<OFX><STMTRS><BANKACCTFROM><ACCTID>1</BANKACCTFROM><BANKTRANLIST>"
        "<STMTTRN><TRNTYPE>DEBIT<DTPOSTED>20260914<TRNAMT>-8.00<FITID>a</STMTTRN>"
        "<STMTTRN><TRNTYPE>DEBIT<DTPOSTED>20260915<TRNAMT>-1.00<FITID>b</STMTTRN>"
        "</BANKTRANLIST></STMTRS></OFX>"
    ),
}
both_orders = pytest.mark.parametrize(("first", "second"), [(OPTION, ""), ("", OPTION)])
_NUMBERS = itertools.count()


class Books:
    """An account in EUR, and the imports into it."""

    def __init__(self, ledger, command, file):
        self.ledger, self.command, self.file = ledger, command, file
        self.name = f"restated{next(_NUMBERS)}"
        for name in (self.name, f"{self.name}:other", f"{self.name}:equity"):
            ledger.open_account(name, currency="EUR", floor=None)
        file.write_text(FILES["no currency"])

    def load(self, options, code=0):
        accounts = f"--account {self.name} --counter-account {self.name}:other"
        if "bal" not in self.file.read_text(encoding="utf-8").lower():
            accounts += " --balance none"
        return self.command(f"import {self.file} {accounts} {options}", code)

    @property
    def balance(self):
        return self.ledger.account(self.name).balance


@pytest.fixture
def books(served, command, tmp_path):
    with served.ledger() as ledger:
        yield Books(ledger, command, tmp_path / "statement")


@both_orders
@pytest.mark.parametrize("name", FILES)
def test_file_is_known_undone_and_imported_again(name, first, second, books):
    books.file.write_text(FILES[name], encoding="utf-8")
    for _ in range(2):
        books.load(first)
        assert "2 known rows" in books.load(second, ExitCode.ALREADY_THERE).stderr
        assert -9 == books.balance
        assert "\n2 reversed" in books.load(f"{second} --undo --yes").stdout
        assert 0 == books.balance
        first, second = second, first


@both_orders
def test_undated_rows_are_not_recorded_twice(first, second, books):
    books.file.write_text("Text,Amount\nRent,-8.00\nFee,-1.00\n")
    books.load(f"{first} --date none")
    error = books.load(f"{second} --date none", ExitCode.ALREADY_THERE).stderr
    assert "has no date and equals" in error


@both_orders
def test_refund_is_not_mistaken_for_its_charge(first, second, books):
    for option, rows in ((first, "2026-03-02,8\n"), (second, "2026-03-02,8\n2026-03-02,-8\n")):
        books.file.write_text(f"Date,Amount\n{rows}")
        assert "1 recorded" in books.load(f"{option} --unsigned debit").stdout


@both_orders
def test_own_opening_balance_confirms_nothing(first, second, books):
    balance = "</BANKTRANLIST><LEDGERBAL><BALAMT>2.00<DTASOF>20260915</LEDGERBAL>"
    books.file.write_text(FILES["ofx"].replace("</BANKTRANLIST>", balance))
    for option in (first, second):
        result = books.load(f"{option} --opening-from {books.name}:equity --rest")
        assert "nothing confirmed the amounts" in result.stdout


@both_orders
def test_row_that_was_reversed_by_hand_stays_known(first, second, books):
    for result in books.load(f"{first} --json").documents:
        books.ledger.reverse(result["id"])
    books.load(second, ExitCode.ALREADY_THERE)


@both_orders
def test_undo_covers_an_import_that_was_completed_with_the_other_option(first, second, books):
    books.file.write_text(
        "Date,Text,Amount,Balance\n2026-09-14,Rent,-8.00,2.00\n2026-09-15,Fee,-3.00,-1.00\n"
    )
    opening = f"--opening-from {books.name}:equity"
    books.ledger.update_account(books.name, floor=0)
    books.load(f"{first} {opening}", ExitCode.DECLINED)
    books.ledger.update_account(books.name, floor=None)
    books.load(f"{second} {opening}", ExitCode.DECLINED)
    books.load(f"{second} {opening} --retry-declined")
    assert -1 == books.balance
    books.load(f"{first} {opening}", ExitCode.ALREADY_THERE)
    assert "\n3 reversed" in books.load(f"{second} {opening} --undo --yes").stdout


@both_orders
def test_undo_reverses_the_last_copy(first, second, books):
    books.load(first)
    copy = books.load(f"{first} --again --json").documents
    undone = books.load(f"{second} --again --undo --yes --json").documents
    assert {result["id"] for result in copy} == {result["id"] for result in undone}


@pytest.mark.parametrize("undone", [OPTION, ""])
def test_undo_keeps_a_second_import_that_an_earlier_release_allowed(undone, books, monkeypatch):
    books.load(OPTION)
    with monkeypatch.context() as patch:
        patch.setattr("bitnexus.cluster.bookkeeping.imports.tables.Table.restated", lambda *_: None)
        books.load("--similar record")
    assert -18 == books.balance
    for _ in range(2):
        books.load(f"{undone} --undo --yes")
        assert -9 == books.balance


@both_orders
@pytest.mark.parametrize("rent", ["-8.00", "-8.00 €"], ids=["declined", "shared key"])
def test_undo_of_a_partial_second_import_keeps_the_first(rent, first, second, books, monkeypatch):
    books.file.write_text(
        f"Date,Text,Amount\n2026-09-14,Fee,-1.00\n2026-09-15,Rent,{rent}\n", encoding="utf-8"
    )
    books.ledger.update_account(books.name, floor=-10)
    books.load(first)
    with monkeypatch.context() as patch:
        patch.setattr("bitnexus.cluster.bookkeeping.imports.tables.Table.restated", lambda *_: None)
        books.load(
            f"{second} --similar record --keep-rows 2", 0 if "€" in rent else ExitCode.DECLINED
        )
    assert -10 == books.balance
    for _ in range(2):
        books.load(f"{second} --undo --yes")
        assert -9 == books.balance


def test_undo_with_another_currency_reverses_nothing(books):
    books.load("")
    books.load("--currency =USD --undo --yes", ExitCode.NOT_FOUND)


@both_orders
def test_former_reading_is_recognized(first, second, books):
    books.file.write_text("Date,Amount\n13 03 2026,-1.50\n14 03 2026,-2.50\n")
    books.load(f"{first} --date none")  # the only reading that 0.12.0 accepted
    assert "2 known rows" in books.load(second, ExitCode.ALREADY_THERE).stderr


@both_orders
def test_list_is_known_although_the_token_cannot_read_its_payee(
    first, second, served, command, tmp_path
):
    _, ada, shop = served.open()
    file = tmp_path / "payouts.csv"
    file.write_text(f"from,to,amount,date\n{ada},{shop},10.00,2024-01-05\n")
    command(f"import {file} {first}", token="ada-read-pay")
    command(f"import {file} {second}", ExitCode.ALREADY_THERE, token="ada-read-pay")
    with served.ledger() as ledger:
        assert 10 == ledger.account(shop).balance
