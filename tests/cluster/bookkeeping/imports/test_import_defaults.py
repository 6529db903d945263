"""The defaults of `import` open no unlimited wallet, leak no column and hide no failure."""

import pytest

from bitnexus.cluster.bookkeeping.imports.staging import normalized
from bitnexus.cluster.errors import ExitCode
from tests.cluster.bookkeeping.imports.bank_files import ENTRIES, camt, camt_entry, ofx
from tests.node.books_stage import served_books
from tests.node.cli_stage import run
from tests.node.nowhere import NOWHERE
from tests.support.loop_thread import LoopThread

STATEMENT = "Date,Text,Amount,Currency\n2026-03-02,Fee,-4.50,EUR\n"
ACCOUNTS = ("--account", "bank", "--counter-account", "fees", "--open-accounts", "--balance=none")


@pytest.fixture
def file(tmp_path):
    return tmp_path / "rows.csv"


@pytest.mark.parametrize(("floor", "expected"), [("0", 0), ("none", None)])
def test_list_opens_accounts_only_with_a_stated_floor(floor, expected, served, command, file):
    bank, ada, _ = served.open()
    file.write_text(f"from,to,amount,currency,date\n{bank},{ada}:new,1.50,EUR,2026-03-02\n")
    line = f"import {file} --open-accounts"
    for options in ("", "--dry-run"):
        assert "`--floor 0`" in command(f"{line} {options}", ExitCode.INPUT).stderr
    command(f"{line} --floor {floor}")
    command(f"{line} --rest")  # A resumed import opens nothing.
    with served.ledger() as ledger:
        assert expected == ledger.account(f"{ada}:new").floor


def test_statement_needs_no_floor_and_no_decision_about_ids(command, file):
    file.write_text("id,Date,Amount,Currency\nfee-1,2026-03-02,-4.50,EUR\n")
    result = command(
        f"import {file} --account giro --counter-account giro:fees --open-accounts --balance none"
    )
    assert "opened giro in EUR without a floor" in result.stdout
    assert "" == result.stderr


def test_ignored_columns_are_not_recorded_and_keep_the_rows_known(served, command, file):
    bank, ada, _ = served.open()
    header = "from,to,amount,currency,date,IBAN,Description,Note,Order"
    file.write_text(f"{header}\n{bank},{ada},1.50,EUR,2026-03-02,DE02,,fraud,A-7\n")
    line = f"import {file} --metadata-columns Order,IBAN --ignore-columns IBAN,Note"
    transfer = command(f"{line} --json").document["transfer"]
    assert {"Order", "bitnexus_import"} == transfer["metadata"].keys()
    assert "fraud" not in str(transfer)
    command(f"import {file}", ExitCode.ALREADY_THERE)
    assert "1 reversed" in command(f"import {file} --undo --yes").stdout
    command(f"import {file} --metadata-columns IBAN,Order --memo Note")  # as 0.12.0 recorded it
    command(line, ExitCode.ALREADY_THERE)
    assert "1 reversed" in command(f"{line} --undo --yes").stdout


def test_dry_run_names_the_columns_that_become_metadata(command, file):
    header = "Date,Text,Amount,Currency,Payee,IBAN,Risk"
    file.write_text(
        f"{header}\n2026-03-02,Fee,-4.50,EUR,Ada,,low\n2026-03-03,Fee,-1.50,EUR,,DE02,\n"
    )
    line = f"import {file} {' '.join(ACCOUNTS)} --dry-run"
    shown = " ".join(command(f"{line} --metadata-columns Payee,IBAN").stdout.split())
    assert "metadata: 'Payee', 'IBAN'. Metadata cannot be erased" in shown
    assert "not recorded: 'Risk'" in shown
    assert "metadata:" not in command(line).stdout


def test_bank_format_records_only_the_named_details(command, file):
    payer = "<NtryDtls><TxDtls><RltdPties><Dbtr><Nm>Ada</Nm></Dbtr></RltdPties></TxDtls></NtryDtls>"
    entry = camt_entry("2026-03-02", "5.000", "A1", "Gift", more=payer)
    file.write_text(camt([], closing="1005.000", more=entry))
    line = f"import {file} {' '.join(ACCOUNTS)} --dry-run --json"
    assert "Ada" not in command(line).stdout
    named = command(f"{line} --metadata-columns counterparty").document
    assert "Ada" == named["metadata"]["counterparty"]


def test_payee_reads_only_the_named_columns(served, command, file):
    bank, ada, _ = served.open()
    header = "date,from,to,amount,currency,email,status,memo"
    file.write_text(f"{header}\n2026-03-02,{bank},{ada},1.50,EUR,ada@example.org,paid,fraud\n")
    transfer = command(f"import {file} --ignore-columns memo --json").document["transfer"]
    assert {"bitnexus_import"} == transfer["metadata"].keys()
    assert "fraud" not in str(transfer)


@pytest.mark.parametrize("ids", ["", "--id-from ref"])
def test_submit_records_only_the_named_columns(ids, command, file):
    user = f"user{len(ids)}"
    file.write_text(f"user_id,kind,date,ref,device,password\n{user},login,2026-03-02,r,phone,pw1\n")
    line = f"submit --file {file} --ignore-columns password {ids}"
    assert "`--metadata-columns device`" in command(line, ExitCode.INPUT).stderr
    command(f"{line} --metadata-columns device")
    recorded = command(f"transactions {user} --json").stdout
    assert "phone" in recorded
    assert "pw1" not in recorded
    assert "1 known" in command(f"submit --file {file} {ids} --rest").stdout


def test_help_describes_rest_for_a_recorded_file(command):
    assert "no row is missing" in " ".join(command("import --help").stdout.replace("│", "").split())


