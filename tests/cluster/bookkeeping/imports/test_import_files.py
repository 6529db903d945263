"""JSON forms, encodings and mapping files, checked through `submit --dry-run --json`."""

import json
from datetime import date
from functools import partial
from uuid import UUID

import pytest

from bitnexus.cluster.errors import ExitCode
from tests.cluster.bookkeeping.imports.offline import run as run_offline
from tests.cluster.bookkeeping.imports.offline import with_all_columns
from tests.node.cli_stage import serving
from tests.node.fake_ledger import FakeNode
from tests.node.nowhere import NOWHERE
from tests.node.workbook_file import write_workbook

run = partial(with_all_columns, run_offline)
OFFLINE = ("--node", f"http://{NOWHERE}", "--timeout", "0.05")
ONE = {"user_id": "alice", "kind": "deposit", "payload": {"amount": 1}}
TWO = {"user_id": "bob", "kind": "deposit", "payload": {"amount": 2, "memo": "a\nb"}}
BANK = """Buchungstag;Wertstellung;Empfänger;Zweck;Betrag
04.03.2026;05.03.2026;Muster GmbH;Gehalt März;1.250,50
05.03.2026;05.03.2026;Stadtwerke;Strom;-89,00
"""
COLUMNS = ("--user", "Empfänger", "--kind", "=bank", "--amount", "Betrag")
BOOKED = [
    {
        "user_id": "Muster GmbH",
        "kind": "bank",
        "payload": {
            "amount": "1250.50",
            "Buchungstag": "2026-03-04",
            "date": "2026-03-04",
            "Wertstellung": "05.03.2026",
            "Zweck": "Gehalt März",
        },
    },
    {
        "user_id": "Stadtwerke",
        "kind": "bank",
        "payload": {
            "amount": "-89.00",
            "Buchungstag": "2026-03-05",
            "date": "2026-03-05",
            "Wertstellung": "05.03.2026",
            "Zweck": "Strom",
        },
    },
]


def read(folder, data, *options, name="file"):
    """The transactions of a file with this content, without their ids."""
    file = folder / name
    file.write_bytes(data if isinstance(data, bytes) else data.encode())
    result = run("submit", "--dry-run", *OFFLINE, "--json", "--file", file, *options)
    assert 0 == result.code, result.stderr
    documents = result.documents if result.stdout else []
    return [{name: one[name] for name in ONE} for one in documents]


def refusal(folder, data, *options):
    """The error that a file with this content ends with."""
    file = folder / "file"
    file.write_bytes(data if isinstance(data, bytes) else data.encode())
    result = run("submit", "--dry-run", *OFFLINE, "--file", file, *options)
    assert ExitCode.INPUT == result.code
    return result.error.removeprefix(f"{file}: ")


@pytest.mark.parametrize(
    "text",
    [
        f"{json.dumps(ONE)}\n{json.dumps(TWO)}\n",
        f"\n{json.dumps(ONE)}\r\n\r\n{json.dumps(TWO)}",
        f"{json.dumps(ONE)}\r{json.dumps(TWO)}\r",
        json.dumps([ONE, TWO]),
        json.dumps([ONE, TWO], indent=2),
        f"{json.dumps(ONE, indent=1)}\n{json.dumps(TWO, indent=4)}\n",
        f"{json.dumps(ONE)}{json.dumps(TWO)}",
        f"{json.dumps(ONE)}\n\ufeff{json.dumps(TWO)}\n",
        json.dumps({"transactions": [ONE, TWO]}),
    ],
)
def test_json_is_taken_in_every_form(text, tmp_path):
    assert [ONE, TWO] == read(tmp_path, text)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_json_is_taken_in_every_unicode(encoding, tmp_path):
    text = json.dumps(ONE | {"user_id": "Zoë"}, ensure_ascii=False)
    assert [ONE | {"user_id": "Zoë"}] == read(tmp_path, text.encode(encoding))


