"""Balances decide whether a statement is imported, and every answer is right for the next file."""

import itertools
import re
from decimal import Decimal
from itertools import accumulate

import pytest

from bitnexus.cluster.errors import ExitCode

HEADER = "Date,Text,Amount,Currency\n"
ROWS = "2026-03-02,Invoice,250.00,EUR\n2026-03-03,Rent,-400.00,EUR\n2026-03-09,Fuel,-60.50,EUR\n"
TAX = "2026-03-20,Tax,-600.00,EUR\n"
STATED = {
    "rows": HEADER
    + "2026-03-01,Opening balance,1000.00,EUR\n{}2026-03-31,Closing balance,189.50,EUR",
    "around": f'Neuer Kontostand,"189.50 EUR"\n\n{HEADER}{{}}\nAlter Kontostand,1000.00 EUR',
    "titles": f"Opening balance: 1000.00\nClosing balance: 189.50\n{HEADER}{{}}",
}
_NUMBERS = itertools.count()


class Bank:
    """A new account, and the imports into it."""

    def __init__(self, command, ledger, directory):
        self.command = command
        self.ledger = ledger
        self.file = directory / "statement.csv"
        self.name = f"balances{next(_NUMBERS)}"
        for name in (self.name, f"{self.name}:other"):
            ledger.open_account(name, currency="EUR", floor=None)

    def load(self, text, options="", code=0, encoding="utf-8"):
        self.file.write_text(text, encoding=encoding)
        accounts = f"--account {self.name} --counter-account {self.name}:other"
        return self.command(f"import {self.file} {accounts} {options}", code)

    def refuse(self, text, options="", **more):
        before = self.balance
        error = self.load(text, options, ExitCode.INPUT, **more).stderr
        assert before == self.balance
        return error

    def deposit(self, amount, day="2026-01-05"):
        self.ledger.transfer(f"{self.name}:other", self.name, amount, "EUR", date=day)

    @property
    def balance(self):
        return self.ledger.account(self.name).balance


@pytest.fixture
def bank(served, command, tmp_path):
    with served.ledger() as ledger:
        yield Bank(command, ledger, tmp_path)


@pytest.mark.parametrize("text", STATED.values(), ids=STATED)
def test_stated_balances_are_checked(text, bank):
    opening = f"--opening-from {bank.name}:other"
    assert "The difference is 600.00" in bank.refuse(text.format(ROWS), opening)
    assert "`--opening-from ACCOUNT`" in bank.refuse(text.format(ROWS + TAX))
    assert "matches the file" in bank.load(text.format(ROWS + TAX), opening).stdout
    assert Decimal("189.50") == bank.balance
    bank.load(text.format(ROWS + TAX), f"{opening} --undo --yes")
    assert 0 == bank.balance


def test_statement_without_balances_needs_a_closing_balance(bank):
    assert "`--closing-balance AMOUNT`" in bank.refuse(HEADER + ROWS)
    assert "a debt is negative" in bank.refuse(HEADER + ROWS, "--closing-balance 210.50")
    assert "matches the file" in bank.load(HEADER + ROWS, "--closing-balance -210.50").stdout


def test_opening_balance_is_never_computed_from_the_amounts(bank):
    options = f"--closing-balance 500.00 --opening-from {bank.name}:other"
    assert "The difference is 710.50" in bank.refuse(HEADER + ROWS, options)


def test_closing_row_reveals_a_missing_month(bank):
    bank.deposit("1600.00")
    text = f"{HEADER}{ROWS}2026-03-31,Closing balance,2989.50,EUR"
    assert "The difference is 1600.00" in bank.refuse(text)
    assert "the file closes with 2989.50" in bank.refuse(text, "--closing-balance 1389.50")


@pytest.mark.parametrize(
    ("closing", "cause"),
    [
        ("850.00", "Row 4 has that amount"),
        ("1589.50", "the sign of row 3 is reversed"),
        ("1210.50", "`--unsigned debit`"),
    ],
)
def test_error_names_the_cause_of_a_difference(closing, cause, bank):
    bank.deposit("1000.00")
    assert cause in bank.refuse(HEADER + ROWS, f"--closing-balance {closing}")


