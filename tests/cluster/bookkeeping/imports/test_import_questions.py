"""`bitnexus import` resolves anything that could change an amount, or asks in one round."""

import shlex
import zipfile
from decimal import Decimal
from pathlib import Path

import pytest

from bitnexus.cluster.errors import ExitCode
from tests.cluster.bookkeeping.imports.offline import run, run_unchecked
from tests.node.nowhere import NOWHERE
from tests.node.workbook_file import write_workbook

OFFLINE = ("--dry-run", "--json", "--node", f"http://{NOWHERE}", "--timeout", "0.01")
STATEMENT = "--account bank --counter-account other"


def table(header, *rows):
    """Return a CSV file whose rows are dated from 13 March 2026 on."""
    dated = (f"2026-03-{13 + min(day, 15)},{row}\n" for day, row in enumerate(rows))
    return f"Date,{header}\n" + "".join(dated)


@pytest.fixture
def file(tmp_path):
    return tmp_path / "rows.csv"


@pytest.fixture
def preview(file):
    def preview(text, options="", accounts=STATEMENT):
        file.write_bytes(text.encode() if isinstance(text, str) else text)
        return run_unchecked("import", file, *shlex.split(f"{accounts} {options}"), *OFFLINE)

    return preview


def amounts(result):
    assert 0 == result.code, result.stderr
    return " ".join("-" * (one["from"] == "bank") + one["amount"] for one in result.documents)


UNDERSTOOD = {
    "categories": (table("Amount,Type", "-8,Rent", "10,Sale", "-5,Rent"), "-8 10 -5"),
    "credits with a balance": (table("Amount,Balance", "8,9", "10,19"), "8 10"),
    "explicit plus": (table("Amount", "+8", "+10"), "8 10"),
    "credit column": (table("Debit,Credit", ",8", ",10"), "8 10"),
    "settled statuses": (table("Amount,Status", "-8,Paid", "-1,COMPLETED", "-2,"), "-8 -1 -2"),
    "status that moves the balance": (
        table("Amount,Status,Balance", "-8,Klar,9", "-1,Klar,8"),
        "-8 -1",
    ),
    "address": (table("Amount,State,Info", "-8,CA,first", "-1,NY,second"), "-8 -1"),
    "region": (table("Amount,Region", "-8,OK", "-1,TX"), "-8 -1"),
    "labels that agree": (table("Amount,Flow", "-8,Money out", "1,Money in"), "-8 1"),
    "balance in the date column": (table("Amount", "-8") + "Solde au 15/03/2026,92\n", "-8"),
    "no fees": (table("Amount,Fee", "-8,0.00", "-1,"), "-8 -1"),
    "codes": (table("Amount,MCC,No", "-8.50,5411,1", "-1.00,5812,2"), "-8.50 -1.00"),
    "repeated amount": (table("Amount,Total", "-8.00,8.00", "-1.00,1.00"), "-8.00 -1.00"),
    "unknown balance name": (
        table("Amount,Zůstatek", "-8,92.00", "-1,91.00", "2,93.00"),
        "-8 -1 2",
    ),
    "yen": (table("Amount (JPY)", "1999", "-900", "-5"), "1999 -900 -5"),
    "whole amounts with a decimal balance": (
        table("Amount (EUR),Balance", "900,900.5", "-100,800.5", "-5,795.5"),
        "900 -100 -5",
    ),
    "counterparties with a balance": (table("Amount,Account,Balance", "-8,A,9", "-1,B,8"), "-8 -1"),
    "own account and counterparties": (table("Amount,IBAN,Account", "-8,A,X", "-1,B,X"), "-8 -1"),
    "fee in the amount": (table("Amount,Fee,Balance", "-8,0.50,92", "-1,0.50,91"), "-8 -1"),
    "fee in the balance": (table("Amount,Maksu,Balance", "-8,0,92", "-1,0.50,90.50"), "-8 -1.50"),
    "exchange rate": (table("Amount,Orig,Rate,Balance", "-9,10,0.9,91", "-1,,,90"), "-9 -1"),
    "single currency": (table("Amount,Valuta", "-8,SEK", "-1,SEK"), "-8 -1"),
    "balance before each row": (table("Amount,Old", "-8,100.00", "5,92.00", "-1,97.00"), "-8 5 -1"),
    "value date": (table("Value date,Amount", "2026-04-01,-8"), "-8"),
    "equal dates": (table("Posted,Amount", "13.03.2026,-8", "14.03.2026,-1"), "-8 -1"),
    "unknown language": (
        "Päev,Välja,Sisse,Jääk\n2026-03-01,,50,50\n2026-03-02,8,,42\n2026-03-03,,1,43\n",
        "50 -8 1",
    ),
}


