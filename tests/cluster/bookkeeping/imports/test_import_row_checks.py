"""No foreign amount is booked in silence, and the readings of earlier releases can be undone."""

import random
import re
import shlex
from decimal import Decimal

import pytest
import xlsxwriter

from bitnexus.cluster.bookkeeping.imports.options import FileOptions
from bitnexus.cluster.errors import ExitCode
from bitnexus.node.protocol.input.operations import id_of_key
from tests.cluster.bookkeeping.imports.offline import run_unchecked as run
from tests.node.nowhere import NOWHERE

OFFLINE = ("--dry-run", "--json", "--node", f"http://{NOWHERE}", "--timeout", "0.01")
PAYMENTS = ("Rent,-800.00", "Salary,+2000.00", "Grocer,-58.40")
SPLIT = "Text,Debit,Debit currency,Credit,Credit currency"


def table(header, *rows):
    dated = (f"2026-03-{1 + min(day, 27):02},{row}\n" for day, row in enumerate(rows))
    return f"Date,{header}\n" + "".join(dated)


def statement(*rows):
    return table("Text,Amount", *rows)


@pytest.fixture
def file(tmp_path):
    return tmp_path / "rows.csv"


@pytest.fixture
def preview(file):
    def preview(text, options="", encoding="utf-8"):
        file.write_bytes(text.encode(encoding))
        words = shlex.split(f"--account bank --counter-account other {options}")
        return run("import", file, *words, *OFFLINE)

    return preview


@pytest.fixture
def bank(served, request):
    name = f"checks:{random.Random(request.node.name).randrange(10**9)}"
    with served.ledger() as ledger:
        for account in (name, f"{name}:other"):
            ledger.open_account(account, currency="CHF", floor=None)
    return name


def amounts(result):
    assert 0 == result.code, result.stderr
    return [Decimal("-" * (one["from"] == "bank") + one["amount"]) for one in result.documents]


@pytest.mark.parametrize(
    ("text", "former_options"),
    [
        (statement(*PAYMENTS, "|Saldo finale,28359.05"), ""),
        (table(SPLIT, "a,5.00,CHF,,", "b,,,150.00,USD", "c,1.00,CHF,,"), "--ignore-columns 4,6"),
    ],
)
def test_undo_needs_no_answer(text, former_options, served, command, bank, file):
    file.write_text(text)
    line = f"import {file} --account {bank} --counter-account {bank}:other --currency =CHF"
    command(f"{line} {former_options} --balance none")
    command(line, ExitCode.ALREADY_THERE)
    command(f"{line} --undo --yes")
    with served.ledger() as ledger:
        assert 0 == ledger.account(bank).balance


def test_column_of_original_currencies_keeps_the_ids_of_0_11(preview):
    rows = ("a,-5.10,-5.00,EUR", "b,-1.00,-1.00,EUR", "c,-2.20,-2.00,EUR")
    text = table("Text,Amount,Purchase amount,Purchase currency", *rows)
    ignore = "--ignore-columns 'Purchase amount'"
    assert "may have the currency before a conversion" in preview(text, ignore).error
    result = preview(text, f"{ignore} --currency 'Purchase currency'")
    first, key = result.documents[0], "import:3747b346086088939510147b4d5d60a3"
    assert id_of_key("transfer", first["from"], key).hex() == first["id"].replace("-", "")


ABROAD = ("Hotel,-20.00,USD,-18.52", "Taxi,-54.00,USD,-50.00")


@pytest.mark.parametrize(
    "text",
    [
        table("Text,Original amount,Original currency,Amount", *ABROAD),
        table("Text,Originalbetrag,Originalwährung,Buchungsbetrag", *ABROAD),
        table("Text,Montant d'origine,Devise d'origine,Montant", *ABROAD),
        table("Text,Original currency,Amount", "Hotel,USD,-18.52", "Taxi,USD,-50.00"),
    ],
)
def test_original_currency_is_never_offered(text, preview):
    assert {"=CODE"} == set(re.findall(r"`--currency ([^`]+)`", preview(text).error))
    result = preview(text, "--currency =EUR")
    assert "--currency =USD" not in result.stderr
    if advice := re.search(r"`(--ignore-columns [^`]+)`", result.stderr):
        result = preview(text, f"--currency =EUR {advice[1]}")
    assert Decimal("-68.52") == sum(amounts(result))
    assert {"EUR"} == {row["currency"] for row in result.documents}


