"""`Node` has the account methods that its page promises, with the results of the client."""

import copy
import inspect
import re

import pytest

from bitnexus import BatchError, LedgerClient, NewTransfer, Node
from bitnexus.node.books.decision_reads import STEP_ROWS
from bitnexus.node.protocol.input.operation_lists import ListMethods
from bitnexus.node.protocol.outcomes import RefusalReason, RefusedError
from tests.cluster.money.interfaces import fresh, open_accounts
from tests.support.manual import text_of

PROMISE = re.search(
    r"It has the account methods(.*?)\n\n", text_of("examples/embedding.md"), re.DOTALL
)
EXCEPTIONS = set(re.findall(r"`(\w+)`", PROMISE[1]))
NAMES = [name for name in vars(LedgerClient) if not name.startswith("_")]
ACCOUNT_METHODS = [
    *NAMES[NAMES.index("transfers") : NAMES.index("receipt")],
    *(name for name in dir(ListMethods) if not name.startswith("_")),
]
FILTERS = {"min_balance", "max_balance", "metadata"}


@pytest.mark.parametrize("name", ACCOUNT_METHODS)
def test_a_method_exists_with_its_arguments_unless_the_page_excepts_it(name):
    is_excepted = name.endswith("_page") or name in EXCEPTIONS - {"accounts"}
    assert hasattr(Node, name) != is_excepted
    if not is_excepted:
        own, wanted = (inspect.signature(getattr(kind, name)) for kind in (Node, LedgerClient))
        missing = wanted.parameters.keys() - own.parameters.keys() - EXCEPTIONS
        assert (FILTERS if name == "accounts" else set()) == missing


def test_get_accounts_returns_what_the_client_returns(python, embedded):
    ada, shop = open_accounts(python.ledger, "ada", "shop", floor=None, metadata={"tier": [1]})
    python.ledger.transfer(ada, shop, "1", "EUR")
    absent = [fresh("absent") for _ in range(2 * STEP_ROWS)]
    names = [shop, "", "x" * 5000, "a\0", *absent, ada, shop]
    found = embedded.call("get_accounts", iter(names))
    assert [shop, ada] == list(found)
    assert python.call("get_accounts", [shop, *absent, ada]) == found
    assert {} == embedded.call("get_accounts", [])
    with pytest.raises(TypeError, match="must be a list"):
        embedded.call("get_accounts", ada)


@pytest.mark.parametrize("is_dry_run", [False, True])
def test_each_group_of_a_failed_batch_has_its_own_outcome(site, is_dry_run):
    ada, shop = open_accounts(site.ledger, "ada", "shop", floor=None)
    used = site.ledger.transfer(ada, shop, "9", "EUR").id
    batch, groups = site.node.batch(dry_run=is_dry_run), []

    async def record():
        async with batch:
            for second_id in (None, used, None):
                with batch.atomic() as group:
                    group.transfer(ada, shop, "1", "EUR", id=fresh("order"))
                    group.transfer(ada, shop, "1", "EUR", id=second_id)
                groups.append(group)

    with pytest.raises(RefusedError) as caught:
        site.thread.run(record())
    assert RefusalReason.CONFLICT is caught.value.refusal.reason
    with pytest.raises(BatchError, match="2 of 6 items"):
        _ = batch.results
    with pytest.raises(RefusedError, match=r"^conflict"):
        _ = groups[1].results
    assert ["posted"] * 4 == [result.status for result in groups[0].results + groups[2].results]
    assert (9 if is_dry_run else 13) == site.ledger.account(shop).balance


def test_a_failed_batch_of_transfers_lists_each_outcome(site):
    ada, shop = open_accounts(site.ledger, "ada", "shop", floor=None)
    used = site.ledger.transfer(ada, shop, "9", "EUR").id
    fields = {"source": ada, "target": shop, "amount": "1", "currency": "EUR"}
    with pytest.raises(BatchError) as caught:
        site.thread.run(
            site.node.transfers([NewTransfer(id=used, **fields), NewTransfer(**fields)])
        )
    conflict, posted = copy.copy(caught.value).outcomes
    assert RefusalReason.CONFLICT is conflict.refusal.reason
    assert "posted" == posted.status
