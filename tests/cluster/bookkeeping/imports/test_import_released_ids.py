"""Rows that 0.3.0 and 0.4.0 imported stay known. `test_import_known_rows` covers version 0.2.0."""

import json
import shlex
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
import pytest

from bitnexus import DeclinedError, NewTransaction, NewTransfer
from bitnexus.cluster.errors import ExitCode
from bitnexus.node.protocol.input.operations import id_of_key
from tests.cluster.bookkeeping.imports.offline import with_all_columns
from tests.node.cli_stage import run

VECTORS = json.loads((Path(__file__).parent / "imported_by_0_3.json").read_text(encoding="utf-8"))
"""Files with the output of 0.3.0's `submit --dry-run --json` and `import --dry-run --json`."""


def as_recorded(body):
    """Replace the `key` of an old request with the id that its release derived from it."""
    new = msgspec.convert(body, NewTransfer)
    if new.key is None:
        return new
    return msgspec.structs.replace(new, key=None, id=id_of_key("transfer", new.source, new.key))


@pytest.mark.parametrize("case", VECTORS.values(), ids=VECTORS)
def test_rows_imported_by_0_3_keep_their_ids(case, served, command, tmp_path):
    (file := tmp_path / "rows.csv").write_text(case["text"], encoding="utf-8")
    options = f"{shlex.quote(str(file))} {case['options']} --json"
    environment = {"BITNEXUS_NODES": served.url, "BITNEXUS_TOKEN": served.tokens["admin"]}
    words = shlex.split(f"submit --user =ada --kind =bank --dry-run --file {options}")
    records = with_all_columns(partial(run, env=environment), *words).documents
    assert case["ids"] == [one["id"] for one in records]
    with served.ledger() as ledger:
        for name in (case["account"], "pinned-other", "fees"):
            with suppress(DeclinedError):
                ledger.open_account(name, currency="EUR", floor=None)
        old = ledger.transfers(map(as_recorded, case["transfers"]))
    options += f" --account {case['account']} --counter-account pinned-other"
    options += f" {case['new_options']} --rest"
    if "--fee" in options:  # Version 0.3.0 recorded the row without its fee.
        assert "read with other options" in command(f"import {options}", ExitCode.REFUSED).stderr
        options += " --similar skip"
    results = command(f"import {options}").documents
    assert [(one.id, True) for one in old] == [(one["id"], one.get("known")) for one in results]


def test_row_that_was_recorded_in_the_other_direction_is_not_added(command, tmp_path):
    (file := tmp_path / "rows.csv").write_text("Date,Amount,Type\n2026-03-02,8,Ut\n2026-03-03,9,In")
    line = f"import {file} --account signs --counter-account other --open-accounts --currency =EUR"
    command(f"{line} --unsigned credit --balance none")  # the reading of version 0.3.0
    error = command(f"{line} --sign-column Type --debit-values Ut", ExitCode.REFUSED).stderr
    assert "row 2: its id or reference is already used" in error


def test_refund_is_not_mistaken_for_its_charge_in_the_other_direction(command, tmp_path):
    file = tmp_path / "rows.csv"
    line = f"import {file} --account card --counter-account other --open-accounts --currency =EUR"
    for rows in ("2026-03-02,8\n", "2026-03-02,8\n2026-03-02,-8\n"):
        file.write_text(f"Date,Amount\n{rows}")
        assert "1 recorded" in command(f"{line} --unsigned debit --balance none").stdout


BY_0_4 = json.loads((Path(__file__).parent / "imported_by_0_4.json").read_text(encoding="utf-8"))
"""Files with the transfers and the plain records that 0.4.0 made of them."""
CORRECTIONS = {
    "ofx without signs": "--unsigned debit",
    "ofx by types": "",
    "cents": "--units minor",
}
"""The options that give a recorded row its correct amount."""
ANSWERS = {
    "ofx without signs": "--unsigned credit",
    "ofx by types": "--similar skip",
    "cents": "--units major",
    "two accounts": "--where Account=A --where Account=B",
}
"""The options that keep what 0.4.0 recorded."""


@pytest.mark.parametrize("name", BY_0_4)
def test_import_by_0_4_stays_known_and_can_be_undone(name, served, command, tmp_path):
    case, bank = BY_0_4[name], BY_0_4[name]["account"]
    (file := tmp_path / "file").write_text(case["text"], encoding="utf-8")
    line = f"import {file} --account {bank} --counter-account {bank}:other {case['options']}"
    with served.ledger() as ledger:
        for account in (bank, f"{bank}:other", f"{bank}:equity"):
            ledger.open_account(account, currency="EUR", floor=None)
        old = ledger.transfers(map(as_recorded, case["transfers"]))
        if name in CORRECTIONS:
            refused = command(f"{line} {CORRECTIONS[name]}", ExitCode.REFUSED)
            assert "read with other options" in refused.stderr
        line += f" {ANSWERS.get(name, '')}"
        result = command(f"{line} --rest --json")
        rows = {(one.id, True) for one in old if one.memo != "Opening balance"}
        assert rows == {(one["id"], one.get("known")) for one in result.documents}
        assert "warning" not in result.stderr
        undone = command(f"{line} --opening-from {bank}:equity --undo --yes")
        assert f"{len(old)} reversed" in undone.stdout
        assert 0 == ledger.account(bank).balance


@pytest.mark.parametrize("name", [name for name in BY_0_4 if "records" in BY_0_4[name]])
def test_records_submitted_by_0_4_stay_known(name, served, command, tmp_path):
    case = BY_0_4[name]
    (file := tmp_path / "file").write_text(case["text"], encoding="utf-8")
    with served.ledger() as ledger:
        ledger.record_transactions(msgspec.convert(case["records"], list[NewTransaction]))
    line = f"submit --file {file} --user ={case['account']} --kind =bank {case['options']}"
    results = command(f"{line} --rest --json").documents
    assert [True] * len(case["records"]) == [one.get("known") for one in results]
