"""Reading a statement without recording it."""

from decimal import Decimal

import pytest

from bitnexus.cluster.cli.accounts.import_reading import read_statement
from bitnexus.cluster.cli.import_options import ReadRequest
from bitnexus.cluster.errors import CommandError
from tests.cluster.bookkeeping.imports.bank_files import ENTRIES, camt


def test_statement_has_rows_and_balances(tmp_path):
    (file := tmp_path / "file").write_text(camt(), encoding="utf-8")
    rows, _, table = read_statement(file, ReadRequest(), "bank")
    assert ENTRIES == [(one.date, str(one.amount), one.reference, one.memo) for one in rows]
    assert [(1000, Decimal("2690.875"))] == table.balances.periods


def test_invalid_row_is_refused_unless_it_is_skipped(tmp_path):
    (file := tmp_path / "file").write_text("Date,Amount\n2026-03-01,-1.50\n2026-03-02,x1\n")
    with pytest.raises(CommandError, match="row 3"):
        read_statement(file, ReadRequest(), "bank")
    assert [2] == [one.line for one in read_statement(file, ReadRequest(skip_rows=["3"]), "b").rows]
