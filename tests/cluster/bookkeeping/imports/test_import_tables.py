"""Tables are read as their authors meant them, or refused with the option to pass."""

import zipfile
from datetime import date
from decimal import Decimal
from pathlib import Path

import pytest

from bitnexus.cluster.bookkeeping.imports.amounts import magnitude, split_amount
from bitnexus.cluster.errors import ExitCode
from tests.cluster.bookkeeping.imports.offline import with_all_columns
from tests.node.cli_stage import run
from tests.node.nowhere import NOWHERE
from tests.node.workbook_file import write_workbook

BANK = ("--user", "=ada", "--kind", "=bank")


@pytest.fixture
def dry_run(submit, tmp_path):
    def dry_run(content, *options):
        file = content
        if isinstance(content, str):
            file = tmp_path / "table.csv"
            file.write_text(content, encoding="utf-8")
        return with_all_columns(submit, file, "--dry-run", *BANK, *options)

    return dry_run


@pytest.fixture
def payloads(dry_run):
    def payloads(content, *options):
        result = dry_run(content, "--json", *options)
        assert 0 == result.code, result.stderr
        return [document["payload"] for document in result.documents]

    return payloads


def money(payloads):
    return ", ".join(f"{one['amount']} {one.get('currency', '')}".strip() for one in payloads)


@pytest.mark.parametrize(
    ("cell", "expected"),
    [
        ("$103.00", "103.00"),
        ("(25.00)", "-25.00"),
        ("($1,025.00)", "-1025.00"),
        ("4.711,98 €", "4711.98 EUR"),
        ("-£5", "-5 GBP"),
        ("usd -5.10", "-5.10 USD"),
        ("5.00 DR", "-5.00"),
        ("5.00CR", "5.00"),
        ("89,00-", "-89.00"),
        ("12,-", "12"),
        ("-,01", "-0.01"),
        ("\u22121\u202f250,50", "-1250.50"),
        ("1'250.5", "1250.5"),
        ("Rs. 12,34,567.00", "1234567.00"),
        ("1.250.000", "1250000"),
        ("0.125", "0.125"),
        ("\uff0d\uff14\uff0e\uff15", "-4.5"),
        ("123456789012345678901234567890.12", "123456789012345678901234567890.12"),
    ],
)
def test_amount_is_read_as_banks_write_it(cell, expected, payloads):
    assert expected == money(payloads(f"Memo\tAmount\nx\t{cell}\n"))


@pytest.mark.parametrize(
    "cell", ["12 50", "1'5", "1,25,0", "1.2E+3", "-(5)", "(5", "5 apples", "-5 DR", "1 2 3", "5%"]
)
def test_malformed_amount_is_not_a_number(cell):
    assert split_amount(cell) is None


@pytest.mark.parametrize(("mark", "expected"), [("point", "1.659"), ("comma", "1659")])
def test_decimal_mark_settles_three_digits(mark, expected):
    assert Decimal(expected) == magnitude("1.659", split_amount("1.659"), mark)