def test_declined_import_prints_the_prefix_of_its_exit_code(served, command, file):
    _, ada, bob = served.open()
    file.write_text(f"from,to,amount,currency,date\n{ada},{bob},999999.00,EUR,2026-03-02\n")
    assert command(f"import {file}", ExitCode.DECLINED).stderr.startswith("declined: ")


@pytest.mark.parametrize("days", [("13 03 2026", "4 3 2026"), ("2026 03 13", "2026 03 04 10:30")])
def test_dates_can_have_spaces(days, command, file):
    file.write_text("Date,Amount,Currency\n" + "".join(f"{day},-1.50,PLN\n" for day in days))
    line = f"import {file} --account pl --counter-account pl:fees --open-accounts --dry-run --json"
    line += " --balance none"
    assert ["2026-03-13", "2026-03-04"] == [row["date"] for row in command(line).documents]


def test_spaced_dates_that_were_imported_as_text_stay_known(command, file):
    file.write_text("Date,Amount,Currency\n13 03 2026,-1.50,PLN\n14 03 2026,-2.50,PLN\n")
    line = (
        f"import {file} --account lodz --balance none --counter-account lodz:fees --open-accounts"
    )
    command(f"{line} --date none")  # the only reading that 0.12.0 accepted
    assert "2 known rows" in command(line, ExitCode.ALREADY_THERE).stderr


@pytest.mark.parametrize(
    ("answer", "count"), [("--new-rows 2", 2), ("--skip-rows 2 --balance none", 1)]
)
def test_repeated_ofx_entry_is_a_question(answer, count, command, file):
    file.write_text(ofx(ENTRIES[:1] * 2))
    line = f"import {file} --account ofx{count} --counter-account ofx:other --open-accounts"
    assert f"`{answer}`" in command(line, ExitCode.INPUT).stderr
    opening = "--opening-from ofx:equity" if count > 1 else ""
    assert f"{count} recorded" in command(f"{line} {answer} {opening}").stdout


@pytest.mark.parametrize("output", [(), ("--json",)])
def test_dry_run_without_a_node_fails_after_its_preview(output, file):
    file.write_text(STATEMENT)
    nowhere = ("--node", f"http://{NOWHERE}", "--timeout", "0.01")
    result = run("import", file, *ACCOUNTS, "--dry-run", *nowhere, *output)
    assert ExitCode.UNREACHABLE == result.code
    assert "4.50" in result.stdout
    assert "dry run: nothing was recorded" not in result.stdout


def test_dry_run_fails_like_the_import_on_a_chain_of_format_1(file, tmp_path):
    file.write_text(STATEMENT)
    with LoopThread() as thread:
        books = thread.enter(served_books(tmp_path, initial_chain_format=1))
        environment = {"BITNEXUS_NODES": books.url, "BITNEXUS_TOKEN": books.tokens["admin"]}
        dry = run("import", file, *ACCOUNTS, "--dry-run", env=environment)
        real = run("import", file, *ACCOUNTS, env=environment)
    assert 0 != real.code
    assert real.code == dry.code
    assert "`bitnexus cluster upgrade`" in dry.error


def test_spaced_date_is_text_in_the_id_of_a_row():
    assert "13 03 2026" == normalized(" 13  03 2026")  # the value in the ids of 0.12.0


@pytest.mark.parametrize(
    ("header", "cells", "day"),
    [("Created", "13 03 2026", None), ("Booked,Date", "13 03 2026,2026-03-14", "2026-03-14")],
)
def test_list_keeps_the_date_that_it_had_without_spaced_dates(
    header, cells, day, served, command, file
):
    bank, ada, _ = served.open()
    file.write_text(f"from,to,amount,currency,{header}\n{bank},{ada},1.50,EUR,{cells}\n")
    assert day == command(f"import {file} --dry-run --json").document.get("date")


def test_rows_that_were_read_with_their_original_currency_stay_known(command, file):
    file.write_text("Date,Purchase amount,Purchase currency,Amount\n2026-03-02,-1.50,EUR,-1.50\n")
    line = (
        f"import {file} --account visa --balance none --counter-account visa:shops --open-accounts"
    )
    command(f"{line} --currency 3")  # the column that 0.12.0 chose
    assert "0 recorded, 1 known" in command(f"{line} --currency =EUR --rest").stdout


@pytest.mark.parametrize(
    ("asset", "options", "code"),
    [("BTC", "", ExitCode.INPUT), ("USDC", "", 0), ("DAI", "--currency =DAI", 0)],
)
def test_dollars_are_not_booked_as_another_asset(asset, options, code, served, command, file):
    with served.ledger() as ledger:
        for name in (f"held:{asset}", f"spent:{asset}"):
            ledger.open_account(name, currency=asset, decimals=8, floor=None)
    file.write_text("Date,Text,Amount\n2026-03-02,Fee,-$100.50\n")
    line = f"import {file} --account held:{asset} --counter-account spent:{asset} {options}"
    line += " --balance none"
    assert bool(code) == ("gives the currency $" in command(line, code).stderr)


def test_ignoring_the_ids_keeps_the_private_columns_of_a_mapping(served, command, file):
    bank, ada, _ = served.open()
    file.write_text(f"id,from,to,amount,currency,IBAN\n1,{bank},{ada},1.50,EUR,DE02\n")
    mapping = file.with_suffix(".toml")
    mapping.write_text('ignore_columns = "IBAN"\n')
    result = command(f"import {file} --mapping {mapping} --ignore-columns id --json")
    assert {"bitnexus_import"} == result.document["transfer"]["metadata"].keys()