@pytest.mark.parametrize(("text", "expected"), UNDERSTOOD.values(), ids=UNDERSTOOD)
def test_understood_statement_needs_no_options(text, expected, preview):
    assert expected == amounts(preview(text))


QUESTIONS = {
    "one step of an unknown balance": (
        table("Amount,Rest", "-8,92.00", "-1,91.00"),
        "--balance Rest",
        "-8 -1",
    ),
    "gross that resembles a balance": (
        table("Fee,Gross,Net", "1.50,40.00,38.50", "20.00,-40.00,-60.00"),
        "--amount Net",
        "38.50 -60.00",
    ),
    "cents": (table("Amount (EUR)", "1999", "-900", "-5"), "--units minor", "19.99 -9.00 -0.05"),
    "whole euros": (table("Amount (EUR)", "1999", "-900", "-5"), "--units major", "1999 -900 -5"),
    "fils with fees and balances": (
        table(
            "Text,Amount (KWD),Fee,Balance",
            "Opening balance,,,7",
            "a,1999,6,2000",
            "b,-900,0,1100",
            "c,-50,5,1045",
        ),
        "--units minor",
        "1.993 -0.900 -0.055",
    ),
    "accounts": (table("Account No,Amount", "A 1,-8", "B,-1", "a 1,-2"), "--where 2=b", "-1"),
    "accounts that belong together": (
        table("Account,Amount", "A,-8", "B,-1"),
        "--ignore-columns Account",
        "-8 -1",
    ),
    "currencies": (
        table("Currency,Amount,Balance", "EUR,9,9", "USD,5,5", "€,-6,3"),
        "--where Currency=EUR",
        "9 -6",
    ),
    "currencies in the amounts": (table("Amount", "-8 €", "-1 USD"), "--where currency=EUR", "-8"),
    "accounts and currencies": (
        table("Account,Currency,Amount", "A,EUR,-1", "A,USD,-2", "B,EUR,-3"),
        "--where Currency=EUR --where Account=B",
        "-3",
    ),
    "direction column": (
        table("Amount,Art", "8,Belastung", "10,Gutschrift"),
        "--sign-column Art --debit-values Belastung",
        "-8 10",
    ),
    "direction against the balance": (
        table("Amount,Art,Balance", "8,Saída,92", "8,Saída,84"),
        "--unsigned debit",
        "-8 -8",
    ),
    "only money in": (table("Amount", "8", "10"), "--unsigned credit", "8 10"),
    "card": (table("Amount", "8", "1", "2", "-15"), "--unsigned debit", "-8 -1 -2 15"),
    "card with a balance": (
        table("Card,Amount,Balance", "x,8,8", "x,1,9", "x,-5,4"),
        "--unsigned debit",
        "-8 -1 5",
    ),
    "card with debits and a balance": (
        table("Debit,Credit,Balance", "8,,8", "1,,9", ",5,4"),
        "--unsigned debit",
        "-8 -1 5",
    ),
    "unknown statuses": (
        table("Amount,Status", "-1,Paid", "-2,Payment failed", "-3,Klar"),
        "--settled-values Klar --unsettled skip",
        "-1 -3",
    ),
    "unnamed status": (table("Amount,Result", "-1,Paid", "-2,Returned"), "--unsettled skip", "-1"),
    "short status": (
        table("Amount,Result", "-1,OK", "-2,Payment failed", "-3,Returned"),
        "--unsettled skip",
        "-1",
    ),
    "short statuses": (table("Amount,R", "-1,OK", "-2,KO", "-3,OK"), "--unsettled skip", "-1 -3"),
    "row without an amount": (table("Amount,Text", "-8,Tea", ",Note"), "--skip-rows 3", "-8"),
    "status that leaves the balance": (
        table("Amount,Status,Balance", "-1,Klar,9", "-2,Klar,7", "-3,Väntar,"),
        "--settled-values Klar --unsettled skip",
        "-1 -2",
    ),
    "fee": (table("Amount,Maksu", "-8,0.50", "10,0.25"), "--fee Maksu", "-8.50 9.75"),
    "negative fee": (table("Amount,Fee", "10,-0.25", "-10,0.25"), "--fee Fee", "9.75 -9.75"),
    "whole fee": (
        table("Amount,手数料", "-8000,110", "-900,0"),
        "--fee 手数料 --units major",
        "-8110 -900",
    ),
    "second amount": (table("Amount,VAT", "-8,1.28"), "--ignore-columns VAT", "-8"),
    "unrelated balance": (
        table("Amount,Balance", *["-1,7"] * 6),
        "--ignore-columns Balance",
        "-1 -1 -1 -1 -1 -1",
    ),
    "two dates": (table("Cleared,Amount", "2026-04-01,-8"), "--date Cleared", "-8"),
    "pending instead of a date": (
        "Date,Amount\nPending,-1\n2026-03-01,-8\n",
        "--unsettled skip",
        "-8",
    ),
    "no date": ("Dag,Amount\n13 мая 2026,-8\n", "--date none", "-8"),
    "gross, fee and net": (
        table("Gross,Fee,Net", "10,-0.5,9.5", "-4,0,-4"),
        "--amount Net",
        "9.5 -4",
    ),
}