LAYOUTS = {
    "currency column": (
        "Date,Text,AMOUNT,Currency\n2026-03-01,a,-1000.00,eur\n2026-03-02,b,120000,JPY\n",
        "-1000.00 EUR, 120000 JPY",
    ),
    "debit and credit": (
        "Date,Text,Debit,Credit\n2026-03-01,a,900.00,\n2026-03-02,b,0.00,2500.00\n",
        "-900.00, 2500.00",
    ),
    "negative debits": (
        "Data,Entrate,Uscite\n31/12/2026,,-9.99\n31/12/2026,150.62,\n",
        "-9.99, 150.62",
    ),
    "sign column and currency in the header": (
        'Datum,Af Bij,Bedrag (EUR)\n20260213,Af,"1,25"\n20260213,Bij,"3,00"\n',
        "-1.25 EUR, 3.00 EUR",
    ),
    "header currency and a foreign currency column": (
        "Date,Amount (EUR),Foreign,Currency\n2026-03-01,-9.10,-10.00,USD\n",
        "-9.10 EUR",
    ),
    "signed amounts and a type column": (
        "Type,Date,Amount\nCREDIT,20260501,0.01\nDEBIT,20260518,-68.32\n",
        "0.01, -68.32",
    ),
    "titles, continuation rows and a footer": (
        (
            'Account,1234\nBalance,"6,666.66"\n\nDate,Text,Withdrawals (SGD),Deposits (SGD)\n'
            "18/04/2026,Shop,6.66,\n,FOR: 6.66 SGD\nQuestions? Call us.\n"
        ),
        "-6.66 SGD",
    ),
    "balances and a total": (
        (
            "Date,Text,Amount\n2026-03-01,Opening balance,50.00\n2026-03-01,a,100.00\n"
            "Date,Text,Amount\n2026-03-02,b,250.00\n,Total,350.00\n"
        ),
        "100.00, 250.00",
    ),
    "text after a closing quote": (
        'Date,Billing amount,Billing currency\n24/03/2026,"-1,000.00"\t,HKD\n',
        "-1000.00 HKD",
    ),
    "omitted trailing cells": (
        "Date,Amount,Note,Code\n2026-03-01,1.00\n2026-03-02,2.00,x\n",
        "1.00, 2.00",
    ),
    "decomposed accents": ("Datum;Betrag;Wa\u0308hrung\n04.03.2026;1,50;CHF\n", "1.50 CHF"),
    "an id column without UUIDs": ("id,created,amount\nch_1,2026-02-03 13:12,25.00\n", "25.00"),
    "balance, newest first, with gaps": (
        "Date,Amount,Balance\n2026-03-03,5.00,112.00\n2026-03-02,-3.00,\n2026-03-01,10.00,110.00\n",
        "5.00, -3.00, 10.00",
    ),
    "balance, rows out of order": (
        "Date,Amount,Balance\n2026-03-01,1,101\n2026-03-01,4,107\n2026-03-01,2,103\n",
        "1, 4, 2",
    ),
    "opening and closing balance, and a last row that equals the sum": (
        (
            "Date,Text,Amount,Balance\n2026-03-01,Opening balance,,10\n2026-03-02,a,1,11\n"
            "2026-03-02,b,1,12\n2026-03-02,c,1,13\n2026-03-02,d,3,16\n"
            "2026-03-31,Closing balance,,16\n"
        ),
        "1, 1, 1, 3",
    ),
    "a memo with a date and an amount on several lines": (
        'Date,Text,Amount\n2026-03-02,"Invoice\n2026-03-01\n4.50",-4.50\n',
        "-4.50",
    ),
    "balance per currency": (
        "Date,Amount,Currency,Balance\n2026-03-01,1,EUR,1\n2026-03-01,4,USD,9\n2026-03-02,2,EUR,3\n",
        "1 EUR, 4 USD, 2 EUR",
    ),
}


@pytest.mark.parametrize(("text", "expected"), LAYOUTS.values(), ids=LAYOUTS)
def test_layout_needs_no_options(text, expected, payloads):
    assert expected == money(payloads(text))


QUESTIONS = {
    "no header": (
        "16-11-2026;Shop;-48,00;952,00\n17-11-2026;Cafe;-2,00;950,00\n",
        ["--amount 3", "--date 1"],
        "-48.00, -2.00",
    ),
    "gross or net": ("Date,Gross,Net\n2026-03-01,10.00,9.41\n", ["--amount Net"], "9.41"),
    "repeated name": ("Amount,Amount\n1.00,2.00\n", ["--amount 'Amount (2)'"], "2.00"),
    "unnamed currency": ("Amount,Unit\n1.00,SEK\n", ["--currency Unit"], "1.00 SEK"),
    "unnamed sign": ("Amount,Way\n1.00,debit\n2.00,credit\n", ["--sign-column Way"], "-1.00, 2.00"),
    "credit card": ("Text,Amount\na,18.89\nb,10.00 CR\n", ["--unsigned debit"], "-18.89, 10.00"),
    "reversed debit": ("Debit,Credit\n9.00,\n-2.00,\n", ["--unsigned debit"], "-9.00, 2.00"),
    "pending": ("Amount,State\n1.00,done\n2.00,PENDING\n", ["--unsettled skip"], "1.00"),
    "negative credits": ("Debit,Credit\n9.00,\n,-2.00\n", ["--unsigned debit"], "-9.00, 2.00"),
    "unsuccessful": ("Amount,Status\n1,Done\n2,Unsuccessful\n", ["--unsettled skip"], "1"),
    "reserved": ("Betrag;Info\n1;Umsatz gebucht\n2;Umsatz vorgemerkt\n", ["--unsettled skip"], "1"),
    "stray quote": (
        'Date,Text,Amount\n2026-03-01,"Pipe,-1.00\n2026-03-02,Pipe 12",-2.00\n',
        ["--keep-rows 2"],
        "-2.00",
    ),
    "extra cells": ("Amount,Text\n1.00,a,b\n2.00,c\n", ["--extra-cells join"], "1.00, 2.00"),
    "three digits": ("Text,Amount\na,1.659\n", ["--decimal comma"], "1659"),
}


