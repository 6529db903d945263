"""A call that reads many accounts reads one block, although money moves between its requests."""

from decimal import Decimal

import pytest

from bitnexus.node.api.handlers import account_reads
from tests.cluster.money.interfaces import fresh

COUNT = 40
"""Names of 200 bytes need three requests."""


def accounts_of(pages):
    return [account for page in pages for account in page["accounts"]]


READS = {
    "python get_accounts": lambda via, _, names: via.call("get_accounts", names).values(),
    "python accounts": lambda via, prefix, _: via.call("accounts", prefix, page_size=15),
    "python trial_balance": lambda via, prefix, _: accounts_of(
        [via.call("trial_balance", prefix=prefix, page_size=15)]
    ),
    "memory get_accounts": lambda via, _, names: via.call("get_accounts", names).values(),
    "memory accounts": lambda via, prefix, _: via.call("accounts", prefix, page_size=15),
    "typescript getAccounts": lambda via, _, names: via.call("getAccounts", names),
    "typescript accounts": lambda via, prefix, _: via.call(
        "accounts", {"prefix": prefix, "limit": 15}
    ),
    "elixir pages": lambda via, prefix, _: accounts_of(
        via.call("pages", ["accounts"], {"prefix": prefix, "limit": 15})
    ),
}


def busy_books(ledger, monkeypatch):
    """Open accounts, and pay from the first to the last before each read of a list."""
    prefix = fresh("wallets") + ":"
    names = [f"{prefix}{number:0190}" for number in range(COUNT)]
    with ledger.batch() as batch:
        for name in names:
            batch.open_account(name, currency="EUR", floor=None)
    pass_barrier, requests = account_reads.pass_barrier, []

    async def pay_first(api, request, pinned=None):
        if "account" not in request.path:
            requests.append(await api.node.transfer(names[0], names[-1], "1", "EUR"))
        return await pass_barrier(api, request, pinned)

    monkeypatch.setattr(account_reads, "pass_barrier", pay_first)
    return prefix, names, requests


@pytest.mark.parametrize(
    ("via", "read"), [(read.split()[0], read) for read in READS], indirect=["via"]
)
def test_all_parts_have_the_first_block(via, read, monkeypatch):
    prefix, names, requests = busy_books(via.ledger, monkeypatch)
    accounts = list(READS[read](via, prefix, names))
    assert len(requests) > 1
    assert names == [account["account"] for account in accounts]
    assert 0 == sum(Decimal(account["balance"]) for account in accounts)
    assert 1 == len({account["read_index"] for account in accounts})


def test_a_short_list_takes_one_request(python, monkeypatch):
    _, names, requests = busy_books(python.ledger, monkeypatch)
    assert 15 == len(python.call("get_accounts", names[:15]))
    assert 1 == len(requests)
