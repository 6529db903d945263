"""`bitnexus import`, against a follower of a real cluster."""

import itertools
from pathlib import Path

import pytest

from bitnexus.cluster.bookkeeping.imports import entries
from bitnexus.cluster.errors import ExitCode

HEADER = "Buchungstag;Verwendungszweck;Betrag;Saldo;IBAN"
ROWS = [
    "02.03.2026;Gehalt;2.500,00;3.500,00;DE1",
    "13.03.2026;Bäcker;-4,50;3.495,50;DE2",
    "13.03.2026;Bäcker;-4,50;3.491,00;DE2",
    "14.03.2026;Miete;-800,00;2.691,00;DE3",
    "15.03.2026;Zins;0,09;2.691,09;",
]
_NUMBERS = itertools.count()


@pytest.fixture
def bank():
    return f"assets:bank-{next(_NUMBERS)}"


@pytest.fixture
def load(command, tmp_path):
    def run_import(lines, options="", code=0, **more):
        file = Path(tmp_path, "rows.csv")
        file.write_text("\n".join(lines), encoding="utf-8")
        return command(f"import {file} {options}", code, **more)

    return run_import


def amounts(served, account):
    with served.ledger() as ledger:
        pages = ledger.statement(account, by="time")
        return [str(row.amount) for page in pages for row in page.rows]


@pytest.mark.parametrize("step", [1, -1], ids=["oldest first", "newest first"])
def test_overlapping_bank_statements_reconcile(served, load, bank, step):
    options = f"--account {bank} --counter-account unsorted --currency =EUR"
    first = [HEADER, *ROWS[:3][::step]]
    assert "--open-accounts" in load(first, options, ExitCode.NOT_FOUND).stderr
    options += " --open-accounts"
    assert "--opening-from" in load(first, options, ExitCode.INPUT).stderr
    options += " --opening-from equity"
    preview = load(first, f"{options} --dry-run").stdout
    assert {f"would open {bank} in EUR without a floor", "sum: 2491.00 EUR"} <= set(
        preview.splitlines()
    )
    assert "3 recorded" in load(first, options).stdout
    load([HEADER, *ROWS[:2][::step]], options, ExitCode.ALREADY_THERE)  # ends within a day
    assert "difference is 800.00" in load([HEADER, ROWS[4]], options, ExitCode.INPUT).stderr
    other = options.replace("unsorted", "other")
    results = load([HEADER, *ROWS[::step]], f"{other} --metadata-columns IBAN --json").documents
    assert [2, 3, 4, 5, 6] == [one["line"] for one in results]
    assert [True, True, True, False, False][::step] == ["known" in one for one in results]
    rent = results[::step][3]["transfer"]
    del rent["metadata"]["bitnexus_import"]
    assert ["2026-03-14", "Miete", {"IBAN": "DE3", "bitnexus_statement": bank}] == [
        rent[n] for n in ("date", "memo", "metadata")
    ]
    assert ["1000.00", "2500.00", "-4.50", "-4.50", "-800.00", "0.09"] == amounts(served, bank)


def test_a_declined_row_is_reported_until_a_retry_succeeds(served, command, load, monkeypatch):
    monkeypatch.setattr(entries, "BATCH_TRANSACTIONS", 2)
    bank, ada, shop = served.open()
    lines = ["From,To,Amount,Date"]
    lines += [f"{ada},{shop},150.00,2026-03-01", f"{bank},{ada},60,2026-03-02"]
    lines += [f"{ada},{shop},155,2026-03-03", f"{ada},{shop},1,2026-03-04"]
    note = f"declined row 2: insufficient funds in account '{ada}' (100.00 available)"
    for _ in range(2):
        assert note in load(lines, code=ExitCode.DECLINED).stdout
    assert "(4.00 available)" in load(lines, "--retry-declined", ExitCode.DECLINED).stdout
    command(f"transfer {bank} {ada} 500 EUR")
    results = load(lines, "--json", ExitCode.DECLINED).documents
    assert "declined" == results[0]["transfer"]["status"]
    assert "1 recorded" in load(lines, "--retry-declined").stdout
    assert load(lines, "--retry-declined").stdout.startswith(
        "0 recorded, 4 known\nmoney in: 366.00 EUR\n"
    )
    load(lines, code=ExitCode.ALREADY_THERE)
    assert ["155.00", "1.00", "150.00"] == amounts(served, shop)