def test_currency_of_the_booked_amount_is_offered(preview):
    header = "Text,Originalbetrag,Originalwährung,Buchungsbetrag,Buchungswährung"
    text = table(header, *(f"{row},EUR" for row in ABROAD))
    result = preview(text, re.search(r"`(--currency [^`]+)`", preview(text).error)[1])
    assert Decimal("-68.52") == sum(amounts(result))
    assert {"EUR"} == {row["currency"] for row in result.documents}


FOREIGN = {
    "split columns": table(SPLIT, "a,5.00,CHF,,", "b,,,150.00,USD", "c,,,7.00,CHF"),
    "one amount column": table("Amount,Dr Ccy,Cr Ccy", "-5.00,CHF,", "+150.00,,USD", "+7.00,,CHF"),
    "only foreign rows have a currency": table(
        "Amount,Amount currency", "-5.00,", "+150.00,USD", "+7.00,"
    ),
    "after many rows": table(
        SPLIT, "a,5.00,CHF,,", *["z,0.00,CHF,,"] * 1_200, "b,,,150.00,USD", "c,,,7.00,CHF"
    ),
}


@pytest.mark.parametrize("text", FOREIGN.values(), ids=FOREIGN)
def test_foreign_amount_is_refused_and_can_be_omitted(text, served, command, bank, file):
    file.write_text(text)
    line = f"import {file} --account {bank} --counter-account {bank}:other"
    for refused in (line, f"{line} --currency =CHF", f"reconcile {file} --account {bank}"):
        error = command(refused, ExitCode.INPUT).stderr
        assert "USD" in error
    advice = re.search(r"`([^`]*--where [^`]+)`", error)[1]
    command(f"{line} {advice} --closing-balance 2")
    with served.ledger() as ledger:
        assert 2 == ledger.account(bank).balance


@pytest.mark.parametrize(
    ("text", "options", "words"),
    [
        (table(SPLIT, "a,5.00,USD,,", "b,,,1.00,USD"), "", "'Debit currency' gives the currency"),
        (table("Debit (CHF),Credit (USD)", "5.00,", ",1.00"), "", "'Credit (USD)' gives the"),
        (table("Amount (USD)", "-5.00"), "--currency none", "gives the currency USD"),
        (table(SPLIT, "a,5.00,756,,", "b,1.00,840,,"), "", "gives the currency USD"),
        (
            table("Amount,Amount ccy,Balance", "9,USD,9.00", "-1,USD,8.00", "-2,,6.00"),
            "--currency =CHF",
            "gives the currency USD",
        ),
        (table("Amount,Foreign currency", "-600.00,JPY", "-1.00,CHF"), "", "before a conversion"),
        (table("Amount,Currency", "-5.00,CHF", "-1.00,US Dollar"), "--currency none", "US DOLLAR"),
        (table("Amount,Fee", "-5.00,1.00 USD"), "--fee Fee", "'Fee' gives the currency USD"),
        (
            table("Amount,Fee,Fee ccy", "-5.00,1.00,USD"),
            "--fee Fee --currency =CHF",
            "'Fee ccy' gives",
        ),
        (table(SPLIT, "a,9.00,USD,8.00,CHF"), "--where currency=CHF", "gives the currency USD"),
        (table(SPLIT, "a,9.00,USD,8.00,CHF"), "", "gives the currency USD"),
    ],
)
def test_each_stated_currency_must_be_the_booked_currency(
    text, options, words, command, bank, file
):
    file.write_text(text)
    line = f"import {file} --account {bank} --counter-account {bank}:other {options} --balance none"
    assert words in command(line, ExitCode.INPUT).stderr