@pytest.mark.parametrize(("text", "answer", "expected"), QUESTIONS.values(), ids=QUESTIONS)
def test_question_names_the_options_that_answer_it(text, answer, expected, preview):
    asked = preview(text)
    assert ExitCode.INPUT == asked.code
    assert [] == [flag for flag in answer.split()[::2] if f"{flag} " not in asked.stderr]
    assert expected == amounts(preview(text, answer))


def test_all_questions_come_in_one_round(preview):
    rows = "01/02/26,03/02/26,1.250,0.500,Ut,Klar\n02/02/26,04/02/26,2.000,0,In,Väntar\n"
    text = f"Dag,Bokförd,Summa,Avgift,Typ,Status\n{rows}"
    answer = (
        "--amount Summa --decimal point --sign-column Typ --debit-values Ut "
        "--settled-values Klar --unsettled skip --fee Avgift --date Bokförd --dates day-first "
        "--century-start 1950"
    )
    error = preview(text).stderr
    assert [] == [flag for flag in answer.split()[::2] if f"{flag} " not in error], error
    assert "-1.750" == amounts(preview(text, answer))


def test_a_file_that_is_not_unicode_needs_an_encoding(preview):
    text = table("Belopp på", "-1.50").encode("cp1252")
    result = preview(text)
    assert ExitCode.INPUT == result.code
    assert "is not UTF-8 text. Pass `--encoding NAME`, such as cp1252" in result.error
    assert "Belopp på" in preview(text, "--encoding cp1252").stderr


@pytest.mark.parametrize("last", ["-1,0.50,Paid", "-1,0,Returned"])
def test_fee_or_status_in_the_last_of_many_rows_is_found(last, preview):
    text = table("Amount,Extra,Status", *["-1,0,Paid"] * 1_500, last)
    assert ExitCode.INPUT == preview(text).code


