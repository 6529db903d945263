"""Closes generated months with the real commands, and plants the faults that they must reveal."""

import pytest

from bitnexus.cluster.bookkeeping.reconcile import candidates, items, previous
from bitnexus.cluster.bookkeeping.reconcile.decisions import DecisionFile
from bitnexus.cluster.bookkeeping.reconcile.references import References
from bitnexus.cluster.cli.accounts import reconcile as command_module
from tests.cluster.bookkeeping.reconcile.months import Controller


@pytest.fixture
def close(served, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def close_months(seed, months, count):
        with served.ledger() as ledger:
            Controller(served, ledger, seed).close_months(months, count)

    return close_months


@pytest.mark.parametrize("seed", range(3))
def test_the_ledger_ends_with_the_truth(close, seed):
    close(seed, 2, 25)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(3, 63))
def test_the_ledger_ends_with_the_truth_after_more_months(close, seed):
    close(seed, *((10, 150) if seed % 20 == 0 else (3, 50)))


async def _nothing(*_):
    return []


def _without_runs(*arguments, original=candidates._by_open_amount):
    with pytest.MonkeyPatch.context() as patch:
        for module in (candidates, items):
            patch.setattr(module, "daily_runs", lambda _: [])
        return original(*arguments)


def _without_last_day(ledger, account, window, **options):
    shorter = window._replace(days=window.days - 1)
    return items.read_books(ledger, account, shorter, **options)


PLANTS = {
    "a second booking is in transit": (
        command_module,
        "flag_second_bookings",
        _nothing,
        "a second booking is in transit",
    ),
    "a double debit matches the next rent": (
        candidates,
        "is_premature",
        lambda *_: False,
        "false match",
    ),
    "a payout run is imported": (
        candidates,
        "_by_open_amount",
        _without_runs,
        "offered for import.*is_run=True",
    ),
    "lines without `book` are imported": (
        DecisionFile,
        "_book",
        lambda *_: None,
        "offered for import",
    ),
    "decisions are refused after the import": (
        DecisionFile,
        "missing_entries",
        lambda *_: set(),
        "no line or entry of this reconciliation",
    ),
    "a line matches another invoice": (References, "contradict", lambda *_: False, "false match"),
    "a mistyped reference is imported": (
        candidates,
        "with_open_entries",
        lambda matches, *_: matches,
        "offered for import",
    ),
    "open items are forgotten": (
        command_module,
        "carry",
        lambda *_: previous.Carried(),
        "offered for import|hidden difference",
    ),
    "backdated entries are missed": (
        previous,
        "_backdated",
        _nothing,
        "offered for import|hidden difference",
    ),
    "a note outlives its amount": (
        DecisionFile,
        "_unchanged",
        lambda self, _: set(self.marks),
        "explained another amount",
    ),
    "the window lacks its last day": (
        command_module,
        "read_books",
        _without_last_day,
        "offered for import",
    ),
}


@pytest.mark.thorough
@pytest.mark.parametrize("name", PLANTS)
def test_a_planted_fault_is_found(close, monkeypatch, name):
    *plant, symptom = PLANTS[name]
    monkeypatch.setattr(*plant)
    with pytest.raises(AssertionError, match=symptom):
        close(1, 6, 150)