def test_value_longer_than_a_chunk_is_read_whole(tmp_path):
    many = [ONE | {"payload": "x" * 60_000} for _ in range(60)]
    assert many == read(tmp_path, json.dumps(many, indent=1))


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("[", "line 1: is not JSON"),
        (f"[{json.dumps(ONE)},]", "line 1: is not JSON"),
        (f"[\n{json.dumps(ONE)}\n{json.dumps(TWO)}]", "line 3: expected a comma or ]"),
        (f"[{json.dumps(ONE)}]\n\n1", "line 3: unexpected text after the end"),
        ('{\n "user_id": "alice",\n "kind" 1}', "line 3: is not JSON"),
        ("[" * 100_000, "line 1: "),
        ('[\n{"user_id": 1, "kind": "k", "payload": 1}]', "line 2: $.user_id: Expected str"),
    ],
)
def test_a_fault_in_an_array_is_named_by_its_line(text, words, tmp_path):
    assert refusal(tmp_path, text).startswith(words)


def test_bank_statements_are_read_in_any_form(tmp_path):
    for text in (
        BANK,
        "\ufeff" + BANK,
        "sep=;\n" + BANK,
        BANK.replace("\n", "\r\n"),
        BANK.replace(";", "\t"),
        BANK.replace(";", "; "),
        BANK.replace("Empfänger", "EMPFA\u0308NGER"),
        f"Umsätze;vom;31.03.2026\n\n{BANK}\n;;;;\n",
        BANK.replace("1.250,50", '"1.250,50"').replace("-89,00", '"-89,00"').replace(";", ","),
        BANK.replace("1.250,50", "1 250,50").replace("-89,00", "89,00-"),
    ):
        assert BOOKED == read(tmp_path, text, *COLUMNS), text
    assert BOOKED == read(tmp_path, BANK.encode("utf-16"), *COLUMNS)
    assert BOOKED == read(tmp_path, BANK.encode("cp1252"), *COLUMNS, "--encoding", "cp1252")


def test_a_mapping_can_be_kept(tmp_path):
    mapping = tmp_path / "bank.toml"
    mapping.write_text('user = "Empfänger"\nkind = "=bank"\namount = "Betrag"\n', encoding="utf-8")
    assert BOOKED == read(tmp_path, BANK, "--mapping", mapping)
    other = read(tmp_path, BANK, "--mapping", mapping, "--kind", "=other")
    assert ["other", "other"] == [one["kind"] for one in other]
    assert BOOKED == read(tmp_path, BANK, "--mapping", mapping, "--kind", "")
    mapping.write_text('decimal = "x"')
    result = run("submit", "--file", mapping, "--mapping", mapping, "--decimal", "comma")
    assert (ExitCode.CONFIG, True) == (result.code, "Invalid enum value 'x'" in result.error)
    mapping.write_text("usr = 1")
    result = run("submit", "--file", mapping, "--mapping", mapping)
    assert ExitCode.CONFIG == result.code
    assert f"{mapping}: Object contains unknown field 'usr'" == result.error


def test_columns_with_the_ledgers_names_need_no_options(tmp_path):
    text = f"id,user_id,kind,amount\n{UUID(int=7)},alice,sale,12.50\n,bob,sale,3\n"
    file = tmp_path / "file.csv"
    file.write_text(text)
    first, second = run("submit", "--dry-run", *OFFLINE, "--json", "--file", file).documents
    assert str(UUID(int=7)) == first["id"]
    assert ({"amount": "12.50"}, {"amount": "3"}) == (first["payload"], second["payload"])


@pytest.mark.parametrize(
    ("text", "options", "words"),
    [
        ("user,kind,amount\na,k,1.250\n", (), "row 2: '1.250' is ambiguous"),
        ("user,kind,day\na,k,03/04/2026\n", (), "row 2: '03/04/2026' is ambiguous"),
        ("user,kind,amount\na,k,1 apple\n", (), "row 2: amount: '1 apple' is not an amount"),
        ("user,kind\na,k\n,k\n", (), "row 3: user is empty"),
        ("user,kind,x\na,k,1\nb,k\n", (), "row 3: the row has 2 cells, but the table has 3"),
        ('user,kind,x\na,k,"1\n', (), "row 2 is not valid CSV"),
        ("a,b\n1,2\n", (), "no column contains the user. Pass `--user COLUMN`"),
        ("a,b\n1,2\n", ("--user", "c", "--kind", "a"), "--user c: no such column"),
        (BANK.encode("cp1252"), COLUMNS, "line 1: byte 0xe4 is not UTF-8"),
        (json.dumps(ONE), ("--user", "=a"), "the file is JSON, and only tables accept --user"),
    ],
)
def test_ambiguous_file_is_refused_with_a_question(text, options, words, tmp_path):
    assert refusal(tmp_path, text, *options).startswith(words)