def test_new_account_needs_the_stated_currency(command, bank, file):
    file.write_text(table(SPLIT, "a,5.00,CHF,,", "b,,,7.00,CHF"))
    line = f"import {file} --account {bank}:a --counter-account {bank}:b --open-accounts"
    line += " --balance none"
    assert "`--currency =" in command(line, ExitCode.INPUT).stderr
    assert "gives the currency CHF" in command(f"{line} --currency =EUR", ExitCode.INPUT).stderr
    command(f"{line} --currency =CHF")


def test_pegged_asset_can_be_stated_in_its_currency(preview):
    result = preview(table("Amount,Amount currency", "-5.00,EUR"), "--currency =EURC")
    assert [-5] == amounts(result)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (table("Amount (CHF),Amount currency", "-5.00,USD"), "'Amount currency' gives the"),
        (table("Betrag,Umsatzwährung", "-5.00,USD", "-1.00,"), "'Umsatzwährung' gives the"),
        (table("Amount", "-$5.00"), "column 'Amount' gives the currency $"),
        (table("Amount,Unit", "-5.00,", "-1.00,USD"), "column 'Unit' gives the currency USD"),
        (table(SPLIT, "a,5.00,Dollar,,"), "gives the currency DOLLAR"),
        (table("Amount,Balance (USD)", "-5.00,1.00"), "'Balance (USD)' gives the currency USD"),
        ("Currency:,USD\n" + table("Amount", "-5.00"), "row 1 gives the currency USD"),
    ],
)
def test_possible_foreign_amount_is_a_question(text, words, preview):
    result = preview(text, "--currency =CHF")
    assert ExitCode.INPUT == result.code
    assert words in result.stderr
    answer = re.search(r"`(--ignore-columns [^`]+)`", result.stderr)
    options = f"--currency =CHF {answer[1]}" if answer else "--currency =USD"
    assert -5 == amounts(preview(text, options))[0]


@pytest.mark.parametrize(
    "text",
    [
        table("Amount,Orig. amount,Orig. ccy", "-5.00,6.10,USD", "-1.00,1.00,CHF", "-2,2.4,EUR"),
        table(f"{SPLIT},Balance", "a,5,CHF,,,95.00", "b,1,USD,,,94.00", "c,2,CHF,,,92.00"),
        table("Amount,Name", "-5.00,Bob", "-1.00,", "-2.00,"),
    ],
)
def test_original_currency_changes_nothing(text, preview):
    result = preview(text, "--currency =CHF")
    assert [-5, -1, -2] == amounts(result)
    assert "USD" not in {one.get("currency") for one in result.documents}
    assert "gives the currency" not in result.stderr


@pytest.mark.parametrize(
    ("cells", "encoding"),
    [
        (("\\250,000", "-\\80,000"), "cp932"),
        (("\\250,000", "\\-80,000"), "shift_jis"),
        (("￥250,000", "-\\80,000"), "cp932"),
        (("¥250,000", "(¥80,000)"), "utf-8"),
    ],
)
def test_yen_sign_is_read(cells, encoding, preview):
    text = table("Amount", *(f'"{cell}"' for cell in cells))
    result = preview(text, f"--encoding {encoding} --currency =JPY", encoding)
    assert [250_000, -80_000] == amounts(result)
    assert "gives the currency" not in result.stderr


@pytest.mark.parametrize(
    "text",
    [
        "請求額,2026/03/27,\\12000\n" + statement("a,-500", "b,700"),
        table("Text,Amount,Note", "a,-500,x", "b,700,y") + "請求額,2026/03/27,,\\12000\n",
        table("Text,Amount,Balance", "a,-500,\\9500", "b,700,\\10200", "c,-100,\\9000"),
        table("Text,Amount,Fee,Balance", "a,-5,\\2,\\-7", "b,9,\\0,\\2", "c,-1,\\1,\\0"),
    ],
)
def test_undo_reads_a_backslash_as_0_11_did(text, served, command, bank, file, monkeypatch):
    file.write_bytes(text.encode("cp932"))
    line = f"import {file} --account {bank} --counter-account {bank}:other --encoding cp932"
    with monkeypatch.context() as patch:
        patch.setattr(FileOptions, "reads_yen", False)
        command(f"{line} --units major --balance none")
    command(f"{line} --undo --yes")
    with served.ledger() as ledger:
        assert 0 == ledger.account(bank).balance


