"""The errors of ordinary mistakes name their cause."""

import pytest

from bitnexus import AccessError, ConflictError, DeclinedError, Ledger, RejectedError, UsageError
from bitnexus.testing import MemoryLedger
from tests.node.cli_stage import serving
from tests.node.fake_ledger import FakeNode


@pytest.fixture(scope="module")
def ledger():
    with MemoryLedger() as ledger:
        ledger.open_account("bank", currency="EUR", floor=None)
        ledger.open_account("ada", currency="EUR")
        yield ledger


@pytest.mark.parametrize("source", ["ada", "unopened"])
def test_a_declined_group_names_the_account_once(ledger, source):
    with pytest.raises(DeclinedError) as caught, ledger.atomic() as group:
        group.transfer(source, "bank", "1000", "EUR")
    assert 1 == str(caught.value).count(repr(source))


def test_a_conflict_names_its_id(ledger):
    ledger.transfer("bank", "ada", "1", "EUR", id="trip-1")
    with pytest.raises(ConflictError, match="the id 'trip-1'"):
        ledger.transfer("bank", "ada", "2", "EUR", id="trip-1")


def test_a_scoped_token_cannot_distinguish_a_missing_original_from_a_foreign_one(ledger):
    foreign = ledger.transfer("bank", "ada", "1", "EUR").id
    with ledger.client(may=["pay"], users=["shop"]) as shop:
        for original in (foreign, "shop:mistyped"):
            with pytest.raises(AccessError, match="does not exist, or one of its credited"):
                shop.reverse(original)


def test_results_cannot_be_read_before_the_operations_are_submitted(ledger):
    group = ledger.atomic()
    group.transfer("bank", "ada", "1", "EUR")
    with pytest.raises(UsageError, match="submitted only when their `with` block ends"):
        _ = group.results


@pytest.mark.parametrize("path", ["/api/v1", "/ledger"])
def test_a_url_with_a_wrong_path_does_not_report_a_missing_account(path):
    with (
        serving(FakeNode()) as (url,),
        Ledger(url + path) as ledger,
        pytest.raises(RejectedError, match=f"no endpoint at {path}/api/v1/") as caught,
    ):
        ledger.account("ada")
    assert RejectedError is caught.type
