"""`bitnexus statement` and `bitnexus totals`, read back as a spreadsheet reads them."""

import csv
import datetime as dt
import io
import sys

import pytest

from bitnexus import Ledger
from bitnexus.cluster.bookkeeping.reports.tables import as_text, cell_text, record_cells
from bitnexus.cluster.output import TextTable, cut, width_of
from bitnexus.node.protocol.shapes import HistoryItem
from tests.cluster.bookkeeping.imports.offline import with_all_columns
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode

ROWS = [
    ("payment", {"amount": "-19.99", "currency": "EUR", "memo": "=cmd|' /C calc'!A1"}),
    ("@refund", {"amount_cents": 250, "currency": "-EUR"}),
    ("note", "tea; =1+1"),
    ("note", {"amount": 1.5, "Zo\u00eb": '"quoted", and\nbroken'}),
    ("payment", {"amount": "+5"}),
]


@pytest.fixture
def url():
    with serving(FakeNode()) as (url,), Ledger(url) as ledger:
        for kind, payload in ROWS:
            ledger.record_transaction(user_id="ada", kind=kind, payload=payload)
        yield url


def table_in(raw):
    assert raw.startswith(b"\xef\xbb\xbf"), "without it Excel takes UTF-8 for an old code page"
    return list(csv.DictReader(io.StringIO(raw.decode("utf-8-sig"), newline="")))


def test_a_statement_holds_numbers_and_text(url, tmp_path):
    file = tmp_path / "ada.csv"
    result = run("statement", "ada", "--node", url, "--output", file)
    assert (0, f"wrote 5 transactions of ada to {file}\n") == (result.code, result.stdout)
    rows = table_in(file.read_bytes())
    assert ["-19.99", "2.50", "", "", "5"] == [row["amount"] for row in rows]
    assert ["payment", "'@refund", "note", "note", "payment"] == [row["kind"] for row in rows]
    assert "'-EUR" == rows[1]["currency"]
    assert "2023-11-14 22:13:21" == rows[0]["time_utc"]
    assert ['{"memo":"=cmd|\' /C calc\'!A1"}', "", '"tea;\' =1+1"'] == [
        row["details"] for row in rows[:3]
    ]
    again = run("statement", "ada", "--node", url, "--output", file)
    assert 21 == again.code
    assert f"{file} already exists and was not changed" == again.error


@pytest.mark.parametrize("sign", ["=", "+", "-", "@", "\t", "\r", "\uff1d", "\uff0b"])
def test_text_that_would_be_calculated_stays_text(sign):
    assert f"'{sign}1+1" == as_text(f"{sign}1+1")
    assert f"tea;'{sign}1" == as_text(f"tea;{sign}1"), "a cell of its own where ; separates them"
    assert f"' {sign}1" == as_text(f" {sign}1")
    assert f"a{sign}1" == as_text(f"a{sign}1")


def test_a_statement_of_some_days_and_a_kind(url):
    result = run("statement", "ada", "--node", url, "--kind", "note", "--from", "2023-11-14")
    assert 3 == len(result.stdout.lstrip("\ufeff").splitlines())
    invalid = run("statement", "ada", "--node", url, "--from", "1.2.2023")
    assert invalid.error.startswith("--from: must be a day")
    shown = run("transactions", "ada", "--node", url, "--kind", "note", "--json").document
    assert 2 == len(shown["transactions"])
    assert (
        []
        == run("transactions", "ada", "--node", url, "--to", "2023-11-13", "--json").document[
            "transactions"
        ]
    )


def test_records_have_the_imported_date_or_the_day_in_the_time_zone(url):
    with Ledger(url) as ledger:
        for day in ("2020-03-02", "2020-02-30", "2020-03-01", "2020-04-01"):
            ledger.record_transaction(user_id="eve", kind="bank", payload={"date": day})

    def dates(*options):
        result = run("statement", "eve", "--node", url, *options)
        assert 0 == result.code, result.stderr
        return [row["date"] for row in table_in(result.stdout.encode())]

    march, tokyo = ("--from", "2020-03-01", "--to", "2020-03-31"), ("--time-zone", "Asia/Tokyo")
    assert ["2020-03-02", "2023-11-14", "2020-03-01", "2020-04-01"] == dates()
    assert ["2020-03-01", "2020-03-02"] == dates(*march, "--by", "date")
    assert "--by date" in run("statement", "eve", "--node", url, *march).stderr
    assert [] == dates("--from", "2023-11-15")
    assert "2023-11-15" == dates("--from", "2023-11-15", "--to", "2023-11-15", *tokyo)[1]
    assert 2 == run("statement", "eve", "--node", url, "--time-zone", "Mars").code


def test_a_statement_is_read_as_a_table(url, tmp_path):
    """A statement can be imported into another ledger with its ids, numbers and text."""
    file = tmp_path / "ada.csv"
    run("statement", "ada", "--node", url, "--output", file, "--kind", "payment")
    with serving(FakeNode()) as (other,):
        words = "submit", "--file", file, "--user", "=ada", "--node", other
        assert 0 == with_all_columns(run, *words).code
        copied = run("statement", "ada", "--node", other, "--json").documents
    assert [row["id"] for row in table_in(file.read_bytes())] == [row["id"] for row in copied]
    assert ["-19.99", "5"] == [row["payload"]["amount"] for row in copied]