@pytest.mark.parametrize(("text", "answers", "expected"), QUESTIONS.values(), ids=QUESTIONS)
def test_error_suggests_the_option_that_settles_it(text, answers, expected, dry_run, payloads):
    asked = dry_run(text)
    assert ExitCode.INPUT == asked.code
    assert [] == [answer for answer in answers if f"`{answer}`" not in asked.stderr]
    options = [word.strip("'") for answer in answers for word in answer.split(" ", 1)]
    assert expected == money(payloads(text, *options))


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("Text,Amount,Balance\na,-3,97\nClosing balance,,50\nb,1,90\n", "the balance is 90"),
        ("Text,Amount\na,12 50\n", "row 2: Amount: '12 50' is not an amount"),
        ('Text,Amount\n"two\nlines",1\n\nb,x\n', "row 4: Amount: 'x' is not an amount"),
        ("Date,Text,Amount\n2026-03-01,a,1,250.00\n", "row 2: the row has 4 cells"),
        ("Date,Text,Amount\n2026-03-01,a,1\n,b,2\n", "row 3: Date: '' is not a date"),
        ("Date,Text,Amount\n2026-03-01,a,1\n2026-03-02;b;2\n", "row 3: the row has 1 cells"),
        (
            "Date,Amount (EUR)\n2026-03-01,1\nDate,Amount (USD)\n2026-03-01,2\n",
            "row 3: another table with different columns starts here",
        ),
        ("Amount,Currency\n€5,USD\n", "row 2: the row has several currencies: EUR and USD"),
        ("Text,Amount\na,$5\nb,5 kr\n", "the amounts mix the symbols $ and KR"),
        ("Amount,D/C\n5,D\n6,X\n7,C\n", "row 3: D/C: 'X' is neither debit nor credit"),
        ("2026-03-01,a,1.00\nDate,Text,Amount\n2026-03-02,b,2.00\n", "row 1: this may be a"),
        ("Text,Amount\n" + "x" * 200_000 + ",1\n", "row 2 is longer than the limit of 131,072"),
        ("Text,Amount\n" + "x," * 1_001 + "\n", "row 2 has more than the limit of 1,000 columns"),
    ],
    ids=lambda value: value[:30],
)
def test_invalid_table_is_refused_with_its_row_number(text, words, dry_run):
    result = dry_run(text)
    assert (ExitCode.INPUT, True) == (result.code, words in result.error), result.error


def test_minor_units_are_not_read_as_main_units(dry_run):
    result = dry_run("Date,amount_cents\n2026-03-01,1999\n", "--amount", "amount_cents")
    assert "counts minor units" in result.error


def test_currency_column_that_starts_empty_is_read(payloads):
    text = "Amount,Currency\n" + "1,\n" * 1_200 + "2,SEK\n"
    assert "2 SEK" == money(payloads(text)[-1:])


def test_sign_values_can_be_listed(payloads):
    text = "Amount,Type\n5,Sale\n6,Fee\n"
    assert "5, -6" == money(payloads(text, "--sign-column", "Type", "--debit-values", "fee,payout"))


def test_shared_symbol_and_unrelated_balance_produce_warnings(dry_run, payloads):
    text = "Text,Amount,Balance\n" + "".join(f"a,$1.00,{at * 7}\n" for at in range(6))
    warnings = dry_run(text).stderr
    assert "`--currency =USD`" in warnings
    assert "'Balance' never changes by the amount" in warnings
    assert "USD" == payloads(text, "--currency", "=USD")[0]["currency"]
    assert ExitCode.INPUT == dry_run(text, "--balance", "Balance").code


@pytest.mark.parametrize(("fee", "is_reported"), [("3.20", True), ("0.00", False)])
def test_fee_outside_the_amount_produces_a_warning(fee, is_reported, dry_run):
    assert is_reported == ("no role: 'Fee'" in dry_run(f"Amount,Fee\n100,{fee}\n").stderr)


