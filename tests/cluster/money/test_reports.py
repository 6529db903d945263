"""A report has the figures that it was asked for, or the command fails and writes no file."""

import pytest

from tests.cluster.money.interfaces import RefusedError

PAST = "--from 2001-01-01"
CASES = [
    ("statement both", None, "--account or --records"),
    ("statement both --account", "123.45", None),
    ("statement both --records", "login", None),
    ("statement wallet", "67.89", None),
    ("statement user", "login", None),
    ("statement typo", None, "no account is named 'typo'"),
    ("statement typo --account", None, "'typo' does not exist"),
    ("statement typo --records", None, "no user"),
    ("statement wallet --records", None, "no user"),
    (f"statement wallet {PAST} --to 2001-01-31", "0.00", None),
    (f"statement user {PAST} --to 2001-01-31", "time_utc", None),
    ("trial-balance typo", None, "no account matches 'typo'"),
    ("trial-balance --match *:typo", None, "no account matches"),
    (f"trial-balance wallet {PAST} --at 2001-01-31", "wallet,EUR,0.00", None),
    ("trial-balance --depth 1", None, "--mirrored.*--not-mirrored"),
    ("trial-balance bank --depth 1 --mirrored", ",191.34,191.34,", None),
    ("trial-balance bank --depth 1 --not-mirrored", ",-191.34,-191.34,", None),
    ("trial-balance --mirrored", None, "need --depth"),
]
"""A command, and either a part of its file or a pattern of its error."""


@pytest.fixture(scope="module", autouse=True)
def books(site):
    ledger = site.ledger
    ledger.open_account("bank", currency="EUR", floor=None)
    for name, amount in (("both", "123.45"), ("wallet", "67.89")):
        ledger.open_account(name, currency="EUR")
        ledger.transfer("bank", name, amount, "EUR")
    for name in ("both", "user"):
        ledger.record_transaction(user_id=name, kind="login", payload={})


@pytest.mark.parametrize(("line", "content", "error"), CASES)
def test_a_report_has_its_figures_or_fails(command, tmp_path, line, content, error):
    file = tmp_path / "report.csv"
    if error is None:
        command.run(*line.split(), "--output", file)
        assert content in file.read_text("utf-8-sig")
    else:
        with pytest.raises(RefusedError, match=error):
            command.run(*line.split(), "--output", file)
        assert not file.exists()
