"""Every sum is exact for the largest amounts, and a returned amount is a valid argument."""

from decimal import Decimal

import pytest

from bitnexus import InvalidContentError, NewTransfer
from tests.cluster.money.interfaces import fresh
from tests.support.manual import examples

PART = "49999999999999999999.999999999999999999"
TOTAL = "99999999999999999999.999999999999999998"
"""Twice `PART`, with the most digits that an amount can have."""


def open_tokens(ledger):
    """Open a bank and two wallets, and return the bank and the group of the wallets."""
    bank, group = fresh("bank"), fresh("wallets")
    for name in (bank, f"{group}:a", f"{group}:b"):
        ledger.open_account(name, currency="TOK", decimals=18, floor=None)
    return bank, group


@pytest.fixture(scope="module")
def group(site):
    bank, group = open_tokens(site.ledger)
    for wallet in "ab":
        site.ledger.transfer(bank, f"{group}:{wallet}", PART, "TOK", date="2025-01-03")
    return group


@pytest.mark.parametrize("via", ["python", "embedded"], indirect=True)
def test_sums_in_python(via, group):
    assert TOTAL == via.call("trial_balance", prefix=f"{group}:")["sums"][0]["balance"]
    assert (
        Decimal(TOTAL) == via.ledger.trial_balance(prefix=f"{group}:", page_size=1).sums[0].balance
    )


def test_sums_in_typescript(typescript, group):
    query = {"prefix": f"{group}:", "limit": 1}
    assert TOTAL == typescript.call("trialBalance", query)["sums"][0]["balance"]


@pytest.mark.parametrize("via", ["http", "elixir"], indirect=True)
@pytest.mark.parametrize("route", ["trial-balance", "account-tree"])
def test_sums_of_the_node(via, group, route):
    assert TOTAL in str(via.read([route], {"prefix": f"{group}:" if "trial" in route else ""}))


@pytest.mark.parametrize("options", ["", "--json", "--from 2025-01-01", "--from 2025-01-01 --json"])
def test_sums_of_the_command(command, group, options):
    assert TOTAL in command.run("trial-balance", f"{group}:", *options.split()).stdout


def test_sums_in_files(command, group, tmp_path):
    file = tmp_path / "totals.csv"
    command.run("trial-balance", f"{group}:", "--depth", 1, "--mirrored", "--output", file)
    assert f",{TOTAL},-{TOTAL},-{TOTAL}," in file.read_text()
    assert f"-{TOTAL}" in command.run("journal").stdout


def test_the_invoice_example_of_the_manual(site, group):
    (code,) = [
        text for text in examples("examples/customer-screens.md", "python") if "money_in" in text
    ]
    names = {"ledger": site.ledger, "wallet": f"{group}:a"}
    exec(code, names)  # noqa: S102 - the manual's example
    assert Decimal(PART) == names["money_in"]


@pytest.mark.parametrize("via", ["http", "command", "python", "memory", "embedded"], indirect=True)
def test_the_text_of_a_returned_amount_is_a_valid_argument(via):
    bank, group = open_tokens(via.ledger)
    wallet = f"{group}:a"
    via.write("update", {"account": wallet, "floor": str(via.ledger.account(wallet).balance)})
    for amount in ("0.000000000000000001", "0.000000123456789012", PART):
        returned = via.ledger.transfer(bank, wallet, amount, "TOK").postings[1].amount
        body = {"from": wallet, "to": bank, "amount": str(returned), "currency": "TOK"}
        via.write("transfer", body | {"id": fresh("return")})
        assert 0 == via.ledger.account(wallet).balance


def test_a_batch_and_a_filter_take_that_text_but_no_other_exponent(memory):
    ledger = memory.ledger
    bank, group = open_tokens(ledger)
    ledger.transfers(
        [NewTransfer(source=bank, target=f"{group}:a", amount="1E-18", currency="TOK")]
    )
    assert [f"{group}:a"] == [found.account for found in ledger.accounts(min_balance="1E-18")]
    for amount in ("1E3", "1E+3", "1e-3", "1E-19"):
        with pytest.raises(InvalidContentError):
            ledger.transfer(bank, f"{group}:a", amount, "TOK")