@pytest.mark.parametrize(
    "text",
    [
        statement("a,-\\500", "b,\\700"),
        table("Text,Amount,Fee,Balance", "a,-5,\\2,\\-7", "b,9,\\0,\\2", "c,-2,\\1,\\-1"),
    ],
)
def test_undo_reads_the_yen_sign(text, served, command, bank, file):
    bank += ":yen"
    file.write_bytes(text.encode("cp932"))
    line = f"import {file} --account {bank} --counter-account {bank}:other --encoding cp932"
    line += " --open-accounts --currency =JPY"
    command(line if "Balance" in text else f"{line} --balance none")
    command(f"{line} --undo --yes")
    with served.ledger() as ledger:
        assert 0 == ledger.account(bank).balance


def test_undo_omits_a_reading_without_the_inferred_fee_column(served, command, bank, file):
    bank += ":yen"
    rows = ("a,-5,\\2,\\-7", "b,9,\\0,\\2", "c,-2,\\1,\\-1")
    file.write_bytes(table("Text,Amount,Extra,Balance", *rows).encode("cp932"))
    line = f"import {file} --account {bank} --counter-account {bank}:other --encoding cp932"
    line += f" --fee-account {bank}:fees --open-accounts --currency =JPY"
    command(line)
    command(f"{line} --undo --yes")
    with served.ledger() as ledger:
        assert 0 == ledger.account(bank).balance


def test_undo_prints_the_errors_of_no_omitted_reading(command, bank, file, monkeypatch):
    rows = (f"{bank}a,-5,\\2,\\-7", f"{bank}b,9,\\0,\\2", f"{bank}c,-2,\\1,\\-1", ",0,\\1,\\-2")
    file.write_bytes(table("id,Amount,Fee,Balance", *rows).encode("cp932"))
    line = f"import {file} --account {bank} --counter-account {bank}:other --encoding cp932"
    line += " --keep-ids"
    with monkeypatch.context() as patch:
        patch.setattr(FileOptions, "reads_yen", False)
        command(f"{line} --balance none")
    undone = command(f"{line} --undo --yes --json")
    assert [2, 3, 4] == sorted(document["line"] for document in undone.documents)

    file.write_bytes(table("id,Amount,Fee,Balance", *rows[:3], ",1,\\0,\\0").encode("cp932"))
    refused = command(f"{line} --undo --yes --json", ExitCode.INPUT)
    assert [5] == [document["line"] for document in refused.documents if "line" in document]


def test_undo_prints_a_note_of_several_readings_once(command, bank, file):
    file.write_bytes(table("Text,Amount", "a,-5", "b,9", "c,-2").encode("cp932"))
    line = f"import {file} --account {bank} --counter-account {bank}:other --encoding cp932"
    command(f"{line} --skip-rows 3 --balance none")
    assert 1 == command(f"{line} --skip-rows 3 --undo --yes").stdout.count("skipped row 3")


CARD = (
    "Text,Transaction amount,Transaction currency,Currency",
    *("a,-9.10,USD,CHF", "b,-1.50,CHF,CHF", "c,-2.20,CHF,EUR"),
)


@pytest.mark.parametrize("options", ["", "--currency Currency"])
def test_selection_by_the_currency_column_drops_no_row_of_that_currency(options, preview):
    result = preview(table(*CARD), f"--where currency=CHF {options}")
    assert ExitCode.INPUT == result.code
    assert "`--ignore-columns 'Transaction currency'`" in result.stderr
    answered = preview(table(*CARD), f"--where currency=CHF {options} --ignore-columns 4")
    assert [Decimal("-9.10"), Decimal("-1.50")] == amounts(answered)


CONVERTED = ("a,-9.10,USD,CHF", "b,-1.50,CHF,CHF")
SELECT_CHF = "--currency =CHF --where currency=CHF"