def test_payload_keeps_columns_and_adds_roles(payloads):
    text = (
        "Date,Text,Ref,born,2026,x,x,Amount\n25/03/2026 9:05,Tea,15-07-0342,31/12/85,5,a,b,1.00\n"
    )
    columns = {"Date": "2026-03-25 9:05", "Text": "Tea", "Ref": "15-07-0342", "born": "31/12/85"}
    columns |= {"2026": "5", "x": "a", "x (2)": "b"}
    roles = {"amount": "1.00", "date": "2026-03-25", "memo": "Tea", "reference": "15-07-0342"}
    assert [columns | roles] == payloads(text, "--amount", "Amount")


@pytest.mark.parametrize(
    ("cells", "options", "expected"),
    [
        (["03/04/2026", "25/12/2026"], "", "2026-04-03"),
        (["03/04/2026", "12/25/2026"], "", "2026-03-04"),
        (["03.04.2026"], "", "2026-04-03"),
        (["03.04.2026"], "--dates month-first", "2026-03-04"),
        (["2026.04.19."], "", "2026-04-19"),
        (["20261224120000[0:GMT]"], "", "2026-12-24"),
        (["7 Nov 2026"], "", "2026-11-07"),
        (["Mar 4, 2026"], "", "2026-03-04"),
        (["4. März 2026"], "", "2026-03-04"),
        (["12/31/99"], "--century-start 1950", "1999-12-31"),
        (["26/03/25"], "--century-start 1950 --dates year-first", "2026-03-25"),
        (["03/04/2026"], "", "Pass `--dates day-first` or `--dates month-first`"),
        (["26/03/25"], "", "Pass `--dates day-first` or `--dates year-first`"),
        (["12/31/99"], "--dates month-first", "has a two-digit year"),
        (["25/03/2026"], "--dates month-first", "row 2: Date: '25/03/2026' does not match"),
        (
            ["25/03/2026", "26/03/2026", "03/27/2026"],
            "",
            "row 4: Date: '03/27/2026' does not match",
        ),
        (["13/04/2026", "04/13/2026"], "", "'13/04/2026' is day-first, but other dates are not"),
        (["2026-12-03", "13/03/2026"], "", "may have swapped their day and month"),
        (["2026-03-12", "13/03/2026"], "--dates day-first", "2026-03-12"),
        (["2026-02-30"], "", "row 2: Date: '2026-02-30' is not a date"),
    ],
)
def test_date_column_has_one_order(cells, options, expected, dry_run):
    text = "Date;Amount\n" + "".join(f"{cell};1\n" for cell in cells)
    result = dry_run(text, "--json", *options.split())
    assert expected in (result.error if result.code else result.documents[0]["payload"]["date"])


def test_preview_shows_mapping_rows_counts_period_and_sums(dry_run, tmp_path):
    rows = "".join(f"2026-03-0{day},Shop {day},-1.50,EUR\n" for day in range(1, 8))
    text = f"Date,Text,Amount,Currency\n{rows}2026-03-09,Osaka,5000,JPY\n,Total,0,\n"
    lines = [" ".join(line.split()) for line in dry_run(text).stdout.splitlines()]
    assert "skipped row 10: a total: Total | 0" == lines[0]
    assert "amount: column 3, 'Amount', decimal point" in lines
    samples = [line.partition(":")[0] for line in lines if line.startswith(("row ", "..."))]
    assert ["row 2", "row 3", "row 4", "...", "row 7", "row 8", "row 9"] == samples
    assert [
        "rows: 8 new, 0 known, 1 skipped",
        "period: 2026-03-01 to 2026-03-09",
        "sum: -10.50 EUR, 5000 JPY",
        "dry run: nothing was recorded",
    ] == lines[-4:]
    offline = ("--node", f"http://{NOWHERE}", "--timeout", "0.1")
    result = run("submit", "--file", tmp_path / "table.csv", "--dry-run", *BANK, *offline)
    assert ExitCode.UNREACHABLE == result.code
    assert "8 transactions, not compared with the ledger" in result.stdout
    assert "sum: -10.50 EUR, 5000 JPY" in result.stdout


def with_cell(file, xml):
    """Replace the cell that holds the text HERE with other XML."""
    return replace_xml(file, ' t="inlineStr"><is><t>HERE</t></is>', xml)


def replace_xml(file, old, new):
    with zipfile.ZipFile(file) as archive:
        parts = {name: archive.read(name).decode() for name in archive.namelist()}
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, text in parts.items():
            archive.writestr(name, text.replace(old, new))
    return file