@pytest.mark.parametrize("options", ["--closing-balance -210.50", "--balance none"])
def test_words_of_a_row_cause_no_question(options, bank):
    bank.load(HEADER + ROWS.replace("Rent", "NEW BALANCE STORE 112"), options)
    assert Decimal("-210.50") == bank.balance


def test_saved_answer_about_balance_rows_is_right_for_the_next_file(bank, tmp_path):
    bank.deposit("1000.00")
    march = f"{HEADER}2026-03-01,Algseis March 1,1000.00,EUR\n{ROWS}"
    march += "2026-03-31,Lõppseis March 31,789.50,EUR"
    labels = re.findall(r"--balance-rows '?(\w+)", bank.refuse(march, "--closing-balance 789.50"))
    assert ["Algseis", "Lõppseis"] == labels[:2]
    mapping = tmp_path / "bank.toml"
    mapping.write_text(f"balance_rows = {labels[:2]}", encoding="utf-8")
    bank.load(march, f"--mapping {mapping}")
    april = "2026-04-01,Algseis April 1,789.50,EUR\n2026-04-02,Tax,-600.00,EUR\n"
    april += "2026-04-30,Lõppseis April 30,189.50,EUR"
    bank.load(HEADER + april, f"--mapping {mapping}")
    assert Decimal("189.50") == bank.balance


def test_mapping_with_row_numbers_only_undoes(bank, tmp_path):
    (mapping := tmp_path / "bank.toml").write_text('skip_rows = "3"')
    assert "--skip-rows" in bank.load(HEADER + ROWS, f"--mapping {mapping}", ExitCode.CONFIG).stderr
    bank.load(HEADER + ROWS, "--skip-rows 3 --balance none")
    bank.load(HEADER + ROWS, f"--mapping {mapping} --undo --yes")
    assert 0 == bank.balance


@pytest.mark.parametrize("text", [HEADER + ROWS, *(one.format(ROWS) for one in STATED.values())])
def test_file_that_was_imported_without_a_check_is_known_and_can_be_undone(text, bank):
    bank.load(text, "--balance none --closing-balance -210.50")  # the reading of version 0.13
    assert "3 known rows" in bank.load(text, code=ExitCode.ALREADY_THERE).stderr
    assert "3 reversed" in bank.load(text, "--undo --yes").stdout


@pytest.mark.parametrize(("day", "code"), [("03-30", 0), ("04-03", ExitCode.ALREADY_THERE)])
def test_balance_shows_that_a_row_is_new_unless_the_equal_entry_is_later(day, code, bank):
    bank.ledger.transfer(bank.name, f"{bank.name}:other", "3.50", "EUR", date=f"2026-{day}")
    bank.load(
        f"{HEADER}2026-04-01,Cafe,-3.50,EUR", f"--closing-balance {-3.5 if code else -7}", code
    )


def test_one_error_lists_the_encoding_with_the_other_questions(bank):
    text = "Buchungstag;Mandatsdatum;Größe;Empfänger\n17.03.2026;13.09.2021;-19,99;Müller\n"
    error = bank.refuse(text, encoding="cp1252")
    offers = ["--encoding NAME", "--amount 3", "--date Buchungstag", "--closing-balance AMOUNT"]
    assert [] == [offer for offer in offers if f"`{offer}`" not in error]
    answers = "--encoding cp1252 --amount 3 --date Buchungstag --closing-balance -19.99"
    bank.load(text, answers, encoding="cp1252")


def test_payment_that_was_booked_as_a_charge_is_reported_and_corrected(bank):
    text = "Date,Text,Amount,Type\n2026-03-02,Paper,140.25,\n2026-03-15,Thank you,900.00,CR\n"
    right = "--sign-column Type --debit-values empty"
    assert f"`{right}`" in bank.refuse(text, "--unsigned debit --closing-balance 759.75")
    assert f"`{right}`" in bank.refuse(text, "--unsigned debit --balance none")
    bank.load(text, "--unsigned debit --balance none --sign-column none")  # as version 0.8 read it
    assert "row 3: " in bank.load(text, f"{right} --balance none", ExitCode.REFUSED).stderr
    bank.load(text, "--unsigned debit --undo --yes")
    bank.load(text, f"{right} --closing-balance 759.75")