def test_similar_repeated_and_changed_rows_need_a_decision(served, command, load):
    bank, ada, shop = served.open()
    command(f"transfer {ada} {shop} 5 EUR --date 2026-03-01")
    lines = ["from,to,amount,date", f"{ada},{shop},5,2026-03-01", f"{bank},{shop},5,2026-03-01"]
    assert "row 2: nearly matches" in load(lines, code=ExitCode.ALREADY_THERE).stderr
    load(lines, "--similar skip")
    assert 2 == len(amounts(served, shop))
    load(lines, "--again")
    load(lines, code=ExitCode.ALREADY_THERE)
    assert 4 == len(amounts(served, shop))
    undated = ["from,to,amount,invoice", f"{ada},{shop},7,R1"]
    load(undated)
    assert "--rest" in load(undated, code=ExitCode.ALREADY_THERE).stderr
    load([undated[0], f"{ada},{shop},8,R2"], "--id-from invoice")
    load([undated[0], f"{ada},{shop},8.00,R2"], "--id-from invoice")
    load([undated[0], f"{ada},{shop},9,R2"], "--id-from invoice", ExitCode.REFUSED)
    assert ["7.00", "8.00"] == amounts(served, shop)[4:]


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ("{ada},{shop},0.001,EUR", "more than the 2 decimals"),
        ("{ada},{shop},1,USD", "is in EUR"),
        ("{ada},{ada},1,EUR", "must differ"),
        ("{ada},{shop},-1,EUR", "is negative"),
        (",{shop},1,EUR", "--from needs it"),
    ],
)
def test_an_invalid_row_records_nothing(served, load, row, message):
    _, ada, shop = served.open()
    lines = ["from,to,amount,currency", f"{ada},{shop},1.5,EUR", row.format(ada=ada, shop=shop)]
    error = load(lines, code=ExitCode.INPUT).stderr
    assert ("row 3: " in error, message in error) == (True, True), error
    assert [] == amounts(served, shop)


def test_rights_and_a_mapping_file(served, load, tmp_path):
    bank, ada, shop = served.open()
    (tmp_path / "map.toml").write_text('from = "Payer"\nto = "Payee"')
    options = f"--mapping {tmp_path}/map.toml"
    lines = ["Payer,Payee,amount,date", f"{ada},{shop},5,2026-03-01"]
    assert "--to to: no such column" in load(lines, code=ExitCode.INPUT).stderr
    load(lines, options, ExitCode.NOT_ALLOWED, token="old")
    load([*lines, f"{bank},{ada},5,2026-03-01"], options, ExitCode.NOT_ALLOWED, token="ada")
    load(lines, options, token="ada")
    load(lines, options, ExitCode.ALREADY_THERE)
    assert ["5.00"] == amounts(served, shop)
    load(lines, f"--account {ada}", ExitCode.USAGE)
    assert "is JSON" in load(["{}"], code=ExitCode.INPUT).stderr


def test_the_preview_of_a_bank_statement_names_the_direction_of_each_row(load, bank):
    options = f"--account {bank} --counter-account unsorted --currency =EUR --open-accounts"
    options += " --unsigned credit"
    preview = load([HEADER, *ROWS[:2]], f"{options} --opening-from equity --dry-run").stdout
    assert {
        "opening balance: 1000.00 EUR from equity",
        f"balance check: {bank} matches the file once every row is recorded",
        f"account: '{bank}' in every row",
        "counter-account: 'unsorted' in every row",
        f"row 2: {bank} from unsorted",
        f"row 3: {bank} to unsorted",
    } <= {" ".join(line.partition("{")[0].split()) for line in preview.splitlines()}
