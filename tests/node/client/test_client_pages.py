"""Reads lists one page at a time, and the activity of a customer's accounts."""

import pytest

from bitnexus import NewTransfer, RejectedError
from bitnexus.node.books import read_budget
from bitnexus.node.books.activity_reads import MAX_MERGED_ACCOUNTS
from bitnexus.node.books.queries import QueryService
from bitnexus.testing import MemoryLedger


@pytest.fixture
def ledger():
    with MemoryLedger() as ledger:
        for name in ("bank", "ada", "ada:a", "ada:b:c", "adam", "a b:x", "a+b:x"):
            ledger.open_account(name, currency="EUR", floor=None)
        yield ledger


def pay(ledger, source, target, **more):
    return ledger.transfer(source, target, "9", "EUR", **more)


@pytest.mark.parametrize(
    ("method", "arguments", "field"),
    [
        ("accounts_page", [], "accounts"),
        ("trial_balance_page", [], "accounts"),
        ("entries_page", ["ada"], "entries"),
        ("activity_page", [], "transfers"),
        ("find_transfers_page", ["order"], "transfers"),
        ("follow_ups_page", ["hold-1"], "transfers"),
        ("holds_page", ["ada"], "transfers"),
        ("incoming_holds_page", ["bank"], "transfers"),
        ("period_locks_page", [], "locks"),
        ("users_page", [], "users"),
        ("statement", ["ada"], "rows"),
        ("account_tree", [], "rows"),
    ],
)
def test_another_client_resumes_a_list(ledger, method, arguments, field):
    for number in (1, 2, 3):
        pay(ledger, "ada", "bank", id=f"hold-{number}", hold_s=3600, reference="order")
        ledger.capture("hold-1", amount="1", final=False)
        ledger.lock_period(f"2020-01-0{number}")
        ledger.record_transaction(user_id=f"user-{number}", kind="note", payload={})

    def read(size, after=None):
        with ledger.client() as other:
            if method.endswith("_page"):
                return getattr(other, method)(*arguments, limit=size, after=after)
            pages = getattr(other, method)(*arguments, page_size=size, after=after)
            return next(page for page in pages if page.rows)

    first = read(2)
    head, rest = getattr(first, field), getattr(read(100, first.next), field)
    assert 0 < len(head) <= 2
    assert getattr(read(100), field) == head + rest


@pytest.mark.parametrize(("page_size", "budget"), [(1, 1 << 20), (100, 1 << 20), (100, 1)])
def test_activity_merges_a_customers_accounts(ledger, monkeypatch, page_size, budget):
    monkeypatch.setattr(read_budget, "SEARCHED_BYTES", budget)
    own = [pay(ledger, "bank", "ada"), pay(ledger, "ada:a", "ada:b:c")]
    pay(ledger, "bank", "adam")
    pay(ledger, "bank", "ada", hold_s=3600)
    own += [pay(ledger, "ada:b:c", "bank", hold_s=3600), ledger.reverse(own[0].id)]
    expected = [ledger.get_transfer(one.id) for one in reversed(own)]
    assert expected == list(ledger.activity(under="ada", page_size=page_size))


def test_activity_never_confuses_a_space_with_a_plus_sign(ledger):
    paid = {name: [pay(ledger, "bank", f"{name}:x")] for name in ("a b", "a+b")}
    assert paid == {name: list(ledger.activity(under=name)) for name in paid}


def test_activity_stays_within_the_scope(ledger):
    pay(ledger, "ada", "ada:b:c")
    pay(ledger, "bank", "ada:a")
    with ledger.client(may="read", users="ada:a") as scoped:
        (transfer,) = scoped.activity(under="ada")
        assert [None, 9] == [one.balance for one in transfer.postings]
        assert [] == list(scoped.activity(under="bank"))


def test_other_customers_add_no_reads(ledger, monkeypatch):
    def reads():
        calls = []
        with monkeypatch.context() as patch:
            for name in ("listed", "rows_at", "block", "scan", "users"):
                real = getattr(QueryService, name)
                patch.setattr(
                    QueryService, name, lambda *a, f=real, **k: calls.append(f) or f(*a, **k)
                )
            assert 1 == len(ledger.activity_page(under="ada").transfers)
        return calls

    pay(ledger, "bank", "ada:a")
    before = reads()
    ledger.transfers([NewTransfer(source="bank", target="adam", amount=1, currency="EUR")] * 2000)
    assert before == reads()


def test_activity_covers_a_limited_number_of_accounts(ledger):
    names = [f"big:{number}" for number in range(MAX_MERGED_ACCOUNTS)]
    with ledger.batch() as batch:
        for name in names:
            batch.open_account(name, currency="EUR")
    paid = ledger.transfers(
        NewTransfer(source="bank", target=name, amount=1, currency="EUR") for name in names
    )
    assert paid[::-1] == list(ledger.activity(under="big", page_size=1000))
    ledger.open_account("big:more", currency="EUR")
    with pytest.raises(RejectedError, match="more than 1000 accounts"):
        ledger.activity_page(under="big")


@pytest.mark.parametrize(
    ("more", "cause"),
    [
        ({"under": ""}, "under"),
        ({"under": "x" * 300}, "under"),
        ({"account": "ada"}, "account"),
        ({"outcome": "declined"}, "under: finds no declines"),
        ({"after": "x"}, "after"),
    ],
)
def test_activity_rejects_an_invalid_query(ledger, more, cause):
    with pytest.raises(RejectedError, match=cause) as caught:
        ledger.activity_page(**{"under": "ada"} | more)
    assert 400 == caught.value.problem.status