def test_card_balance_in_credit_confirms_the_amounts(bank):
    rows = ["10.00,60.00", "14.50,74.50", "100.00CR,25.50CR", "30.00,4.50"]
    text = "Date,Amount,Balance\n" + "".join(f"2026-03-15,{row}\n" for row in rows)
    bank.load(text, f"--unsigned debit --opening-from {bank.name}:other")
    assert Decimal("-4.50") == bank.balance


WITH_BALANCES = {
    "labels": STATED["rows"].format(ROWS + TAX),
    "titles": STATED["titles"].format(ROWS + TAX),
    "running": "Date,Amount,Rest\n2026-03-02,-8.00,992\n2026-03-03,-2.00,990\n2026-03-04,-5.00,985",
    "daily label": f"{HEADER}{ROWS}2026-03-09,Saldo do dia,789.50,EUR\n{TAX}",
    "unknown opening": f"{HEADER}2026-03-01,Algseis,1000.00,EUR\n{ROWS}",
    "unknown closing": f"{HEADER}{ROWS}2026-03-31,Lõppseis,789.50,EUR",
    "total": f"{HEADER}{ROWS}2026-03-31,Kokku,-210.50,EUR",
    "short total": f"{HEADER}{TAX}2026-03-31,Total,-600.00,EUR",
}


@pytest.mark.parametrize("text", WITH_BALANCES.values(), ids=WITH_BALANCES)
def test_balance_none_is_refused_if_the_file_has_a_balance(text, bank):
    bank.deposit("1000.00")
    assert "`--closing-balance AMOUNT`" in bank.refuse(text, "--balance none")


@pytest.mark.parametrize("name", ["daily label", "unknown opening", "unknown closing", "total"])
def test_balance_none_is_not_offered_if_the_file_has_a_balance(name, bank):
    bank.deposit("1000.00")
    assert "--balance none" not in bank.refuse(WITH_BALANCES[name])


def test_export_without_balances_may_have_a_total_and_equal_sales(bank):
    bank.deposit("9.99")
    sales = "".join(f"2026-03-0{day},Sale {day},9.99,EUR\n" for day in range(1, 5))
    options = "--balance none --unsigned credit --balance-rows Kokku"
    bank.load(f"{HEADER}{sales}2026-03-31,Kokku,39.96,EUR", options)
    assert Decimal("49.95") == bank.balance


def test_new_account_without_its_opening_balance_gets_a_way_forward(bank):
    error = bank.refuse(HEADER + ROWS, "--closing-balance 789.50")
    assert "--memo 'Opening balance' --date DATE`" in error
    accounts = f"{bank.name}:other {bank.name}"
    bank.command(f"transfer {accounts} 1000.00 EUR --memo 'Opening balance' --date 2026-03-02")
    bank.load(HEADER + ROWS, "--closing-balance 789.50")


@pytest.mark.parametrize("last", ["Total,7.00", "Kokku,-210.50"])
def test_submit_does_not_record_a_total(last, bank):
    bank.file.write_text(f"{HEADER}{ROWS}2026-03-31,{last},EUR")
    line = f"submit --file {bank.file} --user ={bank.name} --kind =sale"
    option = f"--balance-rows {last.partition(',')[0]}"
    assert f"`{option}`" in bank.command(line, ExitCode.INPUT).stderr
    assert "3 recorded" in bank.command(f"{line} {option}").stdout


CANCELLING = {
    "--unsigned debit": "Amount\n45.10\n12.00\n4.00\n-61.10",
    "--units minor": "Amount\n199900\n-1250\n-4599\n-194051",
    "--where Ccy= --where Ccy=EUR": "Amount,Ccy\n-8.90,USD\n8.90,USD\n-0.50,EUR",
    "--where IBAN=B": "Amount,IBAN\n-8.90,A\n8.90,A\n-0.50,B",
}


@pytest.mark.parametrize(("option", "text"), CANCELLING.items(), ids=CANCELLING)
def test_rows_that_add_up_to_zero_settle_no_question(option, text, bank):
    closing = "-0.50" if "--where" in option else "0"
    options = f"--date none --currency =EUR --closing-balance {closing}"
    assert f"`{option}`" in bank.refuse(text, options)


def test_balances_are_checked_even_if_no_row_is_new(bank):
    text, opening = STATED["rows"].format(ROWS + TAX), f"--opening-from {bank.name}:other"
    bank.load(text, opening)
    assert "The difference is 610.00" in bank.refuse(text.replace("189.50", "799.50"), "--rest")
    assert "The difference is 610.00" in bank.refuse(HEADER, "--closing-balance 799.50")
    bank.load(HEADER, "--closing-balance 189.50")


