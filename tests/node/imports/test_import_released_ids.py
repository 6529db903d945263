"""Rows that version 0.3.0 imported stay known. `test_import_known_rows` covers version 0.2.0."""

import json
import shlex
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

from bitnexus import DeclinedError, NewTransfer
from tests.node.books_thread import command, served

__all__ = ["command", "served"]
pytestmark = pytest.mark.cluster

VECTORS = json.loads((Path(__file__).parent / "imported_by_0_3.json").read_text(encoding="utf-8"))
"""Files with the output of 0.3.0's `submit --dry-run --json` and `import --dry-run --json`."""


@pytest.mark.parametrize("case", VECTORS.values(), ids=VECTORS)
def test_rows_imported_by_0_3_keep_their_ids(case, served, command, tmp_path):
    (file := tmp_path / "rows.csv").write_text(case["text"], encoding="utf-8")
    options = f"{shlex.quote(str(file))} {case['options']} --json"
    records = command(f"submit --user =ada --kind =bank --dry-run --file {options}").documents
    assert case["ids"] == [one["id"] for one in records]
    with served.ledger() as ledger:
        for name in (case["account"], "pinned-other", "fees"):
            with suppress(DeclinedError):
                ledger.open_account(name, currency="EUR", floor=None)
        old = ledger.transfers(msgspec.convert(case["transfers"], list[NewTransfer]))
    options += f" --account {case['account']} --counter-account pinned-other"
    results = command(f"import {options} --rest").documents
    assert [(one.id, True) for one in old] == [(one["id"], one.get("known")) for one in results]