@pytest.mark.parametrize("step", [1, -1], ids=["oldest first", "newest first"])
def test_balance_shows_the_booking_date(step, preview):
    rows = ["2026-02-01,2026-02-01,50,50\n", "2026-01-30,2026-02-02,-9,41\n"][::step]
    result = preview("Started Date,Completed Date,Amount,Balance\n" + "".join(rows))
    assert ["2026-02-01", "2026-02-02"][::step] == [one["date"] for one in result.documents]


@pytest.mark.parametrize(
    ("text", "options", "words"),
    [
        (table("Amount,Closing", "60,60.00", "-1,59.00", "-4,30.00"), "", "amounts imply 55"),
        (table("Amount,Fee", "n/a,0", "-1,0.50"), "", "row 2: Amount: 'n/a' is not an amount"),
        (table("Amount,Balance", "-3,20.00", "9,17.00"), "", "the amounts imply"),
        (table("Amount,Currency", "-1,USD"), "--currency =EUR", "gives the currency USD"),
        (table("Amount (USD)", "-1"), "--currency =EUR", "gives the currency USD"),
        ("Date,Text,Amount\nyesterday,Tea,two\n", "", "no row is a transaction"),
        (table("Amount,Status", "-1,Klar"), "--unsettled skip", "no row is a transaction"),
        (table("Amount,T", "1,Ut", "2,In"), "--sign-column T --debit-values Out", "money in: 'ut'"),
        (table("Amount,D/C", "1,D", "2,C", "3,/"), "--debit-values D", "to mean money in: '/'"),
        (table("Amount,Costs", "-1,n/a", "-9,2.50", "-2,free"), "", "no role: 'Costs'"),
        (table("Amount,Fee", "-1,", "-9,2.50 EUR"), "", "no role: 'Fee'"),
        (table("Charge,Sent", "0.00,20.00", "1.50,30.00"), "", "no role: 'Charge'"),
        (table("Amount", "-1"), "--units minor", "needs a currency"),
        (table("Amount (EUR)", "-1.50"), "--units minor", "contradicts --units minor"),
        (table("Amount,Shop", "-1,a"), "--where Shop", "expected COLUMN=VALUE"),
        (table("Amount,Shop", "-1,a"), "--where Store=a", "--where Store: no such column"),
        (table("Amount,Shop", "-1,a"), "--where Shop=b", "no transaction matches --where Shop=b"),
        (table("Amount,Shop", "-1,a", "-1,50,a"), "--where Shop=a", "the row has 4 cells"),
        (table("Amount,Ccy", "-1,EUR", "-1,USD"), "--where 3=EUR --where 3=USD", "currencies"),
        (table("Amount,Booking date", "-1,2026-03-13", "-2,"), "", "could be the booking date"),
        (table("Amount", "-1"), "--fee-account fees", "needs a column of fees"),
    ],
)
def test_contradiction_is_refused(text, options, words, preview):
    result = preview(text, options)
    assert (ExitCode.INPUT, True) == (result.code, words in result.error), result.stderr


def test_ids_are_not_offered_as_the_direction(preview):
    error = preview(table("Amount,Id,Art", "1,a,Ut", "2,b,In", "3,c,Ut")).error
    assert ("--sign-column Art" in error, "--sign-column Id" in error) == (True, False)


def test_whole_numbers_can_be_a_balance(preview):
    error = preview(table("Amount,残高", "-300,900", "50,950", "-20,500"), "--units major").error
    assert "the amounts imply 930" in error


def test_codes_in_a_workbook_are_not_amounts(preview, tmp_path):
    rows = [["Date", "Amount", "MCC"], ["2026-03-01", -8.5, 5411], ["2026-03-02", -1, 5812]]
    workbook = write_workbook(tmp_path / "a.xlsx", {"s": rows})
    assert "-8.5 -1" == amounts(preview(workbook.read_bytes()))