def test_option_or_other_cells_resolve_an_ambiguity(tmp_path):
    text = "user,kind,amount,day\na,k,1.250,03/04/2026\n"
    german = read(tmp_path, text, "--decimal", "comma", "--dates", "day-first")
    american = read(tmp_path, text, "--decimal", "point", "--dates", "month-first")
    shown = read(tmp_path, text + 'a,k,"0,50",25/12/2026\n')
    assert {"amount": "1250", "day": "2026-04-03"}.items() <= german[0]["payload"].items()
    assert german[0] == shown[0]
    assert {"amount": "1.250", "day": "2026-03-04"}.items() <= american[0]["payload"].items()
    (kept,) = read(tmp_path, text, "--decimal", "point", "--dates", "as-written")
    assert "03/04/2026" == kept["payload"]["day"]


def test_workbooks_are_read(tmp_path):
    rows = [["Sales of March"], [], ["who", "kind", "price", "day"]]
    rows += [["alice", "sale", 0.1 + 0.2, date(2026, 3, 4)], ["bob", "sale", 1250.0, "soon"]]
    file = write_workbook(tmp_path / "sales.xlsx", {"March": rows, "empty": []})
    options = ("--user", "who", "--amount", "price", "--date", "none")
    result = run("submit", "--dry-run", *OFFLINE, "--json", "--file", file, *options)
    assert [
        {"amount": "0.30000000000000004", "day": "2026-03-04"},
        {"amount": "1250", "day": "soon"},
    ] == [one["payload"] for one in result.documents]


def test_the_sheet_is_asked_for_where_several_have_rows(tmp_path):
    rows = [["user", "kind"], ["alice", "sale"]]
    file = write_workbook(tmp_path / "two.xlsx", {"March": rows, "April": rows * 2})
    asked = run("submit", "--dry-run", *OFFLINE, "--file", file)
    assert (ExitCode.INPUT, True) == (
        asked.code,
        "`--sheet March` or `--sheet April`" in asked.error,
    )
    assert 1 == len(
        run("submit", "--dry-run", *OFFLINE, "--json", "--file", file, "--sheet", "March").documents
    )
    (tmp_path / "torn.xlsx").write_bytes(file.read_bytes()[:300])
    assert "cannot be read as a workbook" in run("submit", "--file", tmp_path / "torn.xlsx").error


def test_the_ledgers_own_output_is_taken(tmp_path):
    """Exports, histories and blocks can be imported with their ids, oldest first."""
    rows = [ONE | {"id": str(UUID(int=at)), "payload": at} for at in (1, 2, 3)]
    node = FakeNode()
    with serving(node) as (url,):
        (tmp_path / "in").write_text("".join(json.dumps(row) + "\n" for row in rows))
        assert 0 == run("submit", "--file", tmp_path / "in", "--node", url).code
        outputs = [
            run("transactions", "alice", "--json", "--node", url).stdout,
            run("block", "1", "--json", "--node", url).stdout,
            run("submit", "--file", tmp_path / "in", "--dry-run", *OFFLINE, "--json").stdout,
        ]
        for what in ("transactions", "blocks"):
            file = tmp_path / what
            assert 0 == run("export", "--node", url, "--what", what, "--output", file).code
            outputs.append(file.read_text())
    for output in outputs:
        (tmp_path / "out").write_text(output)
        taken = run("submit", "--dry-run", *OFFLINE, "--json", "--file", tmp_path / "out").documents
        assert rows == [{name: one[name] for name in rows[0]} for one in taken]


@pytest.mark.parametrize("option", ["--id-from", "--encoding", "--user", "--sheet"])
def test_an_empty_option_is_refused(option, tmp_path):
    """An unset shell variable must not silently change how ids are derived."""
    file = tmp_path / "file.json"
    file.write_text('{"user_id": "alice", "kind": "sale", "payload": 1}')
    result = run("submit", "--dry-run", *OFFLINE, "--file", file, option, "")
    assert ExitCode.INPUT == result.code