@pytest.mark.parametrize("options", [(), ("--decimal", "comma")])
def test_numeric_cell_has_no_locale(options, payloads, tmp_path):
    rows = [["Date", "Amount"], [date(2026, 3, 4), 1.659], [date(2026, 3, 5), "12,50"]]
    file = write_workbook(tmp_path / "a.xlsx", {"s": rows})
    assert "1.659, 12.50" == money(payloads(file, *options))


@pytest.mark.parametrize("row", [["a", 1, "HERE"], ["HERE"]])
@pytest.mark.parametrize(
    ("xml", "words"),
    [
        (' t="e"><v>#REF!</v>', "contains an error (#REF!)"),
        ("><f>A2</f><v/>", "the formula has no result"),
    ],
)
def test_unusable_cell_is_a_fault_of_its_row(row, xml, words, dry_run, tmp_path):
    rows = [[], [], ["Text", "Amount", "VAT"], ["a", 1, 2], row]
    error = dry_run(with_cell(write_workbook(tmp_path / "a.xlsx", {"s": rows}), xml)).error
    assert ": row 5: " in error
    assert words in error


@pytest.mark.parametrize(
    ("number_format", "options", "expected"),
    [
        ("[$€-407]#,##0.00", (), "5 EUR, 7"),
        ("[Red]#,##0.00\\ &quot;CHF&quot;", (), "5 CHF, 7"),
        ("_-£* #,##0.00_-", (), "5 GBP, 7"),
        ("[$-409]0.00_€", (), "5, 7"),
        ("[$€-407]#,##0.00", ("--currency", "none"), "5, 7"),
        ("[$€-407]#,##0.00", ("--currency", "=USD"), "several currencies: EUR and USD"),
    ],
)
def test_number_format_supplies_the_currency(number_format, options, expected, dry_run, tmp_path):
    file = write_workbook(tmp_path / "a.xlsx", {"s": [["Amount"], ["HERE"], [7]]})
    formats = f'<numFmts><numFmt numFmtId="164" formatCode="{number_format}"/></numFmts>'
    replace_xml(file, "<cellXfs", f"{formats}<cellXfs")
    replace_xml(file, "</cellXfs>", '<xf numFmtId="164"/></cellXfs>')
    result = dry_run(with_cell(file, ' s="2"><v>5</v>'), "--json", *options)
    if result.code:
        assert expected in result.error
    else:
        assert expected == money(document["payload"] for document in result.documents)


def test_calculated_formula_is_its_value(payloads, tmp_path):
    file = write_workbook(tmp_path / "a.xlsx", {"s": [["Text", "Amount"], ["a", "HERE"]]})
    assert "2.5" == money(payloads(with_cell(file, "><f>5/2</f><v>2.5</v>")))


@pytest.mark.parametrize(
    ("xml", "words"),
    [
        ('><v>1</v></c></row><row r="1048576"><c r="CQ1048576"><v>1</v>', "to row 1,048,576"),
        ("><v>1</v>" + " " * (20 << 20), "the workbook unpacks to"),
    ],
    ids=["far cell", "compression"],
)
def test_workbook_above_a_limit_is_refused_before_it_is_loaded(xml, words, dry_run, tmp_path):
    file = write_workbook(tmp_path / "a.xlsx", {"s": [["Text", "Amount"], ["a", "HERE"]]})
    assert words in dry_run(with_cell(file, xml)).error


def test_unusable_cells_in_an_old_excel_file_are_faults(dry_run):
    """The made-up file has #DIV/0! in B3, and only an uncalculated formula in row 4."""
    error, formula = dry_run(Path(__file__).parent / "unusable_cells.xls").stdout.splitlines()
    assert "row 3: VAT: the cell contains an error" == error
    assert formula.startswith("row 4: Amount: the formula has no result")


def test_error_cell_in_an_open_document_is_a_fault(dry_run, tmp_path):
    def cell(text, extra=""):
        attributes = f'office:value-type="string" {extra}'
        return f"<table:table-cell {attributes}><text:p>{text}</text:p></table:table-cell>"

    rows = [cell("Amount") + cell("VAT"), cell("1") + cell("", 'calcext:value-type="error"')]
    body = "".join(f"<table:table-row>{row}</table:table-row>" for row in rows)
    with zipfile.ZipFile(file := tmp_path / "a.ods", "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        archive.writestr("META-INF/manifest.xml", "<manifest/>")
        archive.writestr("content.xml", f'<d><table:table table:name="s">{body}</table:table></d>')
    assert "row 2: VAT: the cell contains an error" in dry_run(file).error