def test_hidden_rows_need_a_decision(preview, tmp_path):
    rows = [["Date", "Amount", "Shop"], ["2026-03-01", -8.5, "a"], ["2026-03-02", -1, "b"]]
    plain, file = write_workbook(tmp_path / "a.xlsx", {"s": rows}), tmp_path / "b.xlsx"
    with zipfile.ZipFile(plain) as source, zipfile.ZipFile(file, "w") as target:
        for name in source.namelist():
            target.writestr(name, source.read(name).replace(b'r="3"', b'r="3" hidden="1"'))
    assert "hidden rows" in preview(file.read_bytes()).error
    answers = ["--skip-rows hidden", "--where Shop=a", "--keep-rows hidden"]
    assert ["-8.5", "-8.5", "-8.5 -1"] == [
        amounts(preview(file.read_bytes(), one)) for one in answers
    ]


@pytest.mark.parametrize("name", ["hidden_row.xls", "hidden_row.ods"])
def test_hidden_rows_of_other_workbooks_are_found(name, preview):
    content = Path(__file__).with_name(name).read_bytes()
    assert "-1.50 -3.50" == amounts(preview(content, "--skip-rows hidden"))


def test_mapping_file_selects_rows(preview, tmp_path):
    (mapping := tmp_path / "bank.toml").write_text('where = ["Shop=a, b=c"]')
    text = table("Amount,Shop", '-1,"a, b=c"', "-2,a")
    for options in (f"--mapping {mapping}", "--where 'Shop=a, b=c'"):
        assert "-1" == amounts(preview(text, options))


@pytest.mark.parametrize("text", [table("Amount (EUR)", "-1999"), table("Amount", *["-1999"] * 3)])
def test_whole_numbers_in_a_short_file_or_without_a_currency_are_a_question(text, preview):
    result = preview(text)
    assert ExitCode.INPUT == result.code
    assert "`--units minor` to read 1999 as 19.99" in result.stderr


def test_list_of_transfers_has_statuses_but_no_direction(preview):
    text = table("From,To,Amount,Status", "a,b,1,Paid", "a,b,2,Fehlgeschlagen")
    assert "'Fehlgeschlagen'" in preview(text, accounts="").error
    assert "1" == amounts(preview(text, "--unsettled skip", accounts=""))


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (QUESTIONS["direction column"][0], "--sign-column Art"),
        (QUESTIONS["unknown statuses"][0], "'Payment failed'"),
        (QUESTIONS["unnamed status"][0], "'Returned'"),
        (QUESTIONS["fee"][0], "'Maksu'"),
        (QUESTIONS["two dates"][0], "--date Cleared"),
        (table("Amount,Closing", "60,60.00", "-1,59.00", "-4,30.00"), "amounts imply 55"),
    ],
)
def test_submit_only_warns(text, words, file):
    file.write_text(text, encoding="utf-8")
    every = "--metadata-columns", text.partition("\n")[0]
    result = run("submit", "--file", file, "--user", "=ada", "--kind", "=bank", *OFFLINE, *every)
    assert text.count("\n") - 1 == len(result.documents)
    assert any(line.startswith("warning") and words in line for line in result.stderr.split("\n"))


def test_fees_are_booked_to_the_fee_account(served, command, file):
    file.write_text(
        table("Amount,Fee,Balance", "100,3,97", "-10,0.50,86.50", "0,6.50,80", "1,1,80")
    )
    options = f"{STATEMENT} --fee-account fees --open-accounts --currency =EUR --unsigned credit"
    assert "bank matches the file" in command(f"import {file} {options}").stdout
    command(f"import {file} {options}", ExitCode.ALREADY_THERE)
    with served.ledger() as ledger:
        balances = [ledger.account(name).balance for name in ("bank", "other", "fees")]
    assert [Decimal(80), Decimal(-91), Decimal(11)] == balances