def test_another_currency_column_omits_no_amount_of_the_selected_currency(preview):
    rows = ("a,-1,CHF,EUR", "b,-2,CHF,", "c,-3,USD,USD", "d,-4,CHF,CHF")
    text = table("Text,Amount,Amount ccy,Ccy", *rows)
    assert "`--ignore-columns Ccy`" in preview(text, SELECT_CHF).stderr
    assert [-1, -2, -4] == amounts(preview(text, f"{SELECT_CHF} --ignore-columns Ccy"))


def test_another_currency_column_selects_no_amount_with_a_foreign_code(preview):
    text = table("Text,Amount,Amount ccy,Card currency", "a,-9 USD,USD,CHF", "b,-1 CHF,CHF,CHF")
    assert [-1] == amounts(preview(text, SELECT_CHF))


def test_undo_selects_by_another_currency_column(served, command, bank, file):
    file.write_text(table("Text,Transaction amount,Transaction currency,Ccy", *CONVERTED))
    line = f"import {file} --account {bank} --counter-account {bank}:other {SELECT_CHF}"
    command(f"{line} --ignore-columns 4 --balance none")  # books the rows that 0.11.0 did
    command(f"{line} --undo --yes")
    with served.ledger() as ledger:
        assert 0 == ledger.account(bank).balance


def test_selection_by_the_currency_column_keeps_the_running_balance(preview):
    rows = ("a,-5.00,CHF,CHF,95.00", "b,-9.10,USD,CHF,85.90", "c,-1.00,CHF,CHF,84.90")
    text = table("Text,Amount,Amount currency,Currency,Balance", *rows)
    assert [-5, Decimal("-9.10"), -1] == amounts(preview(text, "--where currency=CHF"))


@pytest.mark.parametrize(
    "options", ["--where currency=CHF", "--currency =CHF --where currency=CHF"]
)
def test_undo_selects_by_the_currency_column(options, served, command, bank, file):
    file.write_text(table(*CARD))
    line = f"import {file} --account {bank} --counter-account {bank}:other {options}"
    command(f"{line} --ignore-columns 4 --balance none")
    command(f"{line} --undo --yes")
    with served.ledger() as ledger:
        assert 0 == ledger.account(bank).balance


@pytest.fixture
def preview_sheet(tmp_path):
    def preview_sheet(rows, options):
        """Write a pair of a number and a currency as a cell with a number format."""
        file = tmp_path / "rows.xlsx"
        with xlsxwriter.Workbook(file) as workbook:
            sheet = workbook.add_worksheet()
            for row, cells in enumerate(rows):
                for at, cell in enumerate(cells):
                    if isinstance(cell, tuple):
                        style = workbook.add_format({"num_format": f"0.00 [${cell[1]}]"})
                        sheet.write(row, at, cell[0], style)
                    else:
                        sheet.write(row, at, cell)
        words = shlex.split(f"--account bank --counter-account other --currency =CHF {options}")
        return run("import", file, *words, *OFFLINE)

    return preview_sheet


@pytest.mark.parametrize("code", ["USD", "CHF"])
def test_number_format_of_a_foreign_fee_is_a_question(code, preview_sheet):
    rows = [("Date", "Amount", "Fee"), ("2026-03-01", (-5.5, "CHF"), (0.3, code))]
    result = preview_sheet(rows, "--fee Fee")
    assert (ExitCode.INPUT if code == "USD" else 0) == result.code
    assert (code == "USD") == ("column 'Fee' gives the currency" in result.stderr)


def test_currency_after_a_foreign_amount_is_not_offered(preview):
    text = table("Foreign amount,Currency,Amount", "-220.00,USD,-202.40")
    error = preview(text).stderr
    assert "`--currency =CODE`" in error
    assert "--currency Currency" not in error
    assert [Decimal("-202.40")] == amounts(preview(text, "--currency =EUR"))


@pytest.mark.parametrize("first", ["220.00,USD,202.40", "900,JPY,5.58"])
def test_whole_foreign_amount_does_not_mark_a_direction(first, preview):
    text = table("Foreign amount,Foreign currency,Amount", first, "1500,JPY,9.30", ",,0.28")
    assert 3 == len(amounts(preview(text, "--unsigned debit --currency =EUR")))