def test_lines_of_json_can_be_recorded_elsewhere(url, tmp_path):
    result = run("statement", "ada", "--node", url, "--json")
    assert [payload for _, payload in ROWS] == [row["payload"] for row in result.documents]
    file = tmp_path / "ada.jsonl"
    file.write_text(result.stdout)
    with serving(FakeNode()) as (other,):
        assert 0 == run("submit", "--file", file, "--node", other).code
        again = run("statement", "ada", "--node", other, "--json").documents
    assert [row["id"] for row in result.documents] == [row["id"] for row in again]


def test_one_is_counted_as_one(tmp_path):
    with serving(FakeNode()) as (url,), Ledger(url) as ledger:
        ledger.record_transaction(user_id="eve", kind="k", payload={"amount": 1, "currency": ""})
        ledger.record_transaction(user_id="eve", kind="note", payload="tea")
        kind = ("--node", url, "--kind", "note")
        file = tmp_path / "eve.csv"
        assert (
            f"wrote 1 transaction of eve to {file}\n"
            == run("statement", "eve", *kind, "--output", file).stdout
        )
        shown = run("totals", "eve", "--node", url).stdout.splitlines()
    assert ["k", '""', "1", "1"] == shown[1].split(), "an empty currency is not a missing one"
    assert "not included: 1 transaction without an exact amount, through block 2" == shown[-1]


def test_users_are_listed(url):
    assert "ada\n" == run("users", "--node", url).stdout
    assert [{"user_id": "ada"}] == run("users", "ad", "--node", url, "--json").documents
    assert (0, "") == (
        run("users", "b", "--node", url).code,
        run("users", "b", "--node", url).stdout,
    )


def test_totals_are_shown(url):
    result = run("totals", "ada", "--node", url)
    assert 0 == result.code
    assert (
        "not included: 2 transactions without an exact amount, through block 5"
        == result.stdout.splitlines()[-1]
    )
    assert ["payment", "EUR", "-19.99", "1"] in [
        line.split() for line in result.stdout.splitlines()
    ]
    assert ["payment", "-", "5", "1"] in [line.split() for line in result.stdout.splitlines()]
    refunds = run("totals", "ada", "--node", url, "--kind", "@refund").stdout
    assert "all transactions are included, through block 5" == refunds.splitlines()[-1]
    document = run("totals", "ada", "--node", url, "--kind", "@refund", "--json").document
    assert ["2.50"] == [one["amount"] for one in document["totals"]]


@pytest.mark.parametrize("command", ["totals", "transactions"])
def test_empty_history_and_empty_selection_have_different_messages(url, command):
    assert "bob has no plain records\n" == run(command, "bob", "--node", url).stdout
    result = run(command, "ada", "--node", url, "--to", "2023-11-13")
    assert (0, "ada has no matching plain records\n") == (result.code, result.stdout)


@pytest.mark.parametrize(
    ("payload", "shown"),
    [
        ({"amount": "1", "amount_cents": 300}, ("1", '{"amount_cents":300}')),
        ({"amount": "1,5", "amount_cents": 150}, ("1.50", '{"amount":"1,5"}')),
    ],
)
def test_an_amount_beside_the_one_that_counts_is_in_the_details(payload, shown):
    item = HistoryItem(
        id="",
        user_id="ada",
        kind="fee",
        payload=payload,
        index=1,
        position=0,
        timestamp="2026-01-01T00:00:00Z",
    )
    cells = record_cells(item, dt.UTC)
    assert shown == (cell_text(cells[2]), cells[4])


def test_columns_widen_and_the_header_stands_once():
    table = TextTable(("n", "text"), right="n")
    assert ["n  text", "1  a"] == table.lines([("1", "a")])
    assert ["100  b", "  2  c"] == table.lines([("100", "b"), ("2", "c")])


def test_wide_and_combining_characters_keep_columns_in_line():
    assert [4, 1, 2] == [width_of(text) for text in ("茶葉", "e\u0301", "ab")]
    assert ["who   x", "茶葉  1", "ab    2"] == TextTable(("who", "x")).lines(
        [("茶葉", "1"), ("ab", "2")]
    )


def test_table_escapes_control_characters():
    assert "\\x1b[2J" == TextTable(("a",)).lines([("\x1b[2J",)])[1]


@pytest.mark.parametrize(
    ("limit", "shown"), [(8, "abc 茶葉"), (7, "abc 茶…"), (6, "abc …"), (3, "ab…")]
)
def test_a_line_is_cut_to_the_terminal(limit, shown):
    assert shown == cut("abc 茶葉", limit)


def test_a_terminal_shows_the_header_bold(monkeypatch):
    class Terminal(io.StringIO):
        def isatty(self):
            return True

    monkeypatch.setattr(sys, "stdout", Terminal())
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "5")
    assert ["\x1b[1ma\x1b[0m", "1234…"] == TextTable(("a",)).lines([("1234567",)])
    monkeypatch.setenv("TERM", "dumb")
    assert "a" == TextTable(("a",)).lines([])[0]