def test_two_balances_that_add_up_are_the_opening_and_the_closing_balance(bank):
    text = f"Balance as of 2026-02-28,1000.00\n{HEADER}{ROWS}Balance as of 2026-03-31,,789.50,"
    bank.load(text, f"--opening-from {bank.name}:other")
    assert Decimal("789.50") == bank.balance


def test_opening_from_is_not_ignored_in_the_first_import(bank):
    text = f"{HEADER}2026-03-01,Algseis,1000.00,EUR\n{ROWS}"
    options = f"--closing-balance 789.50 --opening-from {bank.name}:other --unsigned credit"
    assert "`--balance-rows TEXT`" in bank.refuse(text, options)
    assert "opening balance: 1000.00" in bank.load(text, f"{options} --balance-rows Algseis").stdout


def test_notes_of_a_list_become_the_memo_only_on_request(bank):
    row = f"{bank.name}:other,{bank.name},5.00,EUR,2026-03-31,final warning"
    bank.file.write_text(f"from,to,amount,currency,date,Notes\n{row}")
    assert "`--memo Notes`" in bank.command(f"import {bank.file}", ExitCode.INPUT).stderr
    result = bank.command(f"import {bank.file} --ignore-columns Notes --json")
    assert "final warning" not in result.stdout


CARD = "Date,Amount,Balance\n2026-03-02,45.10,345.10\n2026-03-04,12.00,357.10\n"
CARD += "2026-03-05,4.00,361.10\n2026-03-26,-300.00,61.10"
CHARGES = "Date,Amount\n2026-03-02,45.10\n2026-03-04,12.00\n2026-03-05,4.00"


@pytest.mark.parametrize("text", [CARD, CHARGES], ids=["running balance", "no balance"])
def test_first_import_asks_whether_positive_balances_are_debts(text, bank):
    opening = f"--opening-from {bank.name}:other" if text == CARD else ""
    assert "`--unsigned debit`" in bank.refuse(text, f"{opening} --closing-balance 61.10")
    bank.load(text, f"{opening} --unsigned debit --closing-balance -61.10")
    assert Decimal("-61.10") == bank.balance


@pytest.mark.parametrize(
    "amounts", [[45], [45, 12], [45, -300], [45, -20, 12], [45, -20, 12, -5, 7]]
)
def test_short_card_statement_is_not_booked_in_reverse(amounts, bank):
    debts = list(accumulate(amounts, initial=300))[1:]
    lines = [
        f"2026-03-02,{amount}.00,{debt}.00" for amount, debt in zip(amounts, debts, strict=True)
    ]
    text = "\n".join(["Date,Amount,Balance", *lines])
    opening = f"--opening-from {bank.name}:other"
    assert "`--unsigned debit`" in bank.refuse(text, opening)
    bank.load(text, f"{opening} --unsigned debit --closing-balance -{debts[-1]}")
    assert -debts[-1] == bank.balance


@pytest.mark.parametrize("closing", [345, -345])
def test_single_charge_needs_the_sign_of_its_balance(closing, bank):
    text = "Date,Amount,Balance\n2026-03-02,45.00,345.00"
    options = f"--opening-from {bank.name}:other --unsigned debit"
    assert "whether its balance is a debt" in bank.refuse(text, options)
    bank.load(text, f"{options} --closing-balance {closing}")
    assert closing == bank.balance


def test_advice_for_a_card_starts_with_its_likeliest_mistake(bank):
    text = "Date,Amount\n2026-03-02,245.00\n2026-03-05,-200.00\n2026-03-06,12.00"
    error = bank.refuse(text, "--unsigned debit --closing-balance 57.00")
    assert "a debt is negative" in error
    assert "--unsigned credit" not in error
    error = bank.refuse(text, "--unsigned debit --closing-balance -257.00")
    assert error.index("a balance before the first row") < error.index("--skip-rows 3")


def test_balance_of_the_account_settles_the_direction(bank):
    assert "`--unsigned credit`" in bank.refuse(CARD, f"--opening-from {bank.name}:other")
    bank.deposit("300.00")
    bank.load(CARD)


@pytest.mark.parametrize("step", [1, -1])
def test_dated_totals_that_cancel_are_not_booked(step, bank):
    rows = ["02,Pay,90.00", "03,Rent,-70.00", "04,Shop,-20.00", "31,Sisse,90.00", "31,Välja,-90.00"]
    text = HEADER + "".join(f"2026-03-{row},EUR\n" for row in rows[::step])
    offer = re.search("`(--balance-rows .*?)`", bank.refuse(text, "--closing-balance 0"))
    assert "3 recorded" in bank.load(text, f"--closing-balance 0 {offer[1]}").stdout


@pytest.mark.parametrize("total", ["20.00,120.00", "20.00,", ",100.00", "1120.00,1120.00"])
def test_total_must_equal_a_sum_of_the_rows(total, bank):
    text = "Date,Text,Debit,Credit,Balance\n2026-03-02,Shop,20.00,,980.00\n"
    text += "2026-03-04,Client,,120.00,1100.00\n,Total,{},"
    opening = f"--opening-from {bank.name}:other"
    assert "row 4 has a total of -510.00" in bank.refuse(text.format("630.00,120.00"), opening)
    bank.load(text.format(total), opening)


def test_one_row_with_a_running_balance_opens_an_account(bank):
    text, opening = "Date,Amount,Balance\n2026-03-02,-20.00,980.00", f"{bank.name}:other"
    assert "`--opening-from ACCOUNT`" in bank.refuse(text)
    with_fee = "Date,Amount,Charge,Balance\n2026-03-02,-20.00,1.50,978.50"
    assert "`--fee COLUMN`" in bank.refuse(with_fee, f"--opening-from {opening}")
    assert "nothing confirmed" in bank.load(text, f"--opening-from {opening}").stdout
    assert Decimal("980.00") == bank.balance


@pytest.mark.parametrize(("count", "offer"), [(1, "--where Currency=EUR`"), (3, "=USD`")])
def test_advice_does_not_ignore_the_currency_of_the_amounts(count, offer, bank):
    error = bank.refuse(HEADER + ROWS.replace("EUR", "USD", count), "--currency =EUR")
    assert offer in error
    assert "--ignore-columns" not in error


def test_options_that_must_fail_are_not_offered(bank):
    error = bank.refuse("Date,Minus,Plus\n2026-03-02,45.20,\n2026-03-05,,21.00")
    assert ["--debit Minus --credit Plus"] == re.findall("`(--(?:debit|amount) [^C].*?)`", error)
    assert "--amount none" not in bank.refuse("Date,Size\n2026-03-02,45.20")
    assert "--date none" not in bank.refuse(f"{HEADER}{ROWS}Summary,Debits,5.00,EUR")


def test_difference_names_a_skipped_or_a_known_row(bank):
    error = bank.refuse(HEADER + ROWS, "--skip-rows 3 --closing-balance -210.50")
    assert "Row 3 has that amount, but is listed in --skip-rows" in error
    bank.load(HEADER + ROWS, "--closing-balance -210.50")
    later = f"{HEADER}2026-03-09,Fuel,-60.50,EUR\n{TAX}"
    assert "Row 2 is known" in bank.refuse(later, "--closing-balance -871.00")
    bank.command(f"transfer {bank.name} {bank.name}:other 60.50 EUR --date 2026-03-09")
    bank.load(later, "--closing-balance -871.00")


def test_sums_have_the_decimals_of_the_currency(bank):
    bank.name += ":new"
    options = "--closing-balance -2.5 --currency =EUR --open-accounts"
    output = bank.load("Date,Amount\n2026-03-02,-2.5", options).stdout
    assert "money in: 0.00 EUR\nmoney out: 2.50 EUR\nclosing balance: -2.50 EUR" in output


@pytest.mark.parametrize("option", ["--rest", "--similar skip"])
def test_known_file_fails_while_the_account_lacks_its_opening_balance(option, bank):
    text = STATED["rows"].format(ROWS + TAX)
    bank.load(text, "--balance none --closing-balance -810.50")  # the reading of version 0.13
    assert "The difference is 1000.00" in bank.refuse(text, option)
    accounts = f"{bank.name}:other {bank.name}"
    bank.command(f"transfer {accounts} 1000.00 EUR --memo 'Opening balance' --date 2026-03-02")
    assert "matches the file" in bank.load(text, option).stdout
